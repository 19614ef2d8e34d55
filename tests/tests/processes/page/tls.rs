//! Tests both ways in `docs/operate/web_ui.md` to open the web UI when TLS is required: `ctl page` and a `.p12` file.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use skerry_tests::process::{Launcher, Process, TestEnv, binary};
use skerry_tests::report_skipped;

use super::{Page, browser};

fn cluster(env: &TestEnv) -> Process {
    let certs = env.path("certs");
    Launcher::new("cert").arg("create").flag("--dir", &certs).run_to_end().assert_success();
    env.playground().flag("--certs", certs).start()
}

/// `ctl page` with only this role's certificate. The first scheduler in its list is dead.
pub(super) fn ctl_page(env: &TestEnv, cluster: &Process, role: &str) -> Launcher {
    let directory = env.path(&format!("{role}'s clés"));
    std::fs::create_dir(&directory).expect("the directory is writable");
    for name in ["ca.crt".to_string(), format!("{role}.crt"), format!("{role}.key")] {
        std::fs::copy(env.path("certs").join(&name), directory.join(name)).expect("it was made");
    }
    let schedulers = format!("127.0.0.1:1,{}", cluster.addresses().scheduler);
    Launcher::new("ctl").arg("page").flag("--scheduler-addr", schedulers).flag("--certs", directory)
}

pub(super) fn url(proxy: &Process) -> &str {
    proxy.ready_line().trim_start_matches("Ready:").trim()
}

#[track_caller]
fn shell(env: &TestEnv, script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).current_dir(env.path("")).output();
    let output = output.expect("every system has sh");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn a_browser_without_a_certificate_sees_the_page_through_ctl() {
    let env = TestEnv::new();
    let Some(browser) = browser(&env) else { return };
    let cluster = cluster(&env);
    let [admin, metrics] = ["admin", "metrics"].map(|role| ctl_page(&env, &cluster, role).start());
    let mut page = Page::open_at(browser, url(&admin), cluster.addresses().scheduler);
    let line = page.browser.evaluate("read.texts('#balancers .command code')[0]");
    shell(&env, &line.as_str().expect("a line").replacen("skerry", &format!("{:?}", binary()), 1));
    page.until_text_contains("#balancers", "paused for");
    page.browser.evaluate("read.choose('span', 'day')");
    page.until_text_contains("#activity", "The first point takes 5 min");

    let mut page = Page::open_at(page.browser, url(&metrics), page.scheduler);
    page.browser.click("#show-keys");
    page.until_text_contains("header", "Keys are for admins");
    cluster.kill();
    page.until_text_contains("#totals", "No scheduler can be reached");
    assert_eq!(page.browser.errors, [""; 0]);
}

mod slow {
    use super::*;

    #[test]
    fn ctl_page_passes_on_only_reads_of_the_page_with_its_token() {
        let env = TestEnv::new();
        let cluster = cluster(&env);

        ctl_page(&env, &cluster, "client").run_to_end().assert_failed(&["metrics"]);

        let launch = ctl_page(&env, &cluster, "admin");
        let proxy = launch.start();
        let other = launch.start();
        let [own, others] =
            [&proxy, &other].map(|process| url(process).split('/').collect::<Vec<_>>());
        let address = own[2];
        let token = own[3];
        assert!(address.starts_with("127.0.0.1:") && token.len() == 32, "{own:?}");

        let ask = |request: &str, headers: &str| {
            let request = request.replace("TOKEN", token).replace("OTHER", others[3]);
            let mut stream = TcpStream::connect(address).expect("it listens");
            let mut response = String::new();
            stream
                .write_all(format!("{request} HTTP/1.0\r\n{headers}\r\n").as_bytes())
                .expect("it reads");
            stream.read_to_string(&mut response).expect("it responds");
            response
        };

        assert!(ask("GET /TOKEN/", "").contains("content-security-policy: default-src 'none'"));
        assert!(ask("GET /TOKEN/page/activity?keys=show", "").contains("hot_keys"));

        for (request, headers, reason) in [
            ("GET /page/overview", "", "the full URL"),
            ("GET /OTHER/page/overview", "", "the full URL"),
            ("GET /TOKEN", "", "the full URL"),
            ("POST /TOKEN/page/overview", "", "only GET requests for the web UI"),
            ("GET /TOKEN/pd/api/v1/stores", "", "only GET requests for the web UI"),
            ("GET /TOKEN/kv/raw/secret", "", "only GET requests for the web UI"),
            ("GET /TOKEN/kv/raw/?key=secret", "", "with --data read"),
            ("GET /TOKEN/page/../metrics", "", "only GET requests for the web UI"),
            ("GET /TOKEN/page/%2e%2e/metrics", "", "only GET requests for the web UI"),
            (
                "GET /TOKEN/",
                "Host: evil.test\r\nAccept-Language: en\r\n",
                "under the name evil.test",
            ),
            (
                "GET /TOKEN/",
                "Host: 127.0.0.1:1\r\nOrigin: http://127.0.0.1:2\r\n",
                "other web sites",
            ),
        ] {
            let response = ask(request, headers);
            assert!(
                response.starts_with("HTTP/1.0 403") && response.contains(reason),
                "{request}: {response}"
            );
        }

        let port = address.trim_start_matches("127.0.0.1:");
        launch.flag("--port", port).run_to_end().assert_failed(&["cannot listen", address]);
        proxy.stop().assert_success();
    }

    #[test]
    fn the_documented_line_makes_a_p12_that_opens_the_page() {
        if ["openssl", "curl"].iter().any(|tool| Command::new(tool).arg("--help").output().is_err())
        {
            return report_skipped("the .p12 file", "openssl or curl is not installed");
        }

        let env = TestEnv::new();
        let cluster = cluster(&env);

        let text = include_str!("../../../../docs/operate/web_ui.md");
        let line = text.lines().find(|line| line.starts_with("    openssl ")).expect("it is there");
        shell(&env, &format!("{line} -passout pass:typed"));

        let curl =
            "curl -sSf --noproxy '*' --cacert certs/ca.crt --cert-type P12 --cert skerry.p12:typed";
        let overview =
            shell(&env, &format!("{curl} https://{}/page/overview", cluster.addresses().scheduler));
        assert!(overview.contains("machines"), "{overview}");
    }
}
