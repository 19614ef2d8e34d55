//! Checks a history for snapshot isolation: every transaction sees one snapshot, and no update is lost.
//!
//! # How it works
//!
//! 1. Clients record their [`Transaction`]s: start and end times, reads with their timestamps, writes, and outcome.
//!    Values are unique, so a read identifies the write it saw.
//! 2. The committed writes of a key, ordered by commit timestamp, are its *versions*. Because the timestamps define
//!    the order, no search is needed.
//! 3. Each read must have found the newest committed version at or below its timestamp.
//! 4. If two transactions wrote the same key, the later transaction must have acquired the key after the earlier
//!    transaction committed.
//! 5. A transaction's snapshot must include the commit or the snapshot of each transaction that ended before it began.
//! 6. The timestamp that a commit returned must be the one at which the transaction committed.
//!
//! | anomaly | how it shows |
//! | --- | --- |
//! | dirty read | a read found a value that was never committed |
//! | non-repeatable read, long fork, lost or resurrected write | a read did not find the newest version |
//! | lost update | two transactions held a key at the same time |
//! | stale snapshot | a start timestamp is below the commit of a transaction that had already ended |
//!
//! Write skew is allowed: two transactions may read each other's keys and write their own. [`super::serializability`]
//! rules it out for the transactions that are serializable.
//!
//! The checker does not handle unknown outcomes. The caller must first look up in the stores' records how the
//! transactions of crashed clients ended.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use skerry_proto::types::Ts;

/// A transaction as its client observed it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Transaction {
    pub client: usize,
    /// When the client began the transaction, on any monotonic clock that all clients share.
    pub began: u64,
    /// When the client learned the outcome, or [`u64::MAX`] if it never did.
    pub ended: u64,
    pub start_ts: Ts,
    pub reads: Vec<Read>,
    /// The attempted writes, whether or not they were committed.
    pub writes: Vec<Write>,
    /// `None` if the transaction did not commit.
    pub commit_ts: Option<Ts>,
    /// The timestamp that the client's `commit` returned, if it succeeded.
    pub returned_ts: Option<Ts>,
    pub is_serializable: bool,
}

impl Transaction {
    /// Returns the timestamp at which a successful transaction took effect: its commit, or else its snapshot.
    fn effective_ts(&self) -> Ts {
        self.commit_ts.unwrap_or(self.start_ts)
    }
}

/// A read of one key, and the value that it returned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Read {
    pub key: Bytes,
    pub read_ts: Ts,
    pub found: Option<Bytes>,
    /// Whether the read shows only if the key exists, as a keys-only scan does.
    pub is_key_only: bool,
}

impl Read {
    /// Whether the read agrees with `value`, which is `None` for a missing key.
    pub fn matches(&self, value: Option<&Bytes>) -> bool {
        if self.is_key_only {
            self.found.is_some() == value.is_some()
        } else {
            self.found.as_ref() == value
        }
    }
}

/// A put or delete of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    pub key: Bytes,
    /// `None` for a delete.
    pub value: Option<Bytes>,
    /// The start timestamp, or the timestamp of the pessimistic lock. No other transaction may commit the key between
    /// this timestamp and the commit of this write.
    pub held_since: Ts,
}

/// Statistics of a check, so that a test can assert that it covered enough.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckStats {
    /// The number of transactions that committed.
    pub committed: usize,
    /// The number of transactions that did not commit.
    pub rolled_back: usize,
    pub reads: usize,
}

/// An anomaly that snapshot isolation forbids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Violation {
    /// A transaction's commit timestamp is not above its start timestamp.
    CommitBeforeStart(Box<Transaction>),
    /// A commit returned a timestamp other than the one at which the transaction took effect.
    WrongReturnedTs(Box<Transaction>, Ts),
    /// Two transactions committed a key at one timestamp.
    DuplicateCommitTs(Bytes, Ts),
    /// A transaction read a value that was never committed.
    DirtyRead(Box<Transaction>, Box<Read>),
    /// A transaction did not read the newest version, whose commit timestamp is given.
    WrongVersion(Box<Transaction>, Box<Read>, Option<Ts>),
    /// The first transaction committed a key while the second held it.
    LostUpdate(Bytes, Box<Transaction>, Box<Transaction>),
    /// The second transaction began after the first had ended, but with a timestamp below that of the first.
    StaleSnapshot(Box<Transaction>, Box<Transaction>),
}

