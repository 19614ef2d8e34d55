//! Balancers improve the distribution of healthy regions. Each compares whole stores and plans to move one replica or
//! leader at a time. The cluster calls it repeatedly, until it has no plan or a limit is reached.
//!
//! | name | what it does | on by default |
//! | --- | --- | --- |
//! | `balance-leader` | evens out leader counts, by weight | yes |
//! | `balance-region` | evens out data, by weight and free space | yes |
//! | `balance-hot-region` | moves leaders and replicas of regions under load, and splits them | yes |
//! | `evict-slow-store` | moves all leaders off a slow store, and off stores with a bad network | yes |
//! | `evict-leader` | moves all leaders off the given stores | no |
//! | `grant-leader` | moves all possible leaders to the given stores | no |
//! | `shuffle-leader`, `shuffle-region` | makes random moves, for tests | no |
//!
//! **Invariants.**
//!
//! 1. A balancer never touches a region that has an operator. It moves a replica only in a fully replicated region
//!    whose other replicas are healthy. Asserted in `assert_may_balance`.
//! 2. Unless it evicts or grants leaders, it moves leadership only if every replica is healthy or dead.
//!    Asserted in `assert_may_balance`.
//! 3. Each move improves the balance even with all running operators counted as done, and no balancer undoes another's
//!    work. So balancing terminates; it resumes only at a significant difference ([`Hysteresis`]).
//!    Checked by `scripts_of_placement`.
//! 4. Balancing moves a busy region's leadership at most once a minute. Checked by `balance_hot_rest`.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use skerry_base::random::Rng;
use skerry_proto::types::{RegionId, StoreId};

use crate::schedule::cluster_view::{ClusterView, operator_limit};
use crate::schedule::filter::{is_fully_replicated, is_stable};
use crate::schedule::operator::{OperatorKind, OperatorTask, Plan};
use crate::state::moment::Moment;
use crate::state::region_tree::{HOT_RATE, RegionRecord};
use crate::{Error, Result};

mod evict_grant;
mod hot;
mod leader;
mod region;
mod shuffle;
mod slow;

/// How many random regions of a store a balancer tries for one plan.
const SAMPLES_PER_STORE: usize = 10;

/// The difference between stores, in percent of their average, up to which no leader or replica is moved. Without a
/// tolerance, every split would cause a move.
const TOLERANCE_PERCENT: f64 = 5.0;
/// Once it has started, balancing stops at this fraction of the tolerance.
const STOP_RATIO: f64 = 0.2;

/// Bytes per second at which a region counts as busy. Well below [`HOT_RATE`], so that a region whose rate hovers
/// around that value is not moved back and forth.
const BUSY_RATE: u64 = HOT_RATE / 2;

/// The maximum number of reasons in a [`BalancerReport`].
const REASONS_MAX: usize = 16;

/// The available balancers. See the table in the module docs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BalancerName {
    BalanceLeader,
    BalanceRegion,
    BalanceHotRegion,
    EvictSlowStore,
    EvictLeader,
    GrantLeader,
    ShuffleLeader,
    ShuffleRegion,
}

impl BalancerName {
    pub(crate) const ALL: [BalancerName; 8] = [
        BalancerName::BalanceLeader,
        BalancerName::BalanceRegion,
        BalancerName::BalanceHotRegion,
        BalancerName::EvictSlowStore,
        BalancerName::EvictLeader,
        BalancerName::GrantLeader,
        BalancerName::ShuffleLeader,
        BalancerName::ShuffleRegion,
    ];

    /// The name in the API and on disk.
    pub fn as_str(self) -> &'static str {
        match self {
            BalancerName::BalanceLeader => "balance-leader",
            BalancerName::BalanceRegion => "balance-region",
            BalancerName::BalanceHotRegion => "balance-hot-region",
            BalancerName::EvictSlowStore => "evict-slow-store",
            BalancerName::EvictLeader => "evict-leader",
            BalancerName::GrantLeader => "grant-leader",
            BalancerName::ShuffleLeader => "shuffle-leader",
            BalancerName::ShuffleRegion => "shuffle-region",
        }
    }

    /// Parses a name, with or without PD's `-scheduler` suffix.
    pub fn parse(text: &str) -> Result<BalancerName> {
        let without_suffix = text.strip_suffix("-scheduler").unwrap_or(text);
        let name = BalancerName::ALL.into_iter().find(|name| name.as_str() == without_suffix);
        name.ok_or_else(|| {
            let valid_names = BalancerName::ALL.map(BalancerName::as_str).join(", ");
            Error::InvalidValue(format!("unknown balancer {text:?}; expected one of {valid_names}"))
        })
    }

    /// Whether the balancer takes a list of stores.
    pub fn has_stores(self) -> bool {
        matches!(self, BalancerName::EvictLeader | BalancerName::GrantLeader)
    }

    /// The kind of the balancer's operators, which selects their concurrency limit.
    fn kind(self) -> OperatorKind {
        match self {
            BalancerName::BalanceRegion | BalancerName::ShuffleRegion => OperatorKind::Region,
            BalancerName::BalanceHotRegion => OperatorKind::HotRegion,
            _ => OperatorKind::Leader,
        }
    }
}

