//! Rolls back the scheduler or the store of the standby alone, before and after its promotion. An operator then does
//! what the error messages advise, which must never cost a write that the promoted cluster has acknowledged.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use skerry_backup::cluster::Cluster as _;
use skerry_backup::standby::{FollowOptions, PromoteOptions};
use skerry_proto::region::KeyBounds;
use skerry_raftstore::engine::keys::DataSpace;
use skerry_raftstore::engine::memory::MemoryEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine as _, WriteBatch};
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;
use skerry_scheduler::persist::Change;
use skerry_scheduler::state::backup::StandbyRecord;
use skerry_scheduler::state::records::Record;

use super::admin::{AdminConnection, DELAY_MAX};
use super::history::ClusterContents;
use super::promotion::try_promote;
use super::runtime::{Process, between, check, count_event, percent, pick, sleep};
use super::scheduler::{Scheduler, current_moment};
use super::site::{Site, StoreDisk};
use super::standby::{Follower, Standby};
use super::tenants::Tenants;
use super::{World, lock, wait_until, workload};
use crate::invariants::PROMOTED_KEEPS_WRITES;
use crate::trace::{MILLISECOND, SECOND};

/// How many commands the operator tries. Each error advises at most one more flag.
const COMMANDS_MAX: usize = 4;

/// Copies of a site's disks at one moment.
#[derive(Clone)]
struct Snapshot {
    scheduler: Arc<MemoryEngine>,
    store: StoreDisk,
    tenants: Tenants,
}

impl Snapshot {
    fn take(site: &Site) -> Snapshot {
        Snapshot {
            scheduler: Arc::new(lock(&site.scheduler).engine.reopen()),
            store: lock(&site.disk).copy(),
            tenants: lock(&site.tenants).clone(),
        }
    }

    /// Starts the site with this scheduler. As after a store's first heartbeat, timestamps do not go back, and all
    /// keys count as deleted in the meantime.
    fn roll_back_scheduler(&self, site: &Arc<Site>) {
        let last_ts = site.timestamp();
        *lock(&site.scheduler) =
            Scheduler::load(site.cluster_id, Arc::new(self.scheduler.reopen()));
        lock(&site.scheduler).raise_timestamps(last_ts);
        site.record_range_deletion(KeyBounds::ALL);
        site.start();
    }

    fn roll_back_store(&self, site: &Arc<Site>) {
        site.stop();
        *lock(&site.disk) = self.store.copy();
        *lock(&site.tenants) = self.tenants.clone();
        site.start();
    }
}

/// Keeps a snapshot of the standby in each stage that it is seen in.
pub(super) struct Rollbacks {
    by_stage: Rc<RefCell<BTreeMap<String, Snapshot>>>,
    _recorder: Process,
}

impl Rollbacks {
    pub(super) fn start_recording(site: &Arc<Site>) -> Rollbacks {
        let by_stage = Rc::new(RefCell::new(BTreeMap::new()));
        let snapshots = by_stage.clone();
        let site = site.clone();
        let record = async move {
            loop {
                sleep(between(MILLISECOND, pick(&[100 * MILLISECOND, 2 * SECOND]))).await;
                let Some(standby) = site.backup_state().standby else { continue };
                let stage = standby.progress["stage"].as_str().unwrap_or_default().to_string();
                if !snapshots.borrow().contains_key(&stage) || percent(10) {
                    snapshots.borrow_mut().insert(stage, Snapshot::take(&site));
                }
            }
        };
        Rollbacks { by_stage, _recorder: Process::start(Box::pin(record)) }
    }

    /// Rolls back one half of a standby, which must then catch up again.
    pub(super) async fn before_promotion(
        &self,
        standby: &Standby<'_>,
        follower: &mut Option<Follower>,
    ) {
        // A scheduler that only remembers the first stage takes the copied keys for those of clients, and opens.
        let Some(snapshot) = self.pick(|stage| stage != "Claimed") else { return };

        let site = &standby.site;
        standby.expect_data_loss();
        if percent(50) {
            count_event(&site.name, "fault: rollback of the standby's scheduler");
            snapshot.roll_back_scheduler(site);
        } else {
            // Markers cannot show a follower that the store has gone back to earlier in the step that it is applying.
            *follower = None;
            sleep(DELAY_MAX).await;

            count_event(&site.name, "fault: rollback of the standby's store");
            snapshot.roll_back_store(site);
        }
    }

