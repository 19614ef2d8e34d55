//! `skerry ctl upgrade`: shows which processes read the newest data format, and makes the cluster use it.

use clap::Subcommand;
use serde_json::{Value, json};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::{MemberHealth, UpgradeStatus};

use super::output::{CommandOutput, text_row};
use super::probe::PROBE_TIMEOUT;
use crate::error::{Error, Result};
use crate::http::{HttpClient, WithJson, get_body, member_address};
use crate::output::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the data format in use, and the newest one that each process reads
    Status,
    /// Use the newest data format from now on; older releases cannot be started afterwards
    Finish,
}

/// The state of an upgrade: the scheduler leader's view, and the data formats of all processes.
struct Status {
    cluster: UpgradeStatus,
    processes: Vec<Process>,
}

/// A scheduler or a store.
struct Process {
    kind: &'static str,
    name: String,
    address: String,
    /// The newest data format that the process can read. `None` if it does not respond.
    newest_format: Option<u32>,
    /// The format with which a store's data is marked. `None` for a scheduler.
    format: Option<u32>,
}

pub(super) async fn run(command: Command, http: &HttpClient) -> Result<CommandOutput> {
    let (status, json) = fetch_status(http).await?;
    match command {
        Command::Status => {
            let text = format!("{}\n{}", summary(&status), table(&rows(&status)));
            Ok(CommandOutput { text, json })
        }
        Command::Finish => finish(&status, http).await,
    }
}

/// Switches the cluster to the newest data format, if every process can read it.
async fn finish(status: &Status, http: &HttpClient) -> Result<CommandOutput> {
    // The leader checks the stores, but does not know which releases the other schedulers run.
    if let Some(outdated) = describe_outdated(status) {
        return Err(Error(format!("the upgrade cannot be finished: {outdated}")));
    }

    let format = http.post(paths::UPGRADE_FINISH, &()).await?;
    Ok(CommandOutput {
        text: format!("The cluster uses data format {format}.\n"),
        json: json!({ "format": format }),
    })
}

/// Returns the state of the upgrade, and its JSON form.
async fn fetch_status(http: &HttpClient) -> Result<(Status, Value)> {
    let members: Vec<MemberHealth> = http.get(paths::HEALTH).await?;
    let WithJson::<UpgradeStatus> { decoded: cluster, mut json } = http.get(paths::UPGRADE).await?;

    let mut schedulers = Vec::new();
    let mut processes = Vec::new();
    for MemberHealth { name, client_urls, .. } in members {
        let address = member_address(&client_urls);
        let newest_format = fetch_newest_format(&address).await;
        schedulers.push(json!({ "id": name, "address": address, "newest_format": newest_format }));
        processes.push(Process { kind: "scheduler", name, address, newest_format, format: None });
    }

    processes.extend(cluster.stores.iter().map(|store| Process {
        kind: "store",
        name: store.id.to_string(),
        address: store.address.clone(),
        newest_format: store.newest_format,
        format: store.format,
    }));
    json["schedulers"] = schedulers.into();
    Ok((Status { cluster, processes }, json))
}

/// Returns the newest data format that the scheduler at `address` can read, or `None` if it does not respond.
async fn fetch_newest_format(address: &str) -> Option<u32> {
    match tokio::time::timeout(PROBE_TIMEOUT, get_body(address, paths::FORMAT)).await {
        Ok(Ok(body)) => body.trim().parse().ok(),
        _ => None,
    }
}

/// Names the processes that are not known to read the leader's newest format. Returns `None` if all of them do.
fn describe_outdated(status: &Status) -> Option<String> {
    let newest_format = status.cluster.newest_format;
    let names: Vec<String> = status
        .processes
        .iter()
        .filter(|process| process.newest_format.is_none_or(|format| format < newest_format))
        .map(|process| format!("{} {}", process.kind, process.name))
        .collect();
    if names.is_empty() {
        return None;
    }
    Some(format!("format {newest_format} is not read yet by {}", names.join(", ")))
}

fn summary(status: &Status) -> String {
    let in_use = format!("The cluster uses data format {}", status.cluster.format);
    if status.cluster.format == status.cluster.newest_format {
        return format!("{in_use}. No upgrade is under way.");
    }

    match describe_outdated(status) {
        Some(outdated) => {
            format!("{in_use}; {outdated}. Any process may still go back to the older release.")
        }
        None => format!(
            "{in_use}, and every process reads format {}. `skerry ctl upgrade finish` switches to it permanently.",
            status.cluster.newest_format
        ),
    }
}

fn rows(status: &Status) -> Vec<Vec<String>> {
    let mut rows = vec![text_row(&["what", "name", "address", "reads up to", "marked"])];
    for process in &status.processes {
        let newest_format =
            process.newest_format.map_or("not responding".into(), |format| format.to_string());
        let data_format = process.format.map(|format| format.to_string()).unwrap_or_default();
        rows.push(text_row(&[
            process.kind,
            &process.name,
            &process.address,
            &newest_format,
            &data_format,
        ]));
    }
    rows
}
