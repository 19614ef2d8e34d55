//! Checks that each serializable transaction could have run entirely at its commit timestamp.
//!
//! The history must have passed [`super::isolation`]. That check covers real time, and the transactions that wrote
//! nothing, whose place in the serial order is their snapshot. A scan is in the history as a read of every key that the
//! run uses in its range, so a phantom is a read of a missing key that has become false.
//!
//! Commit timestamps order the transactions, but not totally: stores choose those of one-phase and async commits, and
//! may choose one twice. So each read of a committed serializable transaction is compared with two values: the key's
//! value just before the commit timestamp, and the value that another transaction wrote at exactly that timestamp.
//!
//! | true before | true of the other write | result |
//! | --- | --- | --- |
//! | yes | yes, or there is none | the read is true in any order |
//! | yes | no | the reader must precede the writer |
//! | no | yes | the writer must precede the reader |
//! | no | no, or there is none | the read is outdated |
//!
//! These constraints must form no cycle. Transactions with snapshot isolation take part only with their writes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use skerry_proto::types::Ts;

use super::isolation::{Read, Transaction};

/// An anomaly that serializability forbids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// A transaction committed although another had changed what it read.
    OutdatedRead(Box<Transaction>, Box<Read>),
    /// No order of these transactions, which share commit timestamps, explains their reads.
    Cycle(Vec<Transaction>),
}

/// A committed value of a key, and the index of its writer in the history.
struct Version<'a> {
    value: Option<&'a Bytes>,
    writer: usize,
}

/// The transaction at the index `earlier` of the history must precede the one at `later`.
#[derive(Clone, Copy)]
struct Dependency {
    earlier: usize,
    later: usize,
}

/// Checks the serializable transactions of a history in which all outcomes are known. All keys are initially absent.
pub fn check(history: &[Transaction]) -> Result<(), Violation> {
    let versions = committed_versions(history);

    let mut dependencies = Vec::new();
    for (reader, transaction) in history.iter().enumerate() {
        let Some(commit_ts) = transaction.commit_ts else { continue };
        if !transaction.is_serializable {
            continue;
        }

        for read in &transaction.reads {
            let key = &read.key;
            let previous = versions.range((key, Ts::ZERO)..(key, commit_ts)).next_back();
            let is_true_before = read.matches(previous.and_then(|(_, version)| version.value));
            let changed_by = versions
                .get(&(key, commit_ts))
                .filter(|other| {
                    other.writer != reader && read.matches(other.value) != is_true_before
                })
                .map(|other| other.writer);

            match changed_by {
                None if is_true_before => {}
                None => {
                    return Err(Violation::OutdatedRead(transaction.into(), read.clone().into()));
                }
                Some(writer) if is_true_before => {
                    dependencies.push(Dependency { earlier: reader, later: writer });
                }
                Some(writer) => dependencies.push(Dependency { earlier: writer, later: reader }),
            }
        }
    }

    check_no_cycle(history, dependencies)
}

/// Returns all committed writes, by key and commit timestamp.
fn committed_versions(history: &[Transaction]) -> BTreeMap<(&Bytes, Ts), Version<'_>> {
    let mut versions = BTreeMap::new();
    for (writer, transaction) in history.iter().enumerate() {
        let Some(commit_ts) = transaction.commit_ts else { continue };
        for write in &transaction.writes {
            let version = Version { value: write.value.as_ref(), writer };
            versions.insert((&write.key, commit_ts), version);
        }
    }
    versions
}