/// The persisted configuration of an enabled balancer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalancerSpec {
    pub name: BalancerName,
    /// The ids of the stores that the balancer applies to, if it takes any.
    #[serde(default)]
    pub stores: BTreeSet<u64>,
}

/// A balancer's latest decision and its reasons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BalancerReport {
    /// When the decision was made.
    pub at: Moment,
    /// One line that says what the balancer planned, or why it planned nothing.
    pub summary: String,
    /// The obstacles, one sentence per region and store.
    pub reasons: Vec<String>,
}

impl BalancerReport {
    fn new(now: Moment, summary: impl Into<String>) -> BalancerReport {
        BalancerReport { at: now, summary: summary.into(), reasons: Vec::new() }
    }

    /// Adds a reason unless it is a duplicate. Once the report is full, reasons are not even formatted.
    fn add_reason(&mut self, reason: impl FnOnce() -> String) {
        if self.reasons.len() < REASONS_MAX {
            let reason = reason();
            if !self.reasons.contains(&reason) {
                self.reasons.push(reason);
            }
        }
    }
}

/// Keeps a balancer from reacting to small differences: it starts when stores differ by the tolerance, and then
/// continues until they are as even as moves can make them.
#[derive(Clone, Copy, Debug, Default)]
pub struct Hysteresis {
    is_moving: bool,
}

impl Hysteresis {
    /// Whether the difference between two stores is worth a move. `start_threshold` is larger than `stop_threshold`.
    fn should_move(&mut self, difference: f64, start_threshold: f64, stop_threshold: f64) -> bool {
        let threshold = if self.is_moving { stop_threshold } else { start_threshold };
        self.is_moving = difference > threshold;
        self.is_moving
    }

    /// Returns to the starting threshold, after no move was possible.
    fn reset(&mut self) {
        self.is_moving = false;
    }
}

/// A balancer and its state.
#[derive(Debug)]
struct Balancer {
    spec: BalancerSpec,
    paused_until: Option<Moment>,
    hysteresis: Hysteresis,
    report: BalancerReport,
}

impl Balancer {
    fn pause_remaining(&self, now: Moment) -> Option<Duration> {
        self.paused_until.map(|until| until.since(now)).filter(|remaining| !remaining.is_zero())
    }
}

/// A balancer's status, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BalancerStatus {
    pub spec: BalancerSpec,
    /// The remaining pause.
    pub pause_remaining: Option<Duration>,
    /// The latest decision.
    pub report: BalancerReport,
}

/// All enabled balancers.
#[derive(Debug)]
pub struct Balancers {
    enabled: Vec<Balancer>,
    rng: Rng,
    slow_store: slow::SlowStore,
    splits: hot::RecentSplits,
    region_search: region::Search,
    /// Stores whose leaders are being evicted.
    evicted_stores: BTreeSet<StoreId>,
    /// Stores that get no leaders because of their network.
    badly_connected: BTreeSet<StoreId>,
}

impl Balancers {
    /// Enables the default balancers.
    pub fn new(seed: u64) -> Balancers {
        let defaults = [
            BalancerName::BalanceLeader,
            BalancerName::BalanceRegion,
            BalancerName::BalanceHotRegion,
            BalancerName::EvictSlowStore,
        ];
        let specs = defaults.map(|name| BalancerSpec { name, stores: BTreeSet::new() });

        let mut balancers = Balancers {
            enabled: Vec::new(),
            rng: Rng::keyed(seed),
            slow_store: slow::SlowStore::default(),
            splits: hot::RecentSplits::default(),
            region_search: region::Search::default(),
            evicted_stores: BTreeSet::new(),
            badly_connected: BTreeSet::new(),
        };
        balancers.install(specs.to_vec());
        balancers
    }

