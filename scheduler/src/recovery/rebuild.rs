//! Rebuilds a scheduler whose disk is lost from the state of the stores.
//!
//! Stores know the cluster id, each other, their regions, and roughly which timestamps were issued. Counters that only
//! the scheduler knew restart above any value that may have been issued:
//!
//! | what | from |
//! | --- | --- |
//! | cluster id, settings | the id that all stores agree on; the replica count of the configuration |
//! | ids | the highest of any store, region or replica, plus [`ID_MARGIN`] |
//! | timestamps | the highest timestamp estimate or clock of any store, plus [`TIMESTAMP_MARGIN_MS`] |
//! | safe points | the highest of any store |
//! | the data format | the highest that any store has marked its directory with |
//! | being a standby, or replaced | the *fence* (refusal of clients or writes) of at least half of the stores |
//! | keyspace ids | region boundaries |
//! | regions and their leaders | later heartbeats |
//! | etcd's tenants | later reports of their leaders |
//!
//! Recovery fails if a region names a store that has neither reported nor been declared lost: it might know higher ids.
//!
//! Not restored: runtime settings, placement rules, balancers, store weights and limits, barriers, and the names,
//! states, configuration and safe points of keyspaces. The backup schedule, the timelines and the quotas are lost too.
//! An alarm says so.

use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::codec::{KeyMode, keyspace_bounds};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use skerry_proto::metapb::{Cluster, NodeState, Store, StoreState};
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{ClusterId, KeyspaceId, Ts};
use skerry_raftstore::engine::{Durability, format};

use crate::persist::{Change, Storage};
use crate::state::backup::{ReplacedRecord, StandbyRecord};
use crate::state::ids::ID_MAX;
use crate::state::keyspace::{DEFAULT_ID, default_keyspace};
use crate::state::moment::WALL_MS_MAX;
use crate::state::records::{Alarm, REBUILT_SCHEDULER, Record};
use crate::{Error, Result};

/// Margin for ids that no store has seen: those issued to clients or reserved in a batch.
pub const ID_MARGIN: u64 = 1_000_000;
/// Margin for timestamps ahead of the stores' estimates.
pub const TIMESTAMP_MARGIN_MS: u64 = 60_000;

/// One store's input to recovery.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreRecoveryInfo {
    pub cluster_id: u64,
    /// The metadata with which the store registers.
    pub store: Store,
    /// The highest id that it has seen.
    pub id_max: u64,
    /// All stores that its regions name.
    pub referenced_stores: BTreeSet<u64>,
    /// The start and end keys of its regions.
    pub boundaries: BTreeSet<Vec<u8>>,
    /// Its estimated upper bound of all issued timestamps; 0 if it has seen none.
    pub timestamp: u64,
    /// Its wall clock, in Unix milliseconds.
    pub wall_ms: u64,
    /// Below this timestamp it may have collected versions.
    pub safe_point: u64,
    /// The data format that its directory is marked with.
    pub format: u32,
    /// Whether it refuses clients because its cluster is a standby.
    pub is_standby: bool,
    /// Whether it refuses writes because a standby has replaced its cluster.
    pub is_replaced: bool,
}

