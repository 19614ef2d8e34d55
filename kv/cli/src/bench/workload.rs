//! Workloads: the mix from which each client draws its next operation.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::ValueEnum;

use super::keys::{Distribution, KeyChooser, Rng};

/// A mix of operations. The `Ycsb` variants follow YCSB's core workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Overwrite keys
    Put,
    /// Read keys
    Get,
    /// Read ranges of keys
    Scan,
    /// Reads and overwrites, in the ratio set by --reads
    Mixed,
    /// 50% reads, 50% overwrites, zipfian
    YcsbA,
    /// 95% reads, 5% overwrites, zipfian
    YcsbB,
    /// Reads only, zipfian
    YcsbC,
    /// 95% reads of the latest keys, 5% inserts
    YcsbD,
    /// 95% scans, 5% inserts, zipfian
    YcsbE,
    /// 50% reads, 50% read-modify-writes, zipfian
    YcsbF,
    /// Transactions that write two keys of one region, in one phase
    TxnOneRegion,
    /// Transactions that write two keys of two regions, with async commit
    TxnTwoRegions,
    /// Four raw puts that imitate a two-phase transaction, as a lower bound on its cost
    FourPuts,
    /// Transactions that move money between accounts; 1% check that the total is unchanged
    Bank,
}

/// One unit of work, whose latency is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Get,
    /// Overwrites a key of the data set.
    Put,
    /// Adds a new key to the data set.
    Insert,
    Scan,
    ReadModifyWrite,
    /// A transaction that writes the key and its neighbour.
    TxnOneRegion,
    /// A transaction that writes the key and one in another region.
    TxnTwoRegions,
    /// Raw puts that imitate the two prewrites and two commits of a two-region transaction.
    FourPuts,
    /// Moves money between two accounts.
    Transfer,
    /// Checks the sum of all accounts.
    Audit,
}

/// A random choice between two operations.
#[derive(Debug)]
struct Mix {
    /// How often `first` is chosen. The remaining operations are `second`.
    first_percent: u64,
    first: Operation,
    second: Operation,
}

impl Mix {
    fn new(first_percent: u64, first: Operation, second: Operation) -> Mix {
        Mix { first_percent, first, second }
    }

    fn only(operation: Operation) -> Mix {
        Mix::new(100, operation, operation)
    }

    fn choose(&self, rng: &mut Rng) -> Operation {
        if rng.percent(self.first_percent) { self.first } else { self.second }
    }
}

impl Workload {
    /// The workload's name on the command line.
    pub fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_string())
    }

    /// Whether keys must be loaded first.
    pub(super) fn needs_preload(self) -> bool {
        self != Workload::Put && !self.is_transactional()
    }

    /// Whether the workload runs transactions, or imitates them.
    pub(super) fn is_transactional(self) -> bool {
        self.spans_regions() || matches!(self, Workload::TxnOneRegion | Workload::Bank)
    }

    /// Whether each operation needs keys of two regions.
    pub(super) fn spans_regions(self) -> bool {
        matches!(self, Workload::TxnTwoRegions | Workload::FourPuts)
    }

    fn has_scans(self) -> bool {
        matches!(self, Workload::Scan | Workload::YcsbE)
    }

    /// Whether `--batch-size` applies. Scans and transactions choose their own keys.
    pub(super) fn supports_batches(self) -> bool {
        !self.has_scans() && !self.is_transactional()
    }

    /// Pairs written per operation, without batches; 0 if not every operation writes.
    pub(super) fn writes_per_operation(self) -> u64 {
        match self {
            Workload::Put => 1,
            Workload::TxnOneRegion | Workload::TxnTwoRegions => 2,
            Workload::FourPuts => 4,
            _ => 0,
        }
    }

    fn mix(self, read_percent: u64) -> Mix {
        match self {
            Workload::Put => Mix::only(Operation::Put),
            Workload::Get | Workload::YcsbC => Mix::only(Operation::Get),
            Workload::Scan => Mix::only(Operation::Scan),
            Workload::Mixed => Mix::new(read_percent, Operation::Get, Operation::Put),
            Workload::YcsbA => Mix::new(50, Operation::Get, Operation::Put),
            Workload::YcsbB => Mix::new(95, Operation::Get, Operation::Put),
            Workload::YcsbD => Mix::new(95, Operation::Get, Operation::Insert),
            Workload::YcsbE => Mix::new(95, Operation::Scan, Operation::Insert),
            Workload::YcsbF => Mix::new(50, Operation::Get, Operation::ReadModifyWrite),
            Workload::TxnOneRegion => Mix::only(Operation::TxnOneRegion),
            Workload::TxnTwoRegions => Mix::only(Operation::TxnTwoRegions),
            Workload::FourPuts => Mix::only(Operation::FourPuts),
            Workload::Bank => Mix::new(99, Operation::Transfer, Operation::Audit),
        }
    }

    /// The workload's default distribution, if it has one.
    fn distribution(self) -> Option<Distribution> {
        match self {
            Workload::YcsbD => Some(Distribution::Latest),
            Workload::YcsbA | Workload::YcsbB | Workload::YcsbC => Some(Distribution::Zipfian),
            Workload::YcsbE | Workload::YcsbF => Some(Distribution::Zipfian),
            _ => None,
        }
    }
}