/// A version of a key and the transaction that wrote it.
struct Version<'a> {
    value: &'a Option<Bytes>,
    held_since: Ts,
    writer: &'a Transaction,
}

/// The versions of a key by their commit timestamps.
type Versions<'a> = BTreeMap<Ts, Version<'a>>;

/// Checks that a history satisfies snapshot isolation. All keys are initially absent.
pub fn check(history: &[Transaction]) -> Result<CheckStats, Violation> {
    let mut stats = CheckStats::default();
    let mut versions_by_key: BTreeMap<&Bytes, Versions<'_>> = BTreeMap::new();
    for transaction in history {
        check_returned_ts(transaction)?;

        let Some(commit_ts) = transaction.commit_ts else {
            stats.rolled_back += 1;
            continue;
        };
        stats.committed += 1;
        if commit_ts <= transaction.start_ts {
            return Err(Violation::CommitBeforeStart(transaction.into()));
        }

        for Write { key, value, held_since } in &transaction.writes {
            let version = Version { value, held_since: *held_since, writer: transaction };
            if versions_by_key.entry(key).or_default().insert(commit_ts, version).is_some() {
                return Err(Violation::DuplicateCommitTs(key.clone(), commit_ts));
            }
        }
    }

    for (key, versions) in &versions_by_key {
        check_no_overlapping_writers(key, versions)?;
    }

    let no_versions = Versions::new();
    for transaction in history {
        for read in &transaction.reads {
            stats.reads += 1;
            check_read_is_newest(
                versions_by_key.get(&read.key).unwrap_or(&no_versions),
                transaction,
                read,
            )?;
        }
    }

    check_real_time_order(history)?;
    Ok(stats)
}

/// Checks that a successful commit returned its commit timestamp, or its snapshot if there was nothing to write.
fn check_returned_ts(transaction: &Transaction) -> Result<(), Violation> {
    let Some(returned_ts) = transaction.returned_ts else { return Ok(()) };
    let has_lost_writes = transaction.commit_ts.is_none() && !transaction.writes.is_empty();
    if has_lost_writes || returned_ts != transaction.effective_ts() {
        return Err(Violation::WrongReturnedTs(transaction.into(), returned_ts));
    }
    Ok(())
}

/// Checks for lost updates: each writer of a key must have acquired it after the previous writer committed.
fn check_no_overlapping_writers(key: &Bytes, versions: &Versions<'_>) -> Result<(), Violation> {
    for ((earlier_commit_ts, earlier), later) in versions.iter().zip(versions.values().skip(1)) {
        if *earlier_commit_ts > later.held_since {
            return Err(Violation::LostUpdate(
                key.clone(),
                earlier.writer.into(),
                later.writer.into(),
            ));
        }
    }
    Ok(())
}

/// Checks that a read returned the newest version at or below its timestamp.
fn check_read_is_newest(
    versions: &Versions<'_>,
    transaction: &Transaction,
    read: &Read,
) -> Result<(), Violation> {
    let newest = versions.range(..=read.read_ts).next_back();
    let value = newest.and_then(|(_, version)| version.value.as_ref());
    if read.matches(value) {
        return Ok(());
    }

    let was_committed = read.found.is_none()
        || versions.values().any(|version| read.matches(version.value.as_ref()));
    if !was_committed {
        return Err(Violation::DirtyRead(transaction.into(), Box::new(read.clone())));
    }
    let newest = newest.map(|(commit_ts, _)| *commit_ts);
    Err(Violation::WrongVersion(transaction.into(), Box::new(read.clone()), newest))
}

