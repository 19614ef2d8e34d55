//! The simulator: a whole cluster in one thread, in virtual time, from one seed.
//!
//! # What a seed is
//!
//! A seed decides everything: the cluster's settings, the order in which actors run, the fate of every message, the
//! faults and the clients' requests. The same seed gives the same run, down to the last byte written. Runs are compared
//! by [`Summary::trace_hash`], a hash of every delivered message, every write and every response.
//!
//! # Replaying a seed
//!
//! `make sim SEED=7` runs one seed and prints its *trace*, a line per notable event: time, component, event.
//! It also saves the run as a web page ([`timeline`]).
//! `make sim SEEDS=500` runs many. A failure prints the command that replays it.
//!
//! # How it works
//!
//! ```text
//!              clients ── requests ──► nodes: Store over memory engines ◄── ticks, turns
//!     history ◄───┘  ◄── responses ──    │  ▲                    ▲
//!                                        ▼  │ delay, loss, order │ crash, pause, drift
//!   scheduler ◄── reports, steps ──►   network                 faults
//! ```
//!
//! 1. `queue` holds future events. [`world`] takes the next one, advances the clock to it and handles it: nothing
//!    runs between events, and nothing waits.
//! 2. [`node`] is a store with its disk and its clock; `store_events` runs its actors and delivers their output. The
//!    actors are production code; only the disk, the clock and the network are simulated.
//! 3. [`faults`] draws random faults, and `fault_injection` injects them. `targeted_faults` coordinates the faults
//!    that involve several stores.
//! 4. [`invariants`] are checked after every step, and `health` compares the scheduler's verdict with the truth.
//! 5. At the end everything heals, clients must make progress, replicas must converge (`convergence`), and the clients'
//!    history must be linearizable ([`crate::checker`]).
//!
//! # Terms
//!
//! * An *incarnation* of a store or client lasts from one start to the next crash. Events for an earlier incarnation
//!   are dropped.
//! * The *fault phase* is the first part of a run, in which faults are injected.
//! * The *random operator* stands in for an administrator: it splits regions, and moves replicas and leaders.
//!
//! # Kinds of runs
//!
//! By default, clients read and write single keys under many short faults. [`Settings`] selects variations:
//!
//! * A single fault lasts for minutes or an hour ([`long_faults`]).
//! * Most regions are idle, and the faults are aimed at their leases (`leases`).
//! * Stores get messages from a later release (`versions`).
//! * Disks fill up (`full_disks`).
//! * Clients commit transactions over several keys ([`transactions`]), and their history must satisfy snapshot
//!   isolation ([`crate::checker::isolation`]) or serializability ([`crate::checker::serializability`]).
//! * Regions are merged, or a majority is lost permanently (`recovery`).
//! * The stores are in zones, and whole zones fail (`scheduler::zones`).
//! * The stores also serve etcd tenants, whose responses and events must match a model (`etcd`).
//! * The nodes are schedulers that form a group ([`members`]).
//! * Several clusters back up, restore and follow each other through an object store (`disaster`).
//!
//! [`swarm`] draws a combination of variations from the seed, and turns some faults and workloads off.
//!
//! A test may also choose the requests and faults itself ([`script`]), as the labs do.
//!
//! The simulator has no threads, so it finds no data races. Its disks never lose synced data.

#![cfg_attr(not(feature = "server"), allow(unused))]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use skerry_base::planted::plant;
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::planted::Planted;
use skerry_storage::planted::Planted as TxnPlanted;

use self::checker::{CheckStats, isolation};
use self::trace::{Moment, SECOND};
use self::world::World;

pub mod checker;
pub mod clients;
mod clocks;
mod connection;
mod convergence;
#[cfg(feature = "server")]
mod disaster;
pub mod disk;
mod etcd;
mod fault_injection;
pub mod faults;
mod full_disks;
mod health;
pub mod invariants;
pub mod lab;
pub mod lease_model;
mod leases;
pub mod long_faults;
pub mod members;
pub mod message_filters;
pub mod network;
pub mod node;
mod queue;
mod recovery;
pub mod scheduler;
pub mod script;
mod send_queues;
mod snapshots;
mod store_events;
pub mod swarm;
mod targeted_faults;
pub mod timeline;
pub mod trace;
pub mod transactions;
mod versions;
pub mod world;