/// Generates operations. Shared by all clients of a run.
#[derive(Debug)]
pub(super) struct OperationGenerator {
    mix: Mix,
    chooser: KeyChooser,
    /// The current key count.
    keys: AtomicU64,
}

impl OperationGenerator {
    /// Creates a generator for a data set of `keys` keys. `distribution` overrides the workload's default.
    pub(super) fn new(
        workload: Workload,
        keys: u64,
        read_percent: u64,
        distribution: Option<Distribution>,
    ) -> OperationGenerator {
        let distribution =
            distribution.or(workload.distribution()).unwrap_or(Distribution::Uniform);
        OperationGenerator {
            mix: workload.mix(read_percent),
            chooser: KeyChooser::new(distribution, keys),
            keys: AtomicU64::new(keys),
        }
    }

    /// Returns the next operation and its key number.
    pub(super) fn next(&self, rng: &mut Rng) -> (Operation, u64) {
        let operation = self.mix.choose(rng);
        (operation, self.key(operation, rng))
    }

    /// Returns a key number for `operation`: a new one for an insert, otherwise an existing one.
    fn key(&self, operation: Operation, rng: &mut Rng) -> u64 {
        match operation {
            // The key is counted before it is written, so a read may miss it. That is not an error.
            Operation::Insert => self.keys.fetch_add(1, Ordering::Relaxed),
            _ => self.chooser.choose(rng, self.keys.load(Ordering::Relaxed)),
        }
    }

    /// Returns `count` distinct key numbers, including `first`.
    pub(super) fn batch_keys(
        &self,
        operation: Operation,
        first: u64,
        count: usize,
        rng: &mut Rng,
    ) -> Vec<u64> {
        let key_count = self.keys.load(Ordering::Relaxed);
        let mut keys = BTreeSet::from([first]);
        while keys.len() < count {
            let mut key = self.key(operation, rng);
            // If a hot key is drawn twice, take the next number, which hashes to an unrelated key.
            while !keys.insert(key) {
                key = (key + 1) % key_count;
            }
        }
        keys.into_iter().collect()
    }
}

/// Maximum pairs per request while loading.
const LOAD_BATCH_MAX: u64 = 256;
/// Maximum keys per request. etcd is configured to accept as many.
pub const BATCH_SIZE_MAX: u64 = 1_024;
/// Maximum key and value bytes per batch request: below the limit of every measured system.
pub(super) const REQUEST_BYTES_MAX: u64 = 1 << 20;

/// Parameters of a run, common to all workloads.
#[derive(Clone, Debug)]
pub struct RunParams {
    pub clients: usize,
    /// Keys per operation, for workloads that support batches.
    pub batch_size: usize,
    /// The initial number of keys in the data set.
    pub keys: u64,
    pub key_size: usize,
    pub value_size: usize,
    /// Overrides the workload's default distribution.
    pub distribution: Option<Distribution>,
    /// The share of reads in [`Workload::Mixed`].
    pub read_percent: u64,
    pub scan_length: u32,
    /// How long clients run before the measurement starts.
    pub warm_up: Duration,
    pub duration: Duration,
    /// If set, the workload ends after this many operations.
    pub operations: Option<u64>,
    /// If set, the fixed number of operations per second across all clients.
    pub rate: Option<u64>,
    pub seed: u64,
    /// Suppresses progress output.
    pub is_quiet: bool,
}

impl RunParams {
    /// Bytes of a key and its value.
    pub fn pair_bytes(&self) -> u64 {
        (self.key_size + self.value_size) as u64
    }

