//! Certificates, the certificate authority and the TLS mode change under load, and no call fails.

use skerry_net::authority::CertSubject;
use skerry_tests::cluster::{Cluster, Instance};
use skerry_tests::workload::Workload;

use super::*;

/// The load repeats a raw write whose response was lost, as other clients do: a store that stops leaves some unread.
async fn start_repeating_load(scheduler: SocketAddr, dialer: Dialer) -> Workload {
    let client = connect(scheduler, dialer).await;
    start_load(scheduler, client.with_options(client.options().with_repeat_raw_writes(true)))
}

/// Waits until any one node may stop.
async fn until_whole(dialer: &Dialer, scheduler: SocketAddr) {
    until_async("all have three voters", async || {
        let page = async |path: &str| {
            let (_, text) = ask(dialer, scheduler, &format!("GET /pd/api/v1/{path}")).await.ok()?;
            serde_json::from_str::<serde_json::Value>(text.split_once("\r\n\r\n")?.1).ok()
        };

        let members = page("health").await?;
        let regions = page("regions").await?;

        let is_voter =
            |member: &&serde_json::Value| member["health"] == true && member["role"] != "learner";
        let is_whole = |region: &serde_json::Value| {
            let peers = region["peers"].as_array().into_iter().flatten();
            peers.filter(|peer| peer["role_name"] == "Voter").count() == 3
        };

        let has_members = members.as_array()?.iter().filter(is_voter).count() == 3;
        (has_members && regions["regions"].as_array()?.iter().all(is_whole)).then_some(())
    })
    .await;
}

const QUICK: &str = "[server]\nstore-heartbeat-interval = '200ms'\n";

/// Replaces a file at once.
fn install(path: std::path::PathBuf, sources: &[std::path::PathBuf]) {
    let text: String =
        sources.iter().map(|path| std::fs::read_to_string(path).expect("it is there")).collect();
    let unfinished = path.with_extension("new");
    std::fs::write(&unfinished, text)
        .and_then(|()| std::fs::rename(unfinished, path))
        .expect("the path is writable");
}