    /// Enables exactly these balancers. Balancers that are already enabled keep their state.
    pub fn install(&mut self, specs: Vec<BalancerSpec>) {
        let mut previous = std::mem::take(&mut self.enabled);
        for spec in specs {
            let position = previous.iter().position(|balancer| balancer.spec.name == spec.name);
            let balancer = match position {
                Some(index) => Balancer { spec, ..previous.swap_remove(index) },
                None => Balancer {
                    spec,
                    paused_until: None,
                    hysteresis: Hysteresis::default(),
                    report: BalancerReport::default(),
                },
            };
            self.enabled.push(balancer);
        }

        // Only `evict-slow-store` releases its store, so the eviction must end when that balancer is disabled.
        if !self.enabled.iter().any(|balancer| balancer.spec.name == BalancerName::EvictSlowStore) {
            self.slow_store = slow::SlowStore::default();
        }
        self.update_evicted_stores();
    }

    /// Recomputes the evicted stores from those of `evict-leader` and `evict-slow-store`.
    fn update_evicted_stores(&mut self) {
        self.evicted_stores =
            self.stores_of(BalancerName::EvictLeader).chain(self.slow_store.store()).collect();
        self.evicted_stores.extend(&self.badly_connected);
    }

    /// Whether `evict-slow-store` is enabled and not paused.
    pub fn evicts_slow_stores(&self, now: Moment) -> bool {
        self.enabled.iter().any(|balancer| {
            balancer.spec.name == BalancerName::EvictSlowStore
                && balancer.pause_remaining(now).is_none()
        })
    }

    /// Sets the stores that get no leaders because of their network.
    pub fn set_badly_connected(&mut self, stores: BTreeSet<StoreId>) {
        self.badly_connected = stores;
        self.update_evicted_stores();
    }

    pub fn specs(&self) -> Vec<BalancerSpec> {
        self.enabled.iter().map(|balancer| balancer.spec.clone()).collect()
    }

    /// Stores whose leaders are being evicted.
    pub fn evicted_stores(&self) -> &BTreeSet<StoreId> {
        &self.evicted_stores
    }

    /// Pauses a balancer, or resumes it with `None`. Returns false if it is not enabled.
    pub fn pause(&mut self, name: BalancerName, until: Option<Moment>) -> bool {
        let Some(balancer) = self.enabled.iter_mut().find(|balancer| balancer.spec.name == name)
        else {
            return false;
        };
        balancer.paused_until = until;
        true
    }

    pub fn statuses(&self, now: Moment) -> Vec<BalancerStatus> {
        let status = |balancer: &Balancer| BalancerStatus {
            spec: balancer.spec.clone(),
            pause_remaining: balancer.pause_remaining(now),
            report: balancer.report.clone(),
        };
        self.enabled.iter().map(status).collect()
    }

    pub fn len(&self) -> usize {
        self.enabled.len()
    }

    pub fn is_empty(&self) -> bool {
        self.enabled.is_empty()
    }

    /// Returns the next plan of the enabled balancer at `index`, if any, and updates that balancer's report.
    pub fn next_plan(&mut self, index: usize, view: &ClusterView<'_>) -> Option<Plan> {
        let now = view.now;
        let granted: BTreeSet<StoreId> = self.stores_of(BalancerName::GrantLeader).collect();
        let balancer = self.enabled.get_mut(index)?;

        if balancer.pause_remaining(now).is_some() {
            balancer.report = BalancerReport::new(now, "paused");
            return None;
        }
        balancer.paused_until = None;

        let name = balancer.spec.name;
        let running = view.operators.count(name.kind());
        let limit = operator_limit(name.kind(), view);
        if running >= limit {
            let kind = name.kind().name();
            let summary =
                format!("{running} operators of kind {kind} are running, which is the limit");
            balancer.report = BalancerReport::new(now, summary);
            return None;
        }

        let mut report = BalancerReport::new(now, "");
        let hysteresis = &mut balancer.hysteresis;
        let rng = &mut self.rng;
        let slow_store = &mut self.slow_store;
        let slow_before = slow_store.store();
        let stores: Vec<StoreId> = balancer.spec.stores.iter().copied().map(StoreId::new).collect();
        let plan = match name {
            BalancerName::BalanceLeader => {
                leader::plan(view, &granted, hysteresis, rng, &mut report)
            }
            BalancerName::BalanceRegion => {
                region::plan(view, &mut self.region_search, hysteresis, rng, &mut report)
            }
            BalancerName::BalanceHotRegion => hot::plan(view, &mut self.splits, &mut report),
            BalancerName::EvictSlowStore => slow::plan(view, slow_store, rng, &mut report),
            BalancerName::EvictLeader => {
                evict_grant::evict(view, &stores, "evict-leader", rng, &mut report)
            }
            BalancerName::GrantLeader => evict_grant::grant(view, &stores, rng, &mut report),
            BalancerName::ShuffleLeader => shuffle::leader(view, rng, &mut report),
            BalancerName::ShuffleRegion => shuffle::region(view, rng, &mut report),
        };
        balancer.report = report;

        if self.slow_store.store() != slow_before {
            self.update_evicted_stores();
        }
        plan.inspect(|plan| assert_may_balance(name, view, plan))
    }

