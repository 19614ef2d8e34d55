//! Tests the lifecycle of a scheduler group from an operator's view. `tests/tests/drills/` tests failures under load.
//!
//! [`Cluster`] numbers its schedulers from 0, but their names count from 1: `scheduler(3)` is `scheduler-4`.

use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use skerry_proto::metapb::{Peer, PeerRole, Region, RegionEpoch, Store};
use skerry_proto::pdpb::{
    BootstrapRequest, RegionHeartbeatRequest, RegionHeartbeatResponse, RequestHeader,
};
use skerry_tests::client::{self, http, http_with_body};
use skerry_tests::cluster::Cluster;
use skerry_tests::process::{Launcher, Process, TestEnv, ctl, free_ports};
use skerry_tests::wait::{WAIT_TIMEOUT, until, until_async};
use skerry_tests::workload::SchedulerLoad;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// What a node without data logs while it waits for the other nodes of its `--join` list.
const WAITING_FOR_OTHER_NODES: &str = "may have a cluster already";

/// Removes the member with this name or address, and retries while the group refuses.
fn remove_member(cluster: &Cluster, member: &str) {
    let command = format!("scheduler members remove {member}");
    until("the member is removed", || cluster.ctl(&command).status.success().then_some(()));
}

#[test]
fn a_lost_majority_is_recovered_from_one_member() {
    let cluster = Cluster::builder().separate_processes(3, 0).start();
    let survivor = cluster.scheduler(0);
    let lost = [cluster.scheduler(1), cluster.scheduler(2)];

    // The store and the clients are given only the address of a member that will be lost.
    let _store = cluster.env().server(lost[0].scheduler_address()).start();
    let load = SchedulerLoad::start(lost[0].scheduler_address());
    cluster.ctl_ok("config set store-limit 77");
    cluster.ctl_ok(&format!("scheduler members transfer {}", survivor.scheduler_address()));
    load.wait_for_progress();

    for member in lost {
        member.kill();
    }
    until("the survivor reports the lost majority", || {
        cluster.ctl("store list").stderr.contains("majority").then_some(())
    });
    survivor.kill();

    // Without `--yes`, the recovery only prints its plan.
    let recover = survivor.launch().arg("--lost-majority");
    let plan = recover.run_to_end().stdout;
    assert!(plan.contains("The plan was not carried out"), "{plan}");
    assert!(plan.contains(&lost[1].scheduler_address().to_string()), "{plan}");

    // The recovery makes the survivor a single scheduler, so it cannot be repeated.
    recover.clone().arg("--yes").run_to_end().assert_success();
    recover.run_to_end().assert_refused(&["not the directory of a member"]);

    survivor.spawn();
    load.wait_for_progress();
    assert!(cluster.ctl("config get store-limit").stdout.contains("77"));
    assert!(cluster.ctl_ok("alarm list").contains("recovered from one member"));
    cluster.ctl_ok("alarm disarm");

    // The lost members can join again only without their old data.
    for member in lost {
        member.launch().run_to_end().assert_failed(&["recovered without this one"]);
        member.wipe();
        member.spawn();
    }
    cluster.wait_until_schedulers_healthy();

    // The group tolerates the loss of its leader again.
    cluster.scheduler(cluster.scheduler_leader()).kill();
    load.wait_for_progress();
    load.finish();
}

fn is_rejected_as_stale(response: &RegionHeartbeatResponse) -> bool {
    let error = response.header.as_ref().and_then(|header| header.error.as_ref());
    error.is_some_and(|error| error.message.contains("region is stale"))
}

/// Plays a store whose only region is in a joint configuration. A working scheduler responds to each heartbeat of such
/// a region with the instruction to leave that configuration.
struct FakeStore {
    header: Option<RequestHeader>,
    heartbeats: mpsc::Sender<RegionHeartbeatRequest>,
    responses: Streaming<RegionHeartbeatResponse>,
}

impl FakeStore {
    const ID: u64 = 1;
    /// The `conf_ver` of the first heartbeat.
    const JOINT_CONF_VER: u64 = 2;

    /// Bootstraps the cluster, and sends the first heartbeat. Returns `None` unless the response is an instruction.
    async fn connect(scheduler: SocketAddr) -> Option<FakeStore> {
        let mut client = client::scheduler(scheduler);
        let cluster_id = client::cluster_id(&mut client).await.ok()?;
        let header = Some(RequestHeader { cluster_id, ..Default::default() });

        let bootstrap = BootstrapRequest {
            header: header.clone(),
            store: Some(Store {
                id: Self::ID,
                address: "127.0.0.1:1".into(),
                version: "8.5.5".into(),
                ..Store::default()
            }),
            region: Some(Self::region(1, PeerRole::Voter)),
        };
        client.bootstrap(bootstrap).await.ok()?;

        let (heartbeats, receiver) = mpsc::channel(2);
        heartbeats.send(Self::heartbeat(header.clone(), Self::JOINT_CONF_VER)).await.ok()?;
        let stream = client.region_heartbeat(ReceiverStream::new(receiver)).await.ok()?;
        let mut responses = stream.into_inner();

        let first_response = responses.next().await?.ok()?;
        let is_instruction = first_response.change_peer_v2.is_some();
        is_instruction.then_some(FakeStore { header, heartbeats, responses })
    }

