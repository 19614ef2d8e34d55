//! Checks what the archive of `skerry ctl diagnose` must and must not contain, even if the cluster is broken.

use std::process::Command;

use skerry_tests::client::{http, http_with_body};
use skerry_tests::cluster::Cluster;
use skerry_tests::process::ctl;
use skerry_tests::wait::until;

use super::*;

/// `canary` in lower case: plain, hexadecimal, as numbers, and in base64 at each of the three offsets.
const FORMS: [&str; 7] =
    ["canar", "63616e61", "99, 97, 110", "99,97,110", "y2fuyxj5", "nhbmfye", "jyw5hcn"];

fn canaries(text: &str) -> Vec<String> {
    let lines = text.lines().map(str::to_lowercase);
    lines.filter(|line| FORMS.iter().any(|form| line.contains(form))).collect()
}

/// Returns the names and contents of the files in an archive, as the system's `tar` reads it.
fn unpacked(file: &str) -> String {
    let read = |mode| {
        let output = Command::new("tar").args([mode, file]).output().expect("tar runs");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    ["-tzf", "-xzOf"].map(read).concat()
}

#[track_caller]
fn assert_has(text: &str, all: &[&str]) {
    for words in all.iter() {
        assert!(text.contains(words), "no {words} in {text:.2000}");
    }
}

fn plant(certs: &Certs, at: SocketAddr, env: &TestEnv) {
    let place = env.path("canary-place");
    let schedule = format!("backup every 1s {}", place.display());
    for words in ["raw put canary-key canary-value", "txn put canary-key canary-value", &schedule] {
        certs.ctl(at, words).assert_success();
    }

    let rule = r#"{"group_id": "g", "id": "planted", "role": "voter", "count": 1,
        "start_key": "63616e6172790000fd", "end_key": "63616e6172797a00fe"}"#;
    assert_eq!(http_with_body(at, "POST", "/pd/api/v1/config/rule", rule).0, 200);
    until("the rule has split regions", || {
        certs.ctl(at, "region list").stdout.contains("canaryz").then_some(())
    });

    // The audit log quotes the path of this one, and the body of the next.
    certs.ctl(at, "scheduler remove canary");
    certs.ctl(at, "config set password canary");

    until("a backup has failed", || {
        let _ = std::fs::remove_dir_all(&place).and_then(|()| std::fs::write(&place, ""));
        http(at, "GET", "/pd/api/v1/events").1.contains("backup").then_some(())
    });
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_diagnostic_archive_contains_no_user_data() {
        for redact in ["true", "'marker'", "false"] {
            let env = TestEnv::new();
            let certs = Certs::create(&env, "certs");

            let config = format!(
                "log = {{ level = 'debug', redact = {redact} }}\nserver.slow-request-threshold = '1ms'\n\
             [security]\nmode = 'prefer'\nlimited-clients = [{{ name = 'a', start = 'canary' }}]\n"
            );
            let launch = certs.secure(env.playground(), &config);
            let process = launch.environment([("AWS_SECRET_ACCESS_KEY", "canary")]).start();
            let at = process.addresses().scheduler;
            let file = env.path("report.tgz").display().to_string();

            plant(&certs, at, &env);
            certs.ctl(at, "config set block-cache-size 77MiB").assert_success();

            for (port, path) in [
                (at, "/diagnostics/canary"),
                (at, "/diagnostics"),
                (at, "/debug/pprof/profile"),
                (process.addresses().status, "/debug/pprof/profile"),
                (process.addresses().status, "/diagnostics"),
            ] {
                let refused = ask(&certs.dialer("metrics"), port, &format!("GET {path}")).await;
                assert_eq!(refused.expect("a response").0, 403);
            }

            for path in [
                "/diagnostics",
                "/pd/api/v1/regions",
                "/pd/api/v1/config/rules",
                "/pd/api/v1/verdict",
            ] {
                until(path, || canaries(&http(at, "GET", path).1).pop());
            }

            let output = certs.ctl(at, &format!("diagnose {file} --profile-seconds 1"));
            assert!(output.status.success() && !output.stdout.contains("missing"), "{output:?}");

            let all = unpacked(&file);
            assert_eq!(canaries(&all), [""; 0], "with {redact}");
            let key = std::fs::read_to_string(certs.directory.key("admin")).expect("a key");
            assert!(key.lines().all(|line| !all.contains(line)));

            assert_has(
                &all,
                &[
                    "events.json",
                    "cpu.pprof",
                    "skerry_raft_leaders",
                    "\"planted\"",
                    "77MiB",
                    "\"backups\"",
                    "time_ms",
                ],
            );
            assert_eq!(all.contains("store serves"), redact != "false");

            certs.ctl(at, &format!("diagnose {file}")).assert_failed(&["exists"]);
        }
    }

    #[test]
    fn a_diagnostic_archive_covers_the_surviving_processes() {
        let cluster = Cluster::builder().separate_processes(3, 2).start();
        let env = cluster.env();
        let at = cluster.address();

        let [store, dead] = [cluster.store(0), cluster.store(1)];
        let status = store.addresses().status;
        let dead_status = dead.addresses().status;
        until("the member has the row", || {
            http(at, "GET", "/diagnostics").1.contains(&dead_status.to_string()).then_some(())
        });

        for process in [dead, cluster.scheduler(1), cluster.scheduler(2)] {
            process.kill();
        }

        let directory = |kind, address: SocketAddr| format!("{kind}-127.0.0.1-{}", address.port());
        let [first, second] = ["1.tgz", "2.tgz"].map(|name| env.path(name).display().to_string());
        let stdout = ctl(at, &format!("diagnose {first}")).stdout;

        assert_has(
            &stdout,
            &[
                &directory("store", dead_status),
                &directory("scheduler", cluster.scheduler(2).scheduler_address()),
            ],
        );
        assert_has(&unpacked(&first), &["store serves", "scheduler serves", "Connection refused"]);
        assert!(!unpacked(&first).contains("cpu.pprof"), "no profile was requested");

        cluster.scheduler(0).kill();
        ctl(at, &format!("diagnose {second}")).assert_failed(&["--status-addr"]);
        ctl(at, &format!("diagnose {second} --status-addr {status}")).assert_success();
        assert_has(&unpacked(&second), &["store serves", "skerry_raft_leaders"]);
    }

    #[test]
    fn an_archive_omits_messages_if_a_dead_store_did_not_redact_keys() {
        let env = TestEnv::new();
        let scheduler = env.scheduler().start();
        let at = scheduler.addresses().scheduler;
        let file = env.path("1.tgz").display().to_string();
        let store = env
            .server(at)
            .flag("--config", env.write_file("store.toml", "log.redact = false"))
            .start();
        until("it has reported", || {
            (ctl(at, "config get log.redact").stdout == "false").then_some(())
        });
        store.kill();
        assert_has(&ctl(at, &format!("diagnose {file}")).stdout, &["Messages are left out"]);
        assert!(!unpacked(&file).contains("scheduler serves"));
    }
}
