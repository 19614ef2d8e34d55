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
//! | being a standby, or replaced | the fence of at least half of the stores |
//! | keyspace ids | region boundaries |
//! | regions and their leaders | later heartbeats |
//! | etcd's tenants | later reports of their leaders |
//!
//! Recovery fails if a region names a store that has neither reported nor been declared lost: it might know higher ids.
//!
//! What it does not do: restore runtime settings, placement rules, balancers, store weights and limits, barriers, or
//! the names, states, configuration and safe points of keyspaces. The backup schedule, the timelines and the quotas are
//! lost too. An alarm says so.

use std::collections::{BTreeMap, BTreeSet};

use skerry_proto::codec::{KeyMode, keyspace_bounds};
use skerry_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use skerry_proto::metapb::{Cluster, NodeState, Store, StoreState};
use skerry_proto::types::{ClusterId, KeyspaceId, Ts};
use skerry_raftstore::engine::format;

use crate::cluster::range_deletions::assume_deleted_before;
use crate::persist::{Change, Storage};
use crate::state::backup::{ReplacedRecord, StandbyRecord};
use crate::state::ids::ID_MAX;
use crate::state::keyspace::{DEFAULT_ID, default_keyspace};
use crate::state::moment::WALL_MS_MAX;
use crate::state::records::{Alarm, Record};
use crate::{Error, Result};

/// Margin for ids that no store has seen: those issued to clients or reserved in a batch.
pub const ID_MARGIN: u64 = 1_000_000;
/// Margin for timestamps ahead of the stores' estimates.
pub const TIMESTAMP_MARGIN_MS: u64 = 60_000;

/// One store's input to recovery.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StoreRecoveryInfo {
    pub cluster_id: u64,
    /// The metadata it registers with.
    pub store: Store,
    /// The highest id that it has seen.
    pub id_max: u64,
    /// All stores that its regions name.
    pub referenced_stores: BTreeSet<u64>,
    /// The start and end keys of its regions.
    pub boundaries: BTreeSet<Vec<u8>>,
    /// Its estimated upper bound of all issued timestamps; 0 if it has seen none.
    pub timestamp: u64,
    /// Its clock.
    pub wall_ms: u64,
    /// Below this timestamp it may have collected versions.
    pub safe_point: u64,
    /// The data format that its directory is marked with. Version 0.1.0 does not report it, which gives 0.
    pub format: u32,
    /// Whether it refuses clients because its cluster is a standby.
    pub is_standby: bool,
    /// Whether it refuses writes because a standby has replaced its cluster.
    pub is_replaced: bool,
}

