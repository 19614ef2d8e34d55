//! Garbage collection over the real executor. Wherever a client dies, its transaction is resolved to a single outcome,
//! and work reported as done really is done.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use skerry_proto::gcpb::{KeyRange, ReportResponse};
use skerry_proto::metapb::Region;
use skerry_proto::txn_status::{StatusError, StatusResult};
use skerry_raftstore::engine::{Durability, Engine};

use super::*;
use crate::fixtures::FakeReplicas;
use crate::gc::resolve::resolve_region;
use crate::gc::worker::{GcDeps, GcWorker};
use crate::mvcc::tests::drawing::{locks, records};
use crate::mvcc::{Changes, Lock, LockKind, RecordKind, WriteRecord};

/// Sends all status checks to this store, treating each key as its own region.
pub(super) struct LocalStatusClient(pub(super) Arc<TxnStore>);

impl LocalStatusClient {
    async fn ask<C: WriteCommand>(&self, command: C) -> Result<C::Output> {
        let permit = self.0.permits().acquire(1).await;
        self.0.write(&context(), &command, permit).await
    }
}

impl TxnStatusClient for LocalStatusClient {
    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> BoxFuture<'_, StatusResult<CheckTxnStatusResponse>> {
        Box::pin(async move {
            let check =
                CheckTxnStatus::from_request(Key::from_user_key(&request.primary_key), &request);
            Ok(match self.ask(check).await {
                Ok(status) => status.to_wire(&request.primary_key),
                Err(error) => {
                    let error = Some(error.to_wire().expect("all keys are in the region"));
                    CheckTxnStatusResponse { error, ..Default::default() }
                }
            })
        })
    }

    fn check_secondary_locks(
        &self,
        start_ts: Ts,
        keys: Vec<Bytes>,
    ) -> BoxFuture<'_, StatusResult<(usize, CheckSecondaryLocksResponse)>> {
        Box::pin(async move {
            let check = CheckSecondaryLocks { keys: vec![Key::from_user_key(&keys[0])], start_ts };
            let locks = self.ask(check).await.expect("it is asked of any transaction");
            Ok((1, locks.to_wire().expect("keys are whole")))
        })
    }

    fn commit_primary(
        &self,
        request: CommitRequest,
    ) -> BoxFuture<'_, StatusResult<CommitResponse>> {
        Box::pin(async move {
            let start_ts = request.start_version.into();
            let commit_ts = request.commit_version.into();
            let commit =
                Commit { keys: vec![Key::from_user_key(&request.keys[0])], start_ts, commit_ts };
            let error = self.ask(commit).await.err().and_then(|error| error.to_wire().ok());
            Ok(CommitResponse { error, ..Default::default() })
        })
    }
}

pub(super) fn free_up_to(
    world: &mut World,
    ts: u64,
    client: impl TxnStatusClient + 'static,
) -> Result<()> {
    let store = world.store.clone();
    let up_to = Ts::from(ts);
    store.safe_points().update(up_to, Duration::ZERO, None);
    let freeing = async move { resolve_region(&store, &context(), up_to, &client).await };
    world.finish(begin(freeing))
}

/// A prewrite of one key of a larger transaction.
pub(super) fn part_of(
    primary: &'static str,
    user: &'static str,
    start_ts: u64,
    way: CommitMode,
) -> Prewrite {
    Prewrite { primary: primary.into(), ..put(user, start_ts, way) }
}

