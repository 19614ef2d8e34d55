//! The true history of one cluster, with which restored data is compared.
//!
//! No garbage is collected, so the cluster's own engine has its transactional keys at every timestamp. Raw keys and
//! etcd's tenants have no versions. Each is a *register* whose writes, all with unique values, are recorded here.

use std::collections::BTreeMap;
use std::sync::Arc;

use skerry_client_core::keys::KeyCodec;
use skerry_raftstore::engine::View;
use skerry_storage::mvcc::{Key, Mvcc, MvccReader};

pub(super) const ACCOUNTS: [&str; 4] = ["account1", "account2", "account3", "account4"];
/// The transactional keys that are deleted by range.
pub(super) const DOCUMENTS: [&str; 4] = ["document1", "document2", "document3", "document4"];

/// A clone and a rollback each begin a new *branch*.
#[derive(Clone, Debug, Default)]
pub(super) struct Lineage {
    pub(super) branch: u64,
    /// The last timestamp that it shares with each branch that it descends from.
    pub(super) ancestors: BTreeMap<u64, u64>,
}

impl Lineage {
    pub(super) fn contains(&self, branch: u64, ts: u64) -> bool {
        self.ancestors.get(&branch).is_some_and(|last_ts| ts <= *last_ts)
    }
}

/// All data of a cluster.
#[derive(Debug, Default)]
pub(super) struct ClusterContents {
    pub(super) transactional: BTreeMap<String, String>,
    pub(super) registers: BTreeMap<String, String>,
}

/// What a restore or a promotion promises.
#[derive(Clone, Copy, Debug)]
pub(super) struct RestoreGuarantee {
    /// The exact moment of the transactional keys.
    pub(super) ts: u64,
    /// Raw keys, and tenants, are no older than these.
    pub(super) raw_ts: u64,
    pub(super) etcd_ts: u64,
}

#[derive(Clone)]
struct RegisterWrite {
    value: Option<String>,
    /// `None` while the outcome is unknown.
    acknowledged_ts: Option<u64>,
}

#[derive(Clone, Default)]
pub(super) struct History {
    pub(super) lineage: Lineage,
    /// The timestamp of each range deletion, and the engine just before it.
    pub(super) deletions: Vec<(u64, Arc<dyn View>)>,
    registers: BTreeMap<String, Vec<RegisterWrite>>,
}

impl History {
    pub(super) fn begin_write(&mut self, register: &str, value: Option<String>) {
        let absent = || vec![RegisterWrite { value: None, acknowledged_ts: Some(0) }];
        let writes = self.registers.entry(register.to_string()).or_insert_with(absent);
        writes.push(RegisterWrite { value, acknowledged_ts: None });
    }

    pub(super) fn acknowledge(&mut self, register: &str, ts: u64) {
        let last = self.registers.get_mut(register).and_then(|writes| writes.last_mut());
        last.expect("the write has begun").acknowledged_ts = Some(ts);
    }

    /// Returns why `found` is not a state of this history, if it is not. `present` is a view of the cluster's engine.
    pub(super) fn find_mismatch(
        &self,
        present: &dyn View,
        form: &KeyCodec,
        found: &ClusterContents,
        promise: RestoreGuarantee,
    ) -> Option<String> {
        let next_deletion = self.deletions.iter().find(|(ts, _)| promise.ts < *ts);
        let with_documents = next_deletion.map_or(present, |(_, view)| &**view);
        let mut expected = BTreeMap::new();
        for (keys, view) in [(ACCOUNTS, present), (DOCUMENTS, with_documents)] {
            for key in keys {
                let stored = Key::from_user_key(&form.to_wire(key.as_bytes()));
                let version = match Mvcc::new(MvccReader::new(view)).get(&stored, promise.ts.into())
                {
                    Ok(version) => version,
                    // The outcome of the transaction is unknown.
                    Err(error) => return Some(error.to_string()),
                };
                expected
                    .extend(version.map(|version| (key.to_string(), escape_bytes(&version.value))));
            }
        }
        if found.transactional != expected {
            return Some(format!("it had {expected:?}"));
        }

        if let Some(name) = found.registers.keys().find(|name| !self.registers.contains_key(*name))
        {
            return Some(format!("it never had {name}"));
        }
        for (name, writes) in &self.registers {
            let checkpoint =
                if name.starts_with("tenant") { promise.etcd_ts } else { promise.raw_ts };
            let is_promised =
                |write: &RegisterWrite| write.acknowledged_ts.is_some_and(|ts| ts <= checkpoint);
            let allowed = &writes[writes.iter().rposition(is_promised).unwrap_or(0)..];
            if allowed.iter().all(|write| write.value.as_ref() != found.registers.get(name)) {
                return Some(format!("its {name} was {:?} or later", allowed[0].value));
            }
        }
        None
    }
}

/// Whether a lock keeps a transactional key from being read at `ts`.
pub(super) fn has_lock_at(view: &dyn View, form: &KeyCodec, ts: u64) -> bool {
    ACCOUNTS.iter().chain(&DOCUMENTS).any(|key| {
        let stored = Key::from_user_key(&form.to_wire(key.as_bytes()));
        Mvcc::new(MvccReader::new(view)).get(&stored, ts.into()).is_err()
    })
}

pub(super) fn escape_bytes(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string()
}
