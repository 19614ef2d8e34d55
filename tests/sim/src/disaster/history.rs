//! The true history of one cluster, with which restored data is compared.
//!
//! No garbage is collected, so the cluster's own engine has its transactional keys at every timestamp. Raw keys and
//! etcd's tenants have no versions. Each is a *register* whose writes, all with unique values, are recorded here.

use std::collections::BTreeMap;
use std::sync::Arc;

use skerry_client_core::keys::KeyCodec;
use skerry_raftstore::engine::View;
use skerry_storage::mvcc::{Key, Mvcc, MvccReader};

/// The transactional keys between which the workload transfers money.
pub(super) const ACCOUNTS: [&str; 4] = ["account1", "account2", "account3", "account4"];
/// The transactional keys that are deleted by range.
pub(super) const DOCUMENTS: [&str; 4] = ["document1", "document2", "document3", "document4"];

/// The ancestry of a cluster. A new cluster, a clone and a rollback each begin a new *branch* of history.
#[derive(Clone, Debug, Default)]
pub(super) struct Lineage {
    pub(super) branch: u64,
    /// For each ancestor branch, the last timestamp that this branch shares with it.
    pub(super) ancestors: BTreeMap<u64, u64>,
}

impl Lineage {
    /// Returns whether this branch has inherited the state that `branch` had at `ts`.
    pub(super) fn contains(&self, branch: u64, ts: u64) -> bool {
        self.ancestors.get(&branch).is_some_and(|last_ts| ts <= *last_ts)
    }
}

/// All data of a cluster.
#[derive(Debug, Default, PartialEq)]
pub(super) struct ClusterContents {
    pub(super) transactional: BTreeMap<String, String>,
    /// The raw keys by `keyspace/key`, and the contents of the tenants by name.
    pub(super) registers: BTreeMap<String, String>,
}

/// How recent the data must be after a restore or a promotion.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestoreGuarantee {
    /// Transactional keys are exactly as of this timestamp.
    pub(super) ts: u64,
    /// Raw keys are no older than this timestamp.
    pub(super) raw_ts: u64,
    /// Tenants are no older than this timestamp.
    pub(super) etcd_ts: u64,
}

#[derive(Clone)]
struct RegisterWrite {
    /// The new value, or `None` for a delete.
    value: Option<String>,
    /// A timestamp taken after the write was acknowledged, or `None` while its outcome is unknown.
    acknowledged_ts: Option<u64>,
}

/// The parts of a cluster's past that its engine does not keep.
#[derive(Clone, Default)]
pub(super) struct History {
    pub(super) lineage: Lineage,
    /// The timestamp of each range deletion, and the engine just before it.
    pub(super) deletions: Vec<(u64, Arc<dyn View>)>,
    /// The writes to each register, oldest first.
    registers: BTreeMap<String, Vec<RegisterWrite>>,
}

impl History {
    /// Records a write before it is sent. From now on, a copy of the cluster may contain its value.
    pub(super) fn begin_write(&mut self, register: &str, value: Option<String>) {
        let initially_absent = || vec![RegisterWrite { value: None, acknowledged_ts: Some(0) }];
        let writes = self.registers.entry(register.to_string()).or_insert_with(initially_absent);
        writes.push(RegisterWrite { value, acknowledged_ts: None });
    }

    /// Marks the last write to `register` as acknowledged at `ts`.
    pub(super) fn acknowledge(&mut self, register: &str, ts: u64) {
        let last = self.registers.get_mut(register).and_then(|writes| writes.last_mut());
        last.expect("the write has begun").acknowledged_ts = Some(ts);
    }

    /// Describes how `contents` differs from the states of this history that `guarantee` allows, or returns `None` if
    /// it is one of them. `current_view` is a view of the cluster's engine.
    pub(super) fn find_mismatch(
        &self,
        current_view: &dyn View,
        codec: &KeyCodec,
        contents: &ClusterContents,
        guarantee: RestoreGuarantee,
    ) -> Option<String> {
        // A range deletion also removes old versions, so documents are read from the view just before the next one.
        let next_deletion = self.deletions.iter().find(|(ts, _)| guarantee.ts < *ts);
        let documents_view = next_deletion.map_or(current_view, |(_, view)| &**view);
        let mut expected = BTreeMap::new();
        for (keys, view) in [(ACCOUNTS, current_view), (DOCUMENTS, documents_view)] {
            for key in keys {
                let stored_key = Key::from_user_key(&codec.to_wire(key.as_bytes()));
                match Mvcc::new(MvccReader::new(view)).get(&stored_key, guarantee.ts.into()) {
                    Ok(Some(version)) => {
                        expected.insert(key.to_string(), escape_bytes(&version.value));
                    }
                    Ok(None) => {}
                    // The key is locked by a transaction whose outcome is still unknown.
                    Err(error) => return Some(error.to_string()),
                }
            }
        }
        if contents.transactional != expected {
            return Some(format!("expected the transactional keys {expected:?}"));
        }

        if let Some(name) =
            contents.registers.keys().find(|name| !self.registers.contains_key(*name))
        {
            return Some(format!("{name} was never written"));
        }

        // A register must hold the last write that was acknowledged by its checkpoint, or any later write.
        for (name, writes) in &self.registers {
            let checkpoint =
                if name.starts_with("tenant") { guarantee.etcd_ts } else { guarantee.raw_ts };
            let is_guaranteed =
                |write: &RegisterWrite| write.acknowledged_ts.is_some_and(|ts| ts <= checkpoint);
            let allowed = &writes[writes.iter().rposition(is_guaranteed).unwrap_or(0)..];
            if allowed.iter().all(|write| write.value.as_ref() != contents.registers.get(name)) {
                return Some(format!("expected {name} to be {:?} or newer", allowed[0].value));
            }
        }
        None
    }
}

/// Whether a lock keeps a transactional key from being read at `ts`.
pub(super) fn has_lock_at(view: &dyn View, codec: &KeyCodec, ts: u64) -> bool {
    ACCOUNTS.iter().chain(&DOCUMENTS).any(|key| {
        let stored_key = Key::from_user_key(&codec.to_wire(key.as_bytes()));
        Mvcc::new(MvccReader::new(view)).get(&stored_key, ts.into()).is_err()
    })
}

pub(super) fn escape_bytes(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}
