//! Tests the web UI on a follower scheduler, its keyboard and clipboard support, and its isolation from other sites.

use serde_json::json;
use skerry_proto::etcdserverpb::AlarmType;
use skerry_tests::cluster::Cluster;
use skerry_tests::etcd::EtcdTestClient;
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::terminal::{ENTER_ALTERNATE_SCREEN, LEAVE_ALTERNATE_SCREEN, Terminal};
use skerry_tests::wait::until;

use super::{Page, browser, each};

/// One replica, and nothing moves unless the test says so.
const STILL: &str = "[scheduler]\nreplicas-max = 1\nregion-schedule-limit = 0\nleader-schedule-limit = 0\n\
    [server]\nstore-heartbeat-interval = '500ms'\n[storage]\ndisk-reserve-size = \"0B\"\ndisk-free-min = \"512MiB\"\n";

fn copies_a_line_by_keyboard_that_works(page: &mut Page) {
    let allow = json!({ "permissions": ["clipboardReadWrite", "clipboardSanitizedWrite"] });
    page.browser.call("Browser.grantPermissions", allow);

    page.browser.evaluate("document.querySelector('#balancers summary').focus()");
    for key in ["Enter", "Tab", "Enter"] {
        page.browser.press(key);
    }
    page.until_text_contains("#announcer", "Copied");

    let line = page.browser.evaluate("navigator.clipboard.readText()");
    let start = format!("skerry ctl --scheduler-addr {} ", page.scheduler);
    let words = line.as_str().and_then(|line| line.strip_prefix(&start)).expect("a ctl line");

    ctl(page.scheduler, words).assert_success();
    page.until_text_contains("#balancers", "paused for");

    let kept = "document.activeElement.matches('#balancers details[open] button')";
    assert_eq!(page.browser.evaluate(kept), true, "an update keeps the focus and the open details");
}

fn shows_an_etcd_tenant(page: &mut Page, etcd: &EtcdTestClient) {
    ctl(page.scheduler, "etcd create default --quota 1KiB").assert_success();
    page.until_text_contains("#quotas", "etcd/default");
    etcd.put("a", &"x".repeat(2_000)).expect_err("it does not fit");
    page.until_text_contains("#quotas", "Over its quota");
    etcd.raise_alarm(AlarmType::Corrupt).expect("the tenant responds");
    page.until_text_contains("#quotas", "Alarm CORRUPT");
    ctl(page.scheduler, "etcd delete default").assert_success();
}

mod slow {
    use super::*;

    #[test]
    fn a_follower_shows_the_cluster_while_schedulers_die() {
        let mut cluster = Cluster::builder().separate_processes(3, 0).config(STILL).start();
        let Some(browser) = browser(cluster.env()) else { return };
        let leader = cluster.scheduler_leader();
        let follower = (leader + 1) % 3;
        let third = (leader + 2) % 3;
        let mut page = Page::open(browser, cluster.scheduler(follower).scheduler_address());
        page.until_text_contains("#verdict", "No store has joined yet");

        for _ in 0..2 {
            let store = cluster.add_store();
            store.set_flag("--scheduler-addr", &page.scheduler.to_string());
            store.set_flag("--api-version", "2");
            store.start();
        }
        let second = cluster.store(1);
        page.until_text_contains("#verdict", "All is well");
        page.agrees_with_ctl();
        copies_a_line_by_keyboard_that_works(&mut page);
        for (size, words) in [("0", "Over its quota"), ("5GiB", "stored of 5")] {
            ctl(page.scheduler, &format!("quota set keyspace/DEFAULT {size}")).assert_success();
            page.until_text_contains("#quotas", words);
        }

        // A frozen store never takes its replica, so the operator stays.
        let store = until("the second store is up", || {
            let stores = page.ctl("store list");
            (stores[1]["state"] == "Up").then(|| stores[1]["id"].clone())
        });
        let region = page.ctl("region list")[0]["id"].clone();
        second.freeze();
        ctl(page.scheduler, &format!("operator add add-peer {region} {store}")).assert_success();
        page.until_text_contains("#operators .running", &format!("region {region}"));
        page.agrees("read.operators()", "operator list", |running| {
            each(running)
                .map(|operator| json!([operator["desc"], region, "it was requested manually"]))
                .collect()
        });
        ctl(page.scheduler, &format!("operator cancel {region}")).assert_success();
        second.thaw();

        shows_an_etcd_tenant(&mut page, &EtcdTestClient::new(second.etcd_address()));

        let start = format!("Store {store} started");
        page.until_text_contains("#events", &start);
        page.browser.wait_until("read.texts('#machines .meter').length === 2 * 5");
        let before = page.ctl("events");
        cluster.scheduler(leader).kill();
        page.until_text_contains("#findings", "is not responding or lagging");
        page.until_text_contains("#events", "is not responding or lagging");
        let after =
            until("the new leader lists the events", || page.ctl("events").as_array().cloned());
        assert!(each(&before).all(|event| after.contains(event)), "{before} {after:?}");
        assert_eq!(json!(after).to_string().matches(&start).count(), 1, "{after:?}");
        page.agrees_with_ctl();

        cluster.scheduler(third).kill();
        page.until_text_contains("#verdict", "No contact with the cluster");
        page.until_text_contains(
            "#totals",
            "is a majority of the schedulers running? Below is the state at",
        );
        page.browser.open(&format!("http://{}/", page.scheduler));
        page.browser.wait_until("document.title.startsWith('No contact')");
        cluster.scheduler(third).spawn();
        page.browser.wait_until("document.querySelectorAll('.store').length === 2");
    }

