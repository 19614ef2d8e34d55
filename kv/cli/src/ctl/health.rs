//! `skerry ctl health`: reports the cluster's health in the first line and the exit code, followed by details.
//!
//! Stores are probed directly, as a client on this machine would reach them, so a dead store shows at once. Disk states
//! come from their heartbeats.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use serde_json::{Map, Value, json};
use skerry_kv::net::SchedulerClient;
use skerry_proto::metapb::{self, DiskRoom};
use skerry_proto::pdpb;
use skerry_proto::types::StoreId;
use skerry_raftstore::time::{Clock, SystemClock};

use super::answering::{do_not_answer, missing_for_a_leader, silent};
use super::behind::behind;
use super::expiry::Expiries;
use super::http::Http;
use super::{Answer, REGIONS_MAX, shown, table, titled};
use crate::backup::schedule::Schedule;
use crate::error::{Error, Result};

/// The names of the scheduler's region checks.
const FAULTS: [&str; 3] = ["miss-peer", "down-peer", "pending-peer"];

/// Returns the report, with an error if the cluster is unhealthy.
pub(super) async fn health(
    http: &Http,
    scheduler: &SchedulerClient,
) -> Result<(Answer, Result<()>)> {
    let (members, stores) = (http.get("/health").await?, http.get("/stores").await?);
    let known = scheduler.stores().await?;
    let (silent, behind) = (silent(&known).await, behind(&known).await);
    let disks = disks(scheduler, &known).await;
    let regions = scheduler.regions(b"", REGIONS_MAX).await?;
    let leaderless = regions.iter().filter(|region| has_no_leader(region, &silent)).count();
    let mut counts = Map::from_iter([("no-leader".to_string(), json!(leaderless))]);
    for fault in FAULTS {
        let found = http.get(&format!("/regions/check/{fault}")).await?;
        counts.insert(fault.to_string(), found["count"].clone());
    }
    let wanted = http.get("/cluster").await?["max_peer_count"].as_u64().unwrap_or(0);
    let mut problems = problems(&counts, &stores, &silent, wanted);
    problems.extend(full(&disks));
    problems.extend(super::members::problems(&members));
    let expiries = Expiries::ask(&members, &known).await;
    let mut warnings = short(&disks);
    warnings
        .extend(too_few_stores(&counts, &stores, wanted).into_iter().chain(expiries.warnings()));
    // An older scheduler does not have this list.
    let damages = http.get("/stores/damage").await.unwrap_or_default();
    warnings
        .extend(damages.as_array().into_iter().flatten().map(|it| format!("the {}", shown(it))));
    // The role for metrics may ask for the health, but not read the schedule.
    let schedule = Schedule::of(scheduler).await.unwrap_or_default();
    warnings.extend(
        schedule.and_then(|(it, status)| it.trouble(status.as_ref(), SystemClock.wall_ms())),
    );
    let first = match &problems[..] {
        [] => "healthy".to_string(),
        problems => format!("NOT healthy: {}", problems.join("; ")),
    };
    let first = [first].into_iter().chain(warnings.clone()).collect::<Vec<_>>().join("; ");
    let mut rows = rows(&members, &stores, &counts, &silent);
    // An unreachable store is expected to lag, and its lag cannot be measured.
    let catching_up = behind.iter().filter(|(store, _)| !silent.contains(store));
    rows.extend(catching_up.map(|(store, behind)| {
        vec!["behind".to_string(), format!("store {store}"), behind.sentence()]
    }));
    rows.extend(expiries.rows());
    let behind = behind.iter().map(|(store, behind)| (store.to_string(), behind.in_json()));
    let json = json!({
        "healthy": problems.is_empty(),
        "problems": problems,
        "warnings": warnings,
        "schedulers": members,
        "stores": stores["stores"],
        "silent_stores": silent,
        "behind": behind.collect::<Map<String, Value>>(),
        "regions": counts,
        "certificate_days_left": expiries.in_json(),
    });
    let verdict = match problems.is_empty() {
        true => Ok(()),
        false => Err(Error("the cluster is not healthy".to_string())),
    };
    Ok((Answer { text: format!("{first}\n{}", table(&rows)), json }, verdict))
}

/// Returns the stores that were low on disk space at their last heartbeat.
async fn disks(scheduler: &SchedulerClient, stores: &[metapb::Store]) -> BTreeMap<u64, DiskRoom> {
    let rooms = stores.iter().map(|store| async move {
        let found = scheduler.store_and_stats(StoreId::new(store.id)).await.ok()?;
        Some((store.id, found.stats?.disk_room()))
    });
    let rooms = join_all(rooms).await.into_iter().flatten();
    rooms.filter(|(_, room)| *room > DiskRoom::Enough).collect()
}

/// Returns a problem for each full disk.
fn full(disks: &BTreeMap<u64, DiskRoom>) -> Vec<String> {
    let full = disks.iter().filter(|(_, room)| **room >= DiskRoom::Full);
    full.map(|(id, _)| format!("the disk of store {id} is full, so its regions take deletes only"))
        .collect()
}

/// Returns a warning for each nearly full disk.
fn short(disks: &BTreeMap<u64, DiskRoom>) -> Vec<String> {
    let short = disks.iter().filter(|(_, room)| **room == DiskRoom::Short);
    short.map(|(id, _)| format!("store {id} is low on disk space")).collect()
}

/// Returns a warning if regions lack replicas because there are too few stores.
fn too_few_stores(counts: &Map<String, Value>, stores: &Value, wanted: u64) -> Option<String> {
    let stores = stores["stores"].as_array().map_or(0, Vec::len) as u64;
    let lack = stores < wanted && counts["miss-peer"].as_u64() > Some(0);
    lack.then(|| format!("{wanted} replicas are wanted and there are {stores} stores"))
}

