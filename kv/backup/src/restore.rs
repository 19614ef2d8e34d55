//! Writes one moment of a backup to a cluster.
//!
//! All pairs are read once without writing, so a damaged backup changes nothing. The writing is not atomic: a restore
//! that is interrupted is simply run again, over what it has written.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::region::KeyBounds;

use crate::error::{Error, Result};
use crate::manifest::{Gap, Piece};
use crate::meter::Meter;
use crate::moment::Moment;
use crate::range::{Keyspace, boundaries};
use crate::target::{Keys, Pair, Target};

/// Pieces that are written at once.
const PARALLEL: usize = 8;
/// The mode and keyspace before a key of API V2.
pub const PREFIX_BYTES: usize = 4;

/// The part of a moment that is to be restored.
pub struct Restore<'a> {
    moment: &'a Moment<'a>,
    /// `None` for all.
    keyspaces: Option<&'a [Keyspace]>,
    keys: &'a Keys,
    pieces: Vec<&'a Piece>,
}

/// What a restore would write to one keyspace.
#[derive(Debug, Default)]
pub struct Contents {
    pub spaces: BTreeSet<Space>,
    /// The longest key, and the largest key with its value.
    pub key_bytes_max: usize,
    pub pair_bytes_max: usize,
}

#[derive(Debug, Default)]
pub struct Checked<'a> {
    pub contents: BTreeMap<Keyspace, Contents>,
    /// These pieces will be left out.
    pub damaged: Vec<(&'a Piece, Error)>,
}

impl<'a> Restore<'a> {
    /// Selects `keys` of `keyspaces`, or with `None` of all.
    pub fn new(
        moment: &'a Moment<'a>,
        keyspaces: Option<&'a [Keyspace]>,
        keys: &'a Keys,
    ) -> Restore<'a> {
        let none = Restore { moment, keyspaces, keys, pieces: Vec::new() };
        let is_needed =
            |it: &&Piece| it.files().next().is_some() && none.touches(it.space, it.bounds());
        Restore { pieces: moment.pieces.iter().copied().filter(is_needed).collect(), ..none }
    }

    /// Returns the gaps in the selected keys at `ts`.
    pub fn gaps_at(&self, ts: u64) -> impl Iterator<Item = &'a Gap> {
        let all = self.moment.manifest.gaps.iter();
        all.filter(move |gap| gap.contains(ts) && self.touches(Space::Transactional, gap.bounds()))
    }

    /// Returns the nearest timestamps before and after the moment at which the selected keys have no gap.
    pub fn nearest(&self) -> [u64; 2] {
        let (mut earlier, mut later) = (self.moment.ts, self.moment.ts);
        while let Some(ts) = self.gaps_at(earlier).map(|gap| gap.after).min() {
            earlier = ts;
        }
        while let Some(ts) = self.gaps_at(later).map(|gap| gap.before).max() {
            later = ts;
        }
        [earlier, later]
    }

    /// Reads all that [`Restore::run`] will write, and drops the pieces that are damaged.
    pub async fn check(&mut self, meter: &Meter<'_>) -> Result<Checked<'a>> {
        let checked = RefCell::new(Checked::default());
        let check = async |piece: &'a Piece| {
            let note = async |keyspace, pairs: Vec<Pair>| {
                let mut checked = checked.borrow_mut();
                let contents = checked.contents.entry(keyspace).or_default();
                contents.spaces.insert(piece.space);
                for Pair { key, value, .. } in pairs {
                    let key_bytes = self.keys.renamed(&key).len();
                    contents.key_bytes_max = contents.key_bytes_max.max(key_bytes);
                    contents.pair_bytes_max = contents.pair_bytes_max.max(key_bytes + value.len());
                }
                Ok(())
            };
            match self.read(piece, note).await {
                Err(error @ Error::Damaged { .. }) => {
                    checked.borrow_mut().damaged.push((piece, error))
                }
                other => other?,
            }
            meter.count(piece.files().map(|file| file.stored_bytes).sum());
            Ok(())
        };
        self.for_each_piece("checking files", meter, check).await?;
        let mut checked = checked.into_inner();
        let place = |piece: &'a Piece| (piece.space, &piece.start);
        checked.damaged.sort_by_key(|(piece, _)| place(piece));
        self.pieces.retain(|piece| {
            checked.damaged.binary_search_by_key(&place(piece), |it| place(it.0)).is_err()
        });
        Ok(checked)
    }

    /// Writes the pairs of each keyspace that has a target. Returns how many it wrote.
    pub async fn run(
        &self,
        targets: &BTreeMap<Keyspace, Target<'_>>,
        meter: &Meter<'_>,
    ) -> Result<u64> {
        let written = Cell::new(0);
        let write = async |keyspace, pairs| {
            let Some(target) = targets.get(&keyspace) else { return Ok(()) };
            target.write(pairs, meter).await.map(|count| written.set(written.get() + count))
        };
        self.for_each_piece("writing pairs", meter, async |piece| self.read(piece, &write).await)
            .await?;
        Ok(written.get())
    }

    async fn for_each_piece(
        &self,
        stage: &'static str,
        meter: &Meter<'_>,
        work: impl AsyncFn(&'a Piece) -> Result<()>,
    ) -> Result<()> {
        meter.begin(stage, self.pieces.len());
        let pieces = stream::iter(&self.pieces).map(|piece| work(piece));
        pieces.buffer_unordered(PARALLEL).map_ok(|()| meter.step()).try_collect().await
    }

    /// Passes the selected pairs of a piece to `take`, some at a time.
    async fn read(
        &self,
        piece: &Piece,
        take: impl AsyncFn(Keyspace, Vec<Pair>) -> Result<()>,
    ) -> Result<()> {
        let take = async |records| {
            for (keyspace, mut pairs) in self.by_keyspace(piece, records) {
                pairs.retain(|pair| self.keys.contains(&pair.key));
                if !pairs.is_empty() && self.keyspaces.is_none_or(|all| all.contains(&keyspace)) {
                    take(keyspace, pairs).await?;
                }
            }
            Ok(())
        };
        self.moment.read(piece, take).await
    }

    fn touches(&self, space: Space, range: KeyBounds<'_>) -> bool {
        let touches = |keyspace: &Keyspace| {
            let [start, end] = boundaries(space, *keyspace, self.keys);
            range.overlaps(&KeyBounds::new(&start, &end))
        };
        self.keyspaces.is_none_or(|all| all.iter().any(touches))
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
