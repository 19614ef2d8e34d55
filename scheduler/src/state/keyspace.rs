//! Keyspaces: the namespaces of a cluster with API version 2. Every cluster has a default keyspace, for clients that
//! name none. Used by the cluster and the keyspace service.

use std::collections::BTreeMap;

use skerry_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use skerry_proto::types::KeyspaceId;

use crate::{Error, Result};

/// The store label that carries the cluster's API version.
pub const VERSION_LABEL: &str = skerry_proto::VERSION_LABEL;

/// Name of the keyspace that exists from bootstrap on.
pub const DEFAULT_NAME: &str = "DEFAULT";

/// The default keyspace's id, as encoded in keys.
pub const DEFAULT_ID: u32 = 0;

/// The largest id assigned. The highest three-byte value means "no keyspace".
const ID_MAX: u32 = KeyspaceId::MAX.get() - 1;

/// The maximum length of a name.
const NAME_MAX: usize = 20;

/// Validates the name of a keyspace. Rejects the same names as PD.
pub fn check_name(name: &str) -> Result<()> {
    let is_allowed = |letter: char| letter.is_ascii_alphanumeric() || ['-', '_'].contains(&letter);
    if (1..=NAME_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
        return Ok(());
    }

    Err(Error::InvalidValue(format!(
        "{name:?} is not a valid name: use up to {NAME_MAX} letters, digits, - and _"
    )))
}

/// Returns the record of the default keyspace, which is created when the cluster is bootstrapped.
pub fn default_keyspace(wall_ms: u64) -> KeyspaceMeta {
    let seconds = i64::try_from(wall_ms / 1_000).expect("a u64 divided by 1,000 fits in an i64");
    KeyspaceMeta {
        id: Some(DEFAULT_ID),
        name: DEFAULT_NAME.to_string(),
        state: KeyspaceState::Enabled.into(),
        created_at: seconds,
        state_changed_at: seconds,
        ..KeyspaceMeta::default()
    }
}

/// Whether a keyspace in this state has clients, or may have some again.
pub fn is_live(state: KeyspaceState) -> bool {
    matches!(state, KeyspaceState::Enabled | KeyspaceState::Disabled)
}

/// All keyspaces, by id.
#[derive(Debug, Default)]
pub struct Keyspaces {
    records: BTreeMap<u32, KeyspaceMeta>,
}

impl Keyspaces {
    pub fn by_name(&self, name: &str) -> Result<KeyspaceMeta> {
        let record = self.records.values().find(|record| record.name == name);
        record.cloned().ok_or_else(|| Error::UnknownKeyspace(format!("{name:?}")))
    }

    pub fn by_id(&self, id: u32) -> Result<KeyspaceMeta> {
        self.records.get(&id).cloned().ok_or_else(|| Error::UnknownKeyspace(id.to_string()))
    }

    /// Returns up to `limit` keyspaces whose id is at least `start`. A limit of 0 means no limit.
    pub fn list(&self, start: u32, limit: u32) -> Vec<KeyspaceMeta> {
        let limit = if limit == 0 { usize::MAX } else { limit as usize };
        self.records.range(start..).take(limit).map(|(_, record)| record.clone()).collect()
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &KeyspaceMeta> {
        self.records.values()
    }

    /// The ids of enabled and disabled keyspaces.
    pub fn live_ids(&self) -> impl Iterator<Item = u32> {
        self.records.iter().filter(|(_, record)| is_live(record.state())).map(|(id, _)| *id)
    }

    /// Returns the id for a new keyspace. Ids are never reused, because old keys may remain.
    pub fn next_id(&self) -> Result<u32> {
        let last = self.records.keys().next_back().copied().unwrap_or(DEFAULT_ID);
        if last >= ID_MAX {
            return Err(Error::InvalidValue("all keyspace ids are in use".to_string()));
        }
        Ok(last + 1)
    }

    /// Adds or replaces a durable record.
    pub fn install(&mut self, record: KeyspaceMeta) {
        self.records.insert(record.id.unwrap_or(DEFAULT_ID), record);
    }
}