#[test]
fn abandoned_locks_are_resolved_according_to_the_status_of_their_transaction() {
    let mut world = World::new();
    let with = |others: &[&'static str]| {
        CommitMode::Async(others.iter().map(|key| (*key).into()).collect())
    };
    // From now on commits that the store chooses are above 100.
    let first = world.begin(part_of("both", "both", 10, with(&["both 2"])));
    assert_eq!(world.scheduler.answer(100), 1);
    world.finish(first).unwrap();
    world.get("any", 110).unwrap();
    world.write(part_of("both", "both 2", 10, with(&["both 2"]))).unwrap();
    // One of three was never written.
    world.write(part_of("lacking", "lacking", 11, with(&["lacking 2", "lacking 3"]))).unwrap();
    world.write(part_of("lacking", "lacking 2", 11, with(&["lacking 2", "lacking 3"]))).unwrap();
    // One key fell back to two-phase commit.
    world.write(part_of("mixed", "mixed", 12, with(&["mixed 2"]))).unwrap();
    world.write(part_of("mixed", "mixed 2", 12, CommitMode::TwoPhase)).unwrap();
    // The other key is already resolved.
    world.write(part_of("ended", "ended", 13, with(&["ended 2"]))).unwrap();
    world.write(part_of("ended", "ended 2", 13, with(&["ended 2"]))).unwrap();
    world.write(commit("ended 2", 13, 120)).unwrap();
    for (start_ts, primary, other) in [(14, "open", "open 2"), (15, "committed", "committed 2")] {
        world.write(part_of(primary, primary, start_ts, CommitMode::TwoPhase)).unwrap();
        world.write(part_of(primary, other, start_ts, CommitMode::TwoPhase)).unwrap();
    }
    world.write(commit("committed", 15, 30)).unwrap();
    // The prewrite of the primary key never arrived.
    world.write(part_of("nothing", "orphan", 16, CommitMode::TwoPhase)).unwrap();
    // A buggy client: each lock names the other key as its primary.
    world.write(part_of("cycle 2", "cycle", 18, CommitMode::TwoPhase)).unwrap();
    world.write(part_of("cycle", "cycle 2", 18, CommitMode::TwoPhase)).unwrap();
    assert!(matches!(world.lock(lock("reserved", 17, 17), None), Ok(LockOutcome::Done(_))));
    world.write(put("young", 51, CommitMode::TwoPhase)).unwrap();

    let here = LocalStatusClient(world.store.clone());
    free_up_to(&mut world, 50, here).unwrap();
    let left: Vec<String> = locks(&*world.engine).into_iter().map(|(key, _)| key).collect();
    assert_eq!(left, ["young"]);
    let kept = records(&*world.engine).into_iter();
    let committed = kept.filter(|(_, _, write)| write.kind == RecordKind::Put);
    let committed: Vec<_> = committed.map(|(key, ts, _)| (key, ts.get())).collect();
    let owned = |(key, ts): (&str, u64)| (key.to_string(), ts);
    let expected = [
        ("both", 111),
        ("both 2", 111),
        ("committed", 30),
        ("committed 2", 30),
        ("ended", 120),
        ("ended 2", 120),
    ];
    assert_eq!(committed, expected.map(owned));
}

/// Locks `count` keys: the wanted ones for transaction 10, the others for 11.
fn many_locks(world: &World, count: usize, is_wanted: impl Fn(usize) -> bool) {
    let mut changes = Changes::new();
    for number in 0..count {
        let user = format!("{number:05}");
        let start_ts = if is_wanted(number) { 10 } else { 11 };
        let lock = Lock::new(LockKind::Delete, user.clone().into(), Ts::from(start_ts), 0);
        changes.put_lock(&key(&user), &lock);
    }
    world.engine.write(changes.into_batch(), Durability::Synced).unwrap();
}

fn owners(world: &World) -> Vec<u64> {
    locks(&*world.engine).iter().map(|(_, lock)| lock.start_ts.get()).collect()
}

#[test]
fn a_search_among_thousands_of_locks_resolves_exactly_the_requested_ones() {
    let mut world = World::new();
    many_locks(&world, 10_000, |number| number > 9_000 && number % 2 == 0);
    let store = world.store.clone();
    let ends = [(Ts::from(10), Ts::from(20))].into();
    let walk =
        begin(async move { store.run_region_command(&context(), ResolveRegion::new(ends)).await });
    world.finish(walk).unwrap();
    assert_eq!(owners(&world), [11; 9_501]);
}

#[test]
fn locks_that_must_stay_are_skipped_and_later_ones_are_resolved() {
    let mut world = World::new();
    many_locks(&world, 1_000, |number| number % 3 == 0);
    free_up_to(&mut world, 50, AllButOne(10)).expect_err("the status of transaction 10 is unknown");
    assert_eq!(owners(&world), [10; 334]);
}