    /// Pairs per request while loading.
    pub(super) fn load_batch(&self) -> u64 {
        (REQUEST_BYTES_MAX / self.pair_bytes()).clamp(1, LOAD_BATCH_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn share(workload: Workload, operation: Operation) -> f64 {
        let generator = OperationGenerator::new(workload, 1_000, 80, None);
        let mut rng = Rng::new(1);
        let hits = (0..10_000).filter(|_| generator.next(&mut rng).0 == operation).count();
        hits as f64 / 10_000.0
    }

    #[test]
    fn a_workload_mixes_operations_in_its_stated_proportions() {
        for (workload, operation, part) in [
            (Workload::Put, Operation::Put, 1.0),
            (Workload::Mixed, Operation::Get, 0.8),
            (Workload::YcsbA, Operation::Put, 0.5),
            (Workload::YcsbB, Operation::Put, 0.05),
            (Workload::YcsbC, Operation::Get, 1.0),
            (Workload::YcsbD, Operation::Insert, 0.05),
            (Workload::YcsbE, Operation::Scan, 0.95),
            (Workload::YcsbF, Operation::ReadModifyWrite, 0.5),
            (Workload::Bank, Operation::Audit, 0.01),
        ] {
            let actual = share(workload, operation);
            assert!((actual - part).abs() < 0.02, "{workload:?}: {actual}");
        }
    }

    /// Draws 10,000 operations over 1,000 keys. Returns the hottest key's count and its number.
    fn hottest_key(workload: Workload, distribution: Option<Distribution>) -> (usize, u64) {
        let generator = OperationGenerator::new(workload, 1_000, 50, distribution);
        let mut rng = Rng::new(3);
        let mut counts = std::collections::BTreeMap::<u64, usize>::new();
        for _ in 0..10_000 {
            *counts.entry(generator.next(&mut rng).1).or_default() += 1;
        }
        let most = counts.into_iter().max_by_key(|(_, count)| *count).expect("there are keys");
        (most.1, most.0)
    }

    #[test]
    fn a_workload_takes_the_keys_that_belong_to_it_or_those_that_were_asked_for() {
        for workload in [Workload::Put, Workload::Get, Workload::Scan, Workload::Mixed] {
            assert!(hottest_key(workload, None).0 < 50, "{workload:?} is uniform");
            assert!(hottest_key(workload, Some(Distribution::Zipfian)).0 > 1_000, "{workload:?}");
        }
        for workload in [Workload::YcsbA, Workload::YcsbB, Workload::YcsbC, Workload::YcsbE] {
            assert!(hottest_key(workload, None).0 > 1_000, "{workload:?} has favourites");
            assert!(hottest_key(workload, Some(Distribution::Uniform)).0 < 50, "{workload:?}");
        }
        let newest = hottest_key(Workload::Get, Some(Distribution::Latest));
        assert_eq!(newest.1, 999, "the newest is read most");
    }

    #[test]
    fn the_keys_of_one_operation_are_distinct_even_if_it_needs_all_keys() {
        for workload in [Workload::Get, Workload::YcsbA, Workload::YcsbD] {
            let generator = OperationGenerator::new(workload, 10, 50, None);
            let mut rng = Rng::new(1);
            let mut keys = generator.batch_keys(Operation::Get, 7, 10, &mut rng);
            keys.sort_unstable();
            assert_eq!(keys, (0..10).collect::<Vec<_>>(), "{workload:?}");
        }
        let generator = OperationGenerator::new(Workload::YcsbD, 10, 0, None);
        let mut rng = Rng::new(1);
        let first = generator.key(Operation::Insert, &mut rng);
        let keys = generator.batch_keys(Operation::Insert, first, 3, &mut rng);
        assert_eq!(keys, [10, 11, 12], "inserts take keys that were never there");
    }

    #[test]
    fn an_insert_takes_a_key_that_was_never_there() {
        let generator = OperationGenerator::new(Workload::YcsbD, 10, 0, None);
        let mut rng = Rng::new(1);
        let next = (0..1_000).map(|_| generator.next(&mut rng));
        let inserted: Vec<u64> = next
            .filter(|(operation, _)| *operation == Operation::Insert)
            .map(|(_, key)| key)
            .collect();
        assert!(inserted.len() > 20);
        assert!(inserted.iter().zip(10..).all(|(key, expected)| *key == expected), "{inserted:?}");
    }
}
