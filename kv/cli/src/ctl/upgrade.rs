//! `skerry ctl upgrade`: shows which processes read the newest data format, and makes the cluster use it.

use clap::Subcommand;
use serde_json::{Value, json};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::{MemberHealth, UpgradeStatus};

use super::output::{CommandOutput, text_row};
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

/// The leader's view, and what each scheduler says of itself.
struct Status {
    cluster: UpgradeStatus,
    processes: Vec<Process>,
}

/// A scheduler or a store.
struct Process {
    kind: &'static str,
    name: String,
    address: String,
    /// `None` if it does not answer.
    newest_format: Option<u32>,
    format: Option<u32>,
}

pub(super) async fn run(command: Command, http: &HttpClient) -> Result<CommandOutput> {
    let (status, json) = status(http).await?;
    let Command::Finish = command else {
        return Ok(CommandOutput {
            text: format!("{}\n{}", summary(&status), table(&rows(&status))),
            json,
        });
    };
    // The leader checks the stores, but does not know the programs of the other schedulers.
    if let Some(behind) = describe_outdated(&status) {
        return Err(Error(format!("the upgrade cannot be finished: {behind}")));
    }
    let format = http.post(paths::UPGRADE_FINISH, &()).await?;
    Ok(CommandOutput {
        text: format!("The cluster uses data format {format}.\n"),
        json: json!({ "format": format }),
    })
}

async fn status(http: &HttpClient) -> Result<(Status, Value)> {
    let members: Vec<MemberHealth> = http.get(paths::HEALTH).await?;
    let WithJson::<UpgradeStatus> { shape: cluster, mut json } = http.get(paths::UPGRADE).await?;
    let mut schedulers = Vec::new();
    let mut processes = Vec::new();
    for MemberHealth { name, client_urls, .. } in members {
        let address = member_address(&client_urls);
        let body =
            tokio::time::timeout(super::probe::PROBE_TIMEOUT, get_body(&address, paths::FORMAT))
                .await;
        let newest: Option<u32> =
            body.ok().and_then(|body| body.ok()).and_then(|body| body.trim().parse().ok());
        schedulers.push(json!({ "id": name, "address": address, "newest_format": newest }));
        processes.push(Process {
            kind: "scheduler",
            name,
            address,
            newest_format: newest,
            format: None,
        });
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

/// Names the processes that are not known to read the leader's newest format.
fn describe_outdated(status: &Status) -> Option<String> {
    let behind =
        status.processes.iter().filter(|it| it.newest_format < Some(status.cluster.newest_format));
    let names: Vec<String> = behind.map(|it| format!("{} {}", it.kind, it.name)).collect();
    (!names.is_empty()).then(|| {
        format!("format {} is not read yet by {}", status.cluster.newest_format, names.join(", "))
    })
}

fn summary(status: &Status) -> String {
    let first = format!("The cluster uses data format {}", status.cluster.format);
    match describe_outdated(status) {
        _ if status.cluster.format == status.cluster.newest_format => {
            format!("{first}. No upgrade is under way.")
        }
        Some(behind) => {
            format!("{first}; {behind}. Any process may still go back to the older release.")
        }
        None => format!(
            "{first}, and every process reads format {}. `skerry ctl upgrade finish` switches to it, for good.",
            status.cluster.newest_format
        ),
    }
}

fn rows(status: &Status) -> Vec<Vec<String>> {
    let row = |it: &Process| {
        let reads = it.newest_format.map_or("not responding".into(), |format| format.to_string());
        let marked = it.format.map(|format| format.to_string()).unwrap_or_default();
        text_row(&[it.kind, &it.name, &it.address, &reads, &marked])
    };
    [text_row(&["what", "name", "address", "reads up to", "marked"])]
        .into_iter()
        .chain(status.processes.iter().map(row))
        .collect()
}
