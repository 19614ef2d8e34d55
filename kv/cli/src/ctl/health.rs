//! `skerry ctl health`: shows the [scheduler's verdict](skerry_scheduler::health) in the first line and the exit code,
//! followed by advice and details. Also `skerry ctl alarm`.
//!
//! It adds only what no scheduler can know: whether this machine reaches the stores, and its own certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::Subcommand;
use serde_json::{Map, Value, json};
use skerry_base::time::{Clock, SystemClock};
use skerry_net::validity::{DAY_S, RenewalStatus, describe_time_left};
use skerry_scheduler::api::responses::{
    HealthResponse, LagInfo, MemberHealth, RecoveryPointInfo, RegionList, StoreInfo, StoreList,
    StoreMetadata,
};
use skerry_scheduler::api::{format_rfc3339, paths};
use skerry_scheduler::cluster::alarms;
use skerry_scheduler::health::{Finding, FindingLevel};

use super::lag::lag_by_store;
use super::output::{CommandOutput, text_row};
use super::probe::{describe_unreachable, to_store_meta, unreachable_stores};
use crate::error::{Error, Result};
use crate::http::{HttpClient, WithJson, decode_json};
use crate::output::text::table;
use crate::security::dialer;

/// The names of the scheduler's region checks.
const REGION_CHECKS: [&str; 3] = ["miss-peer", "down-peer", "pending-peer"];

#[derive(Debug, Subcommand)]
pub(super) enum AlarmCommand {
    /// Show the alarms
    List,
    /// Remove all alarms, once you have dealt with them
    Disarm,
}

pub(super) async fn run_alarm(command: AlarmCommand, http: &HttpClient) -> Result<CommandOutput> {
    let (json, verb) = match command {
        AlarmCommand::List => (http.get(paths::ALARMS).await?, "there are"),
        AlarmCommand::Disarm => (http.delete(paths::ALARMS).await?, "disarmed"),
    };
    let alarms: Vec<alarms::Alarm> = decode_json(json.clone())?;
    let advice: String =
        alarms.iter().map(|it| format!("\n{}. {}\n", it.title, it.advice)).collect();
    let text = format!("{verb} {} alarms\n{advice}", alarms.len());
    Ok(CommandOutput { text, json })
}

/// Returns the report, with an error if the cluster is unhealthy.
pub(super) async fn health(http: &HttpClient) -> Result<(CommandOutput, Result<()>)> {
    let members: WithJson<Vec<MemberHealth>> = http.get(paths::HEALTH).await?;
    // Before the first store has joined, the list is an error, and the verdict says why.
    let listed =
        http.get::<StoreList<WithJson<StoreInfo>>>(paths::STORES).await.ok().map(|it| it.stores);
    let stores: Vec<_> = listed.iter().flatten().map(|it| &it.shape.store).collect();
    let known: Vec<_> = stores.iter().copied().map(to_store_meta).collect();
    let silent = unreachable_stores(&known).await;
    let behind = lag_by_store(&known).await;
    let verdict: HealthResponse<WithJson<Finding>> = http.get(paths::VERDICT).await?;
    let findings: Vec<_> = verdict.findings.iter().map(|it| &it.shape).collect();
    let mut counts = BTreeMap::from([("no-leader", verdict.leaderless_regions)]);
    for fault in REGION_CHECKS.into_iter().filter(|_| !known.is_empty()) {
        let faulty: RegionList =
            http.get(&paths::with_parameter(paths::REGIONS_CHECK, fault)).await?;
        counts.insert(fault, faulty.count);
    }

    let mut problems = titles(&findings, FindingLevel::Fault);
    let mut warnings = titles(&findings, FindingLevel::Warning);
    let unreached: Vec<_> =
        silent.iter().copied().filter(|id| !verdict.silent_stores.contains(id)).collect();
    problems.extend(
        (!unreached.is_empty())
            .then(|| format!("{} to this client", describe_unreachable(unreached))),
    );
    let seconds_left = certificate_seconds_left(&verdict, &mut warnings);
    let days_left: BTreeMap<_, _> =
        seconds_left.iter().map(|(holder, left)| (holder, left / DAY_S)).collect();
    let (first, result) = match &problems[..] {
        [] => ("healthy".to_string(), Ok(())),
        problems => (
            format!("NOT healthy: {}", problems.join("; ")),
            Err(Error("the cluster is not healthy".into())),
        ),
    };
    let first = [first].into_iter().chain(warnings.clone()).collect::<Vec<_>>().join("; ");
    let mut rows = status_rows(&members.shape, &stores, &counts, &silent);
    // An unreachable store is expected to lag, and its lag cannot be measured.
    for (store, behind) in behind.iter().filter(|(store, _)| !silent.contains(store)) {
        rows.push(text_row(&["behind", &format!("store {store}"), &behind.describe()]));
    }
    for (holder, seconds) in &seconds_left {
        rows.push(text_row(&["certificate", holder, &describe_time_left(*seconds)]));
    }
    rows.extend(verdict.recovery_point.as_ref().map(recovery_point_row));
    rows.extend(verdict.standby.as_ref().map(standby_row));
    let behind = behind.iter().map(|(store, behind)| (store.to_string(), behind.to_json()));
    let json = json!({
        "healthy": problems.is_empty(), "problems": problems, "warnings": warnings, "findings": verdict.findings,
        "schedulers": members, "stores": listed, "silent_stores": silent, "regions": counts,
        "behind": behind.collect::<Map<String, Value>>(), "certificate_days_left": days_left,
        "certificate_seconds_left": seconds_left,
        "recovery_point": verdict.recovery_point, "standby": verdict.standby,
    });
    let advice: String = findings.into_iter().map(format_advice).collect();
    Ok((CommandOutput { text: format!("{first}\n{}{advice}", table(&rows)), json }, result))
}

