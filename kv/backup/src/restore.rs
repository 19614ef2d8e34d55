//! Writes one moment of a backup to a cluster.
//!
//! All files that it needs are checked first, so a damaged backup changes nothing. The writing is not atomic: a restore
//! that is interrupted is simply run again, over what it has written.

use std::cell::Cell;
use std::collections::BTreeMap;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use skerry_client::keys::KeyForm;
use skerry_proto::backuppb::Record;
use skerry_proto::codec::KeyMode;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::KeyspaceId;

use crate::error::Result;
use crate::manifest::{Piece, is_raw};
use crate::meter::Meter;
use crate::moment::Moment;
use crate::target::{Keys, Pair, Target};
use crate::verify::damaged_among;

/// Pieces that are written at once.
const PARALLEL: usize = 8;
/// The mode and keyspace before a key of API V2.
const PREFIX_BYTES: usize = 4;

/// A keyspace of a backup; `None` in a backup of API V1.
pub type Keyspace = Option<KeyspaceId>;

/// The part of a moment that is to be restored.
pub struct Restore<'a> {
    moment: &'a Moment<'a>,
    pieces: Vec<&'a Piece>,
}

impl<'a> Restore<'a> {
    /// Selects the pieces that can hold `keys` of `keyspaces`, or with `None` all pieces, and checks their files.
    pub async fn prepare(
        moment: &'a Moment<'a>,
        keyspaces: Option<&[Keyspace]>,
        keys: &Keys,
        meter: &Meter<'_>,
    ) -> Result<Restore<'a>> {
        let is_needed = |piece: &&Piece| {
            let is_wanted = |all: &[Keyspace]| all.iter().any(|it| overlaps(piece, *it, keys));
            piece.files().next().is_some() && keyspaces.is_none_or(is_wanted)
        };
        let pieces: Vec<&Piece> = moment.pieces.iter().copied().filter(is_needed).collect();
        let files = pieces.iter().flat_map(|piece| piece.files()).collect();
        match damaged_among(moment.repository, files, meter).await?.into_iter().next() {
            Some(damaged) => Err(damaged),
            None => Ok(Restore { moment, pieces }),
        }
    }

    /// Whether there may be raw, or transactional, pairs to write.
    pub fn has(&self, are_raw: bool) -> bool {
        self.pieces.iter().any(|piece| is_raw(piece.space) == are_raw)
    }

    /// Writes the pairs of each keyspace to its target. Returns how many it wrote, and how many had no target.
    pub async fn run(
        &self,
        targets: &BTreeMap<Keyspace, Target<'_>>,
        meter: &Meter<'_>,
    ) -> Result<(u64, u64)> {
        meter.begin("writing pairs", self.pieces.len());
        let (written, skipped) = (Cell::new(0), Cell::new(0));
        let restore = async |piece: &Piece| -> Result<()> {
            let write = async |records: Vec<Record>| {
                for (keyspace, mut pairs) in self.by_keyspace(piece, records) {
                    let Some(target) = targets.get(&keyspace) else {
                        skipped.set(skipped.get() + pairs.len() as u64);
                        continue;
                    };
                    pairs.retain(|pair| target.keys.contains(&pair.key));
                    let count = target.write(pairs, meter).await?;
                    written.set(written.get() + count);
                }
                Ok(())
            };
            self.moment.read(piece, write).await?;
            meter.step();
            Ok(())
        };
        let pieces = stream::iter(&self.pieces).map(|piece| restore(piece));
        pieces.buffer_unordered(PARALLEL).try_collect::<()>().await?;
        Ok((written.get(), skipped.get()))
    }

    fn by_keyspace(&self, piece: &Piece, records: Vec<Record>) -> BTreeMap<Keyspace, Vec<Pair>> {
        let mut pairs: BTreeMap<Keyspace, Vec<Pair>> = BTreeMap::new();
        for Record { key, value, expires_at, .. } in records {
            let prefixed = key.split_first_chunk::<PREFIX_BYTES>();
            let (keyspace, key) = match prefixed.filter(|_| self.moment.manifest.has_keyspaces()) {
                Some(([_mode, high, middle, low], rest)) => {
                    (u32::from_be_bytes([0, *high, *middle, *low]).try_into().ok(), rest)
                }
                None => (None, &key[..]),
            };
            let pair =
                Pair { space: piece.space, key: key.to_vec(), value: value.to_vec(), expires_at };
            pairs.entry(keyspace).or_default().push(pair);
        }
        pairs
    }
}

fn overlaps(piece: &Piece, keyspace: Keyspace, keys: &Keys) -> bool {
    let mode = if is_raw(piece.space) { KeyMode::Raw } else { KeyMode::Transactional };
    let form = KeyForm::new(mode, keyspace);
    let boundary =
        |wire: &[u8]| if wire.is_empty() { Vec::new() } else { form.boundary(wire).into_owned() };
    let (start, end) = (boundary(&form.wire(&keys.start)), boundary(&form.wire_end(&keys.end)));
    piece.bounds().overlaps(&KeyBounds::new(&start, &end))
}
