//! `skerry ctl health`: shows the [scheduler's verdict](skerry_scheduler::health) in the first line and the exit code,
//! followed by advice and details. Also `skerry ctl alarm`.
//!
//! The command adds only two checks that no scheduler can make: whether this machine can reach the stores, and whether
//! this client's certificate must be renewed. With `--wait`, it repeats all checks until the cluster is healthy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;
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
use crate::duration_flags::parse_seconds;
use crate::error::{Error, Result};
use crate::http::{HttpClient, WithJson, decode_json};
use crate::output::text::{format_seconds, table};
use crate::security::dialer;

/// The names of the scheduler's region checks.
const REGION_CHECKS: [&str; 3] = ["miss-peer", "down-peer", "pending-peer"];
/// The delay between two checks of `--wait`.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Wait until the cluster is healthy, and show the progress; for up to TIME, or else an hour
    #[arg(long, value_name = "TIME", num_args = 0..=1, default_missing_value = "1h", value_parser = parse_seconds::<u32>)]
    wait: Option<u32>,
}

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
        alarms.iter().map(|alarm| format!("\n{}. {}\n", alarm.title, alarm.advice)).collect();
    let text = format!("{verb} {} alarms\n{advice}", alarms.len());
    Ok(CommandOutput { text, json })
}

