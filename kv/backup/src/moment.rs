//! Reconstructs the pairs of one point in time from a backup's pieces and layers.
//!
//! A *piece* is a key range of a backup, with the files that hold its data. A piece's first *layer* has its pairs, and
//! each further layer has later changes. A *gap* is a key range that cannot be restored for some period, because of a
//! range deletion.
//!
//! Transactional pairs can be read at any timestamp since the previous backup. Raw pairs have no history: at any
//! timestamp before the backup's own, they are read as of the previous backup.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::backuppb::Record;
use skerry_proto::codec::encode_bytes;

use crate::error::{Error, Result};
use crate::manifest::{Gap, Manifest, Piece, first_gap_or_overlap, is_raw, spaces};
use crate::repository::Repository;

/// A view of a backup at the timestamp `ts`.
pub struct Moment<'a> {
    pub repository: &'a Repository,
    pub manifest: &'a Manifest,
    pub ts: u64,
    /// The pieces that hold the data at `ts`, in key order. They cover all keys of each space.
    pub pieces: Vec<&'a Piece>,
}

impl<'a> Moment<'a> {
    /// Selects the pieces for `ts`. Fails if the backup does not hold `ts`, or if the pieces do not cover all keys.
    pub fn new(repository: &'a Repository, manifest: &'a Manifest, ts: u64) -> Result<Moment<'a>> {
        if !(manifest.earliest_ts()..=manifest.ts).contains(&ts) {
            let number = manifest.number;
            return Err(Error::Refused(format!("backup {number} does not hold timestamp {ts}")));
        }

        let ts_of = |piece: &Piece| read_ts(manifest, piece, ts);
        let current = manifest.pieces.iter().filter(|piece| piece.from <= ts_of(piece));
        let retired = manifest
            .retired
            .iter()
            .filter(|piece| (piece.from..piece.until).contains(&ts_of(piece)));
        let mut pieces: Vec<&Piece> = current.chain(retired).collect();
        pieces.sort_by_key(|piece| (piece.space, &piece.start));

        for space in spaces(manifest.has_keyspaces()) {
            let space_pieces = pieces.iter().filter(|piece| piece.space == *space);
            if first_gap_or_overlap(space_pieces.map(|piece| piece.bounds())).is_some() {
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

    /// Passes the pairs of `piece` to `consume`, in batches of a few files. Each batch is in key order.
    pub async fn read(
        &self,
        piece: &Piece,
        mut consume: impl AsyncFnMut(Vec<Record>) -> Result<()>,
    ) -> Result<()> {
        let Some((top_layer, lower_layers)) = piece.layers.split_last() else { return Ok(()) };

        // Merge the lower layers, oldest first. They fit in memory, or the piece would have been retired earlier.
        let mut merged = BTreeMap::new();
        for layer in lower_layers {
            let mut last_key = None;
            for file in layer {
                let records = self.repository.read_records(file).await?;
                let records = self.visible_records(piece, records, &mut last_key);
                merged.extend(records.into_iter().map(|record| (record.key.clone(), record)));
            }
        }

        // Gaps apply only to transactional keys.
        let gaps: Vec<_> = self
            .gaps()
            .map(Gap::bounds)
            .filter(|gap| !is_raw(piece.space) && gap.overlaps(&piece.bounds()))
            .collect();
        let is_in_gap = |key: &[u8]| gaps.iter().any(|gap| gap.contains(&encode_bytes(key)));
        let mut pairs = 0;
        let mut emit = async |mut records: Vec<Record>| {
            records.retain(|record| !record.is_delete && !is_in_gap(&record.key));
            pairs += records.len() as u64;
            consume(records).await
        };

        // The top layer can have any size, so it is streamed. Its records override those of the lower layers.
        let mut last_key = None;
        for file in top_layer {
            let records = self.repository.read_records(file).await?;
            let records = self.visible_records(piece, records, &mut last_key);
            if top_layer.len() == 1 && !merged.is_empty() {
                // As a separate batch, a few changed pairs would keep the rest of their range from being ingested.
                merged.extend(records.into_iter().map(|record| (record.key.clone(), record)));
                break;
            }

            for record in &records {
                merged.remove(&record.key);
            }
            emit(records).await?;
        }
        emit(merged.into_values().collect()).await?;

        // The stores counted the pairs during the backup, so this checks all layers against an independent source.
        if self.ts == self.manifest.ts && pairs != piece.pairs {
            let reason = format!("a piece of {} keys yields {pairs}", piece.pairs);
            return Err(self.repository.inconsistent_manifest_error(self.manifest, &reason));
        }
        Ok(())
    }

    /// Keeps only the newest version of each key at this moment. The versions of a key come newest first, and may
    /// continue in the layer's next file, so `last_key` carries the last key that was kept from one file to the next.
    fn visible_records(
        &self,
        piece: &Piece,
        mut records: Vec<Record>,
        last_key: &mut Option<Bytes>,
    ) -> Vec<Record> {
        let ts = read_ts(self.manifest, piece, self.ts);
        records.retain(|record| {
            if record.commit_ts > ts {
                return false;
            }
            let previous_key = last_key.replace(record.key.clone());
            previous_key.as_ref() != Some(&record.key)
        });
        records
    }
}

/// Returns the timestamp at which a piece is read for the moment `ts`.
fn read_ts(manifest: &Manifest, piece: &Piece, ts: u64) -> u64 {
    if is_raw(piece.space) && ts < manifest.ts { manifest.earliest_ts() } else { ts }
}

/// Returns the oldest backup at or after `ts` whose manifest is intact. No later backup can hold that moment.
pub async fn first_backup_since(repository: &Repository, ts: u64) -> Result<Option<Manifest>> {
    // Use a binary search, because there are many manifests and they are large.
    let mut candidates = repository.backup_numbers().await?;
    let mut oldest_match = None;
    while !candidates.is_empty() {
        let middle = candidates.len() / 2;
        match repository.intact_manifest(candidates[middle]).await? {
            // A lost manifest says nothing about its neighbours.
            None => {
                candidates.remove(middle);
            }
            Some(manifest) if manifest.ts < ts => {
                candidates.drain(..=middle);
            }
            Some(manifest) => {
                candidates.truncate(middle);
                oldest_match = Some(manifest);
            }
        }
    }
    Ok(oldest_match)
}
