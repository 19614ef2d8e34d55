//! The workloads (*scenarios*) of the soak test, and their checks.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::splitmix64;
use skerry_tests::wait::{Stopwatch, sleep_for_async, until_async};
use tikv_client::{
    CheckLevel, Config, Key, KvPair, ProtoLockInfo, RawClient, Snapshot, Transaction,
    TransactionClient, TransactionOptions,
};
use tokio::task::JoinHandle;

/// Accounts of the bank, which lie in many regions.
const ACCOUNTS: u64 = 60;
/// The initial balance of each account.
const BALANCE: u64 = 100;
/// Keys of the large transaction.
const LARGE: u64 = 1_000;
/// Concurrent transfer clients.
const BANKERS: u64 = 3;
/// Each scenario must get something done in this time when the storm is over.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A request that takes longer has failed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How often something was done.
#[derive(Default)]
struct Counts {
    transfers: AtomicU64,
    audits: AtomicU64,
    large: AtomicU64,
    large_reads: AtomicU64,
    steps: AtomicU64,
    raw: AtomicU64,
    failures: AtomicU64,
    /// The last failure of each scenario.
    last_errors: Mutex<BTreeMap<&'static str, String>>,
}

impl Counts {
    /// Notes that a call of this scenario failed.
    fn record_failure(&self, scenario: &'static str, error: &tikv_client::Error) {
        self.failures.fetch_add(1, Ordering::Relaxed);
        let mut last_errors = self.last_errors.lock();
        last_errors.insert(scenario, error.to_string());
    }
}

/// All scenarios of a round.
pub(super) struct Scenarios {
    client: Arc<TransactionClient>,
    counts: Arc<Counts>,
    over: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
    counter: JoinHandle<(u64, u64)>,
}

/// The final counts.
pub(super) struct FinalCounts(Arc<Counts>);

impl fmt::Display for FinalCounts {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let counts = &self.0;

        write!(
            formatter,
            "{} transfers, {} audits, {} large transactions of {LARGE} keys, {} reads of all of them both ways, \
             {} counted steps, {} raw calls, {} calls failed and were made again",
            read(&counts.transfers),
            read(&counts.audits),
            read(&counts.large),
            read(&counts.large_reads),
            read(&counts.steps),
            read(&counts.raw),
            read(&counts.failures),
        )
    }
}

/// The state that every scenario shares.
#[derive(Clone)]
struct Teller {
    client: Arc<TransactionClient>,
    counts: Arc<Counts>,
    over: Arc<AtomicBool>,
}

impl Scenarios {
    /// Opens the bank and starts all scenarios.
    pub(super) async fn begin(scheduler: SocketAddr) -> Scenarios {
        let endpoints = || vec![scheduler.to_string()];
        let config = || Config::default().with_timeout(REQUEST_TIMEOUT);
        let client = TransactionClient::new_with_config(endpoints(), config()).await;
        let client = Arc::new(client.expect("a ready cluster is found"));
        let raw = RawClient::new_with_config(endpoints(), config()).await;
        let raw = raw.expect("a ready cluster is found");

        let teller =
            Teller { client: Arc::clone(&client), counts: Arc::default(), over: Arc::default() };
        until_async("the bank is open", async || {
            teller.change("opening", |txn| Box::pin(open_bank(txn))).await.ok()
        })
        .await;

        let mut tasks = Vec::new();
        for banker in 0..BANKERS {
            tasks.push(tokio::spawn(teller.clone().bank(banker)));
        }
        tasks.push(tokio::spawn(teller.clone().audit()));
        tasks.push(tokio::spawn(teller.clone().write_large()));
        tasks.push(tokio::spawn(teller.clone().read_large()));
        tasks.push(tokio::spawn(teller.clone().put_raw(raw)));
        let counter = tokio::spawn(teller.clone().count());

        let Teller { counts, over, .. } = teller;
        Scenarios { client, counts, over, tasks, counter }
    }

    /// Waits until every scenario has made further progress.
    pub(super) async fn get_on(&self) {
        let counts = &self.counts;

        let all = || {
            let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
            [
                ("bank", read(&counts.transfers)),
                ("audit", read(&counts.audits)),
                ("large writes", read(&counts.large)),
                ("large reads", read(&counts.large_reads)),
                ("counter", read(&counts.steps)),
                ("raw", read(&counts.raw)),
            ]
        };

        let before = all();
        let watch = Stopwatch::start();
        loop {
            let still = before.into_iter().zip(all()).filter(|(then, now)| then == now);
            let still: Vec<&str> = still.map(|((scenario, _), _)| scenario).collect();

            if still.is_empty() {
                return;
            }

            if watch.elapsed() > TIMEOUT {
                let last_errors = &counts.last_errors;
                let locks = self.locks().await;
                panic!("{still:?} made no progress: {last_errors:#?}; locks now: {locks:#?}");
            }

            sleep_for_async(Duration::from_millis(50)).await;
        }
    }