/// Returns the last report, and the result that decides the exit code: an error if the cluster is unhealthy.
pub(super) async fn run(
    arguments: Arguments,
    http: &HttpClient,
) -> Result<(CommandOutput, Result<()>)> {
    let deadline =
        SystemClock.monotonic() + Duration::from_secs(arguments.wait.unwrap_or(0).into());
    let mut last_progress = String::new();
    loop {
        let outcome = check_health(http).await;
        let progress = match &outcome {
            Ok((_, Ok(()))) => return outcome,
            _ if SystemClock.monotonic() >= deadline => return outcome,
            Ok((report, Err(_))) => report.text.lines().next().unwrap_or_default().to_string(),
            // The node that was restarted may have led the schedulers.
            Err(error) => error.to_string(),
        };

        if progress != last_progress {
            eprintln!("waiting, {progress}");
            last_progress = progress;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Runs all checks once.
async fn check_health(http: &HttpClient) -> Result<(CommandOutput, Result<()>)> {
    let members: WithJson<Vec<MemberHealth>> = http.get(paths::HEALTH).await?;

    // Listing the stores fails until the first one has joined. The error is ignored, because the verdict explains it.
    let store_list = http.get::<StoreList<WithJson<StoreInfo>>>(paths::STORES).await;
    let store_infos = store_list.ok().map(|list| list.stores);
    let stores: Vec<_> = store_infos.iter().flatten().map(|info| &info.decoded.store).collect();
    let store_metas: Vec<_> = stores.iter().copied().map(to_store_meta).collect();
    let unreachable = unreachable_stores(&store_metas).await;
    let lags = lag_by_store(&store_metas).await;

    let verdict: HealthResponse<WithJson<Finding>> = http.get(paths::VERDICT).await?;
    let findings: Vec<_> = verdict.findings.iter().map(|finding| &finding.decoded).collect();
    let mut region_counts = BTreeMap::from([("no-leader", verdict.leaderless_regions)]);
    if !stores.is_empty() {
        for check in REGION_CHECKS {
            let path = paths::with_parameter(paths::REGIONS_CHECK, check);
            let regions: RegionList = http.get(&path).await?;
            region_counts.insert(check, regions.count);
        }
    }

    let mut problems = titles(&findings, FindingLevel::Fault);
    let mut warnings = titles(&findings, FindingLevel::Warning);
    // The verdict already covers the stores that the scheduler does not hear from either.
    let unreported: Vec<_> =
        unreachable.iter().copied().filter(|id| !verdict.silent_stores.contains(id)).collect();
    if !unreported.is_empty() {
        problems.push(format!("{} to this client", describe_unreachable(unreported)));
    }
    let seconds_left = certificate_seconds_left(&verdict, &mut warnings);

    let mut rows = status_rows(&members.decoded, &stores, &region_counts, &unreachable);
    // An unreachable store is expected to lag, and its lag cannot be measured.
    for (store, lag) in lags.iter().filter(|(store, _)| !unreachable.contains(store)) {
        rows.push(text_row(&["behind", &format!("store {store}"), &lag.describe()]));
    }
    for (holder, seconds) in &seconds_left {
        rows.push(text_row(&["certificate", holder, &describe_time_left(*seconds)]));
    }
    rows.extend(verdict.recovery_point.as_ref().map(recovery_point_row));
    rows.extend(verdict.standby.as_ref().map(standby_row));
    let advice: String = findings.into_iter().map(format_advice).collect();
    let text = format!("{}\n{}{advice}", headline(&problems, &warnings), table(&rows));

    let days_left: BTreeMap<_, _> =
        seconds_left.iter().map(|(holder, seconds)| (holder, seconds / DAY_S)).collect();
    let is_healthy = problems.is_empty();
    let json = json!({
        "healthy": is_healthy,
        "problems": problems,
        "warnings": warnings,
        "findings": verdict.findings,
        "schedulers": members,
        "stores": store_infos,
        "silent_stores": unreachable,
        "regions": region_counts,
        "behind": lags,
        "certificate_days_left": days_left,
        "certificate_seconds_left": seconds_left,
        "recovery_point": verdict.recovery_point,
        "standby": verdict.standby,
    });

    let result = if is_healthy { Ok(()) } else { Err(Error("the cluster is not healthy".into())) };
    Ok((CommandOutput { text, json }, result))
}

/// Returns the first line of the report: whether the cluster is healthy, followed by all problems and warnings.
fn headline(problems: &[String], warnings: &[String]) -> String {
    let mut line = if problems.is_empty() {
        "healthy".to_string()
    } else {
        format!("NOT healthy: {}", problems.join("; "))
    };
    for warning in warnings {
        line += &format!("; {warning}");
    }
    line
}

/// Returns the remaining validity of each certificate, by holder. Adds a warning if this client's certificate is due
/// for renewal.
fn certificate_seconds_left<F>(
    verdict: &HealthResponse<F>,
    warnings: &mut Vec<String>,
) -> BTreeMap<String, u64> {
    let mut seconds_left = verdict.certificate_seconds_left.clone();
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

/// Returns the titles of the findings of one level. They begin in lowercase, so that they fit into a sentence.
fn titles(findings: &[&Finding], level: FindingLevel) -> Vec<String> {
    let mut titles = Vec::new();
    for finding in findings.iter().filter(|finding| finding.level == level) {
        let mut title = finding.title.clone();
        if let Some(first_letter) = title.get_mut(..1) {
            first_letter.make_ascii_lowercase();
        }
        titles.push(title);
    }
    titles
}

fn format_advice(Finding { title, advice, command, .. }: &Finding) -> String {
    let command = command
        .as_ref()
        .map(|command| format!("  {}: skerry ctl {}\n", command.purpose, command.words));
    format!("\n{title}. {advice}\n{}", command.unwrap_or_default())
}

/// Returns the table's heading, and a row for each scheduler, store and region check.
fn status_rows(
    members: &[MemberHealth],
    stores: &[&StoreMetadata],
    region_counts: &BTreeMap<&str, usize>,
    unreachable: &BTreeSet<u64>,
) -> Vec<Vec<String>> {
    let mut rows = vec![text_row(&["what", "name", "state"])];
    for member in members {
        let state = if member.health { "Up" } else { "Down" };
        rows.push(vec!["scheduler".to_string(), member.name.clone(), state.to_string()]);
    }

    for store in stores {
        let name = format!("{} at {}", store.id, store.address);
        let state = if unreachable.contains(&store.id) {
            "not responding".to_string()
        } else {
            store.state_name.to_string()
        };
        rows.push(vec!["store".to_string(), name, state]);
    }

    for (check, count) in region_counts {
        rows.push(text_row(&["regions", check, &count.to_string()]));
    }
    rows
}

fn recovery_point_row(point: &RecoveryPointInfo) -> Vec<String> {
    let description = match point.time_ms.zip(point.age_seconds) {
        Some((time_ms, age)) => format!("{}, {} old", format_rfc3339(time_ms), format_seconds(age)),
        None => "nothing can be restored".to_string(),
    };
    let state = match point.checked_seconds_ago {
        Some(seconds) => format!("{description} (checked {} ago)", format_seconds(seconds)),
        None => "not checked yet".to_string(),
    };
    vec!["recovery point".to_string(), point.url.clone(), state]
}

fn standby_row(standby: &LagInfo) -> Vec<String> {
    let state = match standby.lag_seconds {
        Some(seconds) => format!("{} behind", format_seconds(seconds)),
        None => "the first restore has not ended".to_string(),
    };
    vec!["standby".to_string(), standby.url.clone(), state]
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
