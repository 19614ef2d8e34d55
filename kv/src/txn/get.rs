//! Get and BatchGet: a transaction's point reads.
//!
//! A blocking lock fails a Get. BatchGet returns the lock in place of the value and continues, so that the client can
//! resolve all such locks together.

use skerry_proto::types::Ts;

use super::ReadCommand;
use super::error::{Error, Result};
use super::timestamps::concurrency::Concurrency;
use crate::mvcc::{Key, Mvcc, ReadRules, Reader, Statistics, Version};
use crate::storage::{RegionView, check_key};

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
        let mut mvcc = Mvcc::new(Reader::of_key(&*view.view, &self.key));
        let version = mvcc.get_by(&self.key, &self.rules);
        let statistics = mvcc.reader.statistics();
        statistics.note(&view.reads);
        Ok(GetResult { version: version?, statistics })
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

#[derive(Debug)]
pub struct BatchGetResult {
    /// Each key with its value or blocking lock, in request order. Keys without a value are left out.
    pub found: Vec<(Key, Result<Version>)>,
    pub statistics: Statistics,
}

impl ReadCommand for BatchGet {
    type Answer = BatchGetResult;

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

    fn run(&self, view: &RegionView) -> Result<BatchGetResult> {
        let mut mvcc = Mvcc::new(Reader::of_keys(&*view.view, &self.keys));
        let (mut found, mut bytes) = (Vec::new(), 0);
        for key in &self.keys {
            check_key(&view.region, key.as_bytes())?;
            let answer = match mvcc.get_by(key, &self.rules) {
                Ok(Some(version)) => Ok(version),
                Ok(None) => continue,
                Err(locked @ Error::Locked { .. }) => Err(locked),
                Err(error) => return Err(error),
            };
            bytes +=
                key.as_bytes().len() + answer.as_ref().map_or(0, |version| version.value.len());
            if bytes > self.reply_bytes_max {
                let bytes_max = self.reply_bytes_max;
                return Err(crate::Error::ReplyTooLarge { bytes_max }.into());
            }
            found.push((key.clone(), answer));
        }
        let statistics = mvcc.reader.statistics();
        statistics.note(&view.reads);
        Ok(BatchGetResult { found, statistics })
    }
}
