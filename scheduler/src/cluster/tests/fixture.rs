//! A scheduler with three stores and no regions, whose disk can be copied. For the tests of records and limits.

use std::time::Duration;

use skerry_proto::metapb::{self, Store};
use skerry_proto::types::ClusterId;

use crate::Result;
use crate::cluster::backups::BackupChange;
use crate::cluster::{Cluster, Decision};
use crate::config::SchedulerConfig;
use crate::persist::Change;
use crate::state::keyspace::default_keyspace;
use crate::state::moment::Moment;

pub(super) const STORE_IDS: [u64; 3] = [1, 2, 3];

pub(super) fn at(seconds: u64) -> Moment {
    Moment { monotonic: Duration::from_secs(seconds), wall_ms: 1_000 * seconds }
}

pub(super) fn store(id: u64) -> Store {
    Store { id, address: format!("host-{id}:1"), ..Store::default() }
}

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    /// All changes that were written, the oldest first.
    rows: Vec<Change>,
}

impl Fixture {
    pub(super) fn new() -> Fixture {
        let mut rows = vec![
            Change::Cluster(metapb::Cluster { id: 7, max_peer_count: 3 }),
            Change::Keyspace(default_keyspace(0)),
        ];
        rows.extend(STORE_IDS.map(store).map(Change::Store));
        Fixture::load(rows)
    }

    fn load(rows: Vec<Change>) -> Fixture {
        let cluster =
            Cluster::restore(ClusterId::new(7), &SchedulerConfig::default(), rows.clone(), at(0));
        Fixture { cluster, rows }
    }

    /// Starts another scheduler on a copy of the disk.
    pub(super) fn copy(&self) -> Fixture {
        Fixture::load(self.rows.clone())
    }

    pub(super) fn install(&mut self, changes: Vec<Change>) {
        self.rows.extend(changes.clone());
        self.cluster.install(changes, at(0));
    }

    pub(super) fn decide<T>(
        &mut self,
        event: impl FnOnce(&mut Cluster) -> Result<Decision<T>>,
    ) -> Result<T> {
        let decision = event(&mut self.cluster)?;
        self.install(decision.changes);
        Ok(decision.response)
    }

    /// Returns whether the change was applied.
    pub(super) fn change(&mut self, change: BackupChange) -> bool {
        self.decide(|cluster| cluster.change_backups(change, at(0))).unwrap()
    }
}
