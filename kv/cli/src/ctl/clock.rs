//! `skerry ctl clock`: lets an operator override the [cluster's time](skerry_scheduler::members::clock).

use clap::Subcommand;
use serde_json::json;
use skerry_scheduler::api::{format_rfc3339, paths};

use super::output::CommandOutput;
use crate::error::Result;
use crate::http::{HttpClient, decode_json};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Set the cluster's time to the time that most machines' clocks show
    ///
    /// Check the clocks first. If the time moves forward, keys with a TTL expire that much earlier. If it moves back,
    /// they live that much longer, and expired keys may return.
    Confirm,
}

pub(super) async fn run(command: Command, http: &HttpClient) -> Result<CommandOutput> {
    let Command::Confirm = command;
    let now_ms: u64 = decode_json(http.post(paths::CLOCK_CONFIRM, &json!({})).await?)?;

    let text = format!("the cluster's time is {}\n", format_rfc3339(now_ms));
    Ok(CommandOutput { text, json: json!({ "now_ms": now_ms }) })
}
