//! Tests the lifecycle of a scheduler group from an operator's view. `tests/tests/drills/` tests failures under load.

use skerry_proto::metapb::{Peer, PeerRole, Region, RegionEpoch, Store};
use skerry_proto::pdpb::{BootstrapRequest, RegionHeartbeatRequest, RequestHeader};
use skerry_tests::client::{self, http, http_with_body};
use skerry_tests::cluster::Cluster;
use skerry_tests::process::{Launcher, TestEnv, ctl, free_ports};
use skerry_tests::wait::{WAIT_TIMEOUT, until, until_async};
use skerry_tests::workload::SchedulerLoad;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

#[test]
fn a_single_scheduler_grows_to_three_and_five_and_shrinks_while_clients_work() {
    let mut cluster = Cluster::builder().separate_processes(1, 1).start();
    let load = SchedulerLoad::start(cluster.address());
    cluster.ctl("config set store-limit 77").assert_success();
    cluster.ctl("scheduler members transfer").assert_refused(&["only scheduler", "--join"]);
    for voters in [1, 3, 3, 5] {
        // Any one member is enough to find the group.
        cluster.add_scheduler().start();
        cluster.wait_until_schedulers_healthy();
        assert_eq!(
            cluster.members().iter().filter(|member| member["role"] != "learner").count(),
            voters
        );
    }
    cluster.ctl("scheduler pause balance-leader 600").assert_success();
    assert_eq!(
        http_with_body(
            cluster.scheduler(2).scheduler_address(),
            "POST",
            "/pd/api/v1/config?ttlSecond=600",
            r#"{"max-snapshot-count": 55}"#
        )
        .0,
        200
    );
    cluster.ctl("scheduler members priority scheduler-4 9").assert_success();
    until("the highest priority leads", || (cluster.scheduler_leader() == 3).then_some(()));
    for name in ["scheduler-1", "scheduler-4"] {
        until("it can be removed", || {
            cluster.ctl(&format!("scheduler members remove {name}")).status.success().then_some(())
        });
    }
    assert!(![0, 3].contains(&cluster.scheduler_leader()));
    // A removed member still passes requests on.
    load.wait_for_progress();
    load.finish();
    assert!(ctl(cluster.address(), "config get store-limit").stdout.contains("77"));
    assert!(http(cluster.address(), "GET", "/pd/api/v1/config").1.contains(r#""value": 55"#));
    assert!(
        http(cluster.address(), "GET", "/pd/api/v1/schedulers?status=paused")
            .1
            .contains("balance-leader")
    );
    for number in [0, 3] {
        cluster.scheduler(number).stop();
    }
    cluster.wait_until_schedulers_healthy();
    // The store was given only the address of the first.
    cluster.store(0).stop();
    cluster.store(0).start();
    cluster.ctl("txn put after all").assert_success();
}

#[test]
fn a_store_follows_the_last_member_and_refuses_another_cluster() {
    let cluster = Cluster::builder().separate_processes(3, 1).start();
    let leader = cluster.scheduler_leader();
    cluster.ctl("ready --wait 60").assert_success();
    for removed in [(leader + 1) % 3, leader] {
        let remove =
            format!("scheduler members remove {}", cluster.scheduler(removed).scheduler_address());
        until("it is removed", || cluster.ctl(&remove).status.success().then_some(()));
    }
    until("the last member leads", || {
        (cluster.scheduler_leader() == (leader + 2) % 3).then_some(())
    });
    until("the store reports to it", || cluster.ctl("health").status.success().then_some(()));
    cluster.store(0).stop();

    let other = cluster.env().scheduler().start();
    cluster
        .store(0)
        .launch()
        .flag("--scheduler-addr", other.addresses().scheduler.to_string())
        .run_to_end()
        .assert_refused(&["cluster"]);
}

#[test]
fn a_lost_majority_is_recovered_from_one_member() {
    let cluster = Cluster::builder().separate_processes(3, 0).start();
    let _store = cluster.env().server(cluster.scheduler(1).scheduler_address()).start();
    let load = SchedulerLoad::start(cluster.scheduler(1).scheduler_address());
    cluster.ctl("config set store-limit 77").assert_success();
    cluster.ctl(&format!("scheduler members transfer {}", cluster.address())).assert_success();
    load.wait_for_progress();
    for number in [1, 2] {
        cluster.scheduler(number).kill();
    }
    until("it gives up", || cluster.ctl("store list").stderr.contains("majority").then_some(()));
    cluster.scheduler(0).kill();

    let recover = cluster.scheduler(0).launch().arg("--lost-majority");
    let plan = recover.run_to_end().stdout;
    assert!(
        plan.contains("The plan was not carried out")
            && plan.contains(&cluster.scheduler(2).scheduler_address().to_string()),
        "{plan}"
    );
    recover.clone().arg("--yes").run_to_end().assert_success();
    recover.run_to_end().assert_refused(&["not the directory of a member"]);
    cluster.scheduler(0).spawn();
    load.wait_for_progress();
    assert!(cluster.ctl("config get store-limit").stdout.contains("77"));
    assert!(cluster.ctl_ok("alarm list").contains("recovered from one member"));
    cluster.ctl_ok("alarm disarm");
    for number in [1, 2] {
        cluster
            .scheduler(number)
            .launch()
            .run_to_end()
            .assert_failed(&["recovered without this one"]);
        cluster.scheduler(number).wipe();
        cluster.scheduler(number).spawn();
    }
    cluster.wait_until_schedulers_healthy();
    cluster.scheduler(cluster.scheduler_leader()).kill();
    load.wait_for_progress();
    load.finish();
}

/// It cannot know whether it is deposed, and goes on as leader for an election timeout. The test plays the store.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_no_follower_confirms_instructs_no_region() {
    let config = "[scheduler]\nstrict-timestamps = true";
    let cluster = Cluster::builder().separate_processes(3, 0).config(config).start();
    let region = |conf_ver, role: PeerRole| Region {
        id: 2,
        region_epoch: Some(RegionEpoch { conf_ver, version: 1 }),
        peers: vec![Peer { id: 3, store_id: 1, role: role.into() }],
        ..Region::default()
    };
    // A region in a joint configuration is told to leave it, after each heartbeat.
    let heartbeat = |header, conf_ver| {
        let region = region(conf_ver, PeerRole::IncomingVoter);
        let leader = Some(region.peers[0]);
        let region = Some(region);
        RegionHeartbeatRequest { header, region, leader, term: 6, ..Default::default() }
    };
    let (leader, header, heartbeats, mut answers) = until_async("it instructs", async || {
        let leader = cluster.scheduler_leader();
        let mut client = client::scheduler(cluster.scheduler(leader).scheduler_address());
        let cluster_id = client::cluster_id(&mut client).await.ok()?;
        let header = Some(RequestHeader { cluster_id, ..Default::default() });
        let address = "127.0.0.1:1".into();
        let version = "8.5.5".into();
        let store = Some(Store { id: 1, address, version, ..Store::default() });
        let region = Some(region(1, PeerRole::Voter));
        client.bootstrap(BootstrapRequest { header: header.clone(), store, region }).await.ok()?;
        let (heartbeats, stream) = tokio::sync::mpsc::channel(1);
        heartbeats.send(heartbeat(header.clone(), 2)).await.ok()?;
        let answers = client.region_heartbeat(ReceiverStream::new(stream)).await.ok()?;
        let mut answers = answers.into_inner().map_while(Result::ok);
        answers.next().await?.change_peer_v2.map(|_| (leader, header, heartbeats, answers))
    })
    .await;

    for follower in [leader + 1, leader + 2] {
        cluster.scheduler(follower % 3).kill();
    }
    // On a slow machine it may have stepped down already.
    let _ = heartbeats.send(heartbeat(header, 4)).await;
    let is_told =
        answers.any(|response| response.region_epoch.is_some_and(|epoch| epoch.conf_ver == 4));
    assert!(!timeout(WAIT_TIMEOUT, is_told).await.expect("the stream ends when it steps down"));
}

#[test]
fn three_nodes_with_the_same_command_line_form_a_cluster() {
    let env = TestEnv::new();
    let first = free_ports(3);
    let join = [0, 1, 2].map(|offset| format!("127.0.0.1:{}", first + offset));
    let config =
        format!("[storage]\ndata-dir = {:?}\ndisk-reserve-size = \"0B\"\n", env.path("data"));
    let line = Launcher::new("node")
        .flag("--join", join.join(","))
        .flag("--store-addr", "127.0.0.1:0")
        .flag("--config", env.write_file("node.toml", &config));
    let mut nodes = [
        line.start_until_logged("may have a cluster already"),
        line.start_until_logged(""),
        line.start_until_logged(""),
    ];
    assert!(nodes.iter_mut().all(|node| node.next_line().starts_with("Ready: scheduler")));
    ctl(join[2].parse().expect("an address"), "ready --replicas 3 --wait 60").assert_success();
    line.run_to_end().assert_refused(&["--join", "in use"]);
}

/// All members come back at other addresses.
#[test]
fn a_playground_keeps_its_three_schedulers_on_any_ports() {
    let env = TestEnv::new();
    let playground = Launcher::new("playground")
        .arg("--any-port")
        .flag("--stores", "1")
        .flag("--data-dir", env.path("data"));
    for (launch, words, expected) in [
        (playground.clone().flag("--schedulers", "3"), "txn put k kept", ""),
        (playground, "txn get k", "kept"),
    ] {
        let process = launch.start();
        let address = process
            .ready_line()
            .split([' ', ','])
            .nth(2)
            .and_then(|word| word.parse().ok())
            .expect("an address");
        assert_eq!(ctl(address, "scheduler members").stdout.matches("healthy").count(), 3);
        assert!(ctl(address, words).stdout.contains(expected));
        process.stop().assert_success();
    }
}

#[tokio::test]
async fn a_node_without_a_cluster_reports_no_cluster_id() {
    let env = TestEnv::new();
    let first = free_ports(3);
    let join = [0, 1, 2].map(|offset| format!("127.0.0.1:{}", first + offset));
    let config =
        format!("[storage]\ndata-dir = {:?}\ndisk-reserve-size = \"0B\"\n", env.path("data"));
    let node = Launcher::new("node")
        .flag("--join", join.join(","))
        .flag("--store-addr", "127.0.0.1:0")
        .flag("--config", env.write_file("node.toml", &config))
        .start_until_logged("may have a cluster already");
    assert!(std::net::TcpStream::connect(&join[0]).is_ok(), "its port is open");
    let mut scheduler = client::scheduler(join[0].parse().expect("an address"));
    let time_limit = std::time::Duration::from_secs(2);
    let shown = tokio::time::timeout(time_limit, client::cluster_id(&mut scheduler)).await;
    assert!(!matches!(shown, Ok(Ok(1..))), "{shown:?}");
    node.kill();
}
