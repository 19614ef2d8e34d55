//! Every store serves every tenant: with or without a replica, without schedulers, and when the leader is lost.

use rustix::process::{Pid, WaitOptions, waitpid};
use skerry_proto::etcdserverpb::cluster_client::ClusterClient;
use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use skerry_proto::etcdserverpb::*;
use skerry_tests::cluster::{Cluster, Instance};
use skerry_tests::etcd::{EtcdTestClient, all_keys_request, block_on, next_response};
use skerry_tests::report_measurement;
use skerry_tests::wait::{Stopwatch, until};
use tonic::Code;

/// The number of the store without a replica.
pub(super) const OUTSIDER: usize = 3;
const LARGE_REQUESTS: &str = "entry-size-max = '32MiB'\n[server]\netcd-request-size-max = '6MiB'";

pub(super) fn client(store: &Instance) -> EtcdTestClient {
    EtcdTestClient::new(store.etcd_address())
}

fn id(store: &Instance) -> u64 {
    until("it serves", || client(store).status().ok()?.header).member_id
}

fn members(etcd: &EtcdTestClient) -> Option<Vec<Member>> {
    let request = MemberListRequest { linearizable: true };
    Some(
        block_on(ClusterClient::new(etcd.channel()).member_list(request))
            .ok()?
            .into_inner()
            .members,
    )
}

/// Starts three stores with the replicas of `default`, and one without. Nothing is balanced.
pub(super) fn start() -> Cluster {
    start_with(LARGE_REQUESTS)
}

/// Like [`start`]. The `settings` begin in the section `storage`.
pub(super) fn start_with(settings: &str) -> Cluster {
    let still = "[scheduler]\nleader-schedule-limit = 0\nregion-schedule-limit = 0\n\
                 [storage]\ndisk-reserve-size = 0\ndisk-free-min = 0\n";
    let mut cluster =
        Cluster::builder().separate_processes(1, 3).config(&format!("{still}{settings}")).start();
    for store in cluster.stores() {
        until("the tenant has three members", || {
            members(&client(store)).filter(|list| list.len() == 3)
        });
    }
    cluster.add_store().start();
    cluster
}

/// Returns the number of the store that leads the tenant, according to `etcd`.
pub(super) fn leader(cluster: &Cluster, etcd: &EtcdTestClient) -> usize {
    until("there is a leader", || {
        let leader = etcd.status().ok()?.leader;
        cluster.stores().position(|store| id(store) == leader)
    })
}

fn transfer(cluster: &Cluster, from: usize, to: usize) -> Result<(), tonic::Status> {
    let request = MoveLeaderRequest { target_id: id(cluster.store(to)) };
    let mut maintenance = MaintenanceClient::new(client(cluster.store(from)).channel());
    block_on(maintenance.move_leader(request)).map(drop)
}

/// Returns the number of the new leader's store.
pub(super) fn move_leader(cluster: &Cluster, from: usize) -> usize {
    let to = (from + 1) % 3;
    transfer(cluster, from, to).expect("it leads");
    to
}

#[test]
fn a_planned_move_of_the_leader_does_not_extend_a_lease() {
    let cluster = start();
    let etcd = client(cluster.store(OUTSIDER));
    let lease = LeaseGrantRequest { id: 1, ttl: 50 };
    block_on(LeaseClient::new(etcd.channel()).lease_grant(lease)).unwrap();
    let remaining = || {
        let request = LeaseTimeToLiveRequest { id: 1, keys: false };
        let response = block_on(LeaseClient::new(etcd.channel()).lease_time_to_live(request));
        response.ok().map(|response| response.into_inner().ttl)
    };

    // A lease that has started again would have aged by less than the time since its grant.
    let assert_not_extended = |before: i64, stopwatch: Stopwatch| {
        let after =
            until("the lease is as short as before", || remaining().filter(|ttl| *ttl <= before));
        let elapsed = stopwatch.elapsed().as_secs() as i64;
        assert!(50 - after > elapsed + 1, "{after} s are left, {elapsed} s after the move");
        assert!(before - after <= elapsed + 2, "the lease was cut from {before} s to {after} s");
    };

    let old_leader = leader(&cluster, &etcd);
    let before = until("the lease has aged", || remaining().filter(|ttl| *ttl <= 47));
    let stopwatch = Stopwatch::start();
    let new_leader = move_leader(&cluster, old_leader);
    assert_not_extended(before, stopwatch);

    let before = until("the leader responds", remaining);
    let stopwatch = Stopwatch::start();
    cluster.store(new_leader).stop();
    assert_not_extended(before, stopwatch);
}

fn pause(store: &Instance) {
    store.freeze();
    waitpid(Pid::from_raw(store.pid().expect("it runs") as i32), WaitOptions::UNTRACED)
        .expect("it is a child");
}

