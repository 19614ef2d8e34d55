//! Tests the flags for process supervisors: health probes, graceful shutdown, and rejoining as a new store.
//! `tests/tests/drills/containers.rs` tests them with Kubernetes' own controllers.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::json;
use skerry_tests::client::{RawClient, http, http_with_body, send_raw};
use skerry_tests::cluster::Cluster;
use skerry_tests::link_shape::LinkShape;
use skerry_tests::process::{Addresses, Launcher, Process, TestEnv, ctl};
use skerry_tests::wait::{Stopwatch, sleep_for_async, until, until_async};

const QUICK: &str = "[server]\nstore-heartbeat-interval = '200ms'\n";

fn store(env: &TestEnv, scheduler: SocketAddr, name: &str) -> Launcher {
    env.named_server(scheduler, name)
        .flag("--config", env.write_file(&format!("{name}.toml"), QUICK))
}

fn store_id(process: &Process) -> u64 {
    process.ready_line().split(' ').find_map(|word| word.parse().ok()).expect("`Ready: store 4`")
}

fn until_logged(process: &Process, words: &str) {
    until(words, || process.stderr().contains(words).then_some(()));
}

#[test]
fn only_a_drained_store_rejoins() {
    let env = TestEnv::new();
    let settings =
        format!("{QUICK}[scheduler]\nreplicas-max = 1\nstore-disconnect-timeout = '2s'\n");
    let scheduler =
        env.scheduler().flag("--config", env.write_file("scheduler.toml", &settings)).start();
    let address = scheduler.addresses().scheduler;
    let launches = ["drained", "lost"].map(|name| store(&env, address, name).arg("--rejoin"));
    let [drained, lost] = launches.each_ref().map(Launcher::start);
    let ids = [&drained, &lost].map(store_id);
    ctl(address, &format!("store offline {}", ids[0])).assert_success();
    drained.stop().assert_success();
    lost.stop().assert_success();
    assert!(!ids.contains(&store_id(&launches[0].start())));

    // This one has the only replicas.
    let path = format!("/pd/api/v1/store/{}/lost", ids[1]);
    until("it counts as lost", || (http(address, "POST", &path).0 == 200).then_some(()));
    launches[1].run_to_end().assert_refused(&["removed from the cluster for good"]);
}

mod slow {
    use super::*;

    #[test]
    fn a_waiting_store_is_live_and_its_probe_port_serves_only_probes() {
        let env = TestEnv::new();
        let Addresses { scheduler, status: probe, .. } = Addresses::free();
        let launch = env.server(scheduler).flag("--probe-addr", probe.to_string());
        let waiting = launch.start_until_logged("probes are served");

        let codes = ["/livez", "/readyz", "/metrics"].map(|path| http(probe, "GET", path).0);
        assert_eq!(codes, [200, 503, 404]);

        let idle = [(); 9].map(|()| {
            let mut connection = TcpStream::connect(probe).expect("it listens");
            let _ = std::io::Write::write_all(&mut connection, b"GET /livez HTTP/1.1\r\n\r\n");
            connection
        });
        until_logged(&waiting, "connections-per-address-max");

        drop(idle);
        until("it has room again", || {
            send_raw(probe, b"GET /livez HTTP/1.0\r\n\r\n").filter(|response| !response.is_empty())
        });
    }

    /// Regression: a stopping store closed its raft connections first, so the leader's response never arrived.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_stopping_store_does_not_hold_a_follower_read() {
        let cluster = Cluster::builder().separate_processes(1, 3).proxies().start();
        cluster.wait_until_replicated(3);
        cluster.transfer_all_leaders(0);

        let regions = cluster.regions().expect("the scheduler responds");
        let mut regions = regions.into_iter().filter_map(|region| region.region);
        let region =
            regions.find(|region| region.contains_key(b"k")).expect("every key has a region");
        let store_id = cluster.store_id(1);
        let peer = *region.peers.iter().find(|peer| peer.store_id == store_id).expect("a replica");
        let client = RawClient::for_replica(cluster.store(1).store_address(), &region, peer);

