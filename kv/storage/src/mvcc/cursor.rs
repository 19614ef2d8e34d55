//! A cursor that steps to nearby keys and seeks to distant ones, and counts both.
//!
//! The next version or key is usually close by, and a step is much cheaper than a seek. But a key may have thousands of
//! versions. So each move takes up to [`STEPS_BEFORE_SEEK`] steps towards its target, and seeks only if it has not
//! arrived.
//!
//! **Invariant.** The position after a move depends only on the target. The cursor decides from its actual key whether
//! to step, so it may be moved in any direction and in any order. Checked by
//! `a_stepping_cursor_ends_where_a_seeking_cursor_does`.

use std::marker::PhantomData;
use std::ops::DerefMut;

use skerry_raftstore::engine::Cursor;
use skerry_raftstore::region::size::FlowCounter;

use crate::error::Result;

/// Steps to try before seeking. A seek costs about this many steps.
pub(crate) const STEPS_BEFORE_SEEK: usize = 10;

/// The cost of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// Searches through the engine's index.
    pub seeks: u64,
    /// Moves to an adjacent key.
    pub steps: u64,
    /// Versions that were returned, or that showed a key to be deleted.
    pub processed_versions: u64,
    /// Bytes of their keys and values.
    pub processed_bytes: u64,
}

impl Statistics {
    pub fn add(&mut self, other: Statistics) {
        self.seeks += other.seeks;
        self.steps += other.steps;
        self.processed_versions += other.processed_versions;
        self.processed_bytes += other.processed_bytes;
    }

    /// Adds this read to the region's read flow, which is reported to the scheduler.
    pub fn record_read_flow(&self, reads: &FlowCounter) {
        reads.record(self.processed_versions, self.processed_bytes);
    }
}

/// An engine cursor that tries a few steps before it seeks. Every move returns whether it has ended on a key.
pub(crate) struct SteppingCursor<'view, C = Box<dyn Cursor + 'view>> {
    pub(super) inner: C,
    view: PhantomData<&'view ()>,
    /// Whether `inner` is positioned on a key.
    is_valid: bool,
    /// The cost so far. The cursor does not count `processed_*`.
    pub statistics: Statistics,
}

impl<C: DerefMut<Target: Cursor>> SteppingCursor<'_, C> {
    /// Creates an unpositioned cursor.
    pub(crate) fn new(inner: C) -> Self {
        SteppingCursor {
            inner,
            view: PhantomData,
            is_valid: false,
            statistics: Statistics::default(),
        }
    }

    /// Returns the current key and value.
    pub(crate) fn pair(&self) -> Option<(&[u8], &[u8])> {
        self.is_valid.then(|| (self.inner.key(), self.inner.value()))
    }

    pub(crate) fn key(&self) -> Option<&[u8]> {
        self.is_valid.then(|| self.inner.key())
    }

    /// Moves to the first key at or after `target`.
    pub(crate) fn seek(&mut self, target: &[u8]) -> Result<bool> {
        if self.key().is_some_and(|key| key <= target) {
            for steps in 0..=STEPS_BEFORE_SEEK {
                if self.key().is_none_or(|key| key >= target) {
                    return Ok(self.is_valid);
                }
                if steps < STEPS_BEFORE_SEEK {
                    self.step_forward()?;
                }
            }
        }

        self.statistics.seeks += 1;
        self.is_valid = self.inner.seek(target)?;
        Ok(self.is_valid)
    }

    /// Moves to the last key at or before `target`.
    pub(crate) fn seek_for_previous(&mut self, target: &[u8]) -> Result<bool> {
        if self.key().is_some_and(|key| key >= target) {
            for steps in 0..=STEPS_BEFORE_SEEK {
                if self.key().is_none_or(|key| key <= target) {
                    return Ok(self.is_valid);
                }
                if steps < STEPS_BEFORE_SEEK {
                    self.step_back()?;
                }
            }
        }

        self.statistics.seeks += 1;
        self.is_valid = self.inner.seek_for_previous(target)?;
        Ok(self.is_valid)
    }

    /// Moves to the first key of its range.
    pub(crate) fn seek_to_first(&mut self) -> Result<bool> {
        self.statistics.seeks += 1;
        self.is_valid = self.inner.seek_to_first()?;
        Ok(self.is_valid)
    }

    /// Moves to the last key of its range.
    pub(crate) fn seek_to_last(&mut self) -> Result<bool> {
        self.statistics.seeks += 1;
        self.is_valid = self.inner.seek_to_last()?;
        Ok(self.is_valid)
    }

    /// Moves to the next key. Does nothing if unpositioned.
    pub(crate) fn step_forward(&mut self) -> Result<bool> {
        if self.is_valid {
            self.statistics.steps += 1;
            self.is_valid = self.inner.next()?;
        }
        Ok(self.is_valid)
    }

    /// Moves to the previous key. Does nothing if unpositioned.
    pub(crate) fn step_back(&mut self) -> Result<bool> {
        if self.is_valid {
            self.statistics.steps += 1;
            self.is_valid = self.inner.previous()?;
        }
        Ok(self.is_valid)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use skerry_raftstore::engine::memory::MemoryEngine;
    use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch};

    use super::*;

    proptest! {
        /// From any position, a move ends where that of a fresh cursor would.
        #[test]
        fn a_stepping_cursor_ends_where_a_seeking_cursor_does(
            keys in vec(any::<u8>(), 0..60), moves in vec((any::<u8>(), 0..4_u8), 1..30),
        ) {
            let engine = MemoryEngine::new();
            let mut batch = WriteBatch::new();
            for key in &keys {
                batch.put(ColumnFamily::Write, vec![*key, 0], "");
            }
            engine.write(batch, Durability::Buffered).unwrap();

            let view = engine.view();
            let range = KeyRange::new(&b"\x10"[..], &b"\xf0"[..]);
            let fresh = || view.cursor(ColumnFamily::Write, &range).unwrap();
            let mut cursor = SteppingCursor::new(fresh());

            for (target, kind) in moves {
                let target = [target, 0];
                let mut expected = fresh();
                let (valid, expects) = match kind {
                    0 | 1 => (cursor.seek(&target).unwrap(), expected.seek(&target).unwrap()),
                    2 => (
                        cursor.seek_for_previous(&target).unwrap(),
                        expected.seek_for_previous(&target).unwrap(),
                    ),
                    _ => (cursor.step_forward().unwrap(), match cursor.key() {
                        Some(key) => expected.seek(key).unwrap(),
                        None => false,
                    }),
                };

                prop_assert_eq!(valid, expects);
                prop_assert_eq!(cursor.key(), valid.then(|| expected.key()));
            }
        }
    }
}
