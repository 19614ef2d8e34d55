//! `skerry ctl scheduler` and `config`: the balancers, which PD's tools call schedulers, and placement settings.

use clap::Subcommand;
use serde_json::{Map, Value, json};
use skerry_scheduler::config::names::{self, Pair};

use super::http::Http;
use super::named::{StoreName, with_ids};
use super::{Answer, members, passed_through, shown, table, titled};
use crate::error::{Error, Result};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List and manage the schedulers themselves
    Members {
        /// Default: list them
        #[command(subcommand)]
        command: Option<members::Command>,
    },
    /// List the enabled balancers
    List,
    /// Enable a balancer: balance-leader, balance-region, balance-hot-region, evict-slow-store, evict-leader, ...
    Add {
        /// The balancer
        name: String,
        /// The store, for balancers that take one
        store: Option<StoreName>,
    },
    /// Disable a balancer, or remove a store from it
    Remove {
        /// The balancer
        name: String,
        /// The store
        store: Option<StoreName>,
    },
    /// Pause a balancer for SECONDS; 0 resumes it
    Pause {
        /// The balancer, or `all`
        name: String,
        /// How long to pause
        seconds: u64,
    },
    /// Show each balancer's last decision, and what blocked it
    Explain,
}

#[derive(Debug, Subcommand)]
pub(super) enum Settings {
    /// Print all settings
    Show,
    /// Print one setting
    Get {
        /// The setting, named as in `show` or in the configuration file
        key: String,
    },
    /// Change a setting durably; the new value overrides the configuration file
    Set {
        /// The setting, named as in `show` or in the configuration file
        key: String,
        /// Its new value
        value: String,
    },
    /// Reset settings to their values in the configuration file, or to their defaults
    Unset {
        /// The settings, named as in `show` or in the configuration file
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
}

pub(super) async fn run(command: Command, http: &Http) -> Result<Answer> {
    match command {
        Command::Members { command } => members::run(command, http).await,
        Command::List => list(http).await,
        Command::Add { name, store } => {
            let body = with_ids(json!({ "name": name, "store_id": store }), http).await?;
            Ok(passed_through(http.post("/schedulers", &body).await?))
        }
        Command::Remove { name, store } => {
            let store = match store {
                Some(store) => format!("-{}", store.id(http).await?),
                None => String::new(),
            };
            Ok(passed_through(http.delete(&format!("/schedulers/{name}{store}")).await?))
        }
        Command::Pause { name, seconds } => {
            let body = json!({ "delay": seconds });
            Ok(passed_through(http.post(&format!("/schedulers/{name}"), &body).await?))
        }
        Command::Explain => explain(http).await,
    }
}

async fn list(http: &Http) -> Result<Answer> {
    let found = http.get("/schedulers/diagnostic").await?;
    let mut rows = vec![titled(&["name", "status", "pauses for", "stores", "last decision"])];
    for found in found.as_array().into_iter().flatten() {
        let stores: Vec<String> =
            found["stores"].as_array().into_iter().flatten().map(shown).collect();
        let pause = match found["paused_seconds"].as_u64() {
            None | Some(0) => String::new(),
            Some(seconds) => format!("{seconds} s"),
        };
        let (name, status) = (shown(&found["name"]), shown(&found["status"]));
        rows.push(vec![name, status, pause, stores.join(","), shown(&found["summary"])]);
    }
    Ok(Answer { text: table(&rows), json: found })
}

async fn explain(http: &Http) -> Result<Answer> {
    let found = http.get("/schedulers/diagnostic").await?;
    let mut text = String::new();
    for found in found.as_array().into_iter().flatten() {
        let summary = match shown(&found["summary"]) {
            summary if summary.is_empty() => "has not decided anything yet".to_string(),
            summary => summary,
        };
        text += &format!("{}: {summary}\n", shown(&found["name"]));
        for reason in found["reasons"].as_array().into_iter().flatten() {
            text += &format!("  {}\n", shown(reason));
        }
    }
    Ok(Answer { text, json: found })
}

/// `skerry ctl config`.
pub(super) async fn settings(command: Settings, http: &Http) -> Result<Answer> {
    match command {
        Settings::Show => {
            let found = http.get("/config").await?;
            let mut rows = vec![titled(&["group", "key", "value", "the file says"])];
            for group in ["replication", "schedule"] {
                for (key, value) in found[group].as_object().into_iter().flatten() {
                    let file = found["file"].get(key).map(shown_or_nothing).unwrap_or_default();
                    rows.push(vec![group.to_string(), key.clone(), shown(value), file]);
                }
            }
            Ok(Answer { text: table(&rows), json: found })
        }
        Settings::Get { key } => {
            let value = setting(&http.get("/config").await?, &key)?;
            Ok(passed_through(value))
        }
        Settings::Unset { keys } => {
            let back: Map<_, _> = keys.iter().map(|key| (key.clone(), Value::Null)).collect();
            http.post("/config", &back.into()).await?;
            let found = http.get("/config").await?;
            let (mut text, mut json) = (String::new(), Map::new());
            for key in keys {
                let value = setting(&found, &key)?;
                text += &format!(
                    "{key} is {} again, as the configuration says\n",
                    shown_or_nothing(&value)
                );
                json.insert(key, value);
            }
            Ok(Answer { text, json: json.into() })
        }
        Settings::Set { key, value } => {
            let value = serde_json::from_str(&value).unwrap_or(Value::String(value));
            let body = Map::from_iter([(key, value)]);
            Ok(passed_through(http.post("/config", &body.into()).await?))
        }
    }
}

/// Formats a value, spelling an empty one as "nothing" so that it does not look absent.
fn shown_or_nothing(value: &Value) -> String {
    match shown(value) {
        empty if empty.is_empty() => "nothing".to_string(),
        value => value,
    }
}

/// Looks up a setting in the scheduler's response by its live name or its file name, in the unit of that name.
fn setting(found: &Value, key: &str) -> Result<Value> {
    let refused = |reason: String| Error(reason);
    let short = key.rsplit_once('.').map_or(key, |(_, short)| short);
    let pair = Pair::of_file(short);
    let name = pair.map_or(short, |pair| pair.live);
    let value = ["replication", "schedule"].iter().find_map(|group| found[group].get(name));
    let value = value.ok_or_else(|| refused(names::unknown(short)))?;
    match pair {
        None => Ok(value.clone()),
        Some(pair) => pair.to_file(value).map_err(|error| refused(error.to_string())),
    }
}