/// Pairs that are overwritten at 20, among others that are not.
fn many_versions(world: &World, count: usize, is_overwritten: impl Fn(usize) -> bool) {
    let mut changes = Changes::new();
    for number in 0..count {
        let versions = if is_overwritten(number) { 1..3_u64 } else { 1..2 };
        for ts in versions.map(|version| Ts::from(version * 10)) {
            let write = WriteRecord::new(RecordKind::Put, ts.previous(), Some("v".into()));
            changes.put_record(&key(&format!("{number:05}")), ts, &write);
        }
    }
    world.engine.write(changes.into_batch(), Durability::Synced).unwrap();
}

/// A GC worker for a store with one region.
struct Round {
    part: Arc<GcWorker>,
    region: Arc<Region>,
    notifications: Arc<AtomicUsize>,
    /// How often the worker has listed the led regions.
    listings: Arc<AtomicUsize>,
    /// The total bytes passed to `pace`.
    paced: Arc<AtomicU64>,
}

impl Round {
    fn new(world: &World, client: impl TxnStatusClient + 'static) -> Round {
        Round::of(world.storage.regions()[0].clone(), world, client)
    }

    fn of(region: Arc<Region>, world: &World, client: impl TxnStatusClient + 'static) -> Round {
        let led = vec![region.clone()];
        let notifications = Arc::new(AtomicUsize::new(0));
        let counter = notifications.clone();
        let listings = Arc::new(AtomicUsize::new(0));
        let listing_counter = listings.clone();
        let part = GcWorker::new(GcDeps {
            store_id: StoreId::new(1),
            txn: world.store.clone(),
            disk_space: world.storage.disk_space.clone(),
            led_regions: Box::new(move || {
                listing_counter.fetch_add(1, Ordering::Relaxed);
                led.clone()
            }),
            client: Arc::new(client),
            on_progress: Box::new(move || {
                counter.fetch_add(1, Ordering::Relaxed);
            }),
        });
        Round { part: Arc::new(part), region, notifications, listings, paced: Arc::default() }
    }

    /// Runs one pass. Returns the number of records dropped, and whether there is progress to report.
    fn pass(&self, world: &mut World) -> (u64, bool) {
        let part = self.part.clone();
        let paced = self.paced.clone();
        let pace = move |bytes| {
            paced.fetch_add(bytes, Ordering::Relaxed);
            async {}
        };
        let dropped = world.finish(begin(async move { part.run_pass(pace).await }));
        (dropped, self.notifications.swap(0, Ordering::Relaxed) > 0)
    }

    /// Returns the ranges reported as free of locks.
    fn reported_free(&self) -> (u64, Vec<KeyRange>) {
        let report = self.part.build_report();
        (report.resolved_to, report.free_of_locks)
    }
}

#[test]
fn gc_progress_is_reported_once_and_again_if_the_report_was_lost() {
    let mut world = World::new();
    many_versions(&world, 20_000, |number| number > 19_000 && number % 4 == 0);
    world.write(put("dead", 30, CommitMode::TwoPhase)).unwrap();
    let round = Round::new(&world, LocalStatusClient(world.store.clone()));
    let order = ReportResponse { safe_point: 50, resolve_to: 50, ..Default::default() };
    assert!(round.part.on_response(order.clone(), Duration::ZERO, None), "there is work");
    assert_eq!(round.pass(&mut world), (0, true));
    let start_key = round.region.start_key.clone();
    let end_key = round.region.end_key.clone();
    let whole = || vec![KeyRange { start_key: start_key.clone(), end_key: end_key.clone() }];
    assert_eq!(round.reported_free(), (50, whole()));
    assert_eq!((round.pass(&mut world), round.reported_free()), ((0, false), (50, Vec::new())));
    round.part.on_report_lost();
    round.pass(&mut world);
    assert_eq!(round.reported_free(), (50, whole()), "the answer has not come, nor may the report");
    round.part.on_response(order.clone(), Duration::from_secs(61), None);
    round.pass(&mut world);
    assert_eq!(round.reported_free(), (50, whole()), "the scheduler's leader may have changed");

    let size = |(user, ts, write): &(String, Ts, WriteRecord)| {
        key(user).with_ts(*ts).len() + write.encode().len()
    };
    let size: usize = records(&*world.engine).iter().map(size).sum();
    let order = ReportResponse { collect_to: 50, ..order };
    assert!(round.part.on_response(order.clone(), Duration::ZERO, None), "there is more work");
    // The dead transaction's record is dropped with them.
    assert_eq!(round.pass(&mut world), (250, true));
    let paced = round.paced.load(Ordering::Relaxed);
    assert!(paced > size as u64, "what is read and what is written both take time from others");
    let report = round.part.build_report();
    assert_eq!((report.enforced, report.collecting_to, report.records_dropped), (50, 50, 250));
    assert_eq!((report.regions, report.regions_left), (1, 0));
    assert!(!round.part.on_response(order, Duration::ZERO, None), "it is the same work");
    assert_eq!(round.pass(&mut world), (0, false));
    let left = records(&*world.engine);
    assert_eq!(left.iter().filter(|(_, _, write)| write.kind == RecordKind::Put).count(), 20_000);
}