    /// Sends a heartbeat, unless the scheduler has ended the stream.
    async fn send_heartbeat(&self, conf_ver: u64) {
        let _ = self.heartbeats.send(Self::heartbeat(self.header.clone(), conf_ver)).await;
    }

    /// Collects responses until the scheduler ends the stream. The store's side stays open meanwhile.
    async fn remaining_responses(mut self) -> Vec<RegionHeartbeatResponse> {
        let responses = (&mut self.responses).map_while(Result::ok).collect();
        timeout(WAIT_TIMEOUT, responses).await.expect("the stream ends when the leader steps down")
    }

    fn heartbeat(header: Option<RequestHeader>, conf_ver: u64) -> RegionHeartbeatRequest {
        let region = Self::region(conf_ver, PeerRole::IncomingVoter);
        RegionHeartbeatRequest {
            header,
            leader: Some(region.peers[0]),
            region: Some(region),
            term: 6,
            ..Default::default()
        }
    }

    fn region(conf_ver: u64, role: PeerRole) -> Region {
        Region {
            id: 2,
            region_epoch: Some(RegionEpoch { conf_ver, version: 1 }),
            peers: vec![Peer { id: 3, store_id: Self::ID, role: role.into() }],
            ..Region::default()
        }
    }
}

#[test]
fn three_nodes_with_the_same_command_line_form_a_cluster() {
    let env = TestEnv::new();
    let (launcher, addresses) = launcher_for_three_nodes(&env);

    let first = launcher.start_until_logged(WAITING_FOR_OTHER_NODES);
    let mut nodes = [first, launcher.spawn(), launcher.spawn()];
    for node in &mut nodes {
        let line = node.next_line();
        assert!(line.starts_with("Ready: scheduler"), "{line}");
    }
    ctl(addresses[2], "ready --replicas 3 --wait 60").assert_success();

    // No address is left for a fourth node.
    launcher.run_to_end().assert_refused(&["--join", "in use"]);
}

/// Returns a command line for all three nodes of a cluster, and the addresses in its `--join`. Each node takes the
/// first of them that is free.
fn launcher_for_three_nodes(env: &TestEnv) -> (Launcher, [SocketAddr; 3]) {
    let first_port = free_ports(3);
    let addresses = [0, 1, 2].map(|offset| SocketAddr::from(([127, 0, 0, 1], first_port + offset)));
    let config =
        format!("[storage]\ndata-dir = {:?}\ndisk-reserve-size = \"0B\"\n", env.path("data"));

    let launcher = Launcher::new("node")
        .flag("--join", addresses.map(|address| address.to_string()).join(","))
        .flag("--store-addr", "127.0.0.1:0")
        .flag("--config", env.write_file("node.toml", &config));
    (launcher, addresses)
}

/// Returns the first address in the line `Ready: scheduler ADDRESS, ...`.
fn scheduler_address(playground: &Process) -> SocketAddr {
    let address = playground.ready_line().split([' ', ',']).nth(2);
    address.and_then(|address| address.parse().ok()).expect("the ready line has an address")
}

mod slow {
    use super::*;

