//! Tests the Data view (`docs/use/data_view.md`) in a browser.

use serde_json::json;
use skerry_base::hex::to_hex;
use skerry_base::random::Rng;
use skerry_client::blocking::Client;
use skerry_tests::browser::Browser;
use skerry_tests::client::{http, http_with_body};
use skerry_tests::http::percent_encode;
use skerry_tests::is_full_size;
use skerry_tests::process::{Launcher, Process, TestEnv, ctl};

use super::tls::{ctl_page, url};
use super::{Page, browser, each};

/// A script that lists the page's finished requests to the HTTP API.
const REQUESTS: &str =
    "performance.getEntriesByType('resource').filter(({ name }) => name.includes('/kv/'))";

impl Page {
    fn open_data(browser: Browser, cluster: &Process) -> Page {
        let scheduler = cluster.addresses().scheduler;
        Page::load(browser, &format!("http://{scheduler}/data"), scheduler)
    }

    /// Replaces the text of a field, as typing would.
    fn fill(&mut self, selector: &str, text: &str) {
        self.browser.click(selector);
        self.browser.evaluate("document.activeElement.select()");
        self.browser.call("Input.insertText", json!({ "text": text }));
    }

    /// Writes a key as another client. `path` is `raw/KEY` or `txn/KEY`.
    fn put(&self, path: &str, value: &str) {
        let (status, body) = http_with_body(self.scheduler, "PUT", &format!("/kv/{path}"), value);
        assert_eq!(status, 204, "{body}");
    }

    fn stored_value(&self, path: &str) -> String {
        http(self.scheduler, "GET", &format!("/kv/{path}")).1
    }
}

#[test]
fn a_limited_certificate_sees_only_its_range() {
    let env = TestEnv::new();
    let Some(browser) = browser(&env) else { return };
    let certs = env.path("certs");
    for words in ["create", "issue tls"] {
        Launcher::new("cert").args(words).flag("--dir", &certs).run_to_end().assert_success();
    }
    let limit = "security.limited-clients = [{ name = 'tls', start = 'b', end = 'c' }]";
    let config = env.write_file("limit.toml", limit);
    let cluster = env.playground().flag("--certs", &certs).flag("--config", config).start();
    let scheduler = cluster.addresses().scheduler;
    let put = |key: &str| {
        ctl(scheduler, &format!("--certs {} raw put {key} v", certs.display())).assert_success()
    };
    for key in ["apple", "banana", "cherry"] {
        put(key);
    }

    let proxy = ctl_page(&env, &cluster, "tls").flag("--data", "write").start();
    let mut page = Page::load(browser, url(&proxy), scheduler);
    page.browser.click("#reveal");
    page.until_text_contains("#live", "Live");
    put("berry");
    page.until_text_contains("#keys", "berry");
    assert_eq!(page.browser.evaluate("read.texts('#keys .name')"), json!(["banana", "berry"]));

    page.fill("#prefix", "a");
    page.until_text_contains("#list", "limited to other keys");
    page.browser.click("#new-key");
    for (key, message) in [("apple", "limited to other keys"), ("banana", "Nothing was written")] {
        page.fill("#editor-key", key);
        page.browser.click("#editor-submit");
        page.until_text_contains("#editor-message", message);
    }
    page.browser.click("#editor-submit");
    page.until_text_contains("#detail", "The value is empty");
    assert_eq!(page.browser.errors, [""; 0]);

    ctl_page(&env, &cluster, "metrics")
        .flag("--data", "read")
        .run_to_end()
        .assert_failed(&["client"]);
}

mod slow {
    use super::*;