/// Repeatedly removes the transactions that no other must precede. Only a cycle leaves some behind.
fn check_no_cycle(
    history: &[Transaction],
    mut dependencies: Vec<Dependency>,
) -> Result<(), Violation> {
    while !dependencies.is_empty() {
        let waiting: BTreeSet<usize> =
            dependencies.iter().map(|dependency| dependency.later).collect();
        let count_before = dependencies.len();
        dependencies.retain(|dependency| waiting.contains(&dependency.earlier));

        if dependencies.len() == count_before {
            let transactions = waiting.into_iter().map(|index| history[index].clone());
            return Err(Violation::Cycle(transactions.collect()));
        }
    }
    Ok(())
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::OutdatedRead(transaction, read) => {
                write!(formatter, "outdated read: {read} was false at the commit\n  {transaction}")
            }
            Violation::Cycle(transactions) => {
                formatter.write_str("a cycle among transactions with one commit timestamp")?;
                for transaction in transactions {
                    write!(formatter, "\n  {transaction}")?;
                }
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    //! Handwritten histories, all of which snapshot isolation allows.

    use super::*;
    use crate::checker::handwritten::{beginning, transaction};
    use crate::checker::isolation;

    fn check_both(history: &[Transaction]) -> Result<(), Violation> {
        isolation::check(history).expect("the history has snapshot isolation");
        check(history)
    }

    /// Two transactions that each read the key which the other one writes.
    fn write_skew(first_commit: u64, second_commit: u64) -> [Transaction; 3] {
        [
            transaction(1, 2).writes("a", "1").writes("b", "1"),
            transaction(3, first_commit).reads("b", "1").writes("a", "2"),
            transaction(4, second_commit).reads("a", "1").writes("b", "2"),
        ]
    }

    #[test]
    fn write_skew_is_found() {
        let violation = check_both(&write_skew(5, 6)).expect_err("both have committed");
        let explanation = violation.to_string();
        assert!(explanation.starts_with("outdated read: \"a\""), "{explanation}");

        check_both(&write_skew(5, 0)).expect("the second has not committed");
    }

    #[test]
    fn write_skew_of_a_client_that_never_learned_its_outcome_is_found() {
        let mut history = write_skew(5, 6);
        history[2].ended = u64::MAX;
        assert!(matches!(check_both(&history), Err(Violation::OutdatedRead(..))));
    }

    #[test]
    fn snapshot_isolation_excuses_only_the_reads_of_its_own_transaction() {
        let mut history = write_skew(5, 6);
        history[1].is_serializable = false;
        assert!(matches!(check_both(&history), Err(Violation::OutdatedRead(..))));

        history[2].is_serializable = false;
        check_both(&history).expect("neither is serializable");
    }

    #[test]
    fn a_phantom_is_found() {
        let history =
            [transaction(3, 6).reads("a", "").writes("b", "1"), transaction(4, 5).writes("a", "1")];
        assert!(matches!(check_both(&history), Err(Violation::OutdatedRead(..))));
    }

    #[test]
    fn a_keys_only_read_is_outdated_by_a_deletion_but_not_by_a_new_value() {
        let history = |value| {
            [
                beginning("a", "1"),
                transaction(3, 6).lists("a", true).writes("b", "1"),
                transaction(4, 5).writes("a", value),
            ]
        };
        check_both(&history("2")).expect("the key still exists");
        assert!(matches!(check_both(&history("")), Err(Violation::OutdatedRead(..))));
    }

    #[test]
    fn a_read_that_was_locked_over_a_newer_version_is_found() {
        let mut locker = transaction(3, 9).reads("a", "1").writes("a", "3");
        locker.writes[0].held_since = Ts::from(7);
        let history = [beginning("a", "1"), transaction(4, 5).writes("a", "2"), locker];
        assert!(matches!(check_both(&history), Err(Violation::OutdatedRead(..))));
    }

    #[test]
    fn a_transaction_may_overwrite_what_it_has_read() {
        let history = [beginning("a", "1"), transaction(3, 4).reads("a", "1").writes("a", "2")];
        check_both(&history).expect("the read is true just before the commit");
    }

    #[test]
    fn write_skew_at_one_timestamp_is_found() {
        assert!(matches!(check_both(&write_skew(5, 5)), Err(Violation::Cycle(_))));
    }

    #[test]
    fn a_chain_at_one_timestamp_is_allowed_unless_it_closes() {
        let history = |last_read| {
            [
                transaction(3, 6).reads("b", "").writes("a", "1"),
                transaction(4, 6).reads("c", "").writes("b", "1"),
                transaction(5, 6).reads(last_read, "").writes("c", "1"),
            ]
        };
        check_both(&history("d")).expect("they can run in the order of their starts");
        assert!(matches!(check_both(&history("a")), Err(Violation::Cycle(_))));
    }

    #[test]
    fn a_read_that_a_write_at_the_same_timestamp_makes_true_again_follows_that_write() {
        let history = |other_read| {
            [
                transaction(3, 9).reads("a", "").writes("b", "1"),
                transaction(4, 5).writes("a", "1"),
                transaction(6, 9).reads(other_read, "").writes("a", "").writes("c", "1"),
            ]
        };
        check_both(&history("b")).expect("the deletion can come first");

        let mut cycle = history("d");
        cycle[0] = cycle[0].clone().reads("c", "");
        assert!(matches!(check_both(&cycle), Err(Violation::Cycle(_))));
    }
}
