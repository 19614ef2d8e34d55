//! The workload of a run with serializable transactions: random programs over a few contended keys.
//!
//! A *program* takes a few random steps (`Step`), writes, and commits. Most programs are serializable; the others, and
//! the usual [workloads](super::workloads) with their dialects, write the same keys under snapshot isolation.
//!
//! * The keys come in groups that begin with the same letter, and mostly share a region. Some programs only get and put
//!   the keys of one group, so that a one-phase prewrite can check their reads.
//! * Some programs continue from the snapshot of an earlier transaction, as the HTTP server does.
//! * Some wait for the next *beat* before they commit. Commits then overlap with no read between them, which is when
//!   stores choose equal timestamps, and when only the commits themselves raise `max_ts`.

use std::time::Duration;

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_client::{ErrorKind, Isolation, Options, Result, Scan};
use skerry_client_core::TransactionExt as _;
use skerry_proto::types::Ts;

use super::client::{App, Txn};
use super::dialect::Dialect;
use super::workloads::{WorkloadProfile, choose_commit_mode};
use crate::checker::isolation::Read;
use crate::trace::{MILLISECOND, Moment};

/// The first letters of the groups of keys. No key of another workload or of the hostile client lies between them.
const GROUPS: [char; 3] = ['a', 'b', 'c'];
/// The ends of scans that go beyond those keys. Some include keys of other workloads and of the hostile client.
const OUTER_ENDS: [&str; 3] = ["d", "m", ""];

/// The interval between two beats.
const BEAT_INTERVAL: Moment = 150 * MILLISECOND;

/// The percentage of programs with snapshot isolation.
const SNAPSHOT_PERCENT: u64 = 15;
/// The percentage of programs that continue from an earlier snapshot.
const CONTINUATION_PERCENT: u64 = 12;
/// The percentage of programs that end without a write of their own, although a step may have written.
const READ_ONLY_PERCENT: u64 = 15;

/// A transaction with this many reads takes so long to validate that readers must not push it.
const MANY_KEYS: usize = 300;

/// The keys of a run's programs, and how often they take each form.
#[derive(Clone, Debug)]
pub(super) struct Mix {
    /// The keys that programs write, in ascending order.
    pub(super) keys: Vec<Bytes>,
    keys_per_group: usize,
    /// The percentage of transactions that are programs.
    pub(super) program_percent: u64,
    /// The percentage of programs that only get and put the keys of one group.
    local_percent: u64,
    /// The percentage of programs that commit on a beat.
    beat_percent: u64,
}

impl Mix {
    pub(super) fn draw(seed: u64) -> Mix {
        let mut rng = Rng::for_purpose(seed, "serializable");
        let keys_per_group = rng.between(3, 6) as usize;
        let mut keys = Vec::new();
        for letter in GROUPS {
            keys.extend(
                (0..keys_per_group).map(|number| Bytes::from(format!("{letter}/k{number}"))),
            );
        }

        let mut choose = |percents: &[u64]| rng.choose(percents).expect("the list is not empty");
        Mix {
            keys,
            keys_per_group,
            program_percent: choose(&[60, 90, 100]),
            local_percent: choose(&[15, 50, 90]),
            beat_percent: choose(&[0, 50, 100]),
        }
    }
}

/// One step of a program.
#[derive(Clone, Copy, Debug)]
enum Step {
    Get,
    /// Gets a few keys at once, from all of the run's keys.
    GetMany,
    /// Gets [`MANY_KEYS`] keys that never exist.
    GetMissing,
    Lock,
    /// Reads a stream to its end or abandons it, and may write and lock meanwhile.
    Scan,
    /// Puts or deletes a key.
    Write,
    DeleteRange,
    Pause,
}

impl Step {
    fn draw(rng: &mut Rng, is_local: bool) -> Step {
        match rng.below(100) {
            0..25 => Step::Get,
            25..35 => Step::Lock,
            35..45 => Step::Write,
            45..52 => Step::Pause,
            _ if is_local => Step::Get,
            52..62 => Step::GetMany,
            62 => Step::GetMissing,
            63..68 => Step::DeleteRange,
            _ => Step::Scan,
        }
    }
}

/// What a finished transaction has read, for another one to continue from.
struct EarlierReads {
    snapshot: Ts,
    keys: Vec<Vec<u8>>,
    ranges: Vec<Scan>,
    /// The results, key by key.
    results: Vec<Read>,
}

/// A running program.
struct Program<'a> {
    app: &'a mut App,
    profile: &'a WorkloadProfile,
    /// The keys that it chooses from, in ascending order.
    keys: &'a [Bytes],
    /// Whether those are the keys of one group, which it does not scan.
    is_local: bool,
}