    /// Writes to the promoted cluster, makes its scheduler forget the promotion, and checks that the data survives
    /// what happens next.
    pub(super) async fn after_promotion(&self, world: &World, standby: &Standby<'_>) {
        let site = &standby.site;
        let Some(before_promotion) = self.pick(|_| true) else { return };
        write_as_client(site, "kept").await;
        let expected = read_as_client(site).await;

        // A store that is rolled back loses its later writes by that alone, but must lose no others.
        if percent(30) {
            count_event(&site.name, "fault: rollback of a promoted store");
            let after_promotion = Snapshot::take(site);
            write_as_client(site, "lost with the store").await;
            after_promotion.roll_back_store(site);
        }

        let has_record = percent(75);
        if !has_record {
            count_event(&site.name, "fault: promotion without a record");
            delete_promotion_record(site);
        }

        count_event(&site.name, "fault: rollback of a promoted scheduler");
        before_promotion.roll_back_scheduler(site);
        if percent(20) {
            count_event(&site.name, "fault: promoted scheduler rebuilt as a standby");
            let rebuilt = StandbyRecord::without_progress(current_moment().wall_ms);
            lock(&site.scheduler).save(vec![Change::Record(Record::Standby(Some(rebuilt)))]);
        }
        sleep(DELAY_MAX).await;

        // A service restarts the follower, perhaps with the flags that `health` advises for a stuck standby.
        if percent(60) {
            let restart = percent(50);
            let options = FollowOptions { restart, force: restart, ..FollowOptions::default() };
            let follower = standby.follow(options, u64::MAX);
            wait_until(40 * SECOND, &|| follower.has_ended()).await;
        }

        // With the record, the command that the clients' error names must be enough.
        let commands_max = if has_record { 1 } else { COMMANDS_MAX };
        promote_as_advised(world, site, commands_max).await;
        check_kept(site, &expected).await;
    }

    fn pick(&self, is_suitable: impl Fn(&str) -> bool) -> Option<Snapshot> {
        let by_stage = self.by_stage.borrow();
        let suitable: Vec<&Snapshot> = by_stage
            .iter()
            .filter(|(stage, _)| is_suitable(stage))
            .map(|(_, snapshot)| snapshot)
            .collect();
        (!suitable.is_empty()).then(|| pick(&suitable).clone())
    }
}

/// Runs `promote` until the cluster is open, each time with the flags that the previous error has named.
async fn promote_as_advised(world: &World, site: &Arc<Site>, commands_max: usize) {
    let mut options = PromoteOptions::default();
    let mut errors = Vec::new();
    while site.backup_state().standby.is_some() && errors.len() < commands_max {
        if let Err(error) = try_promote(world, site, &options, u64::MAX).await {
            let advice = error.to_string();
            options.as_is |= advice.contains("--as-is");
            options.force |= advice.contains("--force");
            options.detach |= advice.contains("--detach");
            errors.push(advice);
        }
    }

    let is_open = site.backup_state().standby.is_none();
    check(is_open, PROMOTED_KEEPS_WRITES, || format!("the cluster stays closed: {errors:?}"));
}

/// Writes `value` to a raw key, a transactional key and an etcd tenant.
async fn write_as_client(site: &Arc<Site>, value: &str) {
    let connection = AdminConnection::new(site);
    let client = connection.client();
    let write = async {
        client.raw().put("raw1", value).await?;
        client.transaction(async |txn| txn.put("document1", value)).await
    };
    let result = write.await;
    check(result.is_ok(), PROMOTED_KEEPS_WRITES, || format!("a write has failed: {result:?}"));

    let tenant = NewEtcdTenant { name: "tenant3".to_string(), ..NewEtcdTenant::default() };
    lock(&site.tenants).create(&tenant).write("a", Some(value.to_string()));
}

async fn read_as_client(site: &Arc<Site>) -> ClusterContents {
    let result = Box::pin(workload::read_all(site)).await;
    check(result.is_ok(), PROMOTED_KEEPS_WRITES, || format!("a read has failed: {result:?}"));

    // A real scheduler recovers a forgotten keyspace from the boundaries of its regions, which a site lacks.
    let mut contents = result.unwrap_or_default();
    contents.registers.retain(|name, _| !name.starts_with("shop/"));
    contents
}

async fn check_kept(site: &Arc<Site>, expected: &ClusterContents) {
    let found = read_as_client(site).await;
    check(found == *expected, PROMOTED_KEEPS_WRITES, || {
        format!("expected {expected:?}, and found {found:?}")
    });
}

/// Makes the site look as if version 0.2.0 had promoted it.
fn delete_promotion_record(site: &Site) {
    let range = DataSpace::Reserved.range(b"", b"");
    let mut batch = WriteBatch::new();
    batch.delete_range(ColumnFamily::Raw, range);
    site.engine().write(batch, Durability::Synced).expect("in-memory writes succeed");
}