    /// The stores that the named balancer is configured with.
    fn stores_of(&self, name: BalancerName) -> impl Iterator<Item = StoreId> {
        let specs = self
            .enabled
            .iter()
            .map(|balancer| &balancer.spec)
            .filter(move |spec| spec.name == name);
        specs.flat_map(|spec| &spec.stores).copied().map(StoreId::new)
    }
}

/// Asserts that a plan's region has no operator and is healthy enough to balance. The balancer has checked both on the
/// same view, so no heartbeat can make the assertions fail.
fn assert_may_balance(name: BalancerName, view: &ClusterView<'_>, plan: &Plan) {
    let region = plan.region;
    assert!(has_no_operator(view, region), "{name:?} has chosen {region}, which has an operator");

    let is_healthy = view.regions.get(region).is_some_and(|record| match &plan.task {
        OperatorTask::Placement(goal) => {
            let mut stores = record.region.peers.iter().map(|peer| peer.store());
            let leaving_store =
                stores.find(|store| !goal.voters.contains(store) && !goal.learners.contains(store));
            is_fully_replicated(view, record, leaving_store)
        }
        _ => name.has_stores() || name == BalancerName::EvictSlowStore || is_stable(view, record),
    });
    assert!(is_healthy, "{name:?} has chosen {region}, which is unhealthy");
}

/// The stores that are up and responding, by id. A store that has just died leads nothing, and would look the idlest.
fn stores_up(view: &ClusterView<'_>) -> Vec<StoreId> {
    // The caller goes on to score and sort them.
    view.budget.spend(view.stores.iter().count());
    let ids = view.stores.iter().map(|record| record.id());
    ids.filter(|id| view.is_up(*id) && !view.is_silent(*id)).collect()
}

/// Describes the stores' counts, as `ctl store list` shows them: `8 to 10 leaders on each of 3 stores`.
fn describe_distribution(
    scored: &[(StoreId, f64)],
    noun: &str,
    count: impl Fn(StoreId) -> usize,
) -> String {
    let counts = || scored.iter().map(|(id, _)| count(*id));
    let counts = match (counts().min().unwrap_or(0), counts().max().unwrap_or(0)) {
        (1, 1) => format!("1 {noun}"),
        (least, most) if least == most => format!("{most} {noun}s"),
        (least, most) => format!("{least} to {most} {noun}s"),
    };

    match scored {
        [(only, _)] => format!("{counts} on {only}"),
        _ => format!("{counts} on each of {} stores", scored.len()),
    }
}

/// The summary while scores are even only because they count running operators as done.
const BALANCED_SOON_MESSAGE: &str = "balanced once the running operators have finished";

/// Returns each store with its score, highest first. Ties are ordered by store id.
fn sort_by_score(stores: &[StoreId], score: impl Fn(StoreId) -> f64) -> Vec<(StoreId, f64)> {
    let mut scored: Vec<(StoreId, f64)> = stores.iter().map(|id| (*id, score(*id))).collect();
    scored.sort_by(|(id_a, score_a), (id_b, score_b)| {
        score_b.total_cmp(score_a).then(id_a.cmp(id_b))
    });
    scored
}

fn mean(scored: &[(StoreId, f64)]) -> f64 {
    scored.iter().map(|(_, score)| score).sum::<f64>() / scored.len().max(1) as f64
}

/// Whether no operator involves the region.
fn has_no_operator(view: &ClusterView<'_>, id: RegionId) -> bool {
    !view.operators.is_busy(id)
}

/// Whether the region has no operator and, if busy, no recent leader move by a balancer. Each move stalls its clients.
fn is_schedulable(view: &ClusterView<'_>, record: &RegionRecord) -> bool {
    let id = record.id();
    let is_busy = record.rate() >= BUSY_RATE;
    has_no_operator(view, id) && !(is_busy && view.operators.has_recently_moved(id))
}
