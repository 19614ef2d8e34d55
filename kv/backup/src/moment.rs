//! The pairs of one moment, out of a backup's pieces and layers.
//!
//! Transactional pairs can be had at any timestamp since the previous backup. Raw pairs have no history: at a moment
//! before the backup's own, they are those of the previous backup.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::backuppb::Record;
use skerry_proto::codec::encode_bytes;

use crate::error::{Error, Result};
use crate::manifest::{Gap, Manifest, Piece, first_gap_or_overlap, is_raw, spaces};
use crate::repository::Repository;

pub struct Moment<'a> {
    pub repository: &'a Repository,
    pub manifest: &'a Manifest,
    pub ts: u64,
    /// They cover all keys of each space, in order.
    pub pieces: Vec<&'a Piece>,
}

impl<'a> Moment<'a> {
    /// Selects the pieces for `ts`.
    pub fn new(repository: &'a Repository, manifest: &'a Manifest, ts: u64) -> Result<Moment<'a>> {
        if !(manifest.earliest_ts()..=manifest.ts).contains(&ts) {
            let number = manifest.number;
            return Err(Error::Refused(format!("backup {number} does not hold timestamp {ts}")));
        }
        let ts_of = |piece: &Piece| read_ts(manifest, piece, ts);
        let current = manifest.pieces.iter().filter(|piece| piece.from <= ts_of(piece));
        let retired = manifest.retired.iter().filter(|it| (it.from..it.until).contains(&ts_of(it)));
        let mut pieces: Vec<&Piece> = current.chain(retired).collect();
        pieces.sort_by_key(|piece| (piece.space, &piece.start));
        for space in spaces(manifest.has_keyspaces()) {
            let of_space = pieces.iter().filter(|piece| piece.space == *space);
            if first_gap_or_overlap(of_space.map(|piece| piece.bounds())).is_some() {
                let reason = format!("its pieces do not cover all keys at timestamp {ts}");
                return Err(repository.inconsistent_manifest_error(manifest, &reason));
            }
        }
        Ok(Moment { repository, manifest, ts, pieces })
    }

    /// Returns the ranges that are unknown at this moment. [`Moment::read`] leaves them out.
    pub fn gaps(&self) -> impl Iterator<Item = &'a Gap> {
        self.manifest.gaps.iter().filter(|gap| gap.contains(self.ts))
    }

    /// Passes the pairs of one of the pieces to `take`, some files' worth at a time, each time in key order.
    pub async fn read(
        &self,
        piece: &Piece,
        mut take: impl AsyncFnMut(Vec<Record>) -> Result<()>,
    ) -> Result<()> {
        let Some((top, lower)) = piece.layers.split_last() else { return Ok(()) };
        // The lower layers fit in memory, or the piece would have been retired earlier. The top one has any size.
        let mut below = BTreeMap::new();
        for layer in lower {
            let mut last_key = None;
            for file in layer {
                let visible = self.visible_records(
                    piece,
                    self.repository.read_records(file).await?,
                    &mut last_key,
                );
                below.extend(visible.into_iter().map(|record| (record.key.clone(), record)));
            }
        }
        let mut last_key = None;
        let mut pairs = 0;
        let gaps = self.gaps().map(Gap::bounds).filter(|gap| gap.overlaps(&piece.bounds()));
        let gaps: Vec<_> = gaps.filter(|_| !is_raw(piece.space)).into_iter().collect();
        let is_known = |key: &[u8]| gaps.iter().all(|gap| !gap.contains(&encode_bytes(key)));
        let mut without_deletes = async |mut records: Vec<Record>| {
            records.retain(|record| !record.is_delete && is_known(&record.key));
            pairs += records.len() as u64;
            take(records).await
        };
        for file in top {
            let visible = self.visible_records(
                piece,
                self.repository.read_records(file).await?,
                &mut last_key,
            );
            if top.len() == 1 && !below.is_empty() {
                // Passed on alone, a few changed pairs would keep the rest of their range from being ingested.
                below.extend(visible.into_iter().map(|record| (record.key.clone(), record)));
                break;
            }
            visible.iter().for_each(|record| drop(below.remove(&record.key)));
            without_deletes(visible).await?;
        }
        without_deletes(below.into_values().collect()).await?;
        // The stores counted the pairs, which checks all the layers against an independent source.
        if self.ts == self.manifest.ts && pairs != piece.pairs {
            let reason = format!("a piece of {} keys yields {pairs}", piece.pairs);
            return Err(self.repository.inconsistent_manifest_error(self.manifest, &reason));
        }
        Ok(())
    }

    /// Keeps each key's newest version at this moment. `last_key` was decided by the layer's previous file.
    fn visible_records(
        &self,
        piece: &Piece,
        mut records: Vec<Record>,
        last_key: &mut Option<Bytes>,
    ) -> Vec<Record> {
        let ts = read_ts(self.manifest, piece, self.ts);
        records.retain(|record| {
            record.commit_ts <= ts
                && last_key.replace(record.key.clone()).as_ref() != Some(&record.key)
        });
        records
    }
}

/// Returns the timestamp at which a piece is read for the moment `ts`.
fn read_ts(manifest: &Manifest, piece: &Piece, ts: u64) -> u64 {
    if is_raw(piece.space) && ts < manifest.ts { manifest.earliest_ts() } else { ts }
}

/// Returns the oldest whole backup at or after `ts`. No later one can hold the moment.
pub async fn first_backup_since(repository: &Repository, ts: u64) -> Result<Option<Manifest>> {
    // A binary search, because manifests are many and large. `backup_numbers` are those still in question.
    let mut numbers = repository.backup_numbers().await?;
    let mut found = None;
    while !numbers.is_empty() {
        let middle = numbers.len() / 2;
        match repository.intact_manifest(numbers[middle]).await? {
            // A lost manifest says nothing about its neighbours.
            None => _ = numbers.remove(middle),
            Some(manifest) if manifest.ts < ts => drop(numbers.drain(..=middle)),
            Some(manifest) => {
                numbers.truncate(middle);
                found = Some(manifest);
            }
        }
    }
    Ok(found)
}