/// Checks that each start timestamp is at or above the timestamps of all transactions that had already ended.
fn check_real_time_order(history: &[Transaction]) -> Result<(), Violation> {
    let mut by_end: Vec<&Transaction> =
        history.iter().filter(|transaction| transaction.ended != u64::MAX).collect();
    by_end.sort_by_key(|transaction| transaction.ended);
    let mut by_start: Vec<&Transaction> = history.iter().collect();
    by_start.sort_by_key(|transaction| transaction.began);

    // Sweep in order of beginning, tracking the highest timestamp among the transactions that have ended.
    let mut ended = by_end.into_iter().peekable();
    let mut latest: Option<&Transaction> = None;
    for transaction in by_start {
        while let Some(other) = ended.next_if(|other| other.ended < transaction.began) {
            if latest.is_none_or(|latest| latest.effective_ts() < other.effective_ts()) {
                latest = Some(other);
            }
        }
        if let Some(latest) = latest
            && latest.effective_ts() > transaction.start_ts
        {
            return Err(Violation::StaleSnapshot(latest.into(), transaction.into()));
        }
    }
    Ok(())
}

impl From<&Transaction> for Box<Transaction> {
    fn from(transaction: &Transaction) -> Box<Transaction> {
        Box::new(transaction.clone())
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Violation::CommitBeforeStart(transaction) => {
                write!(
                    formatter,
                    "commit timestamp is not above the start timestamp: {transaction}"
                )
            }
            Violation::WrongReturnedTs(transaction, ts) => {
                write!(formatter, "commit returned the wrong timestamp {ts}: {transaction}")
            }
            Violation::DuplicateCommitTs(key, ts) => {
                write!(formatter, "two transactions committed {} at {ts}", format_value(Some(key)))
            }
            Violation::DirtyRead(transaction, read) => {
                write!(formatter, "dirty read: {read} was never committed\n  {transaction}")
            }
            Violation::WrongVersion(transaction, read, newest) => {
                write!(formatter, "wrong version read: {read}, expected ")?;
                match newest {
                    None => formatter.write_str("no version")?,
                    Some(ts) => write!(formatter, "the version committed at {ts}")?,
                }
                write!(formatter, "\n  {transaction}")
            }
            Violation::LostUpdate(key, first, second) => {
                write!(
                    formatter,
                    "lost update of {}\n  {first}\n  {second}",
                    format_value(Some(key))
                )
            }
            Violation::StaleSnapshot(first, second) => {
                write!(formatter, "stale snapshot\n  {first}\n  {second}")
            }
        }
    }
}

/// Formats as `client 3, 10 to 20: reads "a" at 10 -> "1"; writes "b" = "2", held since 10;`.
impl fmt::Display for Transaction {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "client {}, {} to ", self.client, self.start_ts)?;
        match self.commit_ts {
            Some(commit_ts) => write!(formatter, "{commit_ts}:")?,
            None => formatter.write_str("no commit:")?,
        }

        for read in &self.reads {
            write!(formatter, " reads {read};")?;
        }
        for Write { key, value, held_since } in &self.writes {
            let key = format_value(Some(key));
            let value = format_value(value.as_ref());
            write!(formatter, " writes {key} = {value}, held since {held_since};")?;
        }
        Ok(())
    }
}

impl fmt::Display for Read {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = format_value(Some(&self.key));
        let found = match &self.found {
            Some(_) if self.is_key_only => "some value".to_string(),
            found => format_value(found.as_ref()),
        };
        write!(formatter, "{key} at {} -> {found}", self.read_ts)
    }
}

/// Formats a key or value, shortened if it is long.
fn format_value(value: Option<&Bytes>) -> String {
    let Some(value) = value else { return "nothing".to_string() };
    let (prefix, rest) = value.split_at(value.len().min(40));
    let ellipsis = if rest.is_empty() { "" } else { "..." };
    format!("\"{}{ellipsis}\"", prefix.escape_ascii())
}

