//! The region of a reserved range: what its store publishes, how it is read, and that it stays whole.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_base::config::ByteSize;
use skerry_proto::mergepb::{Step, step};

use super::*;
use crate::engine::keys::DataSpace;
use crate::region::policy::RangeId;
use crate::region::policy::tests::range_start;
use crate::shared::published::{Observer, PublishedReplica};

mod large;

const RANGE: RangeId = RangeId(7);
/// Between regions 2 and 1.
const REGION: u64 = 3;
const ROW_BYTES: usize = 1_000;

fn row(number: u64) -> Bytes {
    DataSpace::Reserved.key(&[&range_start(RANGE)[..], &number.to_be_bytes()].concat())
}

impl Cluster {
    /// Four stores, of which three have the range. Returns its leader's store too.
    fn with_reserved_range() -> (Cluster, u64) {
        let mut cluster = Cluster::new(4, 3);
        cluster.reopen_all(&small());
        let bounds = [range_start(RANGE), range_start(RangeId(RANGE.0 + 1))];
        cluster.split_at(1, bounds.map(Bytes::from).into(), 2);
        let leader = cluster.leader(REGION).0;
        (cluster, leader)
    }

    /// Writes one entry for each row. No time passes.
    fn put_rows(&mut self, rows: std::ops::Range<u64>) {
        for number in rows {
            let mut batch = WriteBatch::new();
            let (reply, _) = self.reply();
            batch.put(RAW, row(number), vec![0; ROW_BYTES]);
            self.send(
                self.leader(REGION).0,
                self.context(REGION),
                CommandKind::Write { batch, reply },
            );
            self.settle();
        }
    }

    fn handle(&self, store: u64) -> &StoreHandle {
        self.machines[&store].store.handle()
    }

    fn published(&self, store: u64) -> Option<PublishedReplica> {
        self.handle(store).published().get(RANGE).map(|(replica, _)| replica)
    }

    fn observe(&self, store: u64) -> Arc<Notices> {
        let notices = Arc::new(Notices(self.handle(store).clone(), Mutex::default()));
        self.handle(store).published().observe(Arc::<Notices>::downgrade(&notices));
        notices
    }

    /// Makes a follower need a snapshot of 40 rows.
    fn leave_without_log(&mut self, follower: u64) {
        self.cut_off_only(&[follower]);
        self.put_rows(0..40);
        self.run(1);
        self.cut_log(REGION);
        self.cut_off_only(&[]);
    }
}

/// Ten rows make a usual region, and each is a table of a snapshot.
fn small() -> RaftConfig {
    let usual = ByteSize(10 * ROW_BYTES as u64);
    let row = ByteSize(ROW_BYTES as u64);
    RaftConfig {
        split_size: usual,
        region_size_max: usual,
        split_check_size: row,
        snapshot_table_size: row,
        log_gc_count_max: 10,
        log_gc_ticks: 5,
        report_ticks: 20,
        ..config()
    }
}

/// How many rows a view of the range has, if there is one.
fn rows(store: &StoreHandle) -> Option<usize> {
    let view = store.published_view(RANGE)?.data;
    Some((0..100).filter(|number| view.get(RAW, &row(*number)).unwrap().is_some()).count())
}

/// Records each notice with what the store showed at that moment.
struct Notices(StoreHandle, Mutex<Vec<String>>);

impl Notices {
    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.1.lock())
    }
}

impl Observer for Notices {
    fn on_apply(&self, _: RangeId) {
        self.1.lock().push(format!("apply {:?}", rows(&self.0)));
    }

    fn on_role_change(&self, range: RangeId) {
        let leader = self.0.published().get(range).unwrap().0.leader;
        self.1.lock().push(format!("leader {}", leader.map_or(0, StoreId::get)));
    }

    fn on_remove(&self, _: RangeId) {
        self.1.lock().push(format!("remove {:?}", rows(&self.0)));
    }
}