fn has_no_leader(found: &pdpb::Region, silent: &BTreeSet<u64>) -> bool {
    let Some(region) = &found.region else { return false };
    let leader = found.leader.filter(|leader| leader.id != 0);
    leader.is_none_or(|leader| silent.contains(&leader.store_id))
        || !missing_for_a_leader(region, silent).is_empty()
}

/// Returns the problems, worst first. A lagging replica is not one: that is normal while replicas move.
fn problems(
    counts: &Map<String, Value>,
    stores: &Value,
    silent: &BTreeSet<u64>,
    replicas_wanted: u64,
) -> Vec<String> {
    let regions = |fault: &str, one: &str, several: &str| match counts[fault].as_u64() {
        None | Some(0) => None,
        Some(1) => Some(format!("1 region {one}")),
        Some(count) => Some(format!("{count} regions {several}")),
    };
    let stores: Vec<&Value> = stores["stores"].as_array().into_iter().flatten().collect();
    // With fewer stores than configured replicas, missing replicas are expected.
    let can_be_whole = stores.len() as u64 >= replicas_wanted;
    let is_unheard = |store: &&&Value| {
        let id = store["store"]["id"].as_u64().unwrap_or(0);
        let state = shown(&store["store"]["state_name"]);
        !silent.contains(&id) && ["Disconnected", "Down"].contains(&&state[..])
    };
    let unheard = stores
        .iter()
        .filter(is_unheard)
        .map(|store| format!("store {} cannot reach the scheduler", shown(&store["store"]["id"])));
    let mut problems = Vec::new();
    problems.extend(regions("no-leader", "has no leader", "have no leader"));
    problems.extend((!silent.is_empty()).then(|| do_not_answer(silent.iter().copied())));
    problems.extend(unheard);
    problems
        .extend(regions("miss-peer", "lacks a replica", "lack a replica").filter(|_| can_be_whole));
    let replicas = "a replica that does not answer its leader";
    let down = regions("down-peer", &format!("has {replicas}"), &format!("have {replicas}"));
    // Unreachable stores, reported above, already explain down replicas.
    problems.extend(down.filter(|_| silent.is_empty()));
    problems
}

fn rows(
    members: &Value,
    stores: &Value,
    counts: &Map<String, Value>,
    silent: &BTreeSet<u64>,
) -> Vec<Vec<String>> {
    let mut rows = vec![titled(&["what", "name", "state"])];
    for member in members.as_array().into_iter().flatten() {
        let state = if member["health"] == true { "Up" } else { "Down" };
        rows.push(vec!["scheduler".to_string(), shown(&member["name"]), state.to_string()]);
    }
    for store in stores["stores"].as_array().into_iter().flatten() {
        let store = &store["store"];
        let name = format!("{} at {}", shown(&store["id"]), shown(&store["address"]));
        let state = match store["id"].as_u64().is_some_and(|id| silent.contains(&id)) {
            true => "does not answer".to_string(),
            false => shown(&store["state_name"]),
        };
        rows.push(vec!["store".to_string(), name, state]);
    }
    let counts = counts
        .iter()
        .map(|(fault, count)| vec!["regions".to_string(), fault.clone(), shown(count)]);
    rows.extend(counts);
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_a_fault_and_a_short_one_a_warning() {
        let disks = [(4, DiskRoom::Short), (5, DiskRoom::Full), (6, DiskRoom::Exhausted)].into();
        let is_full =
            |id| format!("the disk of store {id} is full, so its regions take deletes only");
        assert_eq!(full(&disks), [is_full(5), is_full(6)]);
        assert_eq!(short(&disks), ["store 4 is low on disk space"]);
    }

    #[test]
    fn what_is_wrong_is_told_the_worst_first() {
        let store = |id: u64, state: &str| json!({ "store": { "id": id, "state_name": state } });
        let stores = |states: [&str; 3]| {
            let [one, two, three] = states;
            json!({ "stores": [store(1, one), store(8, two), store(11, three)] })
        };
        let counts = |leaderless: u64, missing: u64, down: u64| -> Map<String, Value> {
            let counts = [("no-leader", leaderless), ("miss-peer", missing), ("down-peer", down)];
            counts.map(|(fault, count)| (fault.to_string(), json!(count))).into_iter().collect()
        };
        let all_up = stores(["Up"; 3]);
        let none = BTreeSet::new();
        assert_eq!(problems(&counts(0, 0, 0), &all_up, &none, 3), Vec::<String>::new());
        assert_eq!(
            problems(&counts(2, 0, 1), &all_up, &[8, 11].into(), 3),
            ["2 regions have no leader", "stores 8 and 11 do not answer"]
        );
        assert_eq!(
            problems(&counts(0, 0, 1), &all_up, &none, 3),
            ["1 region has a replica that does not answer its leader"]
        );
        assert_eq!(problems(&counts(0, 4, 0), &all_up, &none, 3), ["4 regions lack a replica"]);
        assert_eq!(problems(&counts(0, 4, 0), &all_up, &none, 5), Vec::<String>::new());
        assert_eq!(
            too_few_stores(&counts(0, 4, 0), &all_up, 5).as_deref(),
            Some("5 replicas are wanted and there are 3 stores")
        );
        assert_eq!(too_few_stores(&counts(0, 4, 0), &all_up, 3), None);
        assert_eq!(
            problems(&counts(0, 0, 0), &stores(["Up", "Down", "Up"]), &none, 3),
            ["store 8 cannot reach the scheduler"]
        );
    }
}
