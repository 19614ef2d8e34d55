//! Get and BatchGet: a transaction's point reads.
//!
//! A blocking lock fails a Get. BatchGet returns the lock in place of the value and continues, so that the client can
//! resolve all such locks together.

use skerry_proto::types::Ts;

use crate::mvcc::{Key, Mvcc, ReadRules, Reader, Statistics, Version};
use crate::storage::account::{self, ReplySize};
use crate::storage::read_pool::{SLICE_BYTES, SLICE_KEYS};
use crate::storage::{RegionView, check_key};
use crate::txn::ReadCommand;
use crate::txn::error::{Error, Result};
use crate::txn::timestamps::concurrency::Concurrency;

/// Reads one key.
#[derive(Clone, Debug)]
pub struct Get {
    pub key: Key,
    pub rules: ReadRules,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GetResult {
    /// `None` if the key has no value at the read timestamp.
    pub version: Option<Version>,
    pub statistics: Statistics,
}

impl ReadCommand for Get {
    type Answer = GetResult;

    fn reads_at(&self) -> Option<Ts> {
        Some(self.rules.ts)
    }

    fn raises_to(&self) -> Ts {
        self.rules.ts
    }

    fn check_memory_locks(&mut self, concurrency: &Concurrency) -> Result<()> {
        concurrency.check_key(&self.key, &self.rules)
    }

    fn replica_rules(&mut self) -> Option<&mut ReadRules> {
        Some(&mut self.rules)
    }

    fn run(&self, view: &RegionView) -> Result<GetResult> {
        check_key(&view.region, self.key.as_bytes())?;
        let mut mvcc = Mvcc::new(Reader::new(&*view.view));
        let version = mvcc.get_by(&self.key, &self.rules);
        let statistics = mvcc.reader.statistics();
        statistics.note(&view.reads);
        let version = version?;
        account::charge(version.as_ref().map_or(0, |version| version.value.len()))?;
        Ok(GetResult { version, statistics })
    }
}

/// Reads many keys.
#[derive(Clone, Debug)]
pub struct BatchGet {
    /// The keys, in any order.
    pub keys: Vec<Key>,
    pub rules: ReadRules,
    /// The request fails if its reply, which is built in memory, exceeds this size.
    pub reply_bytes_max: usize,
}

/// The result of a [`BatchGet`] or of a scan.
#[derive(Debug)]
pub struct Pairs {
    /// Each key with its value or blocking lock, in the order of reading. Keys without a value are left out.
    pub found: Vec<(Key, Result<Version>)>,
    pub statistics: Statistics,
    size: ReplySize,
}

impl Pairs {
    pub(super) fn new(bytes_max: usize) -> Pairs {
        Pairs {
            found: Vec::new(),
            statistics: Statistics::default(),
            size: ReplySize::new(bytes_max),
        }
    }

    pub(super) fn push(&mut self, key: Key, answer: Result<Version>) -> Result<()> {
        let bytes = match &answer {
            Ok(version) => version.value.len(),
            Err(locked) => key.as_bytes().len() + locked.charge()?,
        };
        self.size.add(key.as_bytes().len() + bytes)?;
        self.found.push((key, answer));
        Ok(())
    }

    /// Adds the cost of a slice.
    pub(super) fn count(&mut self, statistics: Statistics, view: &RegionView) {
        statistics.note(&view.reads);
        self.statistics.add(statistics);
    }

    pub(super) fn take(&mut self) -> Pairs {
        std::mem::replace(self, Pairs::new(0))
    }
}

impl ReadCommand for BatchGet {
    type Answer = Pairs;

    fn reads_at(&self) -> Option<Ts> {
        Some(self.rules.ts)
    }

    fn raises_to(&self) -> Ts {
        self.rules.ts
    }

    fn check_memory_locks(&mut self, concurrency: &Concurrency) -> Result<()> {
        self.keys.iter().try_for_each(|key| concurrency.check_key(key, &self.rules))
    }

    fn replica_rules(&mut self) -> Option<&mut ReadRules> {
        Some(&mut self.rules)
    }

    fn run(&self, view: &RegionView) -> Result<Pairs> {
        let (mut done, mut pairs) = (0, Pairs::new(self.reply_bytes_max));
        while !self.slice(view, &mut done, &mut pairs)? {}
        Ok(pairs)
    }

    fn in_slices(self, view: RegionView) -> impl FnMut() -> Result<Option<Pairs>> + Send {
        let (mut done, mut pairs) = (0, Pairs::new(self.reply_bytes_max));
        move || Ok(self.slice(&view, &mut done, &mut pairs)?.then(|| pairs.take()))
    }
}

impl BatchGet {
    /// Reads some of the keys after those that are `done`. Returns whether they were the last.
    fn slice(&self, view: &RegionView, done: &mut usize, pairs: &mut Pairs) -> Result<bool> {
        let (keys, before) = (self.keys[*done..].iter().take(SLICE_KEYS), pairs.size.bytes());
        let mut mvcc = Mvcc::new(Reader::new(&*view.view));
        for key in keys {
            check_key(&view.region, key.as_bytes())?;
            match mvcc.get_by(key, &self.rules).transpose() {
                Some(answer @ (Ok(_) | Err(Error::Locked { .. }))) => {
                    pairs.push(key.clone(), answer)?
                }
                Some(Err(error)) => return Err(error),
                None => {}
            }
            *done += 1;
            if pairs.size.bytes() - before >= SLICE_BYTES {
                break;
            }
        }
        pairs.count(mvcc.reader.statistics(), view);
        Ok(*done == self.keys.len())
    }
}