/// From this seed on, every second seed uses the empty key. Lower seeds do not, so that the regression seeds among
/// them still reproduce their bugs.
const EMPTY_KEY_SEEDS_FROM: u64 = 2_000_000;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The source of all randomness in the run.
    pub seed: u64,
    pub stores: usize,
    pub clients: usize,
    /// How long faults are injected.
    pub fault_duration: Moment,
    /// Whether the scheduler places replicas. Otherwise the random operator does, as long as faults are injected.
    pub scheduler_driven: bool,
    /// Whether the stores are in zones, one of which is lost during a drain. Requires `scheduler_driven`.
    pub zones: bool,
    /// Whether one store leaves the cluster and another joins. Applies only with `scheduler_driven`.
    pub store_replacement: bool,
    /// Whether the scheduler also moves replicas and leaders at random. Applies only with `scheduler_driven`.
    pub shuffling: bool,
    /// Whether clients run transactions. Otherwise they read and write single keys.
    pub transactions: bool,
    /// Whether transactions also use stale reads, pipelining and shared locks.
    pub extended_transactions: bool,
    /// Whether most transactions are serializable, and clients also stall and crash in the middle of their commits.
    pub serializable: bool,
    /// Whether transactions use the empty key.
    pub empty_key: bool,
    /// Whether one transactional client also makes backups and reads them back.
    pub backups: bool,
    /// Whether a run with `backups` also records a log. Its watches raise `max_ts`, which hides some bugs.
    pub backup_log: bool,
    /// Whether one transactional client has limited permissions and attacks the others.
    pub hostile: bool,
    /// Whether some transactional clients watch key ranges.
    pub watches: bool,
    /// Whether regions are also merged. With `scheduler_driven`, replicas are corrupted too.
    pub merges: bool,
    /// Whether a run with `merges` keeps logs so short that a store that misses a merge gets it as a snapshot.
    pub merges_by_snapshot: bool,
    /// Whether the faults end with the loss of a majority, which is then recovered.
    pub majority_loss: bool,
    /// Whether there is one long fault instead of many short ones.
    pub long_fault: bool,
    /// Whether most regions are idle, and the faults are aimed at their leases.
    pub leases: bool,
    /// Whether members miss the ends of transfers, splits and membership changes. `leases` implies this.
    pub disrupted_changes: bool,
    /// Whether stores also get messages of a type that only a later release knows.
    pub unknown_messages: bool,
    /// Whether disks fill up, and their stores know it.
    pub full_disks: bool,
    /// Whether the nodes are the members of a scheduler group instead of stores.
    pub members: bool,
    /// Whether the stores also serve etcd's tenants.
    pub etcd: bool,
    /// Whether the run has several clusters of one store each, which share backup locations.
    pub disaster: bool,
    /// The faults and workloads that do not occur, by the names of their counters ([`swarm::optional_events`]).
    pub disabled: BTreeSet<&'static str>,
    /// Changes to the raft settings that the seed has drawn.
    pub config_changes: Vec<fn(&mut RaftConfig)>,
    /// A bug to plant in every raftstore, to show that the checks find it.
    pub planted: Option<Planted>,
    /// A bug to plant in the scheduler.
    pub planted_scheduler: Option<skerry_scheduler::planted::Planted>,
    /// A bug to plant in the transaction executor of every store.
    pub planted_txn: Option<TxnPlanted>,
    /// A bug to plant in backup and restore.
    pub planted_backup: Option<skerry_backup::planted::Planted>,
    /// A bug to plant in the client's watches.
    pub planted_client: Option<skerry_client_core::planted::Planted>,
    /// A bug to plant in the etcd API.
    pub planted_etcd: Option<skerry_etcd::planted::Planted>,
}