/// Builds the [rows](crate::persist) of the replacement scheduler. `lost` lists stores that will not come back.
pub fn build_rows(
    reports: &[StoreRecoveryInfo],
    lost: &BTreeSet<u64>,
    replicas_max: u32,
    now_ms: u64,
) -> Result<Vec<Change>> {
    let Some(first) = reports.first() else {
        return Err(Error::Recover("no store was queried".to_string()));
    };
    if let Some(other) = reports.iter().find(|other| other.cluster_id != first.cluster_id) {
        return Err(Error::Recover(format!(
            "store {} belongs to cluster {}, store {} to cluster {}",
            first.store.id, first.cluster_id, other.store.id, other.cluster_id
        )));
    }

    let reports_by_store: BTreeMap<u64, &StoreRecoveryInfo> =
        reports.iter().map(|report| (report.store.id, report)).collect();
    // A store that was not queried may know higher ids and timestamps than all others.
    let referenced = reports.iter().flat_map(|report| report.referenced_stores.iter().copied());
    let missing: BTreeSet<u64> =
        referenced.filter(|id| !reports_by_store.contains_key(id) && !lost.contains(id)).collect();
    if !missing.is_empty() {
        let missing: Vec<String> = missing.iter().map(u64::to_string).collect();
        return Err(Error::Recover(format!(
            "regions refer to stores that were not queried: {}. Include them too, or declare them lost",
            missing.join(", ")
        )));
    }

    let highest =
        |field: fn(&StoreRecoveryInfo) -> u64| reports.iter().map(field).max().unwrap_or(0);
    let lost_max = lost.last().copied().unwrap_or(0);
    let id_max = highest(|report| report.id_max.max(report.store.id)).max(lost_max);
    let reported_ms =
        highest(|report| Ts::from(report.timestamp).physical_ms().max(report.wall_ms));
    if first.cluster_id == 0 || id_max > ID_MAX || reported_ms.max(now_ms) > WALL_MS_MAX {
        return Err(Error::Recover("a cluster id, an id or a clock is out of range".to_string()));
    }

    // Take the highest safe point, because one store may have collected versions up to it.
    let safe_point = highest(|report| report.safe_point);
    let timestamp_limit_ms = reported_ms.max(now_ms) + TIMESTAMP_MARGIN_MS;
    let mut changes = vec![
        Change::ClusterId(ClusterId::new(first.cluster_id)),
        Change::Cluster(Cluster { id: first.cluster_id, max_peer_count: replicas_max }),
        Change::IdBound(id_max + ID_MARGIN),
        Change::TimestampLimit(timestamp_limit_ms),
        Change::Keyspace(default_keyspace(now_ms)),
        alarm_row(),
    ];
    changes.extend(recover_keyspaces(reports, now_ms).into_iter().map(Change::Keyspace));
    changes.extend(format_rows(reports, timestamp_limit_ms)?);
    changes.extend(fence_rows(reports, now_ms));
    if safe_point > 0 {
        changes.extend([Change::GcSafePoint(safe_point), Change::TxnSafePoint(safe_point)]);
    }

    for report in reports_by_store.values() {
        changes.push(Change::Store(Store {
            state: StoreState::Up.into(),
            node_state: NodeState::Serving.into(),
            ..report.store.clone()
        }));
    }
    // Mark lost stores offline, so that their replicas are rebuilt elsewhere.
    changes.extend(lost.iter().map(|id| Change::Store(lost_store(*id))));
    Ok(changes)
}

fn lost_store(id: u64) -> Store {
    Store {
        id,
        address: format!("lost-store-{id}"),
        state: StoreState::Offline.into(),
        node_state: NodeState::Removing.into(),
        physically_destroyed: true,
        ..Store::default()
    }
}

/// Returns the rows for the data format and for the lost range deletions. A store marks its directory only after the
/// cluster has raised its format, so one store's mark is proof enough.
fn format_rows(reports: &[StoreRecoveryInfo], timestamp_limit_ms: u64) -> Result<Vec<Change>> {
    let highest_format = reports.iter().map(|report| report.format).max().unwrap_or(0);
    if highest_format > format::NEWEST {
        return Err(Error::Recover(format!(
            "the stores use data format {highest_format}; recover with a newer release"
        )));
    }
    if highest_format > format::UNMARKED && format::is_too_old(highest_format) {
        return Err(Error::Recover(format!(
            "the stores use data format {highest_format}; recover with Skerry 0.2.0, and finish the upgrade with it"
        )));
    }

    // Watches and backups trust the records of range deletions, which are lost.
    let deletion = assume_deleted_before(timestamp_limit_ms);
    Ok(vec![Change::Format(highest_format.max(format::OLDEST)), deletion])
}

/// Returns a deletion of all keys at `limit_ms`, which covers all earlier deletions whose records may be lost.
pub(crate) fn assume_deleted_before(limit_ms: u64) -> Change {
    Change::RangeDeletion(RangeDeletion::new(KeyBounds::ALL, Ts::compose(limit_ms, 0).get()))
}

/// Returns the rows that keep a standby or a replaced cluster closed. Half of the stores are enough, because a few may
/// have been down when the fence last changed.
fn fence_rows(reports: &[StoreRecoveryInfo], now_ms: u64) -> Vec<Change> {
    let half_agree = |is_set: fn(&StoreRecoveryInfo) -> bool| {
        2 * reports.iter().filter(|report| is_set(report)).count() >= reports.len()
    };

    let mut records = Vec::new();
    if half_agree(|report| report.is_standby) {
        records.push(Record::Standby(Some(StandbyRecord::without_progress(now_ms))));
    }
    if half_agree(|report| report.is_replaced) {
        records.push(Record::Replaced(Some(ReplacedRecord::by_unknown_standby())));
    }
    records.into_iter().map(Change::Record).collect()
}