    /// Describes the current locks: key, owner and TTL.
    async fn locks(&self) -> Vec<String> {
        let Ok(now) = self.client.current_timestamp().await else { return Vec::new() };
        let found = self.client.scan_locks(&now, account(0)..large(LARGE), 100_000).await;

        let describe = |lock: ProtoLockInfo| {
            format!(
                "{} of the transaction that began at {} ({} ms before), life {} ms, primary {}, type {}, async {}",
                String::from_utf8_lossy(&lock.key),
                lock.lock_version,
                now.physical - (lock.lock_version >> 18) as i64,
                lock.lock_ttl,
                String::from_utf8_lossy(&lock.primary_lock),
                lock.lock_type,
                lock.use_async_commit
            )
        };

        found.unwrap_or_default().into_iter().map(describe).take(20).collect()
    }

    /// Ends all scenarios, and checks what remains.
    pub(super) async fn end(self) -> FinalCounts {
        self.over.store(true, Ordering::SeqCst);
        for task in self.tasks {
            task.await.expect("no scenario panics");
        }

        let (done, unknown) = self.counter.await.expect("no scenario panics");
        let found = until_async("the counter is read", async || {
            let mut now = snapshot(&self.client).await?;
            now.get(Key::from("counter".to_string())).await.ok()
        })
        .await;

        let found = number(&found.unwrap_or_default());
        let may_be = done..=done + unknown;
        assert!(may_be.contains(&found), "the counter is {found}, which is not in {may_be:?}");

        FinalCounts(self.counts)
    }
}

/// The body of a transaction.
type Work<'a> = std::pin::Pin<Box<dyn Future<Output = tikv_client::Result<()>> + Send + 'a>>;

impl Teller {
    fn should_continue(&self) -> bool {
        !self.over.load(Ordering::SeqCst)
    }