/// Builds the rows of the replacement scheduler. `lost` lists stores that will not come back.
pub fn build_rows(
    witnesses: &[StoreRecoveryInfo],
    lost: &BTreeSet<u64>,
    replicas_max: u32,
    now_ms: u64,
) -> Result<Vec<Change>> {
    let first =
        witnesses.first().ok_or_else(|| recovery_error("no store was asked".to_string()))?;
    if let Some(other) = witnesses.iter().find(|other| other.cluster_id != first.cluster_id) {
        return Err(recovery_error(format!(
            "store {} belongs to cluster {}, store {} to cluster {}",
            first.store.id, first.cluster_id, other.store.id, other.cluster_id
        )));
    }
    let present: BTreeMap<u64, &StoreRecoveryInfo> =
        witnesses.iter().map(|witness| (witness.store.id, witness)).collect();
    // A store that was not asked may know higher ids and timestamps than all others.
    let named = witnesses.iter().flat_map(|witness| witness.referenced_stores.iter().copied());
    let missing: BTreeSet<u64> =
        named.filter(|id| !present.contains_key(id) && !lost.contains(id)).collect();
    if !missing.is_empty() {
        let missing: Vec<String> = missing.iter().map(u64::to_string).collect();
        return Err(recovery_error(format!(
            "regions name stores that were not asked: {}. Ask them too, or say that they are lost",
            missing.join(", ")
        )));
    }
    let highest = |of: fn(&StoreRecoveryInfo) -> u64| witnesses.iter().map(of).max().unwrap_or(0);
    let lost_max = lost.last().copied().unwrap_or(0);
    let ids = highest(|witness| witness.id_max.max(witness.store.id)).max(lost_max);
    let witnessed_ms =
        highest(|witness| Ts::from(witness.timestamp).physical_ms().max(witness.wall_ms));
    if first.cluster_id == 0 || ids > ID_MAX || witnessed_ms.max(now_ms) > WALL_MS_MAX {
        return Err(recovery_error("a cluster id, an id or a clock is out of range".to_string()));
    }
    // The highest, because that store may have collected versions up to it.
    let safe_point = highest(|witness| witness.safe_point);
    let timestamp_limit_ms = witnessed_ms.max(now_ms) + TIMESTAMP_MARGIN_MS;
    let mut changes = vec![
        Change::ClusterId(ClusterId::new(first.cluster_id)),
        Change::Cluster(Cluster { id: first.cluster_id, max_peer_count: replicas_max }),
        Change::IdBound(ids + ID_MARGIN),
        Change::TimestampLimit(timestamp_limit_ms),
        Change::Keyspace(default_keyspace(now_ms)),
        alarm_row(),
    ];
    changes.extend(recover_keyspaces(witnesses, now_ms).into_iter().map(Change::Keyspace));
    changes.extend(format_rows(witnesses, timestamp_limit_ms)?);
    changes.extend(fence_rows(witnesses, now_ms));
    if safe_point > 0 {
        changes.extend([Change::GcSafePoint(safe_point), Change::TxnSafePoint(safe_point)]);
    }
    changes.extend(present.values().map(|witness| {
        let state = StoreState::Up.into();
        let node_state = NodeState::Serving.into();
        Change::Store(Store { state, node_state, ..witness.store.clone() })
    }));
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

/// A store marks its directory only after the cluster has raised its format, so one mark is proof enough.
fn format_rows(witnesses: &[StoreRecoveryInfo], timestamp_limit_ms: u64) -> Result<Vec<Change>> {
    let marked = witnesses.iter().map(|witness| witness.format).max().unwrap_or(0);
    if marked > format::NEWEST {
        return Err(recovery_error(format!(
            "the stores use data format {marked}; recover with a newer release"
        )));
    }

    // Watches and backups trust the records of range deletions, which are lost.
    let deletion = assume_deleted_before(timestamp_limit_ms);
    Ok(vec![Change::Format(marked.max(format::OLDEST)), deletion])
}

/// Keeps a standby or a replaced cluster closed. A few stores may have been down when the fence last changed.
fn fence_rows(witnesses: &[StoreRecoveryInfo], now_ms: u64) -> Vec<Change> {
    let half_agree = |is_set: fn(&StoreRecoveryInfo) -> bool| {
        2 * witnesses.iter().filter(|witness| is_set(witness)).count() >= witnesses.len()
    };

    let mut records = Vec::new();
    if half_agree(|witness| witness.is_standby) {
        records.push(Record::Standby(Some(StandbyRecord::without_progress(now_ms))));
    }
    if half_agree(|witness| witness.is_replaced) {
        records.push(Record::Replaced(Some(ReplacedRecord::by_unknown_standby())));
    }
    records.into_iter().map(Change::Record).collect()
}

fn alarm_row() -> Change {
    let alarm = Alarm {
        name: "rebuilt-scheduler".to_string(),
        title: "The scheduler was rebuilt from the stores, and has lost any backup schedule".to_string(),
        advice: "No key is lost. Check `skerry ctl upgrade status`, and schedule backups to a NEW location; keep the old \
                 one for restores. Quotas, online settings and the names of keyspaces are lost too: \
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
fn recover_keyspaces(witnesses: &[StoreRecoveryInfo], now_ms: u64) -> Vec<KeyspaceMeta> {
    let boundaries: BTreeSet<&Vec<u8>> =
        witnesses.iter().flat_map(|witness| &witness.boundaries).collect();
    let starting_at = |key: &Vec<u8>| {
        let [_, high, middle, low] = *key.first_chunk()?;
        let id = KeyspaceId::try_from(u32::from_be_bytes([0, high, middle, low])).ok()?;
        let bounds = [KeyMode::Raw, KeyMode::Transactional].map(|mode| keyspace_bounds(mode, id));
        let is_split = bounds.iter().any(|(start, end)| start == key && boundaries.contains(end));
        is_split.then_some(id.get())
    };
    let ids: BTreeSet<u32> = boundaries.iter().copied().filter_map(starting_at).collect();
    ids.into_iter().filter(|id| *id != DEFAULT_ID).map(|id| lost_keyspace(id, now_ms)).collect()
}

pub(crate) fn lost_keyspace(id: u32, now_ms: u64) -> KeyspaceMeta {
    let name = format!("recovered-{id}");
    let state = KeyspaceState::Disabled.into();
    KeyspaceMeta { id: Some(id), name, state, ..default_keyspace(now_ms) }
}

/// Writes the rows. Fails unless the storage is empty.
pub fn write(storage: &Storage, rows: &[Change]) -> Result<()> {
    if !storage.load()?.is_empty() {
        return Err(recovery_error(
            "scheduler data already exists; recover into an empty folder".to_string(),
        ));
    }
    storage.write(rows, skerry_raftstore::engine::Durability::Synced)
}

fn recovery_error(reason: String) -> Error {
    Error::Recover(reason)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;
    use crate::state::keyspace::Keyspaces;

    const MINUTE_MS: u64 = 60_000;

    fn witness(store_id: u64, id_max: u64) -> StoreRecoveryInfo {
        StoreRecoveryInfo {
            cluster_id: 7,
            store: Store { id: store_id, address: format!("s{store_id}:1"), ..Store::default() },
            id_max,
            referenced_stores: [1, 4, 5].into(),
            ..StoreRecoveryInfo::default()
        }
    }

    fn reason(witnesses: &[StoreRecoveryInfo], lost: &[u64]) -> String {
        let lost = lost.iter().copied().collect();
        build_rows(witnesses, &lost, 3, 0).expect_err("it is refused").to_string()
    }

    #[test]
    fn ids_and_timestamps_go_on_above_all_that_any_store_has_seen() {
        let mut witnesses = [witness(1, 90), witness(4, 1_004), witness(5, 7)];
        witnesses[0].timestamp = Ts::compose(50 * MINUTE_MS, 3).get();
        witnesses[1].wall_ms = 40 * MINUTE_MS;
        witnesses[2].safe_point = 44;
        let rows =
            build_rows(&witnesses, &BTreeSet::new(), 3, 45 * MINUTE_MS).expect("all are there");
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
        let mut witnesses = [witness(1, 9), witness(4, 9), witness(5, 9)];
        witnesses[0].format = format::NEWEST;
        witnesses[0].is_standby = true;
        witnesses[1].is_replaced = true;
        witnesses[2].is_replaced = true;

        let rows = build_rows(&witnesses, &BTreeSet::new(), 3, 0).expect("all are there");
        assert!(rows.contains(&Change::Format(format::NEWEST)));
        assert!(rows.iter().any(|row| matches!(row, Change::RangeDeletion(_))));
        assert!(rows.iter().any(|row| matches!(row, Change::Record(Record::Replaced(Some(_))))));
        assert!(!rows.iter().any(|row| matches!(row, Change::Record(Record::Standby(_)))));

        witnesses[0].format += 1;
        assert!(reason(&witnesses, &[]).contains("a newer release"));
    }

    #[test]
    fn a_store_that_others_name_must_be_asked_or_be_lost() {
        let two = [witness(1, 9), witness(4, 9)];
        assert!(reason(&two, &[]).contains("that were not asked: 5."));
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
    fn what_was_put_together_survives_a_loss_of_power_and_is_not_written_over() {
        let rows = build_rows(&[witness(1, 9)], &[4, 5].into(), 3, 0).expect("the others are lost");
        let engine = Arc::new(MemoryEngine::new());
        write(&Storage::new(Arc::clone(&engine) as Arc<_>), &rows).expect("there was nothing");
        let found = Storage::new(Arc::new(engine.crash(0)));
        assert_eq!(found.load().expect("the rows are good").len(), rows.len());
        let refused = write(&found, &rows[..1]).expect_err("a scheduler lives there");
        assert!(refused.to_string().contains("data already"), "{refused}");
    }

    #[test]
    fn stores_of_two_clusters_have_no_scheduler_in_common() {
        let other = StoreRecoveryInfo { cluster_id: 8, ..witness(4, 9) };
        assert!(reason(&[witness(1, 9), other], &[]).contains("store 4 to cluster 8"));
        assert!(reason(&[], &[]).contains("no store"));
    }

    #[test]
    fn the_ids_of_keyspaces_are_not_issued_again() {
        let mut witnesses = [witness(1, 9), witness(4, 9), witness(5, 9)];
        let bounds = |mode, id: u32| keyspace_bounds(mode, id.try_into().expect("an id"));
        for (mode, id) in [(KeyMode::Raw, 0), (KeyMode::Raw, 1), (KeyMode::Transactional, 255)] {
            let (start, end) = bounds(mode, id);
            witnesses[0].boundaries.insert(start);
            witnesses[1].boundaries.insert(end);
        }
        // Other splits are not keyspaces.
        witnesses[2].boundaries = [vec![], b"rabbit".to_vec(), bounds(KeyMode::Raw, 900).0].into();
        let mut keyspaces = Keyspaces::default();
        for row in build_rows(&witnesses, &BTreeSet::new(), 3, 0).expect("all are there") {
            if let Change::Keyspace(keyspace) = row {
                keyspaces.install(keyspace);
            }
        }
        assert_eq!(keyspaces.next_id().expect("some are left"), 256);
        let all = keyspaces.list(0, 0);
        let found: Vec<_> = all.iter().map(|it| (&it.name[..], it.state())).collect();
        let expected = [
            ("DEFAULT", KeyspaceState::Enabled),
            ("recovered-1", KeyspaceState::Disabled),
            ("recovered-255", KeyspaceState::Disabled),
        ];
        assert_eq!(found, expected);
    }
}
