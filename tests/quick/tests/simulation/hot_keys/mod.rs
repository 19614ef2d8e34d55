//! Many clients on hot keys, compared with a single one, in virtual time. `--nocapture` prints the figures.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use skerry_base::random::Rng;
use skerry_base::runtime::Runtime as _;
use skerry_client_core::{Client, CommitMode, Error, Result, Transaction, TransactionExt};

use self::cluster::{Cluster, REGIONS};
use self::go_client::GoTxn;

mod cluster;
mod go_client;
mod late_requests;

/// The time that a client of the HTTP API spends on each request, in addition to the cluster's.
const HTTP_TIME: Duration = Duration::from_millis(5);
const THINK_TIME: Duration = Duration::from_millis(100);
/// How long the Python and JavaScript packages retry a transaction.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const READ_TIME_MAX: Duration = Duration::from_millis(300);
const ACCOUNTS: usize = 6;
const ZIPFIAN_KEYS: f64 = 1_000.0;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Go(CommitMode),
    Skerry(CommitMode),
    /// Reads from a snapshot and commits in a later transaction, as the Python and JavaScript packages do.
    Http,
    Pessimistic,
}

const OPTIMISTIC_KINDS: [Kind; 5] = [
    Kind::Go(CommitMode::Async),
    Kind::Go(CommitMode::TwoPhase),
    Kind::Skerry(CommitMode::Async),
    Kind::Skerry(CommitMode::TwoPhase),
    Kind::Http,
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Pattern {
    /// One key, which commits in one phase if the mode allows it.
    Counter,
    /// A hot key and a key of the client's own, in another region.
    HotPrimary,
    HotSecondary,
    /// The same hot key in each of two regions.
    TwoHotKeys,
    /// Any two of a few accounts.
    AllToAll,
    /// Any four of ten accounts, so that nearly all transactions conflict.
    Wide,
    Zipfian,
    /// The following are like `HotPrimary`. This one writes without reading.
    BlindWrites,
    /// Every second client writes only its own key, which depends on the hot one.
    Readers,
    /// Every fourth client is pessimistic.
    Mixed,
    /// Clients pause between their transactions.
    Pauses,
    /// Like `Zipfian`, but a client goes on to other keys after a conflict.
    NoRetries,
}

/// One transaction. It adds 1 to each key that it writes, except with blind writes.
struct Work {
    reads: Vec<Bytes>,
    writes: Vec<Bytes>,
}

impl Pattern {
    fn draw(self, client: usize, rng: &mut Rng) -> Work {
        let account = |number: usize| format!("{}{number}", REGIONS[number % REGIONS.len()]);
        let own_key = |region: &str| format!("{region}-own-{client}");
        let keys = match self {
            Pattern::Counter => vec![account(0)],
            Pattern::HotSecondary => vec![own_key("a"), account(1)],
            Pattern::TwoHotKeys => vec![account(0), account(1)],
            Pattern::AllToAll => {
                let from = rng.index(ACCOUNTS);
                vec![account(from), account((from + 1 + rng.index(ACCOUNTS - 1)) % ACCOUNTS)]
            }
            Pattern::Wide => (0..4).map(|_| account(rng.index(10))).collect(),
            Pattern::Zipfian | Pattern::NoRetries => {
                (0..2).map(|_| account(ZIPFIAN_KEYS.powf(rng.fraction()) as usize)).collect()
            }
            _ => vec![account(0), own_key("b")],
        };

        let mut keys: Vec<Bytes> = keys.into_iter().map(Bytes::from).collect();
        keys.sort();
        keys.dedup();
        match self {
            Pattern::BlindWrites => Work { reads: Vec::new(), writes: keys },
            Pattern::Readers if client % 2 == 1 => Work { writes: keys[1..].to_vec(), reads: keys },
            _ => Work { reads: keys.clone(), writes: keys },
        }
    }
}

fn count_in(value: Option<&Vec<u8>>) -> u64 {
    value.map_or(0, |value| {
        u64::from_be_bytes(value[..].try_into().expect("a count has eight bytes"))
    })
}

impl Work {
    fn new_values(&self, read: &BTreeMap<Vec<u8>, Vec<u8>>) -> BTreeMap<Bytes, Bytes> {
        let new_value = |key: &Bytes| (count_in(read.get(&key[..])) + 1).to_be_bytes().to_vec();
        self.writes.iter().map(|key| (key.clone(), new_value(key).into())).collect()
    }

    /// Makes one attempt, and returns whether it has committed.
    async fn attempt_in_go(&self, client: &Client, mode: CommitMode) -> bool {
        let txn = GoTxn::begin(client).await;
        let values = join_all(self.reads.iter().map(|key| txn.get(key))).await;
        let pairs = self.reads.iter().zip(values);
        let read = pairs.filter_map(|(key, value)| Some((key.to_vec(), value?))).collect();
        txn.commit(&self.new_values(&read), mode).await.is_ok()
    }

    async fn attempt_over_http(&self, cluster: &Cluster, client: &Client) -> Result<()> {
        cluster.world.delay(HTTP_TIME).await;
        let snapshot = client.begin().await?;
        let read = snapshot.get_many(&self.reads).await?;

        cluster.world.delay(HTTP_TIME).await;
        let read_keys: Vec<Vec<u8>> = self.reads.iter().map(|key| key.to_vec()).collect();
        let plan = async |txn: &mut Transaction| {
            txn.continue_from(snapshot.start_ts(), &read_keys, &[]).await?;
            txn.put_many(self.new_values(&read))
        };
        Transaction::run_with_timestamp(client, plan).await.map(drop)
    }

    async fn update(&self, txn: &mut Transaction, kind: Kind) -> Result<()> {
        if kind == Kind::Pessimistic {
            for key in &self.reads {
                txn.get_for_update(key).await?;
            }
        }
        let read = txn.get_many(&self.reads).await?;
        txn.put_many(self.new_values(&read))
    }

    /// Runs the transaction until it commits, or only once. Returns whether it has committed.
    async fn run(&self, cluster: &Cluster, client: &Client, kind: Kind, retries: bool) -> bool {
        loop {
            let result = match kind {
                Kind::Go(mode) if self.attempt_in_go(client, mode).await => Ok(()),
                Kind::Go(_) => Err(Error::Conflict("the prewrite has failed".into())),
                Kind::Http => self.attempt_over_http(cluster, client).await,
                _ if retries => {
                    let result = client.transaction(async |txn| self.update(txn, kind).await).await;
                    return result.is_ok();
                }
                _ => {
                    let mut txn = client.begin().await.expect("there are no faults");
                    self.update(&mut txn, kind).await.expect("there are no faults");
                    txn.commit().await.map(drop)
                }
            };
            match result {
                Ok(()) => return true,
                Err(Error::Conflict(_)) if retries => {}
                Err(Error::Conflict(_)) => return false,
                Err(error) => panic!("{error}"),
            }
        }
    }
}

#[derive(Debug)]
struct Figures {
    commits_per_second: f64,
    entries_per_commit: f64,
    /// The commits of the least served client, over the average.
    least_share: f64,
    /// The longest that a transaction has taken, with all its retries.
    slowest: Duration,
}

/// Reads the keys of the clients, most of which are waiting for their turns.
async fn check_losers_block_no_reader(cluster: &Cluster, pattern: Pattern, clients: usize) {
    let keys: Vec<Bytes> =
        (0..clients).flat_map(|client| pattern.draw(client, &mut Rng::new(0)).writes).collect();
    let began_at = cluster.world.now();
    let txn = GoTxn::begin(&cluster.client()).await;
    join_all(keys.iter().map(|key| txn.get(key))).await;

    let elapsed = cluster.world.now() - began_at;
    assert!(elapsed < READ_TIME_MAX, "a reader has waited for {elapsed:?}");
}

async fn check_counts(client: &Client, expected: BTreeMap<Vec<u8>, u64>) {
    for (key, count) in expected {
        let stored = client.get(&key).await.expect("there are no faults");
        assert_eq!(count_in(stored.as_ref()), count, "{}", key.escape_ascii());
    }
}

/// Runs `clients` for `duration`, and checks that no update is lost.
fn measure(kind: Kind, pattern: Pattern, clients: usize, duration: Duration) -> Figures {
    let cluster = Cluster::new();
    let world = &cluster.world;
    let ends_at = world.now() + duration;
    let increments: RefCell<BTreeMap<Vec<u8>, u64>> = RefCell::default();
    let slowest = RefCell::new(Duration::ZERO);

    let run_client = async |number: usize| {
        let is_pessimistic = pattern == Pattern::Mixed && number % 4 == 3;
        let kind = if is_pessimistic { Kind::Pessimistic } else { kind };
        let mode = if let Kind::Skerry(mode) = kind { mode } else { CommitMode::Async };
        let client = cluster.client();
        let client = client.with_options(client.options().with_commit(mode));
        let mut rng = Rng::new(number as u64);

        let mut commits = 0;
        while world.now() < ends_at {
            let work = pattern.draw(number, &mut rng);
            let began_at = world.now();
            if work.run(&cluster, &client, kind, pattern != Pattern::NoRetries).await {
                commits += u64::from(world.now() < ends_at);
                for key in &work.writes {
                    *increments.borrow_mut().entry(key.to_vec()).or_default() += 1;
                }
            }
            slowest.replace_with(|slowest| (world.now() - began_at).max(*slowest));
            if pattern == Pattern::Pauses && clients > 1 {
                world.sleep(THINK_TIME.mul_f64(2.0 * rng.fraction())).await;
            }
        }
        commits
    };

    let (commits, entries) = world.block_on(async {
        let running: FuturesUnordered<_> = (0..clients).map(&run_client).collect();
        let entries = async {
            world.sleep(duration).await;
            let entries = cluster.entries();
            check_losers_block_no_reader(&cluster, pattern, clients).await;
            entries
        };
        let counts = futures_util::future::join(running.collect::<Vec<u64>>(), entries).await;

        if pattern != Pattern::BlindWrites {
            check_counts(&cluster.client(), increments.take()).await;
        }
        counts
    });

    let total = commits.iter().sum::<u64>() as f64;
    Figures {
        commits_per_second: total / duration.as_secs_f64(),
        entries_per_commit: entries as f64 / total,
        least_share: *commits.iter().min().expect("there is a client") as f64 * clients as f64
            / total,
        slowest: slowest.take(),
    }
}

/// What `clients` must reach together, whatever their kind.
struct Bounds {
    clients: usize,
    seconds: u64,
    /// Relative to a single client.
    rate_min: f64,
    /// In addition to those of a single client.
    extra_entries_max: f64,
    share_min: f64,
}

impl Bounds {
    fn check(&self, kinds: &[Kind], patterns: &[Pattern]) {
        for &pattern in patterns {
            for &kind in kinds {
                let alone = measure(kind, pattern, 1, Duration::from_millis(300));
                let many = measure(kind, pattern, self.clients, Duration::from_secs(self.seconds));
                println!("{pattern:?}, {kind:?}:\n  alone: {alone:.2?}\n  together: {many:.2?}");

                assert!(many.commits_per_second >= self.rate_min * alone.commits_per_second);
                assert!(
                    many.entries_per_commit <= self.extra_entries_max + alone.entries_per_commit
                );
                assert!(many.least_share >= self.share_min);
                assert!(many.slowest < RETRY_TIMEOUT);
            }
        }
    }
}

#[test]
fn hot_keys_are_shared_in_every_commit_mode() {
    let bounds =
        Bounds { clients: 8, seconds: 2, rate_min: 0.7, extra_entries_max: 1.5, share_min: 0.4 };
    bounds.check(&OPTIMISTIC_KINDS, &[Pattern::Counter, Pattern::HotPrimary]);
}

#[test]
fn a_pessimistic_client_gets_its_share_beside_optimistic_ones() {
    let bounds =
        Bounds { clients: 4, seconds: 2, rate_min: 0.5, extra_entries_max: 1.5, share_min: 0.4 };
    bounds.check(&[Kind::Go(CommitMode::Async)], &[Pattern::Mixed]);
}

mod slow {
    use super::Pattern::*;
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn many_clients_share_a_hot_key() {
        let bounds = Bounds {
            clients: 64,
            seconds: 8,
            rate_min: 0.55,
            extra_entries_max: 2.0,
            share_min: 0.3,
        };
        bounds.check(&OPTIMISTIC_KINDS, &[Counter, HotPrimary, HotSecondary, BlindWrites]);
    }

    #[test]
    #[ignore = "slow"]
    fn none_of_hundreds_of_clients_starves() {
        let bounds = Bounds {
            clients: 256,
            seconds: 10,
            rate_min: 0.45,
            extra_entries_max: 5.0,
            share_min: 0.2,
        };
        // Over HTTP, one round of turns would take almost as long as the clients keep retrying.
        bounds
            .check(&[Kind::Go(CommitMode::Async), Kind::Skerry(CommitMode::Async)], &[HotPrimary]);
    }

    #[test]
    #[ignore = "slow"]
    fn queues_release_fewer_losers_if_those_defeat_each_other() {
        let bounds = Bounds {
            clients: 32,
            seconds: 6,
            rate_min: 0.45,
            extra_entries_max: 3.5,
            // A client may fail at each of its few turns.
            share_min: 0.0,
        };
        bounds.check(&[Kind::Go(CommitMode::Async)], &[Wide]);
    }

    #[test]
    #[ignore = "slow"]
    fn other_patterns_of_contention_do_not_collapse() {
        let bounds = Bounds {
            clients: 16,
            seconds: 6,
            rate_min: 0.45,
            extra_entries_max: 3.5,
            share_min: 0.1,
        };
        bounds.check(
            &OPTIMISTIC_KINDS,
            &[TwoHotKeys, AllToAll, Zipfian, Readers, Mixed, Pauses, NoRetries],
        );
    }
}
