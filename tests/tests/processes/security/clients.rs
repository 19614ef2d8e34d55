//! Unmodified clients connect over TLS, using the code snippets that `skerry` prints for them.

use std::process::Command;

use skerry_kv::embedded::Db;
use skerry_net::authority::{ADMIN, CertSubject, DAY_S};
use skerry_tests::process::{Process, binary};
use skerry_tests::{go, python, report_skipped};
use tikv_client::{Config, RawClient, TransactionClient};

use super::*;

fn playground(env: &TestEnv) -> (Process, CertDirectory) {
    (env.replicated_playground().arg("--tls").start(), CertDirectory::new(&env.path("data/certs")))
}

#[track_caller]
fn output(command: &mut Command) -> String {
    let result = command.env("no_proxy", "*").output().expect("it can be executed");
    let [out, err] =
        [result.stdout, result.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
    assert!(result.status.success(), "{command:?}: {out}\n{err}");
    out
}

mod slow {
    use super::*;

    #[test]
    fn the_commands_that_a_tls_playground_prints_work_and_a_missing_flag_is_explained() {
        let env = TestEnv::new();
        let (mut process, directory) = playground(&env);
        let shell = |line: &str| output(Command::new("sh").args(["-c", line]));

        assert!(process.ready_line().contains("status https://"));
        shell(&process.next_line());
        assert_eq!(shell(&process.next_line()), "world");
        let get = process.next_line();
        assert_eq!(shell(&get), "world");
        assert!(shell(&format!("{get} --head --http2")).contains("content-length: 5"));
        assert!(process.next_line().starts_with("  etcdctl --endpoints https://"));

        let curl = process.next_line();
        for (flags, version) in [("--http1.1", "1.1"), ("--http2", "2"), ("--tls-max 1.2", "2")] {
            let page = shell(&format!("{curl} {flags} --write-out '%{{http_version}}'"));
            assert!(page.contains("\"count\": 3") && page.ends_with(version), "{flags}: {page}");
        }

        let scheduler = process.addresses().scheduler;
        let skerry = binary();
        let certs = directory.path().display();
        let program =
            format!("SKERRY_CERTS={certs} SKERRY_SCHEDULER_ADDR={scheduler} {}", skerry.display());
        let health = shell(&format!("{program} ctl health"));
        assert_eq!(
            health.matches("364 days left").count() + health.matches("365 days left").count(),
            5,
            "{health}"
        );

        shell(&format!("{program} bench put get --operations 100 --keys 100"));

        // Three days are little only at the end of a long lifetime.
        let mut aged = CertSubject::client(ADMIN.common_name, 3);
        aged.valid_s.start -= 362 * DAY_S;
        Authority::open(&directory).unwrap().issue(ADMIN.file_stem, &aged).unwrap();
        assert!(shell(&format!("{program} ctl health")).starts_with("healthy; the certificate of"));

        for words in ["store list", "health", "tso", "raw get k"] {
            let plain = skerry_tests::process::ctl(scheduler, words);
            plain.assert_failed(&["needs TLS", "--certs"]);
            assert!(!plain.stderr.contains("error"), "{plain:?}");
        }

        let db = Db::connect_with(
            &scheduler.to_string(),
            Dialer::with_directory(directory.path()).expect("a directory"),
        );
        assert_eq!(db.expect("a cluster").raw().get("hello"), Ok(Some(b"world".to_vec())));

        process.stop().assert_success();
    }

    #[test]
    fn a_benchmark_starts_its_own_servers_with_tls() {
        let _env = TestEnv::new();
        let words = "bench put --tls --separate --operations 100 --keys 100".split(' ');
        output(Command::new(binary()).args(words));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_rust_client_needs_only_the_role_client() {
        let env = TestEnv::new();
        let (process, directory) = playground(&env);

        let config = Config::default().with_timeout(WAIT_TIMEOUT);
        let config =
            config.with_security(directory.ca(), directory.cert("client"), directory.key("client"));
        let endpoints = vec![process.addresses().scheduler.to_string()];

        let raw =
            RawClient::new_with_config(endpoints.clone(), config.clone()).await.expect("a cluster");
        raw.put("k".to_string(), "raw").await.expect("a put");
        assert_eq!(raw.get("k".to_string()).await.expect("a get"), Some(b"raw".to_vec()));

        let client =
            TransactionClient::new_with_config(endpoints, config).await.expect("a cluster");
        let mut txn = client.begin_pessimistic().await.expect("a timestamp");
        txn.put("k".to_string(), "txn").await.expect("a lock");
        txn.commit().await.expect("a commit");
    }

    #[test]
    fn the_go_client_needs_an_admin_only_to_collect_garbage() {
        let program = match go::build_client() {
            Ok(program) => program,
            Err(reason) => return report_skipped("the Go client", &reason),
        };

        let env = TestEnv::new();
        let (process, directory) = playground(&env);

        let files = [
            ("CA_PATH", directory.ca()),
            ("CERT_PATH", directory.cert("client")),
            ("KEY_PATH", directory.key("client")),
        ];
        let output = Command::new(program)
            .arg(process.addresses().scheduler.to_string())
            .envs(files)
            .output();

        let out = String::from_utf8_lossy(&output.expect("it was just built").stdout).into_owned();
        let wrong: Vec<&str> = out.lines().filter(|line| line.contains("WRONG")).collect();
        assert!(
            matches!(wrong[..], [only] if only.starts_with("a safe point") && only.contains("role admin")),
            "{out}"
        );
    }

    /// The package `tikv-client` has no setting for TLS.
    #[test]
    fn python_reads_pages_through_tls_and_its_client_works_while_plain_is_allowed() {
        let interpreter = match python::install_client() {
            Ok(interpreter) => interpreter,
            Err(reason) => return report_skipped("the Python client", &reason),
        };

        let env = TestEnv::new();
        let certs = Certs::create(&env, "certs");
        let process = certs.secure(env.playground(), "[security]\nmode = 'prefer'\n").start();
        let scheduler = process.addresses().scheduler;

        let script = format!(
            "import os, ssl, urllib.request, tikv_client\n\
         tls = ssl.create_default_context(cafile='ca.crt')\n\
         tls.verify_flags |= ssl.VERIFY_X509_STRICT\n\
         tls.load_cert_chain('metrics.crt', 'metrics.key')\n\
         print(urllib.request.urlopen('https://{scheduler}/pd/api/v1/members', context=tls).read())\n\
         client = tikv_client.RawClient.connect(['{scheduler}'])\n\
         client.put(b'k', b'plain')\n\
         print(client.get(b'k'), flush=True)\n\
         os._exit(0)\n"
        );
        let out = output(
            Command::new(interpreter).args(["-c", &script]).current_dir(certs.directory.path()),
        );

        let urls = ["http", "https"].map(|scheme| format!("\"{scheme}://{scheduler}\""));
        assert!(urls.iter().all(|url| out.contains(url)) && out.ends_with("b'plain'\n"), "{out}");
    }
}