        // On a slow link, a read is nearly always waiting for the leader when the store stops.
        cluster.shape_link(0, 1, LinkShape::default().round_trip_ms(300));
        until_async("the follower serves reads", async || client.get("k").await.ok()).await;

        let follower = cluster.store(1).take_process().expect("it runs");
        let stop = async {
            sleep_for_async(Duration::from_millis(100)).await;
            follower.request_stop();
        };
        let read_until_refused = async {
            loop {
                let stopwatch = Stopwatch::start();
                let result = client.get("k").await;
                assert!(
                    stopwatch.elapsed() < Duration::from_secs(3),
                    "a read was held: {result:?}"
                );
                if result.is_err() {
                    break;
                }
            }
        };
        tokio::join!(stop, read_until_refused);
        follower.wait_for_exit().assert_success();
    }

    #[test]
    fn a_store_stops_only_when_others_are_healthy_and_is_ready_once_caught_up() {
        let env = TestEnv::new();
        let scheduler = env.scheduler().start();
        let address = scheduler.addresses().scheduler;
        let probes = [(); 3].map(|()| Addresses::free().status);
        let launches = [(0, "1h"), (1, "1h"), (2, "1s")].map(|(number, timeout)| {
            store(&env, address, &format!("s{number}"))
                .flag("--probe-addr", probes[number].to_string())
                .flag("--safe-stop-timeout", timeout)
        });
        let is_ready = |number: usize| http(probes[number], "GET", "/readyz").0 == 200;
        let [first, second, impatient] = launches.each_ref().map(Launcher::start);
        until("all are ready", || (0..3).all(is_ready).then_some(()));

        first.stop().assert_success();
        second.request_stop();
        until_logged(&second, "is restarting");
        until("it still serves", || ctl(address, "raw put a b").status.success().then_some(()));
        assert!(is_ready(1) && is_ready(2));
        let first = launches[0].start();
        second.wait_for_exit().assert_success();
        assert!(impatient.stop().stderr.contains("--safe-stop-timeout has passed"));

        // Alone, a replica cannot know what it has missed. Two are ready without the third.
        first.kill();
        let first = launches[0].start();
        until_logged(&first, "replicas that have not caught up");
        assert!(!is_ready(0));
        let _second = launches[1].start();
        until("two are ready", || (0..2).all(is_ready).then_some(()));

        scheduler.kill();
        assert!(first.stop().stderr.contains("stopping, although"));
    }

    #[test]
    fn a_node_stops_and_becomes_ready_only_with_healthy_schedulers() {
        let cluster = Cluster::builder().separate_processes(3, 1).config(QUICK).start();
        let id = cluster.store_id(0);

        cluster.scheduler(2).kill();

        for (call, member, reason) in [
            ("prepare-stop", Some(0), "is not healthy"),
            ("prepare-stop", None, "lacks a replica"),
            ("finish-start", Some(2), "is behind"),
            ("finish-start", Some(0), "null"),
        ] {
            let path = format!("/pd/api/v1/store/{id}/{call}");
            let body =
            json!({ "member": member.map(|number| cluster.scheduler(number).scheduler_address()) })
                .to_string();
            until(reason, || {
                http_with_body(cluster.address(), "POST", &path, &body)
                    .1
                    .contains(reason)
                    .then_some(())
            });
        }
    }

    #[test]
    fn only_a_new_store_needs_the_api_server_for_its_zone() {
        let env = TestEnv::new();
        let scheduler = env.scheduler().start();
        let address = scheduler.addresses().scheduler;
        let launch = env.server(address);
        let in_pod = launch.clone().flag("--zone-from-node", "none");
        in_pod.run_to_end().assert_refused(&["cannot read the zone of the Kubernetes node none"]);
        launch.flag("--labels", "zone=a").start().stop().assert_success();
        let _store = in_pod.start();
        assert!(ctl(address, "store list").stdout.contains("zone=a"));
    }
}