#[test]
fn a_region_with_unresolvable_locks_is_not_reported_as_free_of_locks() {
    let mut world = World::new();
    world.write(put("dead", 10, CommitMode::TwoPhase)).unwrap();
    let round = Round::new(&world, AllButOne(10));
    let order = ReportResponse { safe_point: 50, resolve_to: 50, ..Default::default() };
    round.part.on_response(order, Duration::ZERO, None);
    assert_eq!(round.pass(&mut world), (0, false));
    assert!(round.reported_free().1.is_empty(), "its versions would be dropped under it");
    assert!(round.part.build_report().obstacle.contains("no leader"));
}

#[test]
fn every_region_gets_its_turn_although_each_round_is_cut_short() {
    let mut world = World::new();
    // The store has none of them, so each visit fails, and names its region.
    let region = |id| Arc::new(Region { id, ..(*world.storage.regions()[0]).clone() });
    let led: Vec<_> = (100..140).map(region).collect();
    let worker = Arc::new(GcWorker::new(GcDeps {
        store_id: StoreId::new(1),
        txn: world.store.clone(),
        disk_space: world.storage.disk_space.clone(),
        led_regions: Box::new(move || led.clone()),
        client: Arc::new(AllButOne(0)),
        on_progress: Box::new(|| {}),
    }));

    let mut first_of_round = std::collections::BTreeSet::new();
    for _ in 0..10 {
        // The next round has already begun.
        let order =
            ReportResponse { safe_point: 50, collect_to: 50, resolve_to: 60, ..Default::default() };
        worker.on_response(order, Duration::ZERO, None);
        let same = worker.clone();
        world.finish(begin(async move { same.run_pass(|_| async {}).await }));

        first_of_round.insert(worker.build_report().obstacle);
    }
    assert_eq!(first_of_round.len(), 10, "{first_of_round:?}");
}

#[test]
fn the_region_of_an_etcd_tenant_is_done_without_a_visit() {
    let mut world = World::new();
    let tenant = skerry_proto::etcd::TenantId(1);
    // The store does not have it, so a visit would fail.
    let [start_key, end_key] =
        [tenant.start_key(), tenant.end_key()].map(|key| key.to_vec().into());
    let region = Region { id: 100, start_key, end_key, ..Region::default() };
    let round = Round::of(Arc::new(region), &world, AllButOne(0));

    let order =
        ReportResponse { safe_point: 50, resolve_to: 50, collect_to: 50, ..Default::default() };
    round.part.on_response(order, Duration::ZERO, None);
    round.pass(&mut world);

    let report = round.part.build_report();
    assert_eq!((report.free_of_locks.len(), report.regions_left, &*report.obstacle), (1, 0, ""));
}

/// Returns a store that tracks the writes of its region, with a GC worker.
fn with_replica_table() -> (World, Arc<FakeReplicas>, Round) {
    let mut world = World::new();
    many_versions(&world, 10, |_| false);
    let replicas = FakeReplicas::new(&world.storage.regions()[0], true);
    let store = world.store_over(world.storage.clone());
    world.store = Arc::new(store.with_resolved_ts(StoreId::new(1), replicas.clone()));
    let round = Round::new(&world, AllButOne(0));
    (world, replicas, round)
}

