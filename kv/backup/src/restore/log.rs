//! The part of a restore that replays the log.
//!
//! The [log](crate::log) holds the changes between backups, in numbered files called *segments*.

use std::collections::BTreeMap;

use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;

use super::pieces::{KeyspaceSummary, Targets, apply_write};
use crate::error::Result;
use crate::log::{DeletedRange, REPLAY_MEMORY_BYTES, Replay, ReplayWrite};
use crate::meter::ProgressMeter;
use crate::range::{KeySelection, Keyspace, split_keyspace_prefix};
use crate::repository::Repository;

/// A replay of the log, restricted to the selected keyspaces and keys.
pub(super) struct LogRestore<'a> {
    pub(super) repository: &'a Repository,
    pub(super) replay: Replay,
    pub(super) keyspaces: &'a [Keyspace],
    pub(super) keys: &'a KeySelection,
}

impl LogRestore<'_> {
    /// Runs the replay without writing, and adds a summary of its writes to `contents`.
    ///
    /// Returns the selected ranges whose contents are unknown at the restored timestamp.
    pub(super) async fn check(
        &self,
        contents: &mut BTreeMap<Keyspace, KeyspaceSummary>,
        selects_all: bool,
        meter: &ProgressMeter<'_>,
    ) -> Result<Vec<DeletedRange>> {
        let LogRestore { repository, replay, keyspaces, keys } = *self;
        let has_keyspaces = keyspaces != [None];

        let summarize = async |write| {
            match write {
                ReplayWrite::Records(space, records) => {
                    for record in &records {
                        let (keyspace, key) = split_keyspace_prefix(&record.key, has_keyspaces);
                        if selects_all || (keys.contains(key) && keyspaces.contains(&keyspace)) {
                            let key_bytes =
                                key.len() + keys.new_prefix.len() - keys.old_prefix.len();
                            let summary = contents.entry(keyspace).or_default();
                            summary.add(space, key_bytes, key_bytes + record.value.len());
                        }
                    }
                }
                // The destination of a deletion must be empty too, or the restore would delete keys of others.
                ReplayWrite::DeleteRange(space @ (Space::Raw | Space::Transactional), deleted) => {
                    for keyspace in self.affected_keyspaces(space, &deleted) {
                        contents.entry(keyspace).or_default().add(space, 0, 0);
                    }
                }
                ReplayWrite::DeleteRange(..) | ReplayWrite::Tenant(_) => {}
            }
            Ok(())
        };

        meter.begin_stage("checking the log", replay.segment_count());
        let mut gaps = replay.run(repository, REPLAY_MEMORY_BYTES, meter, summarize).await?.gaps;
        gaps.retain(|gap| self.affected_keyspaces(Space::Transactional, gap).next().is_some());
        Ok(gaps)
    }

    /// Applies the replay to `targets`. Returns the number of puts and deletes.
    pub(super) async fn run(
        &self,
        targets: &Targets<'_>,
        contents: &BTreeMap<Keyspace, KeyspaceSummary>,
        meter: &ProgressMeter<'_>,
    ) -> Result<u64> {
        let mut count = 0;
        let is_restored = |space| contents.values().any(|summary| summary.spaces.contains(&space));
        let write = async |write| {
            // The log reloads the raw column families lock and write even if they are empty, and this cluster may not
            // have them.
            if !matches!(write, ReplayWrite::DeleteRange(space, _) if !is_restored(space)) {
                count += apply_write(write, targets, meter).await?;
            }
            Ok(())
        };

        meter.begin_stage("replaying the log", self.replay.segment_count());
        self.replay.run(self.repository, REPLAY_MEMORY_BYTES, meter, write).await?;
        Ok(count)
    }

    /// Returns the selected keyspaces in which `deleted` overlaps the selected keys.
    fn affected_keyspaces(
        &self,
        space: Space,
        deleted: &DeletedRange,
    ) -> impl Iterator<Item = Keyspace> {
        let range = KeyBounds::new(&deleted.start, &deleted.end);
        self.keyspaces
            .iter()
            .copied()
            .filter(move |keyspace| self.keys.intersect(space, *keyspace, range).is_some())
    }
}
