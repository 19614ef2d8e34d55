//! A new data directory cannot be exposed to the network without TLS by accident.

use super::*;

mod slow {
    use super::*;

    #[test]
    fn a_new_directory_needs_tls_or_insecure_and_an_old_one_only_warns() {
        let env = TestEnv::new();
        let certs = Certs::create(&env, "certs");
        let scheduler = env.scheduler().start();

        let own = format!("127.0.0.1:{}", skerry_tests::process::free_port());
        let node = Launcher::new("node").flag("--join", own).flag("--store-addr", "127.0.0.1:0");
        let everywhere =
            env.scheduler().flag("--addr", "0.0.0.0:0").flag("--advertise-addr", "127.0.0.1:0");
        let launches = [
            env.playground().flag("--status-addr", "0.0.0.0:0"),
            env.server(scheduler.addresses().scheduler).flag("--status-addr", "0.0.0.0:0"),
            node.flag("--status-addr", "0.0.0.0:0"),
            everywhere.clone(),
        ];

        for (number, launch) in launches.into_iter().enumerate() {
            let launch = launch.flag("--data-dir", env.path(&format!("open-{number}")));
            // Twice: a refused start must not make the directory an old one.
            launch.run_to_end().assert_refused(&["without TLS", "--insecure"]);
            certs
                .secure(launch.clone(), "")
                .flag("--tls-mode", "prefer")
                .run_to_end()
                .assert_refused(&["--insecure"]);

            let log = launch.clone().arg("--insecure").start().stop().stderr;
            assert!(!log.contains("without TLS"), "{log}");

            let log = launch.start().stop().stderr;
            assert!(log.contains("WARN") && log.contains("without TLS"), "{log}");
        }

        certs
            .secure(everywhere.flag("--data-dir", env.path("locked")), "")
            .start()
            .stop()
            .assert_success();
    }

    #[test]
    fn key_files_are_private_and_the_authority_has_its_own_directory() {
        use std::os::unix::fs::PermissionsExt;
        let env = TestEnv::new();
        let Certs { directory, .. } = Certs::create(&env, "certs");
        assert!(!directory.key("ca").exists());
        for key in [directory.key("node"), directory.key("admin"), directory.authority().key("ca")]
        {
            assert_eq!(key.metadata().expect("it is there").permissions().mode() & 0o777, 0o600);
        }
        // A new authority would lock out all holders of the old certificates.
        std::fs::remove_dir_all(directory.authority().path()).expect("the path is writable");
        let again = Launcher::new("cert").arg("create").flag("--dir", directory.path());
        again.run_to_end().assert_failed(&["certs-authority/ca.key"]);
    }

    /// A browser shows its user's certificate for any site that asks it to.
    #[test]
    fn a_foreign_site_is_refused_at_both_http_ports_even_with_a_certificate() {
        let env = TestEnv::new();
        let certs = Certs::create(&env, "certs");
        let process = certs.secure(env.playground(), "").start();

        for address in [process.addresses().scheduler, process.addresses().status] {
            let own = format!("Origin: https://{address}");
            let cases = [
                (&*own, "200"),
                ("Origin: https://evil.example", "403"),
                ("Host: evil.example", "403"),
            ];

            for ((header, status), version) in
                cases.iter().flat_map(|case| [(case, "--http1.1"), (case, "--http2")])
            {
                let mut curl = std::process::Command::new("curl");
                curl.current_dir(certs.directory.path()).args([
                    "-A",
                    "Mozilla/5.0",
                    "-H",
                    header,
                    version,
                ]);
                curl.args(
                    "--noproxy * --cacert ca.crt --cert admin.crt --key admin.key -w %{http_code}"
                        .split(' '),
                );

                let out = curl
                    .arg(format!("https://{address}/metrics"))
                    .output()
                    .expect("curl is installed")
                    .stdout;
                assert!(
                    out.ends_with(status.as_bytes()),
                    "{header} at {address}: {}",
                    out.escape_ascii()
                );
            }
        }
    }
}