fn advance_resolved_ts(world: &World, ts: u64) {
    let resolved = world.store.resolved_ts().unwrap();
    resolved.finish_round(resolved.begin_round(ts.into()).unwrap());
}

fn run_round(world: &mut World, round: &Round, ts: u64) {
    let task =
        ReportResponse { safe_point: ts, resolve_to: ts, collect_to: ts, ..Default::default() };
    round.part.on_response(task, Duration::ZERO, None);
    round.pass(world);
    let report = round.part.build_report();
    assert_eq!((report.free_of_locks.len(), report.regions_left, &*report.obstacle), (1, 0, ""));
}

#[test]
fn a_round_searches_only_regions_with_transactional_writes_for_locks() {
    let (mut world, replicas, round) = with_replica_table();

    let mut searches_at = |ts| {
        advance_resolved_ts(&world, ts);
        replicas.views.store(0, Ordering::Relaxed);
        run_round(&mut world, &round, ts);
        replicas.views.load(Ordering::Relaxed)
    };

    assert_eq!(searches_at(50), 1);
    assert_eq!(searches_at(60), 0);

    replicas.apply_raw_write(round.region.id);
    assert_eq!(searches_at(70), 0);

    replicas.apply(round.region.id, Changes::new().into_batch());
    assert_eq!(searches_at(80), 1);
}

#[test]
fn an_unchanged_replica_that_is_not_resolved_may_lack_locks() {
    let (mut world, _replicas, round) = with_replica_table();
    advance_resolved_ts(&world, 5);
    run_round(&mut world, &round, 5);

    // The local replica does not see this lock.
    many_locks(&world, 1, |_| true);
    run_round(&mut world, &round, 50);
    assert!(owners(&world).is_empty());
}

#[test]
fn between_rounds_regions_are_listed_only_after_a_role_has_changed() {
    let (mut world, replicas, round) = with_replica_table();
    let task = ReportResponse { safe_point: 50, collect_to: 50, ..Default::default() };
    round.part.on_response(task, Duration::ZERO, None);
    for term in [7, 8] {
        replicas.set_term(round.region.id, term, true);
        for _ in 0..5 {
            round.pass(&mut world);
        }
        assert_eq!(round.listings.swap(0, Ordering::Relaxed), 1);
    }
}

/// Reports every transaction but one as rolled back.
struct AllButOne(u64);

impl TxnStatusClient for AllButOne {
    fn check_txn_status(
        &self,
        request: CheckTxnStatusRequest,
    ) -> BoxFuture<'_, StatusResult<CheckTxnStatusResponse>> {
        let is_away = request.lock_ts == self.0;
        let away = StatusError::Request("its primary key has no leader".into());
        let answer = if is_away { Err(away) } else { Ok(Default::default()) };
        Box::pin(async { answer })
    }

    fn check_secondary_locks(
        &self,
        _: Ts,
        _: Vec<Bytes>,
    ) -> BoxFuture<'_, StatusResult<(usize, CheckSecondaryLocksResponse)>> {
        panic!("none of them commits asynchronously")
    }

    fn commit_primary(&self, _: CommitRequest) -> BoxFuture<'_, StatusResult<CommitResponse>> {
        panic!("none of them commits asynchronously")
    }
}

#[test]
fn locks_of_unknown_status_keep_no_others_from_being_resolved() {
    let mut world = World::new();
    for (user, start_ts) in [("a", 10), ("b", 11), ("c", 10), ("d", 12)] {
        world.write(put(user, start_ts, CommitMode::TwoPhase)).unwrap();
    }

    let store = world.store.clone();
    store.safe_points().update(Ts::from(20), Duration::ZERO, None);
    let mut freeing =
        begin(
            async move { resolve_region(&store, &context(), Ts::from(20), &AllButOne(10)).await },
        );
    let failure = loop {
        world.writer.flush();
        if let Some(done) = poll(&mut freeing) {
            break done.expect_err("two locks are left");
        }
    };

    assert!(failure.to_string().contains("no leader"), "{failure}");
    for (user, is_locked) in [("a", true), ("b", false), ("c", true), ("d", false)] {
        let met = matches!(world.get(user, 30), Err(Error::Locked { .. }));
        assert_eq!(met, is_locked, "{user}");
    }
}