#[test]
fn a_follower_observes_each_write_of_a_range_at_once_and_no_other() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    let notices = cluster.observe(leader % 3 + 1);
    assert_eq!(notices.take(), [format!("leader {leader}")]);
    let changes = cluster.handle(leader).reader().changes().clone();
    let sequence = changes.sequence();
    cluster.put_rows(0..2);
    assert_eq!(notices.take(), ["apply Some(1)", "apply Some(2)"]);
    assert_eq!(changes.sequence(), sequence, "no raw pair has changed");
    done(cluster.put(2, "a", "1"));
    cluster.cut_log(REGION);
    assert_eq!(notices.take(), [""; 0]);
}

#[test]
fn an_idle_range_sleeps_and_has_no_leader_on_a_store_that_is_cut_off() {
    for store in 1..=3 {
        let (mut cluster, leader) = Cluster::with_reserved_range();
        let notices = cluster.observe(store);

        cluster.run(40);
        assert_eq!(rows(cluster.handle(store)), Some(0));
        cluster.settle();
        assert!(
            cluster.machines[&store]
                .store
                .peer_statuses()
                .iter()
                .all(|status| status.is_hibernating)
        );

        // Long enough for sleepers to check their membership.
        cluster.run(260);
        assert_eq!(notices.take(), [format!("leader {leader}")]);

        cluster.cut_off_only(&[store]);
        cluster.run(35);
        assert_eq!(notices.take(), ["leader 0"]);
        assert!(cluster.published(store).unwrap().leaders_lost > 0);
    }
}

#[test]
fn both_followers_note_a_lost_leader_however_soon_it_is_replaced() {
    let (mut cluster, _) = Cluster::with_reserved_range();
    // The timeouts differ from term to term, and the replicas sleep in some rounds.
    for round in 0..30 {
        let leader = cluster.leader(REGION).0;

        let counts = |cluster: &Cluster| {
            [leader % 3 + 1, (leader + 1) % 3 + 1]
                .map(|store| cluster.published(store).unwrap().leaders_lost)
        };
        let before = counts(&cluster);

        cluster.cut_off_only(&[leader]);
        cluster.run(60);
        let after = counts(&cluster);
        assert!(after[0] > before[0] && after[1] > before[1], "round {round}");

        cluster.cut_off_only(&[]);
        cluster.run(25);
        cluster.put_rows(0..round % 2);
    }
}

#[test]
fn a_range_has_no_view_while_its_data_is_replaced_or_removed() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    let follower = leader % 3 + 1;
    let notices = cluster.observe(follower);

    let applying = cluster.occupy(follower, Activity::Applying);
    cluster.leave_without_log(follower);
    cluster.run(10);
    assert!(cluster.published(follower).is_some() && rows(cluster.handle(follower)).is_none());

    drop((applying, notices.take()));
    cluster.run(20);
    assert_eq!(notices.take(), ["apply Some(40)"]);

    let own = peer(30 + follower, follower);
    cluster.change(REGION, &[(ConfChangeType::AddLearnerNode, own)]);
    assert_eq!(notices.take(), ["remove None"], "a learner serves nothing");

    cluster.change(REGION, &[(ConfChangeType::AddNode, own)]);
    cluster.change(REGION, &[(ConfChangeType::RemoveNode, own)]);
    cluster.run(60);
    assert_eq!(notices.take(), [&format!("leader {leader}"), "remove None"]);
    assert_eq!(cluster.machines[&follower].engine.get(RAW, &row(0)).unwrap(), None);
}

#[test]
fn a_follower_does_not_serve_a_range_while_its_disk_is_full() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    let follower = leader % 3 + 1;
    for (usage, is_served) in [(metapb::DiskUsage::Full, false), (metapb::DiskUsage::Short, true)] {
        // Long enough for the region to hibernate.
        cluster.run(60);
        cluster.handle(follower).disk_space().set_local_usage(usage);
        cluster.run(2);
        assert_eq!(cluster.published(follower).is_some(), is_served);
    }
}