#[cfg(test)]
mod tests {
    //! Handwritten histories: those that snapshot isolation allows must pass, and each anomaly must be found.

    use super::*;
    use crate::checker::handwritten::{beginning, transaction};

    #[test]
    fn one_after_the_other_is_fine() {
        let history = [
            beginning("a", "1"),
            transaction(3, 4).reads("a", "1").writes("a", "2"),
            transaction(5, 6).reads("a", "2").writes("a", ""),
            transaction(7, 0).reads("a", "").reads("b", "").writes("a", "3"),
            transaction(8, 9).reads("a", ""),
        ];
        let checked = check(&history).expect("nothing is wrong");
        assert_eq!(checked, CheckStats { committed: 4, rolled_back: 1, reads: 5 });
    }

    #[test]
    fn an_old_snapshot_stays_as_it_was() {
        let history = [
            transaction(1, 2).writes("a", "1").writes("b", "1"),
            transaction(3, 9).reads("a", "1").reads("b", "1").reads("a", "1"),
            transaction(4, 5).writes("a", "2").writes("b", "2"),
        ];
        check(&history).expect("the reader began before the commit");
    }

    #[test]
    fn write_skew_is_allowed() {
        let history = [
            transaction(1, 2).writes("a", "1").writes("b", "1"),
            transaction(3, 5).reads("a", "1").reads("b", "1").writes("a", "2"),
            transaction(4, 6).reads("a", "1").reads("b", "1").writes("b", "2"),
        ];
        check(&history).expect("they wrote different keys");
    }

    #[test]
    fn a_transaction_that_locks_before_it_reads_may_write_a_key_changed_since_its_start() {
        let mut late = transaction(3, 9).reads("a", "2").writes("a", "3");
        late.writes[0].held_since = Ts::from(7);
        late.reads[0].read_ts = Ts::from(7);
        let history = [beginning("a", "1"), transaction(4, 5).writes("a", "2"), late.clone()];
        check(&history).expect("it held the key since 7");
        late.writes[0].held_since = Ts::from(4);
        let history = [beginning("a", "1"), transaction(4, 5).writes("a", "2"), late];
        assert!(matches!(check(&history), Err(Violation::LostUpdate(..))));
    }

    #[test]
    fn a_dirty_read_is_found() {
        let history = [
            beginning("a", "1"),
            transaction(3, 0).writes("a", "2"),
            transaction(4, 5).reads("a", "2"),
        ];
        assert!(matches!(check(&history), Err(Violation::DirtyRead(..))));
        let from_nowhere = [transaction(4, 5).reads("a", "7")];
        assert!(matches!(check(&from_nowhere), Err(Violation::DirtyRead(..))));
    }

    #[test]
    fn a_read_from_the_future_is_found() {
        let history = [transaction(3, 6).writes("a", "2"), transaction(4, 5).reads("a", "2")];
        assert!(matches!(check(&history), Err(Violation::WrongVersion(..))));
    }

    #[test]
    fn a_lost_update_is_found() {
        let history = [
            beginning("a", "1"),
            transaction(3, 5).reads("a", "1").writes("a", "2"),
            transaction(4, 6).reads("a", "1").writes("a", "3"),
        ];
        assert!(matches!(check(&history), Err(Violation::LostUpdate(..))));
    }

    #[test]
    fn a_long_fork_is_found() {
        let history = [
            transaction(3, 5).writes("a", "1"),
            transaction(4, 6).writes("b", "1"),
            transaction(7, 9).reads("a", "1").reads("b", ""),
            transaction(8, 10).reads("a", "").reads("b", "1"),
        ];
        assert!(matches!(check(&history), Err(Violation::WrongVersion(..))));
    }

