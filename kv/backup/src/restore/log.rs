//! The part of a restore that replays the log.

use std::collections::BTreeMap;

use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;

use super::pieces::{KeyspaceSummary, Targets, apply_write};
use crate::error::Result;
use crate::log::{DeletedRange, REPLAY_MEMORY_BYTES, Replay, ReplayWrite};
use crate::meter::ProgressMeter;
use crate::range::{KeySelection, Keyspace, split_keyspace_prefix};
use crate::repository::Repository;

/// The selected keys of a replay.
pub(super) struct LogRestore<'a> {
    pub(super) repository: &'a Repository,
    pub(super) replay: Replay,
    pub(super) keyspaces: &'a [Keyspace],
    pub(super) keys: &'a KeySelection,
}

impl LogRestore<'_> {
    /// Reads all without writing, and adds to `contents`. Returns the ranges that are unknown at the moment.
    pub(super) async fn check(
        &self,
        contents: &mut BTreeMap<Keyspace, KeyspaceSummary>,
        is_whole: bool,
        meter: &ProgressMeter<'_>,
    ) -> Result<Vec<DeletedRange>> {
        let LogRestore { repository, replay, keyspaces, keys } = *self;
        let note = async |write| {
            match write {
                ReplayWrite::Records(space, records) => {
                    for record in &records {
                        let (keyspace, key) =
                            split_keyspace_prefix(&record.key, keyspaces != [None]);
                        if is_whole || keys.contains(key) && keyspaces.contains(&keyspace) {
                            let bytes = key.len() + keys.new_prefix.len() - keys.old_prefix.len();
                            let contents = contents.entry(keyspace).or_default();
                            contents.add(space, bytes, bytes + record.value.len());
                        }
                    }
                }
                // The place must be empty too, or the restore would delete keys that it has not written.
                ReplayWrite::DeleteRange(space @ (Space::Raw | Space::Transactional), erased) => {
                    for keyspace in self.affected_keyspaces(space, &erased) {
                        contents.entry(keyspace).or_default().add(space, 0, 0);
                    }
                }
                ReplayWrite::DeleteRange(..) | ReplayWrite::Tenant(_) => {}
            }
            Ok(())
        };
        meter.begin_stage("checking the log", replay.segment_count());
        let mut gaps = replay.run(repository, REPLAY_MEMORY_BYTES, meter, note).await?.gaps;
        gaps.retain(|gap| self.affected_keyspaces(Space::Transactional, gap).next().is_some());
        Ok(gaps)
    }

    /// Returns the number of puts and deletes.
    pub(super) async fn run(
        &self,
        targets: &Targets<'_>,
        contents: &BTreeMap<Keyspace, KeyspaceSummary>,
        meter: &ProgressMeter<'_>,
    ) -> Result<u64> {
        let mut count = 0;
        let has = |space| contents.values().any(|contents| contents.spaces.contains(&space));
        let write = async |write| {
            // The two rare spaces are reloaded although they are empty, and the cluster may not have them.
            if !matches!(write, ReplayWrite::DeleteRange(space, _) if !has(space)) {
                count += apply_write(write, targets, meter).await?;
            }
            Ok(())
        };
        meter.begin_stage("replaying the log", self.replay.segment_count());
        self.replay.run(self.repository, REPLAY_MEMORY_BYTES, meter, write).await?;
        Ok(count)
    }

    fn affected_keyspaces(
        &self,
        space: Space,
        erased: &DeletedRange,
    ) -> impl Iterator<Item = Keyspace> {
        let range = KeyBounds::new(&erased.start, &erased.end);
        self.keyspaces
            .iter()
            .copied()
            .filter(move |keyspace| self.keys.intersect(space, *keyspace, range).is_some())
    }
}