/// Runs one random program. Its outcome is in the history.
pub(super) async fn run_program(app: &mut App, profile: &WorkloadProfile, mix: &Mix) {
    let is_local = app.rng.percent(mix.local_percent);
    let keys = if is_local {
        let first = app.rng.index(GROUPS.len()) * mix.keys_per_group;
        &mix.keys[first..first + mix.keys_per_group]
    } else {
        &mix.keys
    };
    let _ = Program { app, profile, keys, is_local }.run(mix).await;
}

/// Scans all keys and writes one of them. Once faults have ended, this must commit, also if stores verify what clients
/// claim about locks because some clients are limited.
pub(super) async fn write_inside_scan(app: &mut App, profile: &WorkloadProfile) -> Result<()> {
    let dialect = Dialect { keeps_timestamps: true, ..Dialect::default() };
    let mut txn = app.begin(Options::default(), dialect).await?;

    let work_result = txn.scan(&profile.keys(), false).await;
    txn.put(&profile.lists[0], app.unique_value(""));
    app.commit(txn, work_result).await
}

impl Program<'_> {
    async fn run(&mut self, mix: &Mix) -> Result<()> {
        let mut isolation = Isolation::Serializable;
        let mut earlier = None;
        if self.app.rng.percent(CONTINUATION_PERCENT) {
            earlier = Some(self.read_in_earlier_transaction().await?);
        } else if self.app.rng.percent(SNAPSHOT_PERCENT) {
            isolation = Isolation::Snapshot;
        }

        let mut txn = self.begin(isolation).await?;
        let work_result = self.work(&mut txn, earlier).await;

        if work_result.is_ok() && self.app.rng.percent(mix.beat_percent) {
            let now = self.app.link.shared.time.get();
            self.app.link.outbox.sleep(BEAT_INTERVAL - now % BEAT_INTERVAL).await;
        }
        self.app.commit(txn, work_result).await
    }

    /// Begins a transaction with random options.
    async fn begin(&mut self, isolation: Isolation) -> Result<Txn> {
        let App { rng, link, .. } = &mut *self.app;
        let mut options = Options::default()
            .with_isolation(isolation)
            .with_commit(choose_commit_mode(rng, self.profile, link))
            .with_causal_consistency(rng.percent(15))
            .with_nearest_reads(rng.percent(15))
            .with_timeout(Duration::from_secs(5));
        if rng.percent(15) {
            // Short timeouts make the client give up while its requests are still on their way.
            options.timeout = Duration::from_millis(rng.between(100, 800));
            options.attempt_timeout = Duration::from_millis(rng.between(50, 1_000));
        }

        // Short TTLs let others roll a transaction back while it validates, and clear the locks of a crash sooner.
        let ttl_ms = rng.percent(75).then(|| rng.between(30, 1_000));
        let dialect = Dialect { keeps_timestamps: true, ttl_ms, ..Dialect::default() };

        let txn = self.app.begin(options, dialect).await?;
        let start_ts = txn.start_ts();
        self.app.link.trace(|| format!("{start_ts} begins: {isolation:?}, {:?}", options.commit));
        Ok(txn)
    }

    /// Takes the steps of the program, and buffers its writes.
    async fn work(&mut self, txn: &mut Txn, earlier: Option<EarlierReads>) -> Result<()> {
        if let Some(earlier) = earlier {
            continue_from(txn, earlier).await?;
        }

        for _ in 0..self.app.rng.between(1, 3) {
            let step = Step::draw(&mut self.app.rng, self.is_local);
            self.take_step(txn, step).await?;
        }

        if !self.app.rng.percent(READ_ONLY_PERCENT) {
            for key in self.app.pick_keys(self.keys, 2) {
                self.write(txn, &key);
            }
        }
        Ok(())
    }

    async fn take_step(&mut self, txn: &mut Txn, step: Step) -> Result<()> {
        let key = self.random_key();
        match step {
            Step::Get => {
                txn.get(&key).await?;
            }
            Step::Lock => self.lock(txn, &key).await?,
            Step::GetMany => txn.get_many(&self.app.pick_keys(&self.profile.keys(), 4)).await?,
            Step::GetMissing => {
                let missing = (0..MANY_KEYS).map(|number| format!("c/m{number}"));
                txn.inner.get_many(missing).await?;
            }
            Step::Scan => self.scan(txn).await?,
            Step::Write => self.write(txn, &key),
            Step::DeleteRange => {
                txn.delete_range(self.inner_range(), &self.profile.keys()).await?;
                txn.link.count("txn: range deleted");
            }
            Step::Pause => self.app.sleep_up_to(100 * MILLISECOND).await,
        }
        Ok(())
    }

    /// Reads a random stream. The program may abandon it, and may write and lock keys meanwhile.
    async fn scan(&mut self, txn: &mut Txn) -> Result<()> {
        let range = self.random_range();
        let rng = &mut self.app.rng;
        let limit = rng.percent(40).then(|| rng.between(1, 3) as usize);
        let scan = range.with_limit(limit).with_reverse(rng.percent(40));
        let interleaves = rng.percent(35);

        let mut stream = txn.stream(scan, &self.profile.keys());
        while stream.next(txn).await?.is_some() {
            match self.app.rng.below(100) {
                0..12 => {
                    txn.link.count("txn: stream abandoned");
                    break;
                }
                12..50 if interleaves => {
                    let key = self.random_key();
                    self.write(txn, &key);
                    txn.link.count("txn: write during a stream");
                }
                50..80 if interleaves => {
                    if let Some(key) = stream.key_ahead().filter(|key| self.keys.contains(key)) {
                        self.app.sleep_up_to(100 * MILLISECOND).await;
                        self.lock(txn, &key).await?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Locks a key, or only reads it in a run without pessimistic locks.
    async fn lock(&self, txn: &mut Txn, key: &Bytes) -> Result<()> {
        if self.profile.count_if_enabled(&self.app.link, "workload: pessimistic locking") {
            txn.lock(key).await?;
        } else {
            txn.get(key).await?;
        }
        Ok(())
    }

    /// Reads some keys, and possibly a range, in a transaction that writes nothing. Then lets some time pass.
    async fn read_in_earlier_transaction(&mut self) -> Result<EarlierReads> {
        let keys = self.app.pick_keys(self.keys, 2);
        let ranges = if self.is_local { Vec::new() } else { vec![self.random_range()] };

        let txn = self.begin(Isolation::Serializable).await?;
        let read_all = async {
            txn.get_many(&keys).await?;
            for range in &ranges {
                let mut stream = txn.stream(range.clone(), &self.profile.keys());
                while stream.next(&txn).await?.is_some() {}
            }
            Ok(())
        };
        let work_result = read_all.await;

        let keys = keys.iter().map(|key| key.to_vec()).collect();
        let earlier = EarlierReads { snapshot: txn.start_ts(), keys, ranges, results: txn.reads() };
        self.app.commit(txn, work_result).await?;
        self.app.sleep_up_to(50 * MILLISECOND).await;
        Ok(earlier)
    }

    /// Puts or deletes a key. Deletions are frequent, so that many keys are missing at any time.
    fn write(&mut self, txn: &mut Txn, key: &Bytes) {
        if self.app.rng.percent(30) {
            txn.delete(key);
        } else {
            txn.put(key, self.app.unique_value(""));
        }
    }

    fn random_key(&mut self) -> Bytes {
        self.keys[self.app.rng.index(self.keys.len())].clone()
    }

    /// Returns a range of one to five of the program's keys, which has no other key.
    fn inner_range(&mut self) -> Scan {
        let first = self.app.rng.index(self.keys.len());
        let last = (first + self.app.rng.index(5)).min(self.keys.len() - 1);
        Scan::from(&self.keys[first]..=&self.keys[last])
    }

    /// Returns a range to read, with or without its values. Some reach beyond the program's keys.
    fn random_range(&mut self) -> Scan {
        let mut range = self.inner_range();
        let rng = &mut self.app.rng;
        if rng.percent(15) {
            range.start.clear();
        }
        if rng.percent(15) {
            range.end = OUTER_ENDS[rng.index(OUTER_ENDS.len())].into();
        }
        range.with_keys_only(rng.percent(25))
    }
}

/// Adopts the reads of an earlier transaction. From then on they count as reads of `txn`, from its own snapshot.
async fn continue_from(txn: &mut Txn, earlier: EarlierReads) -> Result<()> {
    let EarlierReads { snapshot, keys, ranges, results } = earlier;
    let result = txn.inner.continue_from(snapshot, &keys, &ranges).await;
    if result.as_ref().is_err_and(|error| error.kind() == ErrorKind::ReadConflict) {
        txn.link.count("txn: earlier snapshot outdated");
    }
    result?;

    txn.link.count("txn: continued from an earlier snapshot");
    for read in results {
        txn.record(Read { read_ts: txn.start_ts(), ..read });
    }
    Ok(())
}
