//! `skerry ctl scheduler` and `config`: the balancers, which PD's tools call schedulers, and placement settings.

use clap::Subcommand;
use serde_json::{Map, Value};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::{NewBalancer, Pause};
use skerry_scheduler::api::shapes::{ConfigShape, Diagnosis};
use skerry_scheduler::config::names::{self, Pair};

use super::answer::{Answer, passed_through, shown, titled};
use super::members;
use super::named::StoreName;
use crate::error::{Error, Result};
use crate::http::{Http, WithJson};
use crate::text::table;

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
            let store_id = match store {
                Some(store) => Some(store.id(http).await?),
                None => None,
            };
            let body = NewBalancer { name, store_id };
            Ok(passed_through(http.post(paths::BALANCERS, &body).await?))
        }
        Command::Remove { name, store } => {
            let store = match store {
                Some(store) => format!("-{}", store.id(http).await?),
                None => String::new(),
            };
            Ok(passed_through(http.delete(&paths::with(paths::BALANCER, name + &store)).await?))
        }
        Command::Pause { name, seconds } => {
            let body = Pause { delay: seconds };
            Ok(passed_through(http.post(&paths::with(paths::BALANCER, name), &body).await?))
        }
        Command::Explain => explain(http).await,
    }
}

async fn list(http: &Http) -> Result<Answer> {
    let WithJson::<Vec<Diagnosis>> { shape: found, json } = http.get(paths::DIAGNOSES).await?;
    let mut rows = vec![titled(&["name", "status", "pauses for", "stores", "last decision"])];
    for found in &found {
        let stores: Vec<String> = found.stores.iter().map(u64::to_string).collect();
        let pause = match found.paused_seconds {
            0 => String::new(),
            seconds => format!("{seconds} s"),
        };
        let (name, status) = (found.name.clone(), found.status.clone());
        rows.push(vec![name, status, pause, stores.join(","), found.summary.clone()]);
    }
    Ok(Answer { text: table(&rows), json })
}

async fn explain(http: &Http) -> Result<Answer> {
    let WithJson::<Vec<Diagnosis>> { shape: found, json } = http.get(paths::DIAGNOSES).await?;
    let mut text = String::new();
    for found in &found {
        let summary = match found.summary.clone() {
            summary if summary.is_empty() => "has not decided anything yet".to_string(),
            summary => summary,
        };
        text += &format!("{}: {summary}\n", found.name);
        for reason in &found.reasons {
            text += &format!("  {reason}\n");
        }
    }
    Ok(Answer { text, json })
}

/// `skerry ctl config`.
pub(super) async fn settings(command: Settings, http: &Http) -> Result<Answer> {
    match command {
        Settings::Show => {
            let WithJson::<ConfigShape> { shape: found, json } = http.get(paths::CONFIG).await?;
            let mut rows = vec![titled(&["group", "key", "value", "the file says"])];
            for (group, settings) in
                [("replication", &found.replication), ("schedule", &found.schedule)]
            {
                for (key, value) in settings {
                    let file = found.file.get(key).map(shown_or_nothing).unwrap_or_default();
                    rows.push(vec![group.to_string(), key.clone(), shown(value), file]);
                }
            }
            Ok(Answer { text: table(&rows), json })
        }
        Settings::Get { key } => {
            let value = setting(&http.get(paths::CONFIG).await?, &key)?;
            Ok(passed_through(value))
        }
        Settings::Unset { keys } => {
            let back: Map<_, _> = keys.iter().map(|key| (key.clone(), Value::Null)).collect();
            http.post(paths::CONFIG, &back).await?;
            let found: ConfigShape = http.get(paths::CONFIG).await?;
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
            Ok(passed_through(http.post(paths::CONFIG, &body).await?))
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
fn setting(found: &ConfigShape, key: &str) -> Result<Value> {
    let refused = |reason: String| Error(reason);
    let short = key.rsplit_once('.').map_or(key, |(_, short)| short);
    let pair = Pair::of_file(short);
    let name = pair.map_or(short, |pair| pair.live);
    let value = found.replication.get(name).or_else(|| found.schedule.get(name));
    let value = value.ok_or_else(|| refused(names::unknown(short)))?;
    match pair {
        None => Ok(value.clone()),
        Some(pair) => pair.to_file(value).map_err(|error| refused(error.to_string())),
    }
}
