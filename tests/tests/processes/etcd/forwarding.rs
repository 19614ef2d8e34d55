//! Every store serves every tenant: with or without a replica, without schedulers, and when the leader is lost.

use std::collections::BTreeMap;

use rustix::process::{Pid, Signal, WaitOptions, waitpid};
use skerry_proto::etcdserverpb::cluster_client::ClusterClient;
use skerry_proto::etcdserverpb::lease_client::LeaseClient;
use skerry_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use skerry_proto::etcdserverpb::*;
use skerry_tests::etcd::{Etcd, block_on, everything, next};
use skerry_tests::process::{Ground, Process};
use skerry_tests::wait::{Stopwatch, until};
use tonic::Code;

/// Three stores with the replicas of `default`, and one without. Nothing is balanced.
pub(super) struct Cluster {
    pub(super) members: BTreeMap<u64, Process>,
    outsider: Process,
    scheduler: Process,
}

pub(super) fn client(process: &Process) -> Etcd {
    Etcd::at(process.etcd_address())
}

fn id(process: &Process) -> u64 {
    until("it serves", || client(process).status().ok()?.header).member_id
}

fn members(etcd: &Etcd) -> Option<Vec<Member>> {
    let request = MemberListRequest { linearizable: true };
    Some(
        block_on(ClusterClient::new(etcd.channel()).member_list(request))
            .ok()?
            .into_inner()
            .members,
    )
}

pub(super) fn start(ground: &Ground) -> Cluster {
    let still = "[scheduler]\nleader-schedule-limit = 0\nregion-schedule-limit = 0\n\
                 [storage]\ndisk-reserve-size = 0\ndisk-free-min = 0\n";
    let large = "entry-size-max = '32MiB'\n[server]\netcd-request-size-max = '6MiB'";
    let still = ground.file("still.toml", &format!("{still}{large}"));
    let scheduler = ground.scheduler().with("--config", &still).start();
    let store = |name| {
        ground.member(scheduler.addresses().scheduler, name).with("--config", &still).start()
    };
    let stores = ["a", "b", "c"].map(store);
    for store in &stores {
        until("the tenant has three members", || {
            members(&client(store)).filter(|it| it.len() == 3)
        });
    }
    Cluster { members: stores.map(|it| (id(&it), it)).into(), outsider: store("d"), scheduler }
}

pub(super) fn leader(etcd: &Etcd) -> u64 {
    until("there is a leader", || Some(etcd.status().ok()?.leader).filter(|id| *id != 0))
}

impl Cluster {
    pub(super) fn move_leader(&self, from: u64) -> u64 {
        let target_id = *self.members.keys().find(|id| **id != from).expect("there are three");
        let mut at = MaintenanceClient::new(client(&self.members[&from]).channel());
        block_on(at.move_leader(MoveLeaderRequest { target_id })).expect("it leads");
        target_id
    }
}

#[test]
fn a_read_fails_when_its_leader_is_lost_but_not_for_a_transfer() {
    let mut limits = skerry_tests::TimeLimits::at_full_size();
    let ground = Ground::new();
    let mut cluster = start(&ground);
    let (first, clients) =
        (leader(&client(&cluster.outsider)), Vec::from_iter(cluster.members.values().map(client)));
    let last = std::thread::scope(|scope| {
        let cluster = &mut cluster;
        let moving = scope.spawn(move || (0..5).fold(first, |from, _| cluster.move_leader(from)));
        for etcd in clients.iter().cycle().take_while(|_| !moving.is_finished()) {
            etcd.get("a").unwrap();
        }
        moving.join().unwrap()
    });
    let paused = cluster.members.remove(&last).unwrap();
    let follower = client(cluster.members.values().next().unwrap());
    follower.get("a").unwrap();
    pause(&paused);
    // On a busy machine, the election may be over before the read begins.
    let has_failed =
        follower.get("a").is_err_and(|it| it.message() == "etcdserver: leader changed");
    limits.check(has_failed, "the read did not wait for the lost leader");
}

fn pause(process: &Process) {
    process.signal(Signal::STOP);
    waitpid(Pid::from_raw(process.id() as i32), WaitOptions::UNTRACED).expect("it is a child");
}