#[test]
fn a_store_without_a_replica_serves_everything_also_without_schedulers() {
    // No write is retried here, and an election leaves its outcome unknown. So a slow leader must not be replaced.
    let cluster = start_with(&format!("{LARGE_REQUESTS}\n[raftstore]\nelection-ticks = 50"));
    let etcd = client(cluster.store(OUTSIDER));
    let url = |store: &Instance| vec![format!("http://{}", store.etcd_address())];
    let expected: Vec<_> = cluster.stores().take(3).map(|store| (id(store), url(store))).collect();
    let listed = || {
        Some(
            members(&etcd)?
                .into_iter()
                .map(|member| (member.id, member.client_ur_ls))
                .collect::<Vec<_>>(),
        )
    };
    until("the members are listed", || listed().filter(|actual| *actual == expected));
    cluster.scheduler(0).kill();

    // These are too large for the shared stream, and for the first two reservations.
    let mut watch = etcd.watch("a").unwrap();
    let large = "x".repeat(300_000);
    assert_eq!([etcd.put("a", &large).unwrap(), etcd.put("b", "1").unwrap()], [2, 3]);
    assert!(next_response(&mut watch).unwrap().events[0].len() > large.len());
    let mut chunks = block_on(etcd.kv().range_stream(all_keys_request())).unwrap().into_inner();
    assert_eq!(next_response(&mut chunks).unwrap().range_response.unwrap().count, 2);
    assert!(crate::etcd::snapshots::save(&etcd).len() > large.len());
    let swap = PutRequest { key: "a".into(), prev_kv: true, ..Default::default() };
    let swapped = block_on(etcd.kv().put(swap)).unwrap().into_inner();
    assert!(swapped.prev_kv.unwrap().value == large && swapped.header.unwrap().revision == 4);
    next_response(&mut watch).unwrap();

    let mut leases = LeaseClient::new(etcd.channel());
    block_on(leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 7 })).unwrap();
    let requests = tokio_stream::iter((1..100).map(|id| LeaseKeepAliveRequest { id }));
    let mut renewals = block_on(leases.lease_keep_alive(requests)).unwrap().into_inner();
    for id in 1..100 {
        let renewed = next_response(&mut renewals).unwrap();
        assert_eq!((renewed.id, renewed.ttl), (id, if id == 7 { 600 } else { 0 }));
    }

    let from = leader(&cluster, &etcd);
    let to = (from + 1) % 3;
    assert_eq!(transfer(&cluster, to, from).unwrap_err().message(), "etcdserver: not leader");
    assert_eq!(
        transfer(&cluster, from, OUTSIDER).unwrap_err().message(),
        "etcdserver: bad leader transferee"
    );
    transfer(&cluster, from, to).unwrap();
    assert_eq!((etcd.put("a", "2").unwrap(), leader(&cluster, &etcd)), (5, to));
    assert_eq!(next_response(&mut watch).unwrap().header.unwrap().revision, 5);
    assert_eq!(etcd.put("b", &"x".repeat(5 << 20)).unwrap(), 6);

    let mut watch = etcd.watch("a").unwrap();
    cluster.store(to).kill();
    assert_eq!(next_response(&mut watch).unwrap_err().code(), Code::Unavailable);
    assert_eq!(until("a new leader is found", || etcd.get("a").ok()?), "2");
    assert_eq!(until("the members are listed", listed), expected);
    let mut watch = etcd.watch("a").unwrap();
    cluster.store(OUTSIDER).stop();
    assert_eq!(next_response(&mut watch).unwrap_err().message(), "etcdserver: server stopped");
}

mod slow {
    use super::*;

    #[test]
    fn a_read_fails_when_its_leader_is_lost_but_not_for_a_transfer() {
        let cluster = start();
        let first = leader(&cluster, &client(cluster.store(OUTSIDER)));
        let clients: Vec<_> = cluster.stores().take(3).map(client).collect();
        std::thread::scope(|scope| {
            let moving = scope.spawn(|| (0..5).fold(first, |from, _| move_leader(&cluster, from)));
            for etcd in clients.iter().cycle().take_while(|_| !moving.is_finished()) {
                etcd.get("a").unwrap();
            }
            moving.join().unwrap()
        });

        // On a busy machine, the election may be over before the read begins. Then the next leader is paused.
        until("a read fails because it has waited for a lost leader", || {
            let paused = leader(&cluster, &clients[0]);
            let follower = &clients[(paused + 1) % 3];
            follower.get("a").ok()?;
            pause(cluster.store(paused));
            let read = follower.get("a");
            cluster.store(paused).thaw();
            read.err().filter(|status| status.message() == "etcdserver: leader changed")
        });
    }

    #[test]
    fn a_write_to_a_paused_leader_has_an_unknown_outcome_and_is_not_repeated() {
        let cluster = start();
        let etcd = client(cluster.store(OUTSIDER));
        etcd.put("a", "1").unwrap();
        let mut relayed = etcd.watch("a").unwrap();
        let paused = leader(&cluster, &etcd);
        pause(cluster.store(paused));
        let watch = Stopwatch::start();
        assert_eq!(etcd.put("a", "2").unwrap_err().message(), "etcdserver: request timed out");
        report_measurement(
            "time until an etcd write to a paused leader fails",
            &watch.elapsed(),
            "goal: under 6 s",
        );
        assert_eq!(until("a new leader is found", || etcd.get("a").ok()?), "1");
        assert_eq!(next_response(&mut relayed).unwrap_err().code(), Code::Unavailable);
        println!("the watch ended after {:?}", watch.elapsed());

        let last = cluster.store((paused + 1) % 3);
        let other = cluster.store((paused + 2) % 3);
        let mut watch = client(last).watch("a").unwrap();
        other.kill();
        assert_eq!(next_response(&mut watch).unwrap_err().message(), "etcdserver: no leader");
        assert_eq!(client(last).watch("a").unwrap_err().message(), "etcdserver: no leader");
    }
}