const RELOADS: &str = "skerry_certificate_reloads_total{result=\"ok\"}";

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn tls_is_turned_on_and_off_again_by_rolling_restarts() {
        let cluster = Cluster::builder().start();
        let certs = Certs::create(cluster.env(), "certs");
        let plain: Vec<Launcher> = cluster.stores().map(Instance::launch).collect();
        let scheduler = cluster.address();
        let mut load = start_repeating_load(scheduler, Dialer::default()).await;

        // Each mode, and whether the clients use TLS while the nodes change to it.
        let up = [("accept", false), ("prefer", false), ("require", true)];
        let down = [("prefer", true), ("accept", false), ("", false)];
        let mut had_tls = false;
        let mut rounds = 0;

        for (mode, has_tls) in up.into_iter().chain(down) {
            let dialer = if has_tls { certs.dialer("client") } else { Dialer::default() };
            if std::mem::replace(&mut had_tls, has_tls) != has_tls {
                rounds +=
                    std::mem::replace(&mut load, start_repeating_load(scheduler, dialer).await)
                        .finish();
            }

            for (node, launch) in cluster.stores().zip(&plain) {
                node.stop();
                let secured = certs.secure(launch.clone(), QUICK).flag("--tls-mode", mode);
                node.set_launch(if mode.is_empty() { launch.clone() } else { secured });
                node.start();
                let admin = if has_tls { certs.dialer("admin") } else { Dialer::default() };
                until_whole(&admin, launch.addresses().scheduler).await;
                load.wait_for_writes(1);
            }

            let works =
                async |dialer| call(&dialer, scheduler, "/pdpb.PD/GetMembers").await.is_some();
            assert_eq!(works(Dialer::default()).await, mode != "require", "plain in {mode:?}");
            assert_eq!(works(certs.dialer("client")).await, !mode.is_empty(), "TLS in {mode:?}");
        }

        println!("{} rounds without a failed call", rounds + load.finish());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn rotations_and_a_new_authority_fail_no_call() {
        let cluster = Cluster::builder().tls().config(QUICK).start();
        let certs = Certs::open(cluster.env(), "certs");
        let next = Certs::create(cluster.env(), "next");
        let scheduler = cluster.address();
        let client = certs.dialer("client");
        let load = start_load(scheduler, connect(scheduler, client.clone()).await);

        let until_shown = async |days_min: u64| {
            let ports = cluster
                .stores()
                .map(Instance::addresses)
                .flat_map(|addresses| [addresses.scheduler, addresses.store, addresses.status]);
            let watcher = certs.dialer("metrics");
            let least = CertSubject::client("", days_min - 1).valid_s.end;
            for port in ports {
                let is_new = async || {
                    watcher.server_expiry_s(&port.to_string()).await.filter(|end| *end > least)
                };
                until_async("the port shows the new certificate", is_new).await;
            }
        };
        for days in 400..405 {
            certs.authority.issue_roles(&[], days).expect("they are issued");
            until_shown(days).await;
            load.wait_for_writes(1);
        }

        // The cluster changes to a new authority, in three steps.
        let here = &certs.directory;
        let there = &next.directory;
        let old = certs.directory.authority();
        let reloads = async || {
            let mut all = Vec::new();
            let watcher = certs.dialer("metrics");
            for node in cluster.instances() {
                all.push(metric(&watcher, node.addresses().status, RELOADS).await);
            }
            all
        };

        // 1. All trust both authorities.
        let before = reloads().await;
        install(here.ca(), &[old.ca(), there.ca()]);
        let all_reloaded = async || {
            reloads().await.iter().zip(&before).all(|(now, then)| now > then).then_some(())
        };
        until_async("all nodes trust both", all_reloaded).await;

        // 2. All get certificates of the new one.
        next.authority.issue_roles(&[], 500).expect("they are issued");
        for holder in ["node", "client", "metrics"] {
            install(here.key(holder), &[there.key(holder)]);
            install(here.cert(holder), &[there.cert(holder)]);
        }
        until_shown(500).await;

        let renewed = next.dialer("client").validity().map(|validity| validity.own);
        let has_renewed =
            async || (client.validity().map(|validity| validity.own) == renewed).then_some(());
        until_async("the client has its new certificate", has_renewed).await;
        load.wait_for_writes(1);

        // 3. All forget the old one.
        let outdated = certs.dialer("admin");
        assert!(ask(&outdated, scheduler, "GET /health").await.is_ok());
        install(here.ca(), &[there.ca()]);
        install(here.crl(), &[there.crl()]);

        for node in cluster.instances() {
            let status = node.addresses().status;
            // The connections between the nodes were made with the first certificates.
            let has_cut = async || {
                (refusals(&next.dialer("metrics"), status, "authority").await > 0).then_some(())
            };
            until_async("connections of the old authority are cut", has_cut).await;
            assert!(ask(&outdated, status, "GET /status").await.is_err());
        }

        until_whole(&next.dialer("admin"), scheduler).await;
        load.wait_for_writes(1);
        println!("{} rounds without a failed call", load.finish());
    }

    #[test]
    fn earlier_hosts_stay_in_the_certificate_and_a_node_refuses_one_without_its_own() {
        let env = TestEnv::new();
        let certs = Certs::create(&env, "certs");

        let create = |words: &str| {
            let launch = Launcher::new("cert").arg("create").flag("--dir", certs.directory.path());
            words.split(' ').fold(launch, Launcher::arg).run_to_end().stdout
        };

        create("127.0.0.2 db1");
        assert!(create("db4").contains("127.0.0.2, db1, db4."));

        let launch = env.scheduler();
        let address = format!("127.0.0.2:{}", launch.addresses().scheduler.port());
        let launch = certs.secure(launch, QUICK).flag("--addr", &address);
        let scheduler = launch.start();

        create("--remove 127.0.0.2");
        let health = Launcher::new("ctl")
            .flag("--scheduler-addr", address)
            .flag("--certs", certs.directory.path())
            .arg("health");
        let reason = "does not name this node's host 127.0.0.2";
        skerry_tests::wait::until("it says why it keeps the old files", || {
            health.run_to_end().stdout.contains(reason).then_some(())
        });

        scheduler.kill();
        assert!(launch.run_to_end().stderr.contains(reason));
    }

    #[test]
    fn a_machine_is_revoked_alone_and_with_its_earlier_keys() {
        let env = TestEnv::new();
        let directory = CertDirectory::new(&env.path("certs"));
        let cert = || Launcher::new("cert").flag("--dir", directory.path());
        let create =
            |hosts: &str| hosts.split(' ').fold(cert().arg("create"), Launcher::arg).run_to_end();
        create("db1+10.0.0.1 db2 *.pods.example").assert_success();
        let db1 = directory.machine("db1");
        let db2 = directory.machine("db2");
        let stolen = [db2.cert("node"), db2.key("node")]
            .map(|path| (std::fs::read(&path).expect("a file"), path));
        create("db3").assert_success();
        assert_eq!(
            db1.hosts().expect("a file"),
            ["db1", "10.0.0.1", "localhost", "127.0.0.1", "::1"]
        );
        assert_eq!(directory.machines().len(), 3);
        assert!(!create("--remove db2").stdout.contains("db2"));
        cert().arg("revoke").arg(db2.cert("node")).run_to_end().assert_success();

        // A server checks its own certificate as it checks those of others.
        let server = |certs: &CertDirectory, host: &str| {
            env.scheduler()
                .flag("--certs", certs.path())
                .flag("--advertise-addr", format!("{host}:1"))
        };
        server(&db2, "db2").run_to_end().assert_refused(&["revoked"]);
        for (bytes, path) in stolen {
            std::fs::write(path, bytes).expect("the path is writable");
        }
        server(&db2, "db2").run_to_end().assert_refused(&["revoked"]);
        server(&db1, "db3").run_to_end().assert_refused(&["does not name"]);
        server(&db1, "10.0.0.1").start().kill();
        server(&directory, "a.pods.example").start().kill();
        create("db2").assert_success();
        server(&db2, "db2").start().kill();
        for host in ["..", "a/b", "db1+"] {
            create(host).assert_refused(&["is not a host name"]);
        }
    }

    #[test]
    fn a_revoked_machine_logs_why_it_is_cut_off_and_is_not_renewed() {
        let env = TestEnv::new();
        let certs = Certs::create(&env, "certs");
        let create = || Launcher::new("cert").arg("create").flag("--dir", certs.directory.path());
        create().arg("db4").run_to_end().assert_success();
        let scheduler = certs.secure(env.scheduler(), QUICK).start();
        let own = certs.directory.machine("db4");
        let store = env.server(scheduler.addresses().scheduler).flag("--certs", own.path()).start();
        certs.authority.revoke(&own.cert("node")).expect("a new list");
        let says_why =
            |line: &str| line.contains("refuses this node's") && line.contains("it is revoked");
        skerry_tests::wait::until("it says why", || {
            store.stderr().lines().any(says_why).then_some(())
        });

        for (launch, is_revoked) in [(create(), true), (create().arg("db4"), false)] {
            launch.run_to_end().assert_success();
            assert_eq!(certs.authority.is_revoked(&own.cert("node")).expect("a list"), is_revoked);
        }
    }
}