    #[test]
    fn hostile_keys_and_values_stay_text_and_are_hidden_until_requested() {
        let env = TestEnv::new();
        let Some(browser) = browser(&env) else { return };
        let cluster = env.playground().start();
        let mut page = Page::open_data(browser, &cluster);
        let script = "<script>window.secret = 1</script>";
        page.put(
            &format!("raw/{}", percent_encode(b"<img src=secret>/../\xff\xe2\x80\xae&")),
            script,
        );
        assert_eq!(page.browser.evaluate(&format!("{REQUESTS}.length")), 0);

        page.browser.click("#reveal");
        page.until_text_contains("#keys", r"<img src=secret>/../\xff\xe2\x80\xae&");
        page.browser.click("#keys button");
        page.until_text_contains("#detail .value", script);
        assert_eq!(
            page.browser.evaluate("document.querySelectorAll('main img, main script').length"),
            0
        );
        page.browser.click("[data-format=hex]");
        page.until_text_contains("#detail .value", "3c 73 63 72");

        page.browser.click("#show-keys");
        let remains = page.browser.evaluate("location.href + document.documentElement.outerHTML");
        assert!(!remains.to_string().contains("secret"));
        assert!(!cluster.stderr().contains("secret"));
        assert_eq!(page.browser.errors, [""; 0]);
    }