fn alarm_row() -> Change {
    let alarm = Alarm {
        name: REBUILT_SCHEDULER.to_string(),
        title: "The scheduler was rebuilt from the stores, and has lost any backup schedule".to_string(),
        advice: "No key is lost. Check `skerry ctl upgrade status`, and schedule backups to a NEW location; keep the \
                 old one for restores. Quotas, online settings and the names of keyspaces are lost too: \
                 `skerry ctl --json backup describe LOCATION` shows them. Keyspaces are disabled and named \
                 recovered-ID; use `skerry ctl keyspace rename NAME NEW_NAME` and `skerry ctl keyspace enable NAME`. \
                 Set placement rules and GC barriers again."
            .to_string(),
    };
    Change::Record(Record::Alarm(alarm.name.clone(), Some(alarm)))
}

/// Returns a record for each keyspace but the default, so that no new keyspace gets its id and data. Regions are split
/// at the bounds of every keyspace, and never merged there. The records are disabled, because the keyspace may have
/// been retired.
fn recover_keyspaces(reports: &[StoreRecoveryInfo], now_ms: u64) -> Vec<KeyspaceMeta> {
    let boundaries: BTreeSet<&Vec<u8>> =
        reports.iter().flat_map(|report| &report.boundaries).collect();
    let keyspace_starting_at = |key: &Vec<u8>| {
        // A keyspace's prefix is one byte for the mode and three for the id.
        let [_, high, middle, low] = *key.first_chunk()?;
        let id = KeyspaceId::try_from(u32::from_be_bytes([0, high, middle, low])).ok()?;
        let bounds = [KeyMode::Raw, KeyMode::Transactional].map(|mode| keyspace_bounds(mode, id));
        let is_split = bounds.iter().any(|(start, end)| start == key && boundaries.contains(end));
        is_split.then_some(id.get())
    };

    let ids: BTreeSet<u32> = boundaries.iter().copied().filter_map(keyspace_starting_at).collect();
    ids.into_iter().filter(|id| *id != DEFAULT_ID).map(|id| lost_keyspace(id, now_ms)).collect()
}

/// Returns a disabled placeholder for a keyspace of which only the id is known.
pub(crate) fn lost_keyspace(id: u32, now_ms: u64) -> KeyspaceMeta {
    KeyspaceMeta {
        id: Some(id),
        name: format!("recovered-{id}"),
        state: KeyspaceState::Disabled.into(),
        ..default_keyspace(now_ms)
    }
}