    #[test]
    fn a_read_that_cannot_be_repeated_is_found() {
        let history = [
            beginning("a", "1"),
            transaction(3, 9).reads("a", "1").reads("a", "2"),
            transaction(4, 5).writes("a", "2"),
        ];
        assert!(matches!(check(&history), Err(Violation::WrongVersion(..))));
    }

    #[test]
    fn a_resurrected_write_is_found() {
        let history = [
            beginning("a", "1"),
            transaction(3, 4).reads("a", "1").writes("a", ""),
            transaction(5, 6).reads("a", "1"),
        ];
        assert!(matches!(check(&history), Err(Violation::WrongVersion(..))));
    }

    #[test]
    fn a_lost_write_is_found() {
        let history = [
            beginning("a", "1"),
            transaction(3, 4).writes("a", "2").writes("b", "2"),
            transaction(5, 6).reads("a", "2").reads("b", ""),
        ];
        assert!(matches!(check(&history), Err(Violation::WrongVersion(..))));
    }

    #[test]
    fn half_a_transaction_is_found() {
        let history = [
            transaction(1, 2).writes("a", "1").writes("b", "1"),
            transaction(3, 5).writes("a", "2").writes("b", "2"),
            transaction(6, 7).reads("a", "2").reads("b", "1"),
        ];
        assert!(matches!(check(&history), Err(Violation::WrongVersion(..))));
    }

    #[test]
    fn a_snapshot_older_than_an_ended_commit_is_found() {
        let mut commit_above = transaction(3, 9).writes("a", "1");
        commit_above.ended = 4;
        let history = [commit_above, transaction(5, 6)];
        assert!(matches!(check(&history), Err(Violation::StaleSnapshot(..))));
    }

    #[test]
    fn a_snapshot_older_than_that_of_an_ended_reader_is_found() {
        let reader = Transaction { began: 3, ended: 4, ..transaction(9, 0) };
        assert!(matches!(check(&[reader, transaction(5, 6)]), Err(Violation::StaleSnapshot(..))));
    }

    #[test]
    fn a_keys_only_read_must_be_right_about_existence() {
        let history = |exists| [beginning("a", "1"), transaction(3, 4).lists("a", exists)];
        check(&history(true)).expect("the key exists");
        assert!(matches!(check(&history(false)), Err(Violation::WrongVersion(..))));
    }

    #[test]
    fn a_commit_must_return_its_true_timestamp() {
        let returning = |ts: u64, transaction| {
            check(&[Transaction { returned_ts: Some(Ts::from(ts)), ..transaction }])
        };
        returning(5, transaction(3, 5).writes("a", "1")).expect("it committed at 5");
        returning(3, transaction(3, 0).reads("a", "")).expect("it only read, at 3");

        let wrong = [
            returning(6, transaction(3, 5).writes("a", "1")),
            returning(3, transaction(3, 5).writes("a", "1")),
            returning(3, transaction(3, 0).writes("a", "1")),
            returning(4, transaction(3, 0).reads("a", "")),
        ];
        for result in wrong {
            assert!(matches!(result, Err(Violation::WrongReturnedTs(..))), "{result:?}");
        }
    }

    #[test]
    fn impossible_timestamps_are_found() {
        let before = [transaction(5, 4).writes("a", "1")];
        assert!(matches!(check(&before), Err(Violation::CommitBeforeStart(_))));
        let twice = [transaction(3, 5).writes("a", "1"), transaction(4, 5).writes("a", "2")];
        assert!(matches!(check(&twice), Err(Violation::DuplicateCommitTs(..))));
    }

    #[test]
    fn a_violation_is_explained() {
        let history = [
            beginning("a", "1"),
            transaction(3, 5).reads("a", "1").writes("a", "2"),
            transaction(4, 6).reads("a", "1").writes("a", "3"),
        ];
        let explanation = check(&history).expect_err("an update is lost").to_string();
        assert!(explanation.starts_with("lost update of \"a\""), "{explanation}");
        assert!(explanation.contains("writes \"a\" = \"3\""), "{explanation}");
    }
}