/// Returns the time left of each certificate, by holder. Adds a warning if this client's must be renewed.
fn certificate_seconds_left<F>(
    verdict: &HealthResponse<F>,
    warnings: &mut Vec<String>,
) -> BTreeMap<String, u64> {
    let mut seconds_left = verdict.certificate_seconds_left.clone();
    // A scheduler of release 0.1.0 sends only whole days, and 0 of them need not mean expired.
    for (holder, days) in verdict.certificate_days_left.iter().filter(|(_, days)| **days > 0) {
        seconds_left.entry(holder.clone()).or_insert(days.saturating_mul(DAY_S));
    }

    if let Some(validity) = dialer().validity() {
        let now_s = SystemClock.wall_ms() / 1_000;
        let seconds = validity.own.seconds_left(now_s);
        if validity.own.renewal(now_s) != RenewalStatus::NotDue {
            warnings.push(format!(
                "the certificate of this client has {}",
                describe_time_left(seconds)
            ));
        }
        seconds_left.insert("this client".to_string(), seconds);
    }
    seconds_left
}

/// Returns the titles of one level as parts of a sentence.
fn titles(findings: &[&Finding], level: FindingLevel) -> Vec<String> {
    let lowered = |mut title: String| {
        title.get_mut(..1).into_iter().for_each(str::make_ascii_lowercase);
        title
    };
    findings.iter().filter(|it| it.level == level).map(|it| lowered(it.title.clone())).collect()
}

fn format_advice(Finding { title, advice, command, .. }: &Finding) -> String {
    let command = command.as_ref().map(|it| format!("  {}: skerry ctl {}\n", it.purpose, it.words));
    format!("\n{title}. {advice}\n{}", command.unwrap_or_default())
}

fn status_rows(
    members: &[MemberHealth],
    stores: &[&StoreMetadata],
    counts: &BTreeMap<&str, usize>,
    silent: &BTreeSet<u64>,
) -> Vec<Vec<String>> {
    let mut rows = vec![text_row(&["what", "name", "state"])];
    for member in members {
        let state = if member.health { "Up" } else { "Down" };
        rows.push(vec!["scheduler".to_string(), member.name.clone(), state.to_string()]);
    }
    for store in stores {
        let name = format!("{} at {}", store.id, store.address);
        let state = if silent.contains(&store.id) {
            "not responding".to_string()
        } else {
            store.state_name.to_string()
        };
        rows.push(vec!["store".to_string(), name, state]);
    }
    let counts =
        counts.iter().map(|(fault, count)| text_row(&["regions", fault, &count.to_string()]));
    rows.extend(counts);
    rows
}

fn recovery_point_row(point: &RecoveryPointInfo) -> Vec<String> {
    let found = match point.time_ms.zip(point.age_seconds) {
        Some((time_ms, age)) => format!("{}, {} old", format_rfc3339(time_ms), duration_text(age)),
        None => "nothing can be restored".to_string(),
    };
    let state = match point.checked_seconds_ago {
        Some(seconds) => format!("{found} (checked {} ago)", duration_text(seconds)),
        None => "not checked yet".to_string(),
    };
    vec!["recovery point".to_string(), point.url.clone(), state]
}

fn standby_row(standby: &LagInfo) -> Vec<String> {
    let state = match standby.lag_seconds {
        Some(seconds) => format!("{} behind", duration_text(seconds)),
        None => "the first restore has not ended".to_string(),
    };
    vec!["standby".to_string(), standby.url.clone(), state]
}

fn duration_text(seconds: u64) -> String {
    humantime::format_duration(Duration::from_secs(seconds)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_recovery_point_differs_from_a_missing_one() {
        let mut point = RecoveryPointInfo::default();
        assert_eq!(recovery_point_row(&point)[2], "not checked yet");

        point.checked_seconds_ago = Some(3);
        assert_eq!(recovery_point_row(&point)[2], "nothing can be restored (checked 3s ago)");

        point.time_ms = Some(1_000);
        point.age_seconds = Some(65);
        assert_eq!(
            recovery_point_row(&point)[2],
            "1970-01-01T00:00:01.000Z, 1m 5s old (checked 3s ago)"
        );
    }
}