/// Writes the rows. Fails unless the storage is empty.
pub fn write(storage: &Storage, rows: &[Change]) -> Result<()> {
    if !storage.load()?.is_empty() {
        return Err(Error::Recover(
            "scheduler data already exists; recover into an empty directory".to_string(),
        ));
    }
    storage.write(rows, Durability::Synced)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;
    use crate::state::keyspace::Keyspaces;

    const MINUTE_MS: u64 = 60_000;

    fn report(store_id: u64, id_max: u64) -> StoreRecoveryInfo {
        StoreRecoveryInfo {
            cluster_id: 7,
            store: Store { id: store_id, address: format!("s{store_id}:1"), ..Store::default() },
            id_max,
            referenced_stores: [1, 4, 5].into(),
            ..StoreRecoveryInfo::default()
        }
    }

    fn reason(reports: &[StoreRecoveryInfo], lost: &[u64]) -> String {
        let lost = lost.iter().copied().collect();
        build_rows(reports, &lost, 3, 0).expect_err("it is refused").to_string()
    }

    #[test]
    fn ids_and_timestamps_go_on_above_all_that_any_store_has_seen() {
        let mut reports = [report(1, 90), report(4, 1_004), report(5, 7)];
        reports[0].timestamp = Ts::compose(50 * MINUTE_MS, 3).get();
        reports[1].wall_ms = 40 * MINUTE_MS;
        reports[2].safe_point = 44;

        let rows =
            build_rows(&reports, &BTreeSet::new(), 3, 45 * MINUTE_MS).expect("all are there");

        assert!(rows.contains(&Change::IdBound(1_004 + ID_MARGIN)));
        assert!(rows.contains(&Change::TimestampLimit(51 * MINUTE_MS)));
        assert!(
            rows.contains(&Change::GcSafePoint(44)) && rows.contains(&Change::TxnSafePoint(44))
        );
        let stores = rows.iter().filter(|row| matches!(row, Change::Store(_))).count();
        assert_eq!(stores, 3);
    }

    #[test]
    fn the_format_and_the_fence_are_taken_from_the_stores() {
        let mut reports = [report(1, 9), report(4, 9), report(5, 9)];
        reports[0].format = format::NEWEST;
        reports[0].is_standby = true;
        reports[1].is_replaced = true;
        reports[2].is_replaced = true;

        let rows = build_rows(&reports, &BTreeSet::new(), 3, 0).expect("all are there");
        assert!(rows.contains(&Change::Format(format::NEWEST)));
        assert!(rows.iter().any(|row| matches!(row, Change::RangeDeletion(_))));
        assert!(rows.iter().any(|row| matches!(row, Change::Record(Record::Replaced(Some(_))))));
        assert!(!rows.iter().any(|row| matches!(row, Change::Record(Record::Standby(_)))));

        reports[0].format += 1;
        assert!(reason(&reports, &[]).contains("a newer release"));

        for report in &mut reports {
            report.format = format::OLDEST - 1;
        }
        assert!(reason(&reports, &[]).contains("recover with Skerry 0.2.0"));
    }

    #[test]
    fn a_rebuild_needs_every_referenced_store_to_be_queried_or_declared_lost() {
        let two = [report(1, 9), report(4, 9)];
        assert!(reason(&two, &[]).contains("that were not queried: 5."));

        let rows = build_rows(&two, &[5].into(), 3, 0).expect("it is known to be lost");
        assert!(rows.contains(&Change::IdBound(9 + ID_MARGIN)));

        let stores = rows.iter().filter_map(|row| match row {
            Change::Store(store) => {
                Some((store.id, store.node_state(), store.physically_destroyed))
            }
            _ => None,
        });
        let expected = [
            (1, NodeState::Serving, false),
            (4, NodeState::Serving, false),
            (5, NodeState::Removing, true),
        ];
        assert_eq!(stores.collect::<Vec<_>>(), expected, "what is lost is emptied at once");
    }

    #[test]
    fn a_rebuilt_scheduler_survives_power_loss_and_is_not_overwritten() {
        let rows = build_rows(&[report(1, 9)], &[4, 5].into(), 3, 0).expect("the others are lost");
        let engine = Arc::new(MemoryEngine::new());
        write(&Storage::new(Arc::clone(&engine) as Arc<_>), &rows).expect("there was nothing");
        let found = Storage::new(Arc::new(engine.crash(0)));
        assert_eq!(found.load().expect("the rows are good").len(), rows.len());
        let refused = write(&found, &rows[..1]).expect_err("a scheduler lives there");
        assert!(refused.to_string().contains("data already"), "{refused}");
    }

    #[test]
    fn a_rebuild_refuses_stores_of_two_clusters() {
        let other = StoreRecoveryInfo { cluster_id: 8, ..report(4, 9) };
        assert!(reason(&[report(1, 9), other], &[]).contains("store 4 to cluster 8"));
        assert!(reason(&[], &[]).contains("no store"));
    }

    #[test]
    fn the_ids_of_keyspaces_are_not_issued_again() {
        let mut reports = [report(1, 9), report(4, 9), report(5, 9)];
        let bounds = |mode, id: u32| keyspace_bounds(mode, id.try_into().expect("an id"));

        for (mode, id) in [(KeyMode::Raw, 0), (KeyMode::Raw, 1), (KeyMode::Transactional, 255)] {
            let (start, end) = bounds(mode, id);
            reports[0].boundaries.insert(start);
            reports[1].boundaries.insert(end);
        }

        // Other splits are not keyspaces.
        reports[2].boundaries = [vec![], b"rabbit".to_vec(), bounds(KeyMode::Raw, 900).0].into();

        let mut keyspaces = Keyspaces::default();
        for row in build_rows(&reports, &BTreeSet::new(), 3, 0).expect("all are there") {
            if let Change::Keyspace(keyspace) = row {
                keyspaces.install(keyspace);
            }
        }

        assert_eq!(keyspaces.next_id().expect("some are left"), 256);

        let all = keyspaces.list(0, 0);
        let found: Vec<_> =
            all.iter().map(|keyspace| (&keyspace.name[..], keyspace.state())).collect();
        let expected = [
            ("DEFAULT", KeyspaceState::Enabled),
            ("recovered-1", KeyspaceState::Disabled),
            ("recovered-255", KeyspaceState::Disabled),
        ];
        assert_eq!(found, expected);
    }
}