    /// Runs `work` and commits, without retrying. After a commit error the outcome is unknown.
    async fn change(
        &self,
        scenario: &'static str,
        work: impl for<'a> FnOnce(&'a mut Transaction) -> Work<'a>,
    ) -> tikv_client::Result<()> {
        self.change_as(scenario, TransactionOptions::new_optimistic(), work).await
    }

    async fn change_as(
        &self,
        scenario: &'static str,
        options: TransactionOptions,
        work: impl for<'a> FnOnce(&'a mut Transaction) -> Work<'a>,
    ) -> tikv_client::Result<()> {
        let options = options.drop_check(CheckLevel::None);
        let mut txn = self.client.begin_with_options(options).await?;

        let worked = work(&mut txn).await;
        let is_committing = worked.is_ok();
        let done = match worked {
            Ok(()) => txn.commit().await.map(|_| ()),
            failed => failed,
        };

        // Roll back, so that others need not wait for the locks to expire. Not after a commit of unknown outcome,
        // though: that could undo half of it.
        if done.as_ref().is_err_and(|error| !is_committing || is_refusal(error)) {
            let _ = txn.rollback().await;
        }

        if let Err(error) = &done {
            self.counts.record_failure(scenario, error);
        }
        done
    }

    /// Transfers money, using each kind of transaction in turn.
    async fn bank(self, banker: u64) {
        let ways = [
            TransactionOptions::new_optimistic(),
            TransactionOptions::new_pessimistic(),
            TransactionOptions::new_optimistic().use_async_commit(),
            TransactionOptions::new_optimistic().try_one_pc(),
        ];

        let mut draw = splitmix64(banker);
        for way in ways.into_iter().cycle() {
            if !self.should_continue() {
                return;
            }

            draw = splitmix64(draw);
            let from = draw % ACCOUNTS;
            let to = (draw >> 32) % ACCOUNTS;

            let moved = self.change_as("bank", way, |txn| Box::pin(transfer(txn, from, to))).await;
            self.counts.transfers.fetch_add(u64::from(moved.is_ok()), Ordering::Relaxed);
        }
    }

    /// Every snapshot has the same sum.
    async fn audit(self) {
        while self.should_continue() {
            let Some(mut now) = snapshot(&self.client).await else { continue };
            let range = account(0)..account(ACCOUNTS);

            let found = match now.scan(range, 1_000).await {
                Ok(found) => found,
                Err(error) => {
                    self.counts.record_failure("audit", &error);
                    continue;
                }
            };

            let found: Vec<KvPair> = found.collect();
            let sum: u64 = found.iter().map(|KvPair(_, balance)| number(balance)).sum();
            assert_eq!(found.len() as u64, ACCOUNTS, "an account is gone");
            assert_eq!(sum, ACCOUNTS * BALANCE, "money was made or lost: {found:?}");

            self.counts.audits.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Writes one value to many keys.
    async fn write_large(self) {
        for round in 0_u64.. {
            if !self.should_continue() {
                return;
            }
            let done = self.change("large writes", |txn| Box::pin(write_all(txn, round))).await;
            self.counts.large.fetch_add(u64::from(done.is_ok()), Ordering::Relaxed);
        }
    }

    /// Checks that all those keys have the same value, in forward and reverse scans.
    async fn read_large(self) {
        while self.should_continue() {
            let Some(mut now) = snapshot(&self.client).await else { continue };

            let range = || large(0)..large(LARGE);
            let upwards = now.scan(range(), 2_000).await.map(Iterator::collect::<Vec<KvPair>>);
            let downwards =
                now.scan_reverse(range(), 2_000).await.map(Iterator::collect::<Vec<KvPair>>);

            let (upwards, mut downwards) = match (upwards, downwards) {
                (Ok(upwards), Ok(downwards)) => (upwards, downwards),
                (Err(error), _) | (_, Err(error)) => {
                    self.counts.record_failure("large reads", &error);
                    continue;
                }
            };

            let is_atomic = upwards.is_empty() || upwards.len() as u64 == LARGE;
            assert!(is_atomic, "{} of {LARGE} keys of a transaction are there", upwards.len());
            let first = upwards.first().map(|KvPair(_, value)| value);
            let is_one = upwards.iter().all(|KvPair(_, value)| Some(value) == first);
            assert!(is_one, "values of two transactions are there at once");

            downwards.reverse();
            assert!(upwards == downwards, "downwards it looks different");

            self.counts.large_reads.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Increments a counter. Returns how many increments were acknowledged, and how many have an unknown outcome.
    async fn count(self) -> (u64, u64) {
        let mut done = 0;
        let mut unknown = 0;
        while self.should_continue() {
            match self.change("counter", |txn| Box::pin(add_one(txn))).await {
                Ok(()) => done += 1,
                Err(_) => unknown += 1,
            }
            self.counts.steps.store(done, Ordering::Relaxed);
        }
        (done, unknown)
    }

    /// One key of raw pairs, put and got by this client alone.
    async fn put_raw(self, client: RawClient) {
        let key = || Key::from("raw".to_string());
        // The last value that was acknowledged, and those that may come at any time.
        let mut last = None;
        let mut unknown = BTreeSet::new();

        for value in 1_u64.. {
            if !self.should_continue() {
                return;
            }

            match client.put(key(), value.to_string()).await {
                Ok(()) => last = Some(value),
                Err(error) => {
                    self.counts.record_failure("raw", &error);
                    unknown.insert(Some(value));
                }
            }

            let found = match client.get(key()).await {
                Ok(found) => found,
                Err(error) => {
                    self.counts.record_failure("raw", &error);
                    continue;
                }
            };

            let found = found.map(|text| number(&text));
            assert!(found == last || unknown.contains(&found), "{found:?} after {last:?}");
            self.counts.raw.fetch_add(2, Ordering::Relaxed);
        }
    }
}

/// Whether a store has refused to lock or to commit a key, so that nothing is committed.
fn is_refusal(error: &tikv_client::Error) -> bool {
    use tikv_client::Error;
    let is_refusal =
        |error: &Error| matches!(error, Error::KeyError(_) | Error::ResolveLockError(_));
    match error {
        Error::MultipleKeyErrors(errors) | Error::ExtractedErrors(errors) => {
            errors.iter().all(is_refusal)
        }
        Error::PessimisticLockError { inner, .. } => is_refusal(inner),
        error => is_refusal(error),
    }
}

async fn snapshot(client: &TransactionClient) -> Option<Snapshot> {
    let now = client.current_timestamp().await.ok()?;
    Some(client.snapshot(now, TransactionOptions::new_optimistic()))
}

async fn open_bank(txn: &mut Transaction) -> tikv_client::Result<()> {
    for number in 0..ACCOUNTS {
        txn.put(account(number), BALANCE.to_string()).await?;
    }
    Ok(())
}

async fn transfer(txn: &mut Transaction, from: u64, to: u64) -> tikv_client::Result<()> {
    if from == to {
        return Ok(());
    }

    // Read under a lock: a pessimistic transaction locks the newest version, and a plain read may see an older one.
    let from = account(from);
    let to = account(to);
    let rich = number(&txn.get_for_update(from.clone()).await?.expect("never closed"));
    let poor = number(&txn.get_for_update(to.clone()).await?.expect("never closed"));

    if rich == 0 {
        return Ok(());
    }
    txn.put(from, (rich - 1).to_string()).await?;
    txn.put(to, (poor + 1).to_string()).await
}

async fn write_all(txn: &mut Transaction, round: u64) -> tikv_client::Result<()> {
    for number in 0..LARGE {
        txn.put(large(number), round.to_string()).await?;
    }
    Ok(())
}

async fn add_one(txn: &mut Transaction) -> tikv_client::Result<()> {
    let key = || Key::from("counter".to_string());
    let before = number(&txn.get(key()).await?.unwrap_or_default());
    txn.put(key(), (before + 1).to_string()).await
}

fn account(number: u64) -> Key {
    Key::from(format!("account/{number:03}"))
}

fn large(number: u64) -> Key {
    Key::from(format!("large/{number:05}"))
}

fn number(text: &[u8]) -> u64 {
    match text {
        [] => 0,
        text => String::from_utf8_lossy(text).parse().expect("these scenarios store numbers"),
    }
}
