//! `skerry ctl gc`: shows the progress of garbage collection, starts rounds, and manages barriers.
//!
//! A *barrier* keeps the versions from a timestamp on from being collected, like a service safe point in TiKV.

use clap::Subcommand;
use skerry_proto::types::Ts;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::NewBarrier;
use skerry_scheduler::api::responses::{GcRoundInfo, GcStatusResponse};

use super::output::{CommandOutput, output_from_json, text_row};
use crate::duration_flags::parse_seconds;
use crate::error::Result;
use crate::http::{HttpClient, WithJson};
use crate::output::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the progress of garbage collection, overall and per store, and what blocks it
    Status,
    /// Start a round now, and scan every region that may have garbage
    Run,
    /// Protect old versions from collection
    #[command(subcommand)]
    Barrier(BarrierCommand),
}

#[derive(Debug, Subcommand)]
pub(super) enum BarrierCommand {
    /// Keep all versions from a timestamp on, for a backup or a long read
    Set {
        /// A name for the barrier
        name: String,
        /// The timestamp, as `ctl tso` prints it
        ts: u64,
        /// Expire after this long, such as 10m; default: never
        #[arg(long, value_name = "TIME", value_parser = parse_seconds::<i64>)]
        ttl: Option<i64>,
    },
    /// Remove a barrier
    Delete {
        /// The name of the barrier
        name: String,
    },
}

pub(super) async fn run(command: Command, http: &HttpClient) -> Result<CommandOutput> {
    match command {
        Command::Status => status(http).await,
        Command::Run => Ok(output_from_json(http.post(paths::GC_RUN, &()).await?)),
        Command::Barrier(BarrierCommand::Set { name, ts, ttl }) => {
            let path = paths::with_parameter(paths::GC_BARRIER, name);
            let body = NewBarrier { ts, ttl_seconds: ttl };
            Ok(output_from_json(http.post(&path, &body).await?))
        }
        Command::Barrier(BarrierCommand::Delete { name }) => {
            let path = paths::with_parameter(paths::GC_BARRIER, name);
            Ok(output_from_json(http.delete(&path).await?))
        }
    }
}

/// Formats a timestamp with its physical time. The scheduler reports 0 for a timestamp that is not set.
fn format_timestamp(ts: u64) -> String {
    match ts {
        0 => "none".to_string(),
        ts => format!("{ts} ({} ms since 1970)", Ts::from(ts).physical_ms()),
    }
}

/// Returns two tables: the cluster's safe points and barriers, and the progress of each store.
async fn status(http: &HttpClient) -> Result<CommandOutput> {
    let WithJson::<GcStatusResponse> { decoded: status, json } = http.get(paths::GC_STATUS).await?;

    let format_seconds = |ms: u64| format!("{} s", ms / 1_000);
    let last_round = match status.last_round {
        None => "none since the scheduler was started".to_string(),
        Some(GcRoundInfo { safe_point, took_ms, ended_seconds_ago: ago }) => {
            format!("up to {}, ended {ago} s ago, took {took_ms} ms", format_timestamp(safe_point))
        }
    };
    let held_back_by =
        status.held_back_by.filter(|reason| !reason.is_empty()).unwrap_or("nothing".to_string());

    let mut rows = vec![
        text_row(&["name", "value"]),
        vec!["phase".to_string(), status.phase.clone()],
        vec!["this round".to_string(), format_timestamp(status.round_safe_point)],
        vec!["last round".to_string(), last_round],
        vec!["txn safe point".to_string(), format_timestamp(status.txn_safe_point)],
        vec!["gc safe point".to_string(), format_timestamp(status.gc_safe_point)],
        vec!["life time".to_string(), format_seconds(status.life_time_ms)],
        vec!["interval".to_string(), format_seconds(status.interval_ms)],
        vec!["held back by".to_string(), held_back_by],
    ];
    for barrier in &status.barriers {
        let expiry = match barrier.seconds_left {
            Some(seconds) => format!("for {seconds} s more"),
            None => "for ever".to_string(),
        };
        let name = format!("barrier {}", barrier.name);
        rows.push(vec![name, format!("at {}, {expiry}", format_timestamp(barrier.ts))]);
    }

    let heading =
        ["store", "regions", "left", "records dropped", "last report, ms ago", "blocked by"];
    let mut store_rows = vec![text_row(&heading)];
    for store in &status.stores {
        let numbers = [
            store.store_id,
            store.regions,
            store.regions_left,
            store.records_dropped,
            store.silent_ms,
        ];
        store_rows
            .push(numbers.iter().map(u64::to_string).chain([store.obstacle.clone()]).collect());
    }

    Ok(CommandOutput { text: format!("{}\n{}", table(&rows), table(&store_rows)), json })
}
