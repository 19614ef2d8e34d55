//! Creates, looks up, configures and disables keyspaces, following PD's rules. Renaming is Skerry's own.

use std::collections::BTreeMap;

use skerry_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};

use super::{Cluster, Decision, invalid, limits};
use crate::Result;
use crate::persist::Change;
use crate::state::keyspace::{DEFAULT_NAME, check_name, is_live};
use crate::state::moment::Moment;

/// Where a new keyspace or its config comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyspaceSource {
    User,
    /// The keyspace is copied by a restore or a standby. No limit applies, because every backup must be
    /// restorable, even one whose keyspaces are older than the limits.
    Backup,
}

impl Cluster {
    pub fn keyspace_by_name(&self, name: &str) -> Result<KeyspaceMeta> {
        self.check_bootstrapped()?;
        self.keyspaces.by_name(name)
    }

    pub fn keyspace_by_id(&self, id: u32) -> Result<KeyspaceMeta> {
        self.check_bootstrapped()?;
        self.keyspaces.by_id(id)
    }

    /// Returns up to `limit` keyspaces with ids from `start` on. A limit of 0 returns all of them.
    pub fn keyspaces(&self, start: u32, limit: u32) -> Result<Vec<KeyspaceMeta>> {
        self.check_bootstrapped()?;
        Ok(self.keyspaces.list(start, limit))
    }

    /// Checks that the keyspace can be created, and returns the id it would get.
    pub fn plan_keyspace(
        &self,
        name: &str,
        config: &BTreeMap<String, String>,
        source: KeyspaceSource,
    ) -> Result<u32> {
        self.check_bootstrapped()?;
        check_name(name)?;
        if !self.placement.has_keyspaces() {
            return Err(invalid(
                "keyspaces need API version 2, and this cluster has version 1; storage.api-version is fixed at a \
                 cluster's first start",
            ));
        }
        if self.may_lack_keyspaces() {
            return Err(invalid(
                "the scheduler may have forgotten keyspaces; see `skerry ctl health`",
            ));
        }
        if self.keyspaces.by_name(name).is_ok() {
            return Err(invalid(format!("there is a keyspace {name:?} already")));
        }

        if source == KeyspaceSource::User {
            let in_use = self
                .keyspaces
                .iter()
                .filter(|keyspace| keyspace.state() != KeyspaceState::Tombstone);
            limits::KEYSPACES.check(in_use.count() + 1)?;
            limits::KEYSPACE_RECORDS.check(self.keyspaces.iter().len() + 1)?;
            let bytes_before = 0;
            self.check_config_size(bytes_before, limits::pairs_bytes(config))?;
        }
        self.keyspaces.next_id()
    }

    /// Checks that the config of one keyspace may change from one size to another.
    fn check_config_size(&self, bytes_before: usize, bytes_after: usize) -> Result<()> {
        limits::KEYSPACE_CONFIG_BYTES.check_change(bytes_before, bytes_after)?;
        let total =
            limits::pairs_bytes(self.keyspaces.iter().flat_map(|keyspace| &keyspace.config));
        limits::ALL_KEYSPACE_CONFIGS_BYTES.check_change(total, total - bytes_before + bytes_after)
    }

    /// Creates an enabled keyspace with the next free id.
    pub fn create_keyspace(
        &self,
        name: &str,
        config: BTreeMap<String, String>,
        source: KeyspaceSource,
        now: Moment,
    ) -> Result<Decision<KeyspaceMeta>> {
        let id = Some(self.plan_keyspace(name, &config, source)?);
        Ok(save_keyspace(KeyspaceMeta {
            id,
            name: name.to_string(),
            state: KeyspaceState::Enabled.into(),
            created_at: unix_seconds(now),
            state_changed_at: unix_seconds(now),
            config,
        }))
    }

    /// Renames a keyspace. Keys, quotas, barriers and connected clients refer to its id, and so are not affected.
    pub fn rename_keyspace(&self, name: &str, new_name: &str) -> Result<Decision<KeyspaceMeta>> {
        let keyspace = self.keyspace_by_name(name)?;
        if name == new_name {
            return Ok(Decision::unchanged(keyspace));
        }

        check_name(new_name)?;
        if name == DEFAULT_NAME {
            return Err(invalid(format!("keyspace {name:?} cannot be renamed")));
        }
        if self.keyspaces.by_name(new_name).is_ok() {
            return Err(invalid(format!("there is a keyspace {new_name:?} already")));
        }
        Ok(save_keyspace(KeyspaceMeta { name: new_name.to_string(), ..keyspace }))
    }

    /// Sets or deletes entries of a keyspace's configuration. Only clients interpret them.
    pub fn configure_keyspace(
        &self,
        name: &str,
        config: BTreeMap<String, Option<String>>,
        source: KeyspaceSource,
    ) -> Result<Decision<KeyspaceMeta>> {
        let mut keyspace = self.keyspace_by_name(name)?;
        let bytes_before = limits::pairs_bytes(&keyspace.config);
        for (key, value) in config {
            match value {
                Some(value) => keyspace.config.insert(key, value),
                None => keyspace.config.remove(&key),
            };
        }

        if source == KeyspaceSource::User {
            self.check_config_size(bytes_before, limits::pairs_bytes(&keyspace.config))?;
        }
        Ok(save_keyspace(keyspace))
    }

    /// Changes a keyspace's state, which clients check at startup. Archiving is irreversible and drops the keyspace's
    /// barriers. A tombstone is final.
    pub fn set_keyspace_state(
        &self,
        name: &str,
        state: KeyspaceState,
        now: Moment,
    ) -> Result<Decision<KeyspaceMeta>> {
        let keyspace = self.keyspace_by_name(name)?;
        if keyspace.state() == state {
            return Ok(Decision::unchanged(keyspace));
        }
        if matches!(state, KeyspaceState::Archived | KeyspaceState::Tombstone) {
            self.backups.check_not_replaced()?;
        }

        let is_allowed = match (keyspace.state(), state) {
            (KeyspaceState::Enabled, KeyspaceState::Disabled)
            | (KeyspaceState::Disabled, KeyspaceState::Enabled | KeyspaceState::Archived)
            | (KeyspaceState::Archived, KeyspaceState::Tombstone) => name != DEFAULT_NAME,
            _ => false,
        };
        if !is_allowed {
            let from = keyspace.state().as_str_name();
            let to = state.as_str_name();
            return Err(invalid(format!("keyspace {name:?} cannot go from {from} to {to}")));
        }

        let scope = Some(keyspace.id.unwrap_or_default());
        let mut decision = save_keyspace(KeyspaceMeta {
            state: state.into(),
            state_changed_at: unix_seconds(now),
            ..keyspace
        });
        if !is_live(state) {
            for (barrier_name, _) in self.safe_points.barriers(now.wall_ms) {
                if barrier_name.scope == scope {
                    decision.changes.push(Change::BarrierRemoved(barrier_name.clone()));
                }
            }
        }
        Ok(decision)
    }
}

fn save_keyspace(keyspace: KeyspaceMeta) -> Decision<KeyspaceMeta> {
    Decision { response: keyspace.clone(), changes: vec![Change::Keyspace(keyspace)] }
}

fn unix_seconds(now: Moment) -> i64 {
    i64::try_from(now.wall_ms / 1_000).expect("a u64 divided by 1,000 fits in an i64")
}
