//! Limits on the count and size of the records that requests create. `docs/reference/object_limits.md` lists them,
//! together with the limits that other modules define.
//!
//! The scheduler keeps all records in memory, and copies many of them under its mutex. Limits are checked when a
//! request is decided, never when a stored record is loaded. So a record that an earlier version has written stays
//! usable.

use serde::Serialize;

use super::invalid;
use crate::Result;
use crate::state::member_list::MemberList;

/// Each keyspace has two regions of its own, and every store reports its usage.
pub(super) const KEYSPACES: Limit = Limit::new(10_000, "keyspaces that are not tombstones");
/// A tombstone is kept, so that its id and name are never used again.
pub(super) const KEYSPACE_RECORDS: Limit = Limit::new(100_000, "keyspaces with their tombstones");
pub(super) const KEYSPACE_CONFIG_BYTES: Limit =
    Limit::new(64 << 10, "bytes in the config of a keyspace");
/// A single response lists all keyspaces.
pub(super) const ALL_KEYSPACE_CONFIGS_BYTES: Limit =
    Limit::new(16 << 20, "bytes in the configs of all keyspaces");

/// All rules are written as one row.
pub(super) const RULES_BYTES: Limit = Limit::new(2 << 20, "bytes of placement rules");
pub(super) const RULE_ID_BYTES: Limit = Limit::new(256, "bytes in the id of a rule or group");
/// Each edit searches the existing rules. The limit is high enough to delete and add all rules in one request.
pub(super) const RULE_EDITS: Limit = Limit::new(10_000, "changes of rules in one request");

/// Clients fetch the list of all stores.
pub(super) const STORES: Limit = Limit::new(4_096, "stores with their tombstones");
pub(super) const STORE_BYTES: Limit = Limit::new(16 << 10, "bytes in the record of a store");
/// Well below [`STORE_BYTES`], so that labels from an operator cannot keep a store from registering again.
pub(super) const LABELS_BYTES: Limit = Limit::new(8 << 10, "bytes in the labels of a store");

/// Each member receives every write.
const MEMBERS: Limit = Limit::new(256, "members of the scheduler");
const MEMBER_BYTES: Limit = Limit::new(1 << 10, "bytes in the name and address of a member");

/// Only known settings can be set, so limiting one change also bounds the total size of the settings.
pub(super) const SETTINGS_BYTES: Limit = Limit::new(8 << 10, "bytes in a change of settings");
/// All quotas are written as one row, and are part of the response to every store heartbeat.
pub(super) const QUOTAS_BYTES: Limit = Limit::new(1 << 20, "bytes in the list of quotas");
pub(super) const RESTORE_BYTES: Limit = Limit::new(16 << 10, "bytes in the record of a restore");
pub(super) const OPERATOR_STORES: Limit = Limit::new(64, "stores in an operator");
/// Leaves room for two encoded keys of the largest `storage.key-size-max`.
pub(super) const RANGE_DELETION_BYTES: Limit =
    Limit::new(256 << 10, "bytes in the bounds of a range deletion");

/// The memory that a key-value pair uses in addition to its text.
const PAIR_OVERHEAD_BYTES: usize = 64;

/// An upper bound on a count or size.
pub(super) struct Limit {
    pub(super) max: usize,
    /// The name of what is counted, in the plural, for the error message.
    unit: &'static str,
}

impl Limit {
    const fn new(max: usize, unit: &'static str) -> Limit {
        Limit { max, unit }
    }

    /// Fails if `amount` exceeds the limit.
    pub(super) fn check(&self, amount: usize) -> Result<()> {
        self.check_change(0, amount)
    }

    /// Fails if an amount grows beyond the limit. A record that already exceeds it can still be reduced step by step.
    pub(super) fn check_change(&self, before: usize, after: usize) -> Result<()> {
        if after <= self.max.max(before) {
            return Ok(());
        }
        Err(invalid(format!("there would be {after} {}; the limit is {}", self.unit, self.max)))
    }
}

/// Checks a change of the scheduler's member list against the limits on count and size.
pub(crate) fn check_members(before: &MemberList, after: &MemberList) -> Result<()> {
    let largest_member_bytes = |list: &MemberList| {
        list.members
            .values()
            .map(|member| member.name.len() + member.address.len())
            .max()
            .unwrap_or(0)
    };

    MEMBERS.check_change(before.members.len(), after.members.len())?;
    MEMBER_BYTES.check_change(largest_member_bytes(before), largest_member_bytes(after))
}

/// Returns the length of `value` when serialized as JSON.
pub(super) fn json_bytes(value: &impl Serialize) -> usize {
    serde_json::to_vec(value).expect("records are plain data").len()
}

/// Returns the size of labels or of a config. Each pair has an overhead, so a limit on this also bounds their number.
pub(super) fn pairs_bytes<'a>(pairs: impl IntoIterator<Item = (&'a String, &'a String)>) -> usize {
    pairs.into_iter().map(|(key, value)| PAIR_OVERHEAD_BYTES + key.len() + value.len()).sum()
}