    #[test]
    fn a_single_scheduler_grows_to_three_and_five_and_shrinks_while_clients_work() {
        let mut cluster = Cluster::builder().separate_processes(1, 1).start();
        let load = SchedulerLoad::start(cluster.address());
        cluster.ctl_ok("config set store-limit 77");
        cluster.ctl("scheduler members transfer").assert_refused(&["only scheduler", "--join"]);

        // The group keeps its number of voters odd, so the second and the fourth member join as learners.
        for expected_voters in [1, 3, 3, 5] {
            cluster.add_scheduler().start();
            cluster.wait_until_schedulers_healthy();
            let members = cluster.members();
            let voters = members.iter().filter(|member| member["role"] != "learner").count();
            assert_eq!(voters, expected_voters);
        }

        // Make two temporary changes, which must survive the changes of leader below.
        cluster.ctl_ok("scheduler pause balance-leader 600");
        let (status, _) = http_with_body(
            cluster.scheduler(2).scheduler_address(),
            "POST",
            "/pd/api/v1/config?ttlSecond=600",
            r#"{"max-snapshot-count": 55}"#,
        );
        assert_eq!(status, 200);

        cluster.ctl_ok("scheduler members priority scheduler-4 9");
        until("the highest priority leads", || (cluster.scheduler_leader() == 3).then_some(()));

        // Remove the first member and the leader.
        let removed = [0, 3];
        for number in removed {
            remove_member(&cluster, cluster.scheduler(number).name());
        }
        assert!(!removed.contains(&cluster.scheduler_leader()));

        // The load and these requests go to the first member, which still forwards them.
        let first_member = cluster.address();
        load.wait_for_progress();
        load.finish();
        assert!(ctl(first_member, "config get store-limit").stdout.contains("77"));
        let (_, config) = http(first_member, "GET", "/pd/api/v1/config");
        assert!(config.contains(r#""value": 55"#), "{config}");
        let (_, paused) = http(first_member, "GET", "/pd/api/v1/schedulers?status=paused");
        assert!(paused.contains("balance-leader"), "{paused}");

        for number in removed {
            cluster.scheduler(number).stop();
        }
        cluster.wait_until_schedulers_healthy();

        // The store's command line names only the first member, so the store must remember the others.
        cluster.store(0).stop();
        cluster.store(0).start();
        cluster.ctl_ok("txn put after all");
    }

    #[test]
    fn a_store_follows_the_last_member_and_refuses_another_cluster() {
        let cluster = Cluster::builder().separate_processes(3, 1).start();
        let leader = cluster.scheduler_leader();
        let follower = (leader + 1) % 3;
        let last_member = (leader + 2) % 3;
        cluster.ctl_ok("ready --wait 60");

        for number in [follower, leader] {
            remove_member(&cluster, &cluster.scheduler(number).scheduler_address().to_string());
        }
        until("the last member leads", || {
            (cluster.scheduler_leader() == last_member).then_some(())
        });
        until("the store reports to the last member", || {
            cluster.ctl("health").status.success().then_some(())
        });

        cluster.store(0).stop();
        let other_cluster = cluster.env().scheduler().start();
        let other_address = other_cluster.addresses().scheduler.to_string();
        let misdirected_store = cluster.store(0).launch().flag("--scheduler-addr", other_address);
        misdirected_store.run_to_end().assert_refused(&["cluster"]);
    }

    /// A leader that has lost its followers accepts heartbeats until it steps down, an election timeout later. It may
    /// have a successor meanwhile, so it must not respond with an instruction.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_unconfirmed_scheduler_leader_sends_no_instruction() {
        const ATTEMPTS_MAX: usize = 10;
        const NEW_CONF_VER: u64 = FakeStore::JOINT_CONF_VER + 2;
        // Strict timestamps turn the leader's lease off.
        let config = "[scheduler]\nstrict-timestamps = true";

        for _ in 0..ATTEMPTS_MAX {
            let cluster = Cluster::builder().separate_processes(3, 0).config(config).start();
            let (leader, store) = until_async("the leader sends an instruction", async || {
                let leader = cluster.scheduler_leader();
                let store =
                    FakeStore::connect(cluster.scheduler(leader).scheduler_address()).await?;
                Some((leader, store))
            })
            .await;

            for follower in [(leader + 1) % 3, (leader + 2) % 3] {
                cluster.scheduler(follower).kill();
            }

            // An accepted heartbeat is not acknowledged. So send an older one behind it, which the leader rejects as
            // stale only if it has accepted the first.
            store.send_heartbeat(NEW_CONF_VER).await;
            store.send_heartbeat(FakeStore::JOINT_CONF_VER).await;
            let responses = store.remaining_responses().await;

            for response in &responses {
                let conf_ver = response.region_epoch.map(|epoch| epoch.conf_ver);
                assert_ne!(conf_ver, Some(NEW_CONF_VER), "an instruction was sent: {response:?}");
            }
            if responses.iter().any(is_rejected_as_stale) {
                return;
            }
            // On a slow machine the leader may step down before the heartbeats arrive. Such an attempt proves nothing.
        }

        panic!("in {ATTEMPTS_MAX} attempts, no leader accepted a heartbeat before it stepped down");
    }

    #[tokio::test]
    async fn a_node_without_a_cluster_reports_no_cluster_id() {
        let env = TestEnv::new();
        let (launcher, addresses) = launcher_for_three_nodes(&env);
        let node = launcher.start_until_logged(WAITING_FOR_OTHER_NODES);
        assert!(TcpStream::connect(addresses[0]).is_ok(), "the node's port is not open");

        // The request may wait, fail or return 0.
        let mut scheduler = client::scheduler(addresses[0]);
        let cluster_id = timeout(Duration::from_secs(2), client::cluster_id(&mut scheduler)).await;
        assert!(!matches!(cluster_id, Ok(Ok(1..))), "{cluster_id:?}");
        node.kill();
    }

    #[test]
    fn a_playground_keeps_its_three_schedulers_on_any_ports() {
        let env = TestEnv::new();
        let launcher = Launcher::new("playground")
            .arg("--any-port")
            .flag("--stores", "1")
            .flag("--data-dir", env.path("data"));
        let healthy_members =
            |address| ctl(address, "scheduler members").stdout.matches("healthy").count();

        let playground = launcher.clone().flag("--schedulers", "3").start();
        let address = scheduler_address(&playground);
        assert_eq!(healthy_members(address), 3);
        ctl(address, "txn put k kept").assert_success();
        playground.stop().assert_success();

        // All members come back at other addresses, although `--schedulers` is not repeated.
        let playground = launcher.start();
        let address = scheduler_address(&playground);
        assert_eq!(healthy_members(address), 3);
        assert!(ctl(address, "txn get k").stdout.contains("kept"));
        playground.stop().assert_success();
    }
}
