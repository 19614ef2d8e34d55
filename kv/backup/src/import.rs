//! Copies pairs into a cluster: from a running TiKV or Skerry, or from a [plain](crate::plain) file.
//!
//! The source is read only with the public protocol. Its transactional pairs are those of one snapshot. Its raw pairs
//! have no snapshot, so writes to them must stop. At the end the source is read a second time and compared with the
//! target, pair by pair, which also notices if they did not.

use std::cell::Cell;

use futures_util::stream::{self, LocalBoxStream, StreamExt as _, TryStreamExt as _};
use skerry_client::{Client, Transaction};
use skerry_proto::backuppb::Space;

use crate::error::{Error, Result};
use crate::manifest::is_raw;
use crate::meter::Meter;
use crate::target::{Keys, Pair, Target, WallClock};

/// Pairs that travel together, and such chunks in flight.
const CHUNK_PAIRS: usize = 1_024;
const PARALLEL: usize = 4;
/// The protocol returns one TTL per request. This many are in flight.
const TTLS_TOGETHER: usize = 64;
/// A pair that expires within this time may be gone on one side only.
const EXPIRY_MARGIN_SECONDS: u64 = 60;

/// Pairs that can be read more than once.
pub trait Source {
    fn pairs<'a>(&'a self, keys: &'a Keys) -> LocalBoxStream<'a, Result<Pair>>;
}

/// One keyspace of a running cluster.
pub struct Running {
    pub client: Client,
    /// The transaction whose snapshot is read, if transactional pairs are wanted.
    pub snapshot: Option<Transaction>,
    pub with_raw: bool,
    pub with_ttls: bool,
    pub now_seconds: WallClock,
}

impl Source for Running {
    fn pairs<'a>(&'a self, keys: &'a Keys) -> LocalBoxStream<'a, Result<Pair>> {
        let transactional = stream::iter(&self.snapshot).flat_map(|it| it.stream(&keys.scan()));
        let transactional = transactional.map(|found| {
            let (key, value) = found?;
            Ok(Pair { space: Space::Transactional, key, value, expires_at: 0 })
        });
        let raw = stream::iter(self.with_raw.then(|| self.client.stream(&keys.scan()))).flatten();
        let raw = raw.map(|found| self.raw_pair(found)).buffered(TTLS_TOGETHER);
        transactional.chain(raw).boxed_local()
    }
}

impl Running {
    async fn raw_pair(&self, found: skerry_client::Result<skerry_client::Pair>) -> Result<Pair> {
        let (key, value) = found?;
        let ttl = match self.with_ttls {
            false => Some(0),
            true => self.client.ttl(&key).await.map_err(|error| match error {
                skerry_client::Error::Invalid(reason) => Error::Refused(format!(
                    "the source does not tell TTLs ({reason}); if it has none, add --no-ttl"
                )),
                other => other.into(),
            })?,
        };
        let expires_at = match ttl {
            Some(0) => 0,
            // Without a TTL, the pair has expired or was deleted since the scan.
            left => (self.now_seconds)() + left.unwrap_or(0),
        };
        Ok(Pair { space: Space::Raw, key, value, expires_at })
    }
}

/// Copies the source's pairs to the target, and compares them. Returns how many it wrote.
pub async fn import(source: &dyn Source, target: &Target<'_>, meter: &Meter<'_>) -> Result<u64> {
    // Only pairs that never expire can be counted on both passes.
    let lasting = |pairs: &[Pair]| pairs.iter().filter(|pair| pair.expires_at == 0).count() as u64;
    let (copied, compared) = (Cell::new(0), Cell::new(0));
    meter.begin("copying pairs", 0);
    let writes = chunks(source, target.keys).map_ok(|pairs| {
        copied.set(copied.get() + lasting(&pairs));
        target.write(pairs, meter)
    });
    let written: Vec<u64> = writes.try_buffer_unordered(PARALLEL).try_collect().await?;

    meter.begin("comparing pairs", written.len());
    let comparisons = chunks(source, target.keys).map_ok(|pairs| {
        compared.set(compared.get() + lasting(&pairs));
        compare(target, pairs, meter)
    });
    comparisons.try_buffer_unordered(PARALLEL).try_collect::<()>().await?;
    let (copied, compared) = (copied.get(), compared.get());
    match copied == compared {
        true => Ok(written.iter().sum()),
        false => {
            Err(differs(&format!("{copied} pairs were copied, and the source has {compared}")))
        }
    }
}

fn chunks<'a>(source: &'a dyn Source, keys: &'a Keys) -> LocalBoxStream<'a, Result<Vec<Pair>>> {
    source.pairs(keys).chunks(CHUNK_PAIRS).map(|chunk| chunk.into_iter().collect()).boxed_local()
}

async fn compare(target: &Target<'_>, pairs: Vec<Pair>, meter: &Meter<'_>) -> Result<()> {
    let keys = |are_raw: bool| -> Vec<Vec<u8>> {
        let of_kind = pairs.iter().filter(|pair| is_raw(pair.space) == are_raw);
        of_kind.map(|pair| target.keys.renamed(&pair.key)).collect()
    };
    let raw = target.client.get_many(keys(true)).await?;
    let transactional = target.client.begin().await?.get_many(keys(false)).await?;
    let expired = 1..(target.now_seconds)() + EXPIRY_MARGIN_SECONDS;
    for Pair { space, key, value, expires_at } in &pairs {
        let found = if is_raw(*space) { &raw } else { &transactional };
        if found.get(&target.keys.renamed(key)) != Some(value) && !expired.contains(expires_at) {
            return Err(differs(&format!("key \"{}\" differs", key.escape_ascii())));
        }
    }
    meter.step();
    meter.spend(pairs.iter().map(|pair| (pair.key.len() + pair.value.len()) as u64).sum()).await;
    Ok(())
}

fn differs(how: &str) -> Error {
    Error::Refused(format!(
        "the copy is not equal to its source: {how}. Stop all writes to both, delete the copy, and import again"
    ))
}
