//! `balance-hot-region`: evens out the load of stores. A leader bears what is read and written
//! ([`RegionRecord::rate`]), every replica what is written. The cheapest remedy that helps is taken:
//!
//! 1. The store that leads the most load *hands over* its busiest region that another replica's store can take.
//! 2. The store that is written most *moves a replica* to a store that is written less.
//! 3. The store that leads the most load *moves the leader's replica* to a store that leads less.
//! 4. It *splits* a region of which another store could take half the load, but not all.
//!
//! The last three cost a copy or cannot be undone: they are for regions that stay hot ([`Picture::stays_hot`]).
//!
//! **Invariants.** Each move makes the writes of two stores more alike, or what they lead without making their writes
//! less alike: so moves come to an end. A split halves the size, and none is asked for below [`SPLIT_MIB_MIN`] or for
//! a region that the last one has not made smaller: so one hot key, or the end of a queue, costs a few splits.
//!
//! What it does not do: it does not know which keys of a region are hot, and does not count reads at followers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_proto::pdpb::CheckPolicy;
use skerry_proto::types::{RegionId, StoreId};

use super::leader::hand_over;
use super::region::move_one;
use super::{Report, is_at_rest, stores_up};
use crate::checkers::replica::is_steady;
use crate::filter::{leader_target, replica_place};
use crate::moment::Moment;
use crate::operator::{Kind, Plan, Priority, Step, Task};
use crate::picture::Picture;
use crate::region_tree::{HOT_RATE, RegionRecord};
use crate::rules::Fit;

/// Percent of the mean by which two stores must differ.
const TOLERANCE_PERCENT: i64 = 25;

/// Busy regions that are looked at.
const LOOKED_AT: usize = 32;

/// Smaller regions are not split: sizes are known in whole MiB, and regions are never merged again.
const SPLIT_MIB_MIN: u64 = 2;

/// Regions whose split was asked for, with their MiB then, and when. One that is no smaller since could not be split,
/// or grows at its end, where its load stays: another split would not help.
pub(super) type Splits = BTreeMap<RegionId, (u64, Moment)>;

/// A split is remembered for so long, and then for as long as its region stays hot.
const SPLIT_MEMORY: Duration = Duration::from_secs(3_600);

/// One kind of load on the stores.
struct Loads {
    /// The lowest first.
    stores: Vec<(i64, StoreId)>,
    /// The highest, and its store.
    most: i64,
    busy: StoreId,
    tolerance: i64,
}

impl Loads {
    fn of(stores: &[StoreId], load: impl Fn(StoreId) -> i64) -> Option<Loads> {
        let mut stores: Vec<_> = stores.iter().map(|id| (load(*id), *id)).collect();
        stores.sort_unstable();
        let (most, busy) = *stores.last()?;
        let mean = stores.iter().map(|(load, _)| load).sum::<i64>() / stores.len() as i64;
        let tolerance = (mean * TOLERANCE_PERCENT / 100).max(HOT_RATE as i64);
        Some(Loads { stores, most, busy, tolerance })
    }

    fn is_even(&self) -> bool {
        self.most - self.stores[0].0 <= self.tolerance
    }

    /// The stores that can take a rate from the busiest without having more than that one then. For a load that lasts
    /// it is enough if the higher of the two falls by the tolerance.
    fn takers(&self, rate: u64, lasts: bool) -> impl Iterator<Item = StoreId> {
        let rate = i64::try_from(rate).unwrap_or(i64::MAX);
        let limit = self.most - if lasts { rate.min(self.tolerance) } else { rate };
        let able =
            self.stores.iter().take_while(move |(load, _)| load.saturating_add(rate) <= limit);
        able.map(|(_, store)| *store)
    }
}

pub(super) fn plan(
    picture: &Picture<'_>,
    splits: &mut Splits,
    report: &mut Report,
) -> Option<Plan> {
    splits.retain(|id, (_, asked)| {
        picture.now.since(*asked) < SPLIT_MEMORY
            || picture.regions.get(*id).is_some_and(|it| picture.stays_hot(it))
    });
    let mut stores = stores_up(picture);
    stores.retain(|id| !picture.no_leaders.contains(id));
    let Some(led) = Loads::of(&stores, |id| picture.rate_score(id)) else {
        report.summary = "no store may lead".to_string();
        return None;
    };
    let (busy, most, (least, idle)) = (led.busy, led.most, led.stores[0]);
    if led.is_even() {
        report.summary =
            format!("even: {busy} serves {most} bytes a second, {idle} serves {least}");
        return move_written(picture, &stores, report);
    }
    report.summary =
        format!("{busy} serves {most} bytes a second, and nothing of it can go elsewhere");
    let hot = || busiest(picture, &picture.regions.on(busy).hot);
    let lasting = || hot().filter(|record| picture.stays_hot(record));
    hot()
        .find_map(|record| transfer(picture, record, &led, report))
        .or_else(|| move_written(picture, &stores, report))
        .or_else(|| lasting().find_map(|record| move_leader(picture, record, &led, report)))
        .or_else(|| lasting().find_map(|record| split(picture, record, &led, splits, report)))
}

