//! Where a restore or an import writes: one keyspace of a cluster, perhaps under another prefix.
//!
//! Pairs are written as any client writes them, and get new timestamps. So the cluster can be in use, and have any
//! number of stores. Writing a pair twice does no harm, so a write with an unknown outcome is repeated.

use std::rc::Rc;

use futures_util::TryStreamExt as _;
use skerry_client::{Client, Options, Scan};
use skerry_proto::backuppb::Space;
use skerry_proto::codec::next_prefix;
use skerry_proto::region::KeyBounds;

use crate::error::{Error, Result};
use crate::manifest::is_raw;
use crate::meter::Meter;

/// Limits of one write. Within a region, a transaction of this size commits with a single request.
const BATCH_BYTES: usize = 512 << 10;
const BATCH_PAIRS: usize = 4_096;
/// How often a write is tried. The client retries within each try.
const TRIES: usize = 5;

/// A pair with its key as the application writes it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Pair {
    pub space: Space,
    pub key: Vec<u8>,
    pub value: Vec<u8>,
    /// In seconds since 1970; 0 for never.
    pub expires_at: u64,
}

/// Which keys are taken, and what they are called afterwards. The default is all, unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys {
    pub start: Vec<u8>,
    /// Empty for no end.
    pub end: Vec<u8>,
    /// A prefix of all keys in the range, and the one that replaces it.
    pub old_prefix: Vec<u8>,
    pub new_prefix: Vec<u8>,
}

impl Keys {
    pub fn contains(&self, key: &[u8]) -> bool {
        KeyBounds::new(&self.start, &self.end).contains(key)
    }

    pub(crate) fn scan(&self) -> Scan {
        Scan::range(&self.start, &self.end)
    }

    pub(crate) fn renamed(&self, key: &[u8]) -> Vec<u8> {
        let rest = key.strip_prefix(&self.old_prefix[..]).expect("all keys in the range have it");
        [&self.new_prefix[..], rest].concat()
    }

    /// Returns the range in which the renamed keys lie.
    fn renamed_range(&self) -> Scan {
        let end = match !self.end.is_empty() && self.end.starts_with(&self.old_prefix) {
            true => self.renamed(&self.end),
            false => next_prefix(&self.new_prefix),
        };
        Scan::range(self.renamed(&self.start), end)
    }
}

/// Returns the seconds since 1970. Expiry follows the cluster's time, which timestamps may be far ahead of.
pub type WallClock = Rc<dyn Fn() -> u64>;

pub struct Target<'a> {
    pub(crate) client: Client,
    pub(crate) keys: &'a Keys,
    pub(crate) now_seconds: WallClock,
}

impl<'a> Target<'a> {
    /// Writes to the keyspace of `client`.
    pub fn new(client: &Client, keys: &'a Keys, now_seconds: WallClock) -> Target<'a> {
        let options = Options { repeat_raw_writes: true, ..client.options() };
        Target { client: client.with_options(options), keys, now_seconds }
    }

    /// Fails if the range to be written has raw or transactional pairs already.
    pub async fn check_empty(&self, are_raw: bool) -> Result<()> {
        let scan = Scan { limit: Some(1), keys_only: true, ..self.keys.renamed_range() };
        let first = match are_raw {
            true => self.client.stream(&scan).try_next().await?,
            false => self.client.begin().await?.stream(&scan).try_next().await?,
        };
        let Some((key, _)) = first else { return Ok(()) };
        Err(Error::Refused(format!(
            "the cluster has {} keys there already, such as \"{}\"; choose another place with --into-prefix or \
             --into-keyspace, or add --overwrite",
            if are_raw { "raw" } else { "transactional" },
            key.escape_ascii()
        )))
    }

    /// Writes pairs whose keys are in the range, and leaves out those that have expired. Returns how many it wrote.
    pub(crate) async fn write(&self, mut pairs: Vec<Pair>, meter: &Meter<'_>) -> Result<u64> {
        let now = (self.now_seconds)();
        pairs.retain(|pair| pair.expires_at == 0 || pair.expires_at > now);
        pairs.sort_by(|one, other| (one.space, &one.key).cmp(&(other.space, &other.key)));
        let mut rest = &pairs[..];
        while let Some(first) = rest.first() {
            let (mut count, mut bytes) = (0, 0);
            for pair in rest.iter().take(BATCH_PAIRS).take_while(|it| it.space == first.space) {
                let size = pair.key.len() + pair.value.len();
                if count > 0 && bytes + size > BATCH_BYTES {
                    break;
                }
                (count, bytes) = (count + 1, bytes + size);
            }
            self.write_batch(first.space, &rest[..count]).await?;
            meter.spend(bytes as u64).await;
            rest = &rest[count..];
        }
        Ok(pairs.len() as u64)
    }

    async fn write_batch(&self, space: Space, pairs: &[Pair]) -> Result<()> {
        let mut tries = 1;
        loop {
            let written = match is_raw(space) {
                true => self.put(space, pairs).await,
                false => self.commit(pairs).await,
            };
            match written {
                Err(error) if error.is_temporary() && tries < TRIES => tries += 1,
                result => return result,
            }
        }
    }

    async fn commit(&self, pairs: &[Pair]) -> Result<()> {
        let mut txn = self.client.begin().await?;
        txn.put_many(pairs.iter().map(|pair| (self.keys.renamed(&pair.key), &pair.value[..])))?;
        Ok(txn.commit().await?)
    }

    async fn put(&self, space: Space, pairs: &[Pair]) -> Result<()> {
        let family = match space {
            Space::RawLock => "lock",
            Space::RawWrite => "write",
            Space::Raw | Space::Transactional => "",
        };
        let now = (self.now_seconds)();
        // A TTL of 0 would make a pair that has just expired stay for ever.
        let ttl = |at: u64| if at == 0 { 0 } else { at.saturating_sub(now).max(1) };
        let pairs = pairs
            .iter()
            .map(|it| (self.keys.renamed(&it.key), it.value.clone(), ttl(it.expires_at)));
        Ok(self.client.put_many_with_ttls(family, pairs).await?)
    }
}
