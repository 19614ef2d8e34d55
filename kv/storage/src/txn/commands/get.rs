//! Get and BatchGet: a transaction's point reads.
//!
//! A blocking lock fails a Get. BatchGet returns the lock in place of the value and continues, so that the client can
//! resolve all such locks together.

use skerry_proto::types::Ts;

use crate::account::{self, ResponseSize};
use crate::mvcc::{Key, Mvcc, MvccReader, ReadRules, Version};
use crate::storage::read_pool::{SLICE_BYTES, SLICE_KEYS};
use crate::storage::{RegionView, check_key};
use crate::txn::ReadCommand;
use crate::txn::error::{Error, Result};
use crate::txn::timestamps::concurrency::ConcurrencyManager;

/// Reads one key.
#[derive(Clone, Debug)]
pub struct Get {
    pub key: Key,
    pub rules: ReadRules,
}

impl ReadCommand for Get {
    /// `None` if the key has no value at the read timestamp.
    type Output = Option<Version>;

    fn read_ts(&self) -> Option<Ts> {
        Some(self.rules.ts)
    }

    fn required_max_ts(&self) -> Ts {
        self.rules.ts
    }

    fn check_memory_locks(&mut self, concurrency: &ConcurrencyManager) -> Result<()> {
        concurrency.check_key(&self.key, &self.rules)
    }

    fn replica_read_rules(&mut self) -> Option<&mut ReadRules> {
        Some(&mut self.rules)
    }

    fn run(&self, view: &RegionView) -> Result<Option<Version>> {
        check_key(&view.region, self.key.as_bytes())?;
        let mut mvcc = Mvcc::new(MvccReader::new(&*view.data));
        let version = mvcc.get_with_rules(&self.key, &self.rules);

        // Record the cost of the read even if it has failed.
        mvcc.reader.statistics().record_read_flow(&view.reads);

        let version = version?;
        account::charge(version.as_ref().map_or(0, |version| version.value.len()))?;
        Ok(version)
    }
}

/// Reads many keys.
#[derive(Clone, Debug)]
pub struct BatchGet {
    /// The keys, in any order.
    pub keys: Vec<Key>,
    pub rules: ReadRules,
    /// The request fails if its reply, which is built in memory, exceeds this size.
    pub response_bytes_max: usize,
}

/// The result of a [`BatchGet`] or of a scan.
#[derive(Debug)]
pub struct PairsResult {
    /// Each key with its value or blocking lock, in the order of reading. Keys without a value are left out.
    pub entries: Vec<(Key, Result<Version>)>,
    size: ResponseSize,
}

impl PairsResult {
    pub(super) fn new(bytes_max: usize) -> PairsResult {
        PairsResult { entries: Vec::new(), size: ResponseSize::new(bytes_max) }
    }

    /// Adds a key with its value or blocking lock. Fails if the response becomes too large.
    pub(super) fn push(&mut self, key: Key, entry: Result<Version>) -> Result<()> {
        let bytes = match &entry {
            Ok(version) => version.value.len(),
            Err(locked) => key.as_bytes().len() + locked.charge_memory()?,
        };
        self.size.add(key.as_bytes().len() + bytes)?;
        self.entries.push((key, entry));
        Ok(())
    }

    /// Moves the result out, leaving an empty one.
    pub(super) fn take(&mut self) -> PairsResult {
        std::mem::replace(self, PairsResult::new(0))
    }
}

impl ReadCommand for BatchGet {
    type Output = PairsResult;

    fn read_ts(&self) -> Option<Ts> {
        Some(self.rules.ts)
    }

    fn required_max_ts(&self) -> Ts {
        self.rules.ts
    }

    fn check_memory_locks(&mut self, concurrency: &ConcurrencyManager) -> Result<()> {
        for key in &self.keys {
            concurrency.check_key(key, &self.rules)?;
        }
        Ok(())
    }

    fn replica_read_rules(&mut self) -> Option<&mut ReadRules> {
        Some(&mut self.rules)
    }

    fn run(&self, view: &RegionView) -> Result<PairsResult> {
        let mut keys_read = 0;
        let mut pairs = PairsResult::new(self.response_bytes_max);
        while !self.read_slice(view, &mut keys_read, &mut pairs)? {}
        Ok(pairs)
    }

    fn into_sliced(self, view: RegionView) -> impl FnMut() -> Result<Option<PairsResult>> + Send {
        let mut keys_read = 0;
        let mut pairs = PairsResult::new(self.response_bytes_max);
        move || {
            let is_complete = self.read_slice(&view, &mut keys_read, &mut pairs)?;
            if is_complete { Ok(Some(pairs.take())) } else { Ok(None) }
        }
    }
}

impl BatchGet {
    /// Reads the next slice of keys into `pairs`, and advances `keys_read`. Returns whether all keys are now read.
    fn read_slice(
        &self,
        view: &RegionView,
        keys_read: &mut usize,
        pairs: &mut PairsResult,
    ) -> Result<bool> {
        let keys = self.keys[*keys_read..].iter().take(SLICE_KEYS);
        let bytes_before = pairs.size.bytes();
        let mut mvcc = Mvcc::new(MvccReader::new(&*view.data));

        for key in keys {
            check_key(&view.region, key.as_bytes())?;
            match mvcc.get_with_rules(key, &self.rules) {
                Ok(Some(version)) => pairs.push(key.clone(), Ok(version))?,
                Ok(None) => {}
                Err(locked @ Error::Locked { .. }) => pairs.push(key.clone(), Err(locked))?,
                Err(error) => return Err(error),
            }

            *keys_read += 1;
            if pairs.size.bytes() - bytes_before >= SLICE_BYTES {
                break;
            }
        }

        mvcc.reader.statistics().record_read_flow(&view.reads);
        Ok(*keys_read == self.keys.len())
    }
}
