//! Checks a history for linearizability: there must be a single order of all operations that explains their results.
//!
//! # How it works
//!
//! 1. Clients record a [`History`]: each operation with its start time, outcome and end time.
//! 2. It is split by key: a history is linearizable if and only if the history of every key is.
//! 3. For each key `search` looks for an order that respects real time (an operation that ended before another began
//!    comes first) and that explains every result.
//! 4. If there is none, the [`Violation`] shows the longest valid prefix and the operations that cannot follow it.
//!
//! An operation ends in one of three ways:
//!
//! * *Done*: it took effect at one moment between its start and its end.
//! * *Refused*: it had no effect.
//! * *Unknown*: it may take effect at any moment after its start, however late, or never.
//!
//! A compare-and-set that swapped nothing counts as a read. For operations on several keys, see [`isolation`] and
//! [`serializability`].

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

use crate::timeline::hooks;

#[cfg(test)]
mod handwritten;
pub mod isolation;
mod search;
pub mod serializability;
#[cfg(test)]
mod tests;

/// A request on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Get,
    Put(Bytes),
    Delete,
    /// Sets the key if it has the expected value; `None` means absent.
    CompareAndSet {
        expected: Option<Bytes>,
        new: Bytes,
    },
}

/// How an operation ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationResult {
    /// A write happened.
    Written,
    /// The value that a read or a compare-and-set found. A compare-and-set swapped if this is the expected value.
    Found(Option<Bytes>),
    /// The operation had no effect and never will.
    Refused,
    /// The operation may or may not have taken effect. Includes operations still pending at the end of the run.
    Unknown,
}

/// One operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub client: usize,
    pub action: Action,
    /// The start time, on any monotonic clock that all clients share.
    pub began: u64,
    /// The end time, which is meaningless if the result is unknown.
    pub ended: u64,
    pub result: OperationResult,
}

/// Identifies an operation in a [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct OperationId(usize);

/// The operations of all clients, each with its key.
#[derive(Debug, Default)]
pub struct History {
    operations: Vec<(Bytes, Operation)>,
}

/// Statistics of a check, so that a test can assert that it covered enough.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckStats {
    /// Keys with at least one operation.
    pub keys: usize,
    /// Operations that completed successfully.
    pub done: usize,
    /// Operations with an unknown outcome.
    pub unknown: usize,
    /// Operations that were refused.
    pub refused: usize,
}

/// A key whose history is not linearizable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    pub key: Bytes,
    /// The explanation, one line per relevant operation.
    pub explanation: String,
}

impl History {
    /// Records the start of an operation. Its outcome is unknown until [`History::end`] is called.
    pub fn begin(&mut self, client: usize, key: Bytes, action: Action, now: u64) -> OperationId {
        let operation = Operation {
            client,
            action,
            began: now,
            ended: u64::MAX,
            result: OperationResult::Unknown,
        };
        hooks::operation(&key, &operation);
        self.operations.push((key, operation));
        OperationId(self.operations.len() - 1)
    }

    /// Records an operation's outcome.
    pub fn end(&mut self, id: OperationId, result: OperationResult, now: u64) {
        let (key, operation) = &mut self.operations[id.0];
        assert_eq!(operation.result, OperationResult::Unknown, "{operation} ends a second time");
        assert!(now >= operation.began, "{operation} ends before it began");

        operation.result = result;
        operation.ended = now;
        hooks::operation(key, operation);
    }

    /// Returns the number of operations, including unfinished ones.
    pub fn len(&self) -> usize {
        self.operations.len()
    }

    pub fn is_empty(&self) -> bool {
        self.operations.is_empty()
    }

    /// Returns the number of operations that completed successfully.
    pub fn acknowledged(&self) -> usize {
        self.operations.iter().filter(|(_, operation)| operation.is_done()).count()
    }

    /// Checks that each key's history is linearizable. All keys begin absent.
    pub fn check(&self) -> Result<CheckStats, Violation> {
        let mut by_key: BTreeMap<&Bytes, Vec<&Operation>> = BTreeMap::new();
        let mut stats = CheckStats::default();
        for (key, operation) in &self.operations {
            by_key.entry(key).or_default().push(operation);
            match operation.result {
                OperationResult::Refused => stats.refused += 1,
                OperationResult::Unknown => stats.unknown += 1,
                OperationResult::Written | OperationResult::Found(_) => stats.done += 1,
            }
        }
        stats.keys = by_key.len();

        for (key, operations) in by_key {
            search::find_order(&operations)
                .map_err(|explanation| Violation { key: key.clone(), explanation })?;
        }
        Ok(stats)
    }
}

impl Operation {
    fn is_done(&self) -> bool {
        matches!(self.result, OperationResult::Written | OperationResult::Found(_))
    }

    /// Returns the key's value after the operation, if it writes; `Some(None)` is a delete. An operation with an
    /// unknown outcome is assumed to take effect.
    fn written_value(&self) -> Option<Option<&Bytes>> {
        match (&self.action, &self.result) {
            (Action::Get, _) => None,
            (Action::Put(value), _) => Some(Some(value)),
            (Action::Delete, _) => Some(None),
            (Action::CompareAndSet { expected, new }, OperationResult::Found(found)) => {
                (expected == found).then_some(Some(new))
            }
            (Action::CompareAndSet { new, .. }, _) => Some(Some(new)),
        }
    }

    /// Returns the value that the key must have before the operation, if that matters; `Some(None)` means absent.
    fn required_value(&self) -> Option<Option<&Bytes>> {
        match (&self.action, &self.result) {
            (_, OperationResult::Found(found)) => Some(found.as_ref()),
            (Action::CompareAndSet { expected, .. }, _) => Some(expected.as_ref()),
            _ => None,
        }
    }
}

/// Formats as `12..34 client 3: get -> "v7"`.
impl fmt::Display for Operation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_done() {
            write!(formatter, "{}..{} ", self.began, self.ended)?;
        } else {
            write!(formatter, "{}.. ", self.began)?;
        }
        write!(formatter, "client {}: ", self.client)?;

        match &self.action {
            Action::Get => formatter.write_str("get")?,
            Action::Put(value) => write!(formatter, "put {}", format_value(Some(value)))?,
            Action::Delete => formatter.write_str("delete")?,
            Action::CompareAndSet { expected, new } => {
                let expected = format_value(expected.as_ref());
                let new = format_value(Some(new));
                write!(formatter, "set {expected} to {new}")?;
            }
        }

        match &self.result {
            OperationResult::Written => Ok(()),
            OperationResult::Found(found) => {
                write!(formatter, " -> {}", format_value(found.as_ref()))
            }
            OperationResult::Refused => formatter.write_str(" -> refused"),
            OperationResult::Unknown => formatter.write_str(" -> unknown"),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = format_value(Some(&self.key));
        write!(formatter, "the history of key {key} is not linearizable\n{}", self.explanation)
    }
}

/// Formats a value for a message.
fn format_value(value: Option<&Bytes>) -> String {
    value.map_or("nothing".to_string(), |value| format!("\"{}\"", value.escape_ascii()))
}