    #[test]
    fn edits_and_deletions_never_overwrite_a_concurrent_change() {
        let env = TestEnv::new();
        let Some(browser) = browser(&env) else { return };
        let cluster = env.playground().flag("--api-version", "2").start();
        let mut page = Page::open_data(browser, &cluster);
        page.browser.click("#reveal");
        page.until_text_contains("#keyspace", "DEFAULT");

        for kind in ["raw", "txn"] {
            let path = format!("{kind}/account");
            page.browser.click(&format!("[name=kind][value={kind}]"));
            page.until_text_contains("#live", "Live");
            page.browser.click("#new-key");
            page.fill("#editor-key", "account");
            page.fill("#editor-value", r#"{"id":12345678901234567891}"#);
            page.browser.click("#editor-submit");
            page.until_text_contains("#detail .value", r#""id": 12345678901234567891"#);

            for (button, outcome) in [("#edit", "12345678901234567891"), ("#delete", "no such")] {
                page.browser.click(button);
                page.put(&path, "concurrent");
                page.until_text_contains("#keys", "concurrent");
                page.until_text_contains("#detail > div > .value", "concurrent");
                page.browser.click("#editor-submit");
                page.until_text_contains("#editor-message", "concurrent");
                assert_eq!(page.stored_value(&path), "concurrent");

                page.browser.click("#editor-submit");
                page.browser.wait_until(
                    "!document.querySelector('dialog[open]') && document.querySelector('#edit')",
                );
                assert!(page.stored_value(&path).contains(outcome));
            }
            page.until_text_contains("#detail", "Store ");
        }

        page.until_text_contains("#versions", "delete");
        page.until_text_contains("#versions", "concurrent");
        page.put("txn/account", "[\"again\"]");
        page.until_text_contains("#versions", "again");
        page.is_accessible(1_280, "light");
        page.is_accessible(360, "dark");
        page.browser.click("#new-key");
        page.is_accessible(360, "light");
        assert_eq!(page.browser.errors, [""; 0]);
    }

    #[test]
    fn keys_and_values_are_stored_as_they_are_typed() {
        let env = TestEnv::new();
        let Some(browser) = browser(&env) else { return };
        let cluster = env.playground().start();
        let client = Client::connect(&cluster.addresses().scheduler.to_string()).unwrap();
        let mut page = Page::open_data(browser, &cluster);
        page.browser.click("#reveal");
        page.until_text_contains("#live", "Live");
        let save = |page: &mut Page| {
            page.browser.click("#editor-submit");
            page.browser.wait_until(
                "!document.querySelector('dialog[open]') && document.querySelector('#edit')",
            );
        };

        let typed = r"C:\\new\x41";
        for (has_escapes, key) in [(false, typed), (true, r"C:\newA")] {
            page.browser.click("#new-key");
            page.fill("#editor-key", typed);
            page.fill("#editor-value", typed);
            if has_escapes {
                page.browser.click("#editor-escaped");
            }
            save(&mut page);
            assert_eq!(client.raw().get(key).unwrap(), Some(typed.into()));
            page.until_text_contains("#detail .value", typed);
        }

        // Opening any pair in the editor and saving it changes nothing.
        let fragments: [&[u8]; 8] =
            [b"\\", b"\\x41", b"\n", b"\r", b" ", b"\xff", b"\xef\xbb\xbf", b"a"];
        let mut rng = Rng::for_purpose(1, "pairs");
        let mut arbitrary_bytes =
            || (0..4).flat_map(|_| rng.choose(&fragments).unwrap()).copied().collect::<Vec<u8>>();
        for _ in 0..6 {
            let pair = (arbitrary_bytes(), arbitrary_bytes());
            client.raw().delete_range(..).unwrap();
            client.raw().put(&pair.0, &pair.1).unwrap();

            let row = format!("#keys li[data-key='{}'] button", to_hex(&pair.0).to_lowercase());
            page.browser.wait_until(&format!(
            "document.querySelectorAll('#keys li').length == 1 && document.querySelector({row:?})"
        ));
            page.browser.click(&row);
            page.browser.wait_until("document.querySelector('#edit')");
            page.browser.click("#edit");
            save(&mut page);
            assert_eq!(client.raw().scan(.., 9).unwrap(), [pair]);
        }
        assert_eq!(page.browser.errors, [""; 0]);
    }

    #[test]
    fn many_keys_are_read_one_page_at_a_time() {
        let env = TestEnv::new();
        let Some(browser) = browser(&env) else { return };
        let cluster = env.playground().start();
        let key_count = if is_full_size() { 1_000_000 } else { 20_000 };
        for first in (0..key_count).step_by(20_000) {
            let lines: Vec<_> =
                (first..first + 20_000).map(|index| format!("k{index:06}\tv\n")).collect();
            let file = env.write_file("keys.tsv", &lines.concat());
            ctl(cluster.addresses().scheduler, &format!("raw load {}", file.display()))
                .assert_success();
        }

        let mut page = Page::open_data(browser, &cluster);
        for (button, last_key) in
            [("#reveal", "k000049"), ("#next", "k000099"), ("#previous", "k000049")]
        {
            page.browser.click(button);
            page.until_text_contains("#keys li:last-child", last_key);
        }
        page.fill("#prefix", "k019");
        page.until_text_contains("#keys li:last-child", "k019049");
        page.until_text_contains("#live", "Live");

        // Each of the four pages has under 2 KB, and is read again when its watch starts.
        let sizes =
            page.browser.evaluate(&format!("{REQUESTS}.map((request) => request.decodedBodySize)"));
        let total_bytes: u64 = each(&sizes).filter_map(|size| size.as_u64()).sum();
        assert!((4_000..100_000).contains(&total_bytes), "{sizes}");
    }

    #[test]
    fn another_site_can_neither_read_nor_write_data() {
        let env = TestEnv::new();
        let Some(browser) = browser(&env) else { return };
        let cluster = env.playground().start();
        let scheduler = cluster.addresses().scheduler;
        let mut page =
            Page::load(browser, &format!("http://evil.test:{}/data", scheduler.port()), scheduler);
        page.put("txn/k", "kept");

        for path in ["txn", "txn/k", "inspect/txn?key=k", "ranges/txn", "watch/txn"] {
            let read = format!("fetch('/kv/{path}').then(({{ status }}) => status)");
            assert_eq!(page.browser.evaluate(&read), 403, "{path}");
        }
        let delete =
            r#"{ method: 'POST', mode: 'no-cors', body: '{"then":[{"op":"delete","key":"k"}]}' }"#;
        page.browser
            .evaluate(&format!("fetch('http://{scheduler}/kv/txn', {delete}).catch(() => {{}})"));
        assert_eq!(page.stored_value("txn/k"), "kept");
    }
}