/// Whether the writes of two stores do not differ more when a replica has gone from one to the other.
pub(super) fn keeps_writes_even(
    picture: &Picture<'_>,
    record: &RegionRecord,
    from: StoreId,
    to: StoreId,
) -> bool {
    let rate = i64::try_from(record.write_rate()).unwrap_or(i64::MAX);
    rate == 0 || picture.write_score(to).saturating_add(rate) <= picture.write_score(from)
}

/// The regions with the highest rates that may be touched.
fn busiest<'a>(
    picture: &'a Picture<'_>,
    rates: &'a BTreeSet<(u64, RegionId)>,
) -> impl Iterator<Item = &'a RegionRecord> {
    let records = rates.iter().rev().take(LOOKED_AT).filter_map(|(_, id)| picture.regions.get(*id));
    records.map(|record| &**record).filter(|record| is_at_rest(picture, record))
}

fn transfer(
    picture: &Picture<'_>,
    record: &RegionRecord,
    led: &Loads,
    report: &mut Report,
) -> Option<Plan> {
    let (id, rate) = (record.id(), record.rate());
    for store in led.takers(rate, picture.stays_hot(record)) {
        let Some(heir) = record.region.peer_on_store(store) else { continue };
        if !is_steady(picture, record) {
            report.note(|| format!("{id} has a replica that does not follow"));
        } else if let Err(reason) = leader_target(picture, record, heir) {
            report.note(|| format!("{id} cannot be led from {store}: it {reason}"));
        } else {
            let load = picture.rate_score(store);
            report.summary =
                format!("hands {id} with {rate} bytes a second to {store}, which serves {load}");
            return Some(hand_over(record, heir, "balance-hot-region", Kind::HotRegion));
        }
    }
    None
}

fn move_written(picture: &Picture<'_>, stores: &[StoreId], report: &mut Report) -> Option<Plan> {
    let writes = Loads::of(stores, |id| picture.write_score(id)).filter(|it| !it.is_even())?;
    let hot = busiest(picture, &picture.regions.on(writes.busy).written);
    hot.filter(|record| picture.stays_hot(record)).find_map(|record| {
        let takers: Vec<StoreId> = writes.takers(record.write_rate(), true).collect();
        let (to, goal) = move_one(picture, record, writes.busy, &takers, report)?;
        report.summary = format!("moves {} from {} to {to}", record.id(), writes.busy);
        Some(for_load(record, "move-hot-replica", Task::Reach(goal)))
    })
}

fn move_leader(
    picture: &Picture<'_>,
    record: &RegionRecord,
    led: &Loads,
    report: &mut Report,
) -> Option<Plan> {
    let is_able = |to: &StoreId| {
        could_lead_anew(picture, record, led.busy, *to)
            && keeps_writes_even(picture, record, led.busy, *to)
    };
    let takers: Vec<StoreId> = led.takers(record.rate(), true).filter(is_able).collect();
    let (to, goal) = move_one(picture, record, led.busy, &takers, report)?;
    report.summary = format!("moves {} and its leader from {} to {to}", record.id(), led.busy);
    Some(for_load(record, "move-hot-leader", Task::Reach(goal.led_from(to))))
}

/// Whether a store may have the leader's replica, and lead with it.
fn could_lead_anew(
    picture: &Picture<'_>,
    record: &RegionRecord,
    from: StoreId,
    to: StoreId,
) -> bool {
    let Some(store) = picture.stores.get(to) else { return false };
    let has_claim = |fit: Fit<'_>| fit.moved(from, store).claim(to) >= fit.claim(from);
    replica_place(picture, record, store, Some(from)).is_ok()
        && picture.fit(record).is_none_or(has_claim)
}

fn split(
    picture: &Picture<'_>,
    record: &RegionRecord,
    led: &Loads,
    splits: &mut Splits,
    report: &mut Report,
) -> Option<Plan> {
    let (id, rate) = (record.id(), record.rate());
    let could_lead = |to: StoreId| match record.region.peer_on_store(to) {
        Some(peer) => leader_target(picture, record, peer).is_ok(),
        None => could_lead_anew(picture, record, led.busy, to),
    };
    let has_taker = |rate| led.takers(rate, true).any(could_lead);
    let helps = has_taker(rate / 2) && !has_taker(rate);
    if record.size_mib < SPLIT_MIB_MIN || !helps || !is_steady(picture, record) {
        return None;
    }
    if splits.get(&id).is_some_and(|(size_mib, _)| record.size_mib >= *size_mib) {
        report.note(|| format!("{id} was to be split, and has not become smaller"));
        return None;
    }
    splits.insert(id, (record.size_mib, picture.now));
    report.summary = format!("splits {id}, which has {rate} bytes a second");
    let step = Step::Split { policy: CheckPolicy::Approximate, keys: Vec::new() };
    Some(for_load(record, "split-hot-region", Task::Do(step)))
}

fn for_load(record: &RegionRecord, name: &'static str, task: Task) -> Plan {
    Plan { region: record.id(), name, kind: Kind::HotRegion, priority: Priority::Balance, task }
}