#[test]
fn a_leader_serves_nothing_older_than_a_watch_on_a_follower_has_seen() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    cluster.put_rows(0..2);
    let reader = cluster.handle(leader).reader();
    let context = cluster.context(REGION);
    assert!(reader.read(&context).is_some(), "a read after a write needs no worker");
    cluster.hanging = Some((leader, cluster.applier_of(leader, REGION)));
    cluster.put_rows(2..3);
    assert_eq!(
        [leader, leader % 3 + 1].map(|store| rows(cluster.handle(store))),
        [Some(2), Some(3)]
    );
    assert!(reader.read(&context).is_none());
}

#[test]
fn only_a_follower_that_lags_far_refuses_a_read() {
    for (lag, is_served) in [(10, true), (20, false)] {
        let (mut cluster, leader) = Cluster::with_reserved_range();
        let follower = leader % 3 + 1;
        let (reply, answers) = cluster.reply();
        cluster.hanging = Some((follower, cluster.applier_of(follower, REGION)));
        cluster.put_rows(0..lag);
        let read = CommandKind::Read { consistency: Consistency::Replica, reply };
        cluster.send(follower, cluster.context(REGION), read);
        cluster.settle();
        cluster.hanging = None;
        assert_eq!(matches!(cluster.wait(&answers), Outcome::Done(_)), is_served);
    }
}

#[test]
fn a_range_reports_its_size_and_is_neither_scanned_nor_split() {
    let (mut cluster, leader) = Cluster::with_reserved_range();
    for _ in 0..2 {
        cluster.put_rows(0..40);
    }

    cluster.handle(leader).split_in_half(cluster.leader(REGION).1.region);
    cluster.run(40);

    let store = &mut cluster.machine(leader).store;
    let report =
        store.take_reports().into_iter().rfind(|report| report.region.id == REGION).unwrap();
    assert_eq!(report.size.unwrap().region_size.bytes as usize, 40 * (row(0).len() + ROW_BYTES));
    assert_eq!(store.handle().counters().region_scans.load(Relaxed), 0);

    for (region_id, range) in [(REGION, RANGE), (1, RangeId(9))] {
        let split_key = [&range_start(range)[..], b"k"].concat().into();
        let requests =
            vec![SplitRequest { split_key, new_region_id: 4, new_peer_ids: vec![41, 42, 43] }];
        let split =
            admin_request::Command::Splits(BatchSplitRequest { requests, right_derive: true });
        let refusal = refused(cluster.admin(region_id, split));
        assert!(
            matches!(&refusal, Refusal::Admin(reason) if reason.contains("never split")),
            "{refusal:?}"
        );
    }
}

#[test]
fn only_a_deleted_range_is_merged_and_its_last_row_stays() {
    for (source, target) in [(REGION, 1), (1, REGION)] {
        let (mut cluster, leader) = Cluster::with_reserved_range();
        cluster
            .handle(leader)
            .published()
            .allow_merges(|view, _| view.get(RAW, &row(0)).unwrap().is_some());

        let freeze = Step::new(step::Kind::Freeze, (*cluster.leader(target).1.region).clone());
        let merge = admin_request::Command::Merge(freeze);
        let refusal = refused(cluster.admin(source, merge.clone()));
        assert!(
            matches!(&refusal, Refusal::Admin(reason) if reason.contains("of its own")),
            "{refusal:?}"
        );

        cluster.put_rows(0..1);
        done(cluster.admin(source, merge));
        cluster.run(10);
        assert_eq!((cluster.replicas(leader).len(), cluster.published(leader)), (2, None));

        cluster.change(target, &[(ConfChangeType::AddLearnerNode, peer(44, 4))]);
        cluster.run(10);
        assert!(cluster.machines[&4].engine.get(RAW, &row(0)).unwrap().is_some());
    }
}