    #[test]
    fn another_site_in_the_browser_cannot_read_the_web_ui() {
        let env = TestEnv::new();
        let Some(mut browser) = browser(&env) else { return };
        let config =
            env.write_file("hosts.toml", "[scheduler]\nallowed-hosts = [\"skerry.test\"]\n");
        let playground = env.playground().flag("--config", config).start();
        let scheduler = playground.addresses().scheduler;
        let port = scheduler.port();

        // A site whose name now points at the scheduler, and whose script poses as another client.
        browser.open(&format!("http://evil.test:{port}/"));
        let posing = "{ headers: { 'User-Agent': 'curl/8', 'Accept-Language': '' }, referrerPolicy: 'no-referrer' }";
        let read = format!("fetch('/pd/api/v1/stores', {posing}).then((it) => it.status)");
        assert_eq!(browser.evaluate(&read), 403);
        let halt = r#"{ method: 'POST', mode: 'no-cors', body: '{"halt-scheduling":true}' }"#;
        for host in ["evil.test", "skerry.test", "127.0.0.1"] {
            browser.evaluate(&format!(
                "fetch('http://{host}:{port}/pd/api/v1/config', {halt}).catch(() => {{}})"
            ));
        }
        let is_halted = || ctl(scheduler, "config get halt-scheduling").stdout.contains("true");
        assert!(!is_halted());

        browser.open(&format!("http://skerry.test:{port}/"));
        browser.wait_until("document.querySelector('.store')");
        browser.evaluate(&format!("fetch('/pd/api/v1/config', {halt})"));
        assert!(is_halted(), "the same request works from the scheduler's own origin");
    }

    #[test]
    fn top_follows_the_cluster_in_a_terminal_and_restores_it() {
        let env = TestEnv::new();
        let playground = env.playground().start();
        let scheduler = playground.addresses().scheduler;

        let words = ["ctl", "--scheduler-addr", &scheduler.to_string(), "top"];
        let mut terminal = Terminal::run(&words, 100, 30, &env.path(""));

        // Only changed cells are drawn, so each awaited line differs in colour from the one before.
        ctl(scheduler, "config set max-replicas 1").assert_success();
        terminal.wait_for_output("All is well");
        ctl(scheduler, "config set halt-scheduling true").assert_success();
        terminal.wait_for_output("Scheduling is halted");

        playground.kill();
        terminal.wait_for_output("No contact with the cluster");

        terminal.press(b"q");
        let (status, shown) = terminal.wait_for_exit();
        assert!(
            status.success()
                && shown.contains(ENTER_ALTERNATE_SCREEN)
                && shown.contains(LEAVE_ALTERNATE_SCREEN),
            "{shown}"
        );
    }
}