impl Settings {
    /// Plants the run's bugs on this thread until the result is dropped. A [`World`] does not hold the guards, because
    /// a lab's unfinished tasks keep their world alive.
    #[must_use]
    pub(crate) fn plant(&self) -> impl Sized + use<> {
        (
            plant(&skerry_raftstore::planted::SWITCH, self.planted),
            plant(&skerry_scheduler::planted::SWITCH, self.planted_scheduler),
            plant(&skerry_storage::planted::SWITCH, self.planted_txn),
            plant(&skerry_backup::planted::SWITCH, self.planted_backup),
            plant(&skerry_client_core::planted::SWITCH, self.planted_client),
            plant(&skerry_etcd::planted::SWITCH, self.planted_etcd),
        )
    }

    /// Whether the fault or workload with this counter may occur.
    pub(crate) fn is_enabled(&self, name: &str) -> bool {
        !self.disabled.contains(name)
    }

    /// Returns the default settings: five stores, eight single-key clients and one minute of faults.
    pub fn from_seed(seed: u64) -> Settings {
        Settings {
            seed,
            stores: 5,
            clients: 8,
            fault_duration: 60 * SECOND,
            scheduler_driven: false,
            zones: false,
            store_replacement: seed.is_multiple_of(2),
            shuffling: seed.is_multiple_of(3),
            transactions: false,
            extended_transactions: seed.is_multiple_of(3),
            serializable: false,
            empty_key: seed >= EMPTY_KEY_SEEDS_FROM && seed.is_multiple_of(2),
            backups: false,
            backup_log: matches!(seed % 4, 0 | 3),
            hostile: false,
            watches: false,
            merges: false,
            merges_by_snapshot: !seed.is_multiple_of(3),
            majority_loss: false,
            long_fault: false,
            leases: false,
            disrupted_changes: false,
            unknown_messages: false,
            full_disks: false,
            members: false,
            etcd: false,
            disaster: false,
            disabled: BTreeSet::new(),
            config_changes: Vec::new(),
            planted: None,
            planted_scheduler: None,
            planted_txn: None,
            planted_backup: None,
            planted_client: None,
            planted_etcd: None,
        }
    }
}

/// The statistics of a successful run.
#[derive(Clone, Debug)]
pub struct Summary {
    pub seed: u64,
    /// The length of the run.
    pub simulated_time: Moment,
    /// The number of events.
    pub steps: u64,
    /// A hash of everything that happened.
    pub trace_hash: u64,
    /// The number of faults injected.
    pub faults: u64,
    /// Event counts, by name.
    pub counts: BTreeMap<&'static str, u64>,
    /// Statistics of the linearizability check.
    pub linearizability: CheckStats,
    /// Statistics of the isolation check.
    pub isolation: isolation::CheckStats,
}

/// A violation that a run found.
#[derive(Clone, Debug)]
pub struct Failure {
    pub seed: u64,
    /// The simulated time at which the violation was detected.
    pub at: Moment,
    pub message: String,
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Failure { seed, at, message } = self;
        write!(formatter, "seed {seed} after {}.{:06} s: {message}", at / SECOND, at % SECOND)
    }
}

/// Runs one seed.
pub fn run(settings: Settings) -> Result<Summary, Failure> {
    let _planted = settings.plant();
    if settings.disaster {
        #[cfg(feature = "server")]
        return disaster::run(&settings);
        #[cfg(not(feature = "server"))]
        panic!("disaster runs need the feature `server`");
    }

    if settings.members { members::run(&settings) } else { World::new(settings).run() }
}

/// Returns an environment variable, unless it is unset or empty.
#[allow(clippy::disallowed_methods)] // Tests read the environment here and nowhere else.
pub fn text_from_environment(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.is_empty())
}

/// Returns a numeric environment variable, unless it is unset or empty. Panics if it is not a number.
pub fn number_from_environment(name: &str) -> Option<u64> {
    let text = text_from_environment(name)?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}
