//! The part of a restore that replays the log.

use std::collections::BTreeMap;

use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;

use super::pieces::{Contents, Targets, apply};
use crate::error::Result;
use crate::log::{Erased, MEMORY_BYTES, Replay, Write};
use crate::meter::Meter;
use crate::range::{Keys, Keyspace, split_key};
use crate::repository::Repository;

/// The selected keys of a replay.
pub(super) struct LogRestore<'a> {
    pub(super) repository: &'a Repository,
    pub(super) replay: Replay,
    pub(super) keyspaces: &'a [Keyspace],
    pub(super) keys: &'a Keys,
}

impl LogRestore<'_> {
    /// Reads all without writing, and adds to `contents`. Returns the ranges that are unknown at the moment.
    pub(super) async fn check(
        &self,
        contents: &mut BTreeMap<Keyspace, Contents>,
        is_whole: bool,
        meter: &Meter<'_>,
    ) -> Result<Vec<Erased>> {
        let LogRestore { repository, replay, keyspaces, keys } = *self;
        let note = async |write| {
            match write {
                Write::Records(space, records) => {
                    for record in &records {
                        let (keyspace, key) = split_key(&record.key, keyspaces != [None]);
                        if is_whole || keys.contains(key) && keyspaces.contains(&keyspace) {
                            let bytes = key.len() + keys.new_prefix.len() - keys.old_prefix.len();
                            let contents = contents.entry(keyspace).or_default();
                            contents.add(space, bytes, bytes + record.value.len());
                        }
                    }
                }
                // The place must be empty too, or the restore would delete keys that it has not written.
                Write::Erase(space @ (Space::Raw | Space::Transactional), erased) => {
                    for keyspace in self.touched(space, &erased) {
                        contents.entry(keyspace).or_default().add(space, 0, 0);
                    }
                }
                Write::Erase(..) | Write::Tenant(_) => {}
            }
            Ok(())
        };
        meter.begin("checking the log", replay.segments());
        let mut gaps = replay.run(repository, MEMORY_BYTES, meter, note).await?.gaps;
        gaps.retain(|gap| self.touched(Space::Transactional, gap).next().is_some());
        Ok(gaps)
    }

    /// Returns the number of puts and deletes.
    pub(super) async fn run(
        &self,
        targets: &Targets<'_>,
        contents: &BTreeMap<Keyspace, Contents>,
        meter: &Meter<'_>,
    ) -> Result<u64> {
        let mut count = 0;
        let has = |space| contents.values().any(|contents| contents.spaces.contains(&space));
        let write = async |write| {
            // The two rare spaces are reloaded although they are empty, and the cluster may not have them.
            if !matches!(write, Write::Erase(space, _) if !has(space)) {
                count += apply(write, targets, meter).await?;
            }
            Ok(())
        };
        meter.begin("replaying the log", self.replay.segments());
        self.replay.run(self.repository, MEMORY_BYTES, meter, write).await?;
        Ok(count)
    }

    fn touched(&self, space: Space, erased: &Erased) -> impl Iterator<Item = Keyspace> {
        let range = KeyBounds::new(&erased.start, &erased.end);
        self.keyspaces
            .iter()
            .copied()
            .filter(move |keyspace| self.keys.within(space, *keyspace, range).is_some())
    }
}
