//! `skerry ctl health`: shows the [scheduler's verdict](skerry_scheduler::health) in the first line and the exit code,
//! followed by advice and details. Also `skerry ctl alarm`.
//!
//! It adds only what no scheduler can know: whether this machine reaches the stores, and its own certificate.

use std::collections::BTreeSet;

use clap::Subcommand;
use serde_json::{Map, Value, json};
use skerry_base::time::{Clock, SystemClock};
use skerry_proto::metapb::Store;
use skerry_scheduler::health::CERTIFICATE_DAYS_MIN;
use skerry_security::authority::DAY_S;

use super::answering::{not_responding, silent};
use super::behind::behind;
use super::http::Http;
use super::{Answer, shown, table, titled};
use crate::error::{Error, Result};
use crate::security::dialer;

/// The names of the scheduler's region checks.
const FAULTS: [&str; 3] = ["miss-peer", "down-peer", "pending-peer"];

#[derive(Debug, Subcommand)]
pub(super) enum Alarm {
    /// Show the alarms
    List,
    /// Remove all alarms, once you have dealt with them
    Disarm,
}

pub(super) async fn alarm(command: Alarm, http: &Http) -> Result<Answer> {
    let (json, verb) = match command {
        Alarm::List => (http.get("/alarms").await?, "there are"),
        Alarm::Disarm => (http.delete("/alarms").await?, "disarmed"),
    };
    let text = format!(
        "{verb} {} alarms\n{}",
        each(&json).count(),
        String::from_iter(each(&json).map(advice))
    );
    Ok(Answer { text, json })
}

/// Returns the report, with an error if the cluster is unhealthy.
pub(super) async fn health(http: &Http) -> Result<(Answer, Result<()>)> {
    // Before the first store has joined, the list is an error, and the verdict says why.
    let (members, stores) =
        (http.get("/health").await?, http.get("/stores").await.unwrap_or_default());
    let known = Vec::from_iter(each(&stores["stores"]).map(|it| Store {
        id: it["store"]["id"].as_u64().unwrap_or(0),
        address: shown(&it["store"]["address"]),
        status_address: shown(&it["store"]["status_address"]),
        ..Store::default()
    }));
    let (silent, behind) = (silent(&known).await, behind(&known).await);
    let verdict = http.get("/verdict").await?;
    let mut counts =
        Map::from_iter([("no-leader".to_string(), verdict["leaderless_regions"].clone())]);
    for fault in FAULTS.iter().filter(|_| !known.is_empty()) {
        counts.insert(
            fault.to_string(),
            http.get(&format!("/regions/check/{fault}")).await?["count"].clone(),
        );
    }
    let (mut problems, mut warnings) = (titles(&verdict, "fault"), titles(&verdict, "warning"));
    let unreached = Vec::from_iter(
        silent.iter().copied().filter(|id| each(&verdict["silent_stores"]).all(|it| it != id)),
    );
    problems.extend(
        (!unreached.is_empty()).then(|| format!("{} this client", not_responding(unreached))),
    );
    let mut certificates =
        verdict["certificate_days_left"].as_object().cloned().unwrap_or_default();
    if let Some((end_s, _)) = dialer().expiries_s() {
        let days = end_s.saturating_sub(SystemClock.wall_ms() / 1_000) / DAY_S;
        warnings.extend(
            (days < CERTIFICATE_DAYS_MIN)
                .then(|| format!("the certificate of this client has {days} days left")),
        );
        certificates.insert("this client".to_string(), days.into());
    }
    let (first, result) = match &problems[..] {
        [] => ("healthy".to_string(), Ok(())),
        problems => (
            format!("NOT healthy: {}", problems.join("; ")),
            Err(Error("the cluster is not healthy".into())),
        ),
    };
    let first = [first].into_iter().chain(warnings.clone()).collect::<Vec<_>>().join("; ");
    let mut rows = rows(&members, &stores, &counts, &silent);
    // An unreachable store is expected to lag, and its lag cannot be measured.
    for (store, behind) in behind.iter().filter(|(store, _)| !silent.contains(store)) {
        rows.push(titled(&["behind", &format!("store {store}"), &behind.sentence()]));
    }
    for (holder, days) in &certificates {
        rows.push(titled(&["certificate", holder, &format!("{days} days left")]));
    }
    let behind = behind.iter().map(|(store, behind)| (store.to_string(), behind.in_json()));
    let json = json!({
        "healthy": problems.is_empty(), "problems": problems, "warnings": warnings, "findings": verdict["findings"],
        "schedulers": members, "stores": stores["stores"], "silent_stores": silent, "regions": counts,
        "behind": behind.collect::<Map<String, Value>>(), "certificate_days_left": certificates,
    });
    let advice = String::from_iter(each(&verdict["findings"]).map(advice));
    Ok((Answer { text: format!("{first}\n{}{advice}", table(&rows)), json }, result))
}

fn each(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// Returns the titles of one level as parts of a sentence.
fn titles(verdict: &Value, level: &str) -> Vec<String> {
    let lowered = |mut title: String| {
        title.get_mut(..1).into_iter().for_each(str::make_ascii_lowercase);
        title
    };
    each(&verdict["findings"])
        .filter(|it| it["level"] == level)
        .map(|it| lowered(shown(&it["title"])))
        .collect()
}

fn advice(finding: &Value) -> String {
    let command = finding["command"]
        .as_object()
        .map(|it| format!("  {}: skerry ctl {}\n", shown(&it["purpose"]), shown(&it["words"])));
    format!(
        "\n{}. {}\n{}",
        shown(&finding["title"]),
        shown(&finding["advice"]),
        command.unwrap_or_default()
    )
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
            true => "not responding".to_string(),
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
