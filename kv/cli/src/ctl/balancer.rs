//! `skerry ctl scheduler`: manages the balancers, which PD's tools call schedulers. The subcommand for the scheduler
//! processes is in [`members`].

use clap::Subcommand;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::{NewBalancer, PauseRequest};
use skerry_scheduler::api::responses::BalancerDiagnosis;

use super::members;
use super::output::{CommandOutput, output_from_json, text_row};
use super::store_name::StoreName;
use crate::duration_flags::parse_seconds;
use crate::error::Result;
use crate::http::{HttpClient, WithJson};
use crate::output::text::table;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List and manage the scheduler processes
    Members {
        /// Default: list them
        #[command(subcommand)]
        command: Option<members::Command>,
    },
    /// List the enabled balancers
    List,
    /// Enable a balancer: balance-leader, balance-region, balance-hot-region, evict-slow-store, evict-leader, ...
    Add {
        /// Balancer name, such as balance-leader
        name: String,
        /// Store id, host or address, for balancers that take one
        store: Option<StoreName>,
    },
    /// Disable a balancer, or remove a store from it
    Remove {
        /// Balancer name, such as balance-leader
        name: String,
        /// Id, host or address of the store to remove from the balancer
        store: Option<StoreName>,
    },
    /// Pause a balancer for TIME; 0 resumes it
    Pause {
        /// Balancer name, or `all`
        name: String,
        /// How long to pause, such as 10m
        #[arg(value_name = "TIME", value_parser = parse_seconds::<u64>)]
        seconds: u64,
    },
    /// Show each balancer's last decision, and what blocked it
    Explain,
}

pub(super) async fn run(command: Command, http: &HttpClient) -> Result<CommandOutput> {
    match command {
        Command::Members { command } => members::run(command, http).await,
        Command::List => list(http).await,
        Command::Add { name, store } => {
            let store_id = match store {
                Some(store) => Some(store.id(http).await?),
                None => None,
            };
            let body = NewBalancer { name, store_id };
            Ok(output_from_json(http.post(paths::BALANCERS, &body).await?))
        }
        Command::Remove { name, store } => {
            // PD's API takes the store as a suffix of the balancer's name.
            let name = match store {
                Some(store) => format!("{name}-{}", store.id(http).await?),
                None => name,
            };
            let path = paths::with_parameter(paths::BALANCER, name);
            Ok(output_from_json(http.delete(&path).await?))
        }
        Command::Pause { name, seconds } => {
            let path = paths::with_parameter(paths::BALANCER, name);
            let body = PauseRequest { delay: seconds };
            Ok(output_from_json(http.post(&path, &body).await?))
        }
        Command::Explain => explain(http).await,
    }
}

async fn list(http: &HttpClient) -> Result<CommandOutput> {
    let WithJson::<Vec<BalancerDiagnosis>> { decoded: balancers, json } =
        http.get(paths::BALANCER_DIAGNOSTICS).await?;

    let mut rows = vec![text_row(&["name", "status", "pauses for", "stores", "last decision"])];
    for balancer in balancers {
        let stores: Vec<String> = balancer.stores.iter().map(u64::to_string).collect();
        let pause = match balancer.paused_seconds {
            0 => String::new(),
            seconds => format!("{seconds} s"),
        };
        rows.push(vec![balancer.name, balancer.status, pause, stores.join(","), balancer.summary]);
    }
    Ok(CommandOutput { text: table(&rows), json })
}

async fn explain(http: &HttpClient) -> Result<CommandOutput> {
    let WithJson::<Vec<BalancerDiagnosis>> { decoded: balancers, json } =
        http.get(paths::BALANCER_DIAGNOSTICS).await?;

    let mut text = String::new();
    for balancer in balancers {
        let summary = if balancer.summary.is_empty() {
            "has not decided anything yet"
        } else {
            balancer.summary.as_str()
        };
        text += &format!("{}: {summary}\n", balancer.name);
        for reason in &balancer.reasons {
            text += &format!("  {reason}\n");
        }
    }
    Ok(CommandOutput { text, json })
}
