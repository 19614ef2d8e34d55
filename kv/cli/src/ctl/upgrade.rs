//! `skerry ctl upgrade`: shows which processes read the newest data format, and makes the cluster use it.

use clap::Subcommand;
use serde_json::{Value, json};
use skerry_raftstore::engine::format;

use super::http::{Http, page};
use super::members::address;
use super::{Answer, shown, table, titled};
use crate::error::{Error, Result};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the data format in use, and the newest one that each process reads
    Status,
    /// Use the newest data format from now on; older releases cannot be started afterwards
    Finish,
}

pub(super) async fn run(command: Command, http: &Http) -> Result<Answer> {
    let status = status(http).await?;
    let Command::Finish = command else {
        return Ok(Answer {
            text: format!("{}\n{}", verdict(&status), table(&rows(&status))),
            json: status,
        });
    };
    // The leader checks the stores, but does not know the programs of the other schedulers.
    if let Some(behind) = behind(&status) {
        return Err(Error(format!("the upgrade cannot be finished: {behind}")));
    }
    let format = http.post("/upgrade/finish", &Value::Null).await?;
    Ok(Answer {
        text: format!("The cluster uses data format {format}.\n"),
        json: json!({ "format": format }),
    })
}

async fn status(http: &Http) -> Result<Value> {
    let members = http.get("/health").await?;
    let older = |_| {
        Error(
            "the leading scheduler runs an older release; upgrade the schedulers first".to_string(),
        )
    };
    let mut status = http.get("/upgrade").await.map_err(older)?;
    let mut schedulers = Vec::new();
    for member in members.as_array().into_iter().flatten() {
        let address = address(member);
        let body =
            tokio::time::timeout(super::answering::ANSWER_TIMEOUT, page(&address, "/pd/format"))
                .await;
        // Programs of the first format answer with an error.
        let newest = body
            .ok()
            .and_then(|body| body.ok())
            .map(|it| it.trim().parse().unwrap_or(format::FIRST));
        schedulers
            .push(json!({ "id": member["name"], "address": address, "newest_format": newest }));
    }
    status["schedulers"] = schedulers.into();
    Ok(status)
}

/// All schedulers and stores, each with its kind.
fn processes(status: &Value) -> impl Iterator<Item = (&'static str, &Value)> {
    let of = |kind, list: &'static str| {
        status[list].as_array().into_iter().flatten().map(move |it| (kind, it))
    };
    of("scheduler", "schedulers").chain(of("store", "stores"))
}

/// Names the processes that are not known to read the leader's newest format.
fn behind(status: &Value) -> Option<String> {
    let behind = processes(status)
        .filter(|(_, it)| it["newest_format"].as_u64() < status["newest_format"].as_u64());
    let names: Vec<String> =
        behind.map(|(kind, it)| format!("{kind} {}", shown(&it["id"]))).collect();
    (!names.is_empty()).then(|| {
        format!("format {} is not read yet by {}", status["newest_format"], names.join(", "))
    })
}

fn verdict(status: &Value) -> String {
    let first = format!("The cluster uses data format {}", status["format"]);
    match behind(status) {
        _ if status["format"] == status["newest_format"] => {
            format!("{first}. No upgrade is under way.")
        }
        Some(behind) => {
            format!("{first}; {behind}. Any process may still go back to the older release.")
        }
        None => format!(
            "{first}, and every process reads format {}. `skerry ctl upgrade finish` switches to it, for good.",
            status["newest_format"]
        ),
    }
}

fn rows(status: &Value) -> Vec<Vec<String>> {
    let row = |(kind, it): (&str, &Value)| {
        let reads = if it["newest_format"].is_null() {
            "not responding".into()
        } else {
            shown(&it["newest_format"])
        };
        vec![kind.to_string(), shown(&it["id"]), shown(&it["address"]), reads, shown(&it["format"])]
    };
    [titled(&["what", "name", "address", "reads up to", "marked"])]
        .into_iter()
        .chain(processes(status).map(row))
        .collect()
}
