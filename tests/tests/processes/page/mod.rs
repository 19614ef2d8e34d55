//! Opens the web UI of real clusters in a real browser, and compares it with the output of `skerry ctl`.
//!
//! * `page/tour.rs` follows `docs/start/tour.md`: transactions conflict, a store joins, another is isolated.
//! * `page/group.rs` watches through a follower while schedulers die, and attacks it from another site.
//! * `page/backups.rs` schedules backups, and leaves a restore unfinished.
//! * `page/data.rs` browses and edits keys in the Data view.
//! * `page/tls.rs` opens the page of a cluster that requires TLS.
//! * `page/scale.rs` measures updates with very many regions.
//!
//! `page/reader.js` reads the page as a person would: from its text and its pixels, never from its JSON.

mod backups;
mod data;
mod group;
mod scale;
mod timeline;
mod tls;
mod tour;

use std::net::SocketAddr;

use serde_json::{Value, json};
use skerry_tests::browser::Browser;
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::report_skipped;
use skerry_tests::wait::{WAIT_TIMEOUT, poll};

/// The page of one scheduler, open in a browser.
struct Page {
    browser: Browser,
    scheduler: SocketAddr,
}

fn browser(env: &TestEnv) -> Option<Browser> {
    Browser::start(env).inspect_err(|reason| report_skipped("the page", reason)).ok()
}

impl Page {
    fn open(browser: Browser, scheduler: SocketAddr) -> Page {
        Page::open_at(browser, &format!("http://{scheduler}/"), scheduler)
    }

    fn open_at(browser: Browser, url: &str, scheduler: SocketAddr) -> Page {
        let mut page = Page::load(browser, url, scheduler);
        page.browser.wait_until("document.querySelector('#members')");
        page
    }

    /// Opens any view, without waiting for its data.
    fn load(mut browser: Browser, url: &str, scheduler: SocketAddr) -> Page {
        browser.open(url);
        let reader = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/processes/page/reader.js");
        browser.evaluate(&std::fs::read_to_string(reader).expect("it is in the repository"));
        Page { browser, scheduler }
    }

    /// Returns the JSON that a `ctl` command prints, or null if there is none.
    fn ctl(&self, words: &str) -> Value {
        let printed = ctl(self.scheduler, &format!("--json {words}")).stdout;
        serde_json::from_str(&printed).unwrap_or_default()
    }

    /// Waits until an element's text contains `words`.
    #[track_caller]
    fn until_text_contains(&mut self, selector: &str, words: &str) {
        self.browser.wait_until(&format!("read.text({selector:?}).includes({words:?})"));
    }

    /// Waits until `script` reads from the page what `expected` makes of the output of a `ctl` command.
    #[track_caller]
    fn agrees(&mut self, script: &str, words: &str, expected: impl Fn(&Value) -> Value) {
        let mut last = (Value::Null, Value::Null);
        let agreed = poll(WAIT_TIMEOUT, || {
            last = (self.browser.evaluate(script), expected(&self.ctl(words)));
            (last.0 == last.1).then_some(())
        });
        assert!(agreed.is_some(), "{script} is\n{}\nbut `ctl {words}` says\n{}", last.0, last.1);
    }

    /// Compares every part that needs no selection.
    #[track_caller]
    fn agrees_with_ctl(&mut self) {
        self.agrees("read.isHealthy()", "health", |health| health["healthy"].clone());

        self.agrees("read.stores()", "store list", |stores| {
            let row = |store: &Value| {
                json!([
                    store["id"],
                    store["address"],
                    store["answers"],
                    store["regions"],
                    store["leaders"]
                ])
            };
            each(stores).filter(|store| store["state"] != "Tombstone").map(row).collect()
        });

        self.agrees("read.regions()", "region list", |regions| {
            let row = |region: &Value| {
                let mut stores: Vec<_> = each(&region["stores"]).map(Value::as_u64).collect();
                stores.sort_unstable();
                json!([region["id"], region["leader_store"], stores])
            };
            each(regions).map(row).collect()
        });

        self.agrees("read.operators()", "operator list", |operators| {
            let row = |operator: &Value| {
                json!([operator["desc"], operator["region_id"], operator["why"]])
            };
            each(operators).map(row).collect()
        });

        self.agrees("read.balancers()", "scheduler list", |balancers| {
            each(balancers).map(|balancer| json!([balancer["name"], balancer["status"]])).collect()
        });
        self.agrees("read.members()", "scheduler members", |members| {
            each(members)
                .map(|member| json!([member["name"], member["role"], member["health"]]))
                .collect()
        });

        self.agrees("read.collection()", "gc status", |status| {
            let barriers: Value =
                each(&status["barriers"]).map(|barrier| barrier["name"].clone()).collect();
            json!([status["phase"], !status["last_round"].is_null(), barriers])
        });

        self.agrees("read.findings()", "top", |top| {
            each(&top["overview"]["findings"]).map(|finding| finding["title"].clone()).collect()
        });
        self.agrees("read.texts('.event p')", "events", |events| {
            each(events).map(|event| event["text"].clone()).collect()
        });

        self.offers_valid_commands();
        assert_eq!(self.browser.errors, [""; 0]);
    }

    #[track_caller]
    fn offers_valid_commands(&mut self) {
        let lines = self.browser.evaluate("read.texts('.command code')");
        assert!(each(&lines).count() > 0);
        for line in each(&lines).filter_map(Value::as_str) {
            let parsed = skerry_cli::clap_command().try_get_matches_from(line.split(' '));
            parsed.unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }

    /// Checks the accessibility rules, and that nothing is wider than the window.
    #[track_caller]
    fn is_accessible(&mut self, width: u32, scheme: &str) {
        // The audit takes many turns of the event loop, and must not see elements come and go.
        self.browser.evaluate("document.querySelector('#pause').checked = true");
        self.browser.resize(width, 1.0, scheme);
        assert_eq!(self.browser.evaluate("document.documentElement.scrollWidth"), width);
        match self.browser.audit_accessibility() {
            Ok(violations) => assert_eq!(violations, [""; 0], "{width} pixels, {scheme}"),
            Err(reason) => report_skipped("the page's accessibility", &reason),
        }
        self.browser.resize(1_280, 1.0, "light");
        self.browser.evaluate("document.querySelector('#pause').checked = false");
    }
}

fn each(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