#[test]
fn a_store_without_a_replica_serves_everything_also_without_schedulers() {
    let ground = Ground::new();
    let Cluster { members: mut stores, outsider, scheduler } = start(&ground);
    let etcd = client(&outsider);
    let url = |store: &Process| vec![format!("http://{}", store.etcd_address())];
    let expected = Vec::from_iter(stores.iter().map(|(id, store)| (*id, url(store))));
    let listed =
        || Some(Vec::from_iter(members(&etcd)?.into_iter().map(|it| (it.id, it.client_ur_ls))));
    until("the members are listed", || listed().filter(|it| *it == expected));
    scheduler.kill();

    // These are too large for the shared stream, and for the first two reservations.
    let (mut watch, large) = (etcd.watch("a").unwrap(), "x".repeat(300_000));
    assert_eq!([etcd.put("a", &large).unwrap(), etcd.put("b", "1").unwrap()], [2, 3]);
    assert!(next(&mut watch).unwrap().events[0].len() > large.len());
    let mut chunks = block_on(etcd.kv().range_stream(everything())).unwrap().into_inner();
    assert_eq!(next(&mut chunks).unwrap().range_response.unwrap().count, 2);
    let swap = PutRequest { key: "a".into(), prev_kv: true, ..Default::default() };
    let swapped = block_on(etcd.kv().put(swap)).unwrap().into_inner();
    assert!(swapped.prev_kv.unwrap().value == large && swapped.header.unwrap().revision == 4);
    next(&mut watch).unwrap();

    let mut leases = LeaseClient::new(etcd.channel());
    block_on(leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 7 })).unwrap();
    let requests = tokio_stream::iter((1..100).map(|id| LeaseKeepAliveRequest { id }));
    let mut renewals = block_on(leases.lease_keep_alive(requests)).unwrap().into_inner();
    for id in 1..100 {
        let renewed = next(&mut renewals).unwrap();
        assert_eq!((renewed.id, renewed.ttl), (id, if id == 7 { 600 } else { 0 }));
    }

    let from = leader(&etcd);
    let to = *stores.keys().find(|id| **id != from).unwrap();
    let transfer = |at, target_id| {
        let mut at = MaintenanceClient::new(client(&stores[&at]).channel());
        block_on(at.move_leader(MoveLeaderRequest { target_id }))
    };
    assert_eq!(transfer(to, from).unwrap_err().message(), "etcdserver: not leader");
    assert_eq!(
        transfer(from, id(&outsider)).unwrap_err().message(),
        "etcdserver: bad leader transferee"
    );
    transfer(from, to).unwrap();
    assert_eq!((etcd.put("a", "2").unwrap(), leader(&etcd)), (5, to));
    assert_eq!(next(&mut watch).unwrap().header.unwrap().revision, 5);
    assert_eq!(etcd.put("b", &"x".repeat(5 << 20)).unwrap(), 6);

    let mut watch = etcd.watch("a").unwrap();
    stores.remove(&to).unwrap().kill();
    assert_eq!(next(&mut watch).unwrap_err().code(), Code::Unavailable);
    assert_eq!(until("a new leader is found", || etcd.get("a").ok()?), "2");
    assert_eq!(listed(), Some(expected));
    let mut watch = etcd.watch("a").unwrap();
    outsider.stop().assert_clean();
    assert_eq!(next(&mut watch).unwrap_err().message(), "etcdserver: server stopped");
}

#[test]
fn a_write_to_a_paused_leader_has_an_unknown_outcome_and_is_not_repeated() {
    let mut limits = skerry_tests::TimeLimits::at_full_size();
    let ground = Ground::new();
    let mut cluster = start(&ground);
    let etcd = client(&cluster.outsider);
    etcd.put("a", "1").unwrap();
    let mut relayed = etcd.watch("a").unwrap();
    let paused = cluster.members.remove(&leader(&etcd)).unwrap();
    pause(&paused);
    let watch = Stopwatch::start();
    assert_eq!(etcd.put("a", "2").unwrap_err().message(), "etcdserver: request timed out");
    println!("it failed after {:?}", watch.elapsed());
    limits.check(watch.elapsed().as_secs() < 6, "it waited for the whole timeout");
    assert_eq!(until("a new leader is found", || etcd.get("a").ok()?), "1");
    assert_eq!(next(&mut relayed).unwrap_err().code(), Code::Unavailable);
    println!("the watch ended after {:?}", watch.elapsed());

    let (last, other) =
        (cluster.members.pop_first().unwrap().1, cluster.members.pop_first().unwrap().1);
    let mut watch = client(&last).watch("a").unwrap();
    other.kill();
    assert_eq!(next(&mut watch).unwrap_err().message(), "etcdserver: no leader");
    assert_eq!(client(&last).watch("a").unwrap_err().message(), "etcdserver: no leader");
}
