//! `skerry ctl config`: shows and changes settings while the cluster runs. This module handles the scheduler's
//! placement settings, and [`stores`] the settings of stores.

use clap::{Args, Subcommand};
use serde_json::{Map, Value, json};
use skerry_base::config::RemovedSetting;
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::ConfigResponse;
use skerry_scheduler::config::SchedulerConfig;
use skerry_scheduler::config::names;
use skerry_server::config::Config;

use super::output::{CommandOutput, format_value, output_from_json, text_row};
use super::store_name::StoreName;
use crate::error::{Error, Result};
use crate::http::{HttpClient, WithJson};
use crate::output::text::table;

mod stores;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Only this store, by its id or address; a value for one store overrides the value for all stores
    #[arg(long, global = true)]
    store: Option<StoreName>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Print the settings that can be changed while the cluster runs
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
        /// The new value, such as 30, 1GiB or 10s
        #[arg(allow_negative_numbers = true)]
        value: String,
    },
    /// Reset settings to their values in the configuration file, or to their defaults
    Unset {
        /// The settings, named as in `show` or in the configuration file
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
}

pub(super) async fn run(
    Arguments { store, command }: Arguments,
    http: &HttpClient,
) -> Result<CommandOutput> {
    let store = match store {
        Some(store) => Some(store.id(http).await?),
        None => None,
    };

    match command {
        Command::Show => show(store, http).await,
        Command::Get { key } => match resolve_key(&key, store)? {
            SettingKind::Store(key) => stores::get(&key, store, http).await,
            SettingKind::Scheduler => {
                Ok(output_from_json(find_setting(&http.get(paths::CONFIG).await?, &key)?))
            }
            SettingKind::Removed(removed) => Err(Error(removed.to_string())),
        },
        Command::Set { key, value } => match resolve_key(&key, store)? {
            SettingKind::Store(key) => {
                stores::change([(key, Some(value))].into(), store, http).await
            }
            SettingKind::Scheduler => {
                // Input that is not valid JSON, such as `10s`, is sent as a string.
                let value = serde_json::from_str(&value).unwrap_or(Value::String(value));
                Ok(output_from_json(http.post(paths::CONFIG, &json!({ key: value })).await?))
            }
            SettingKind::Removed(removed) => {
                eprintln!("skerry: warning: {removed}");
                Ok(CommandOutput::NONE)
            }
        },
        Command::Unset { keys } => {
            let mut store_keys = Vec::new();
            for key in &keys {
                match resolve_key(key, store)? {
                    SettingKind::Store(key) => store_keys.push(key),
                    // An older release may have saved a value.
                    SettingKind::Removed(removed)
                        if removed.section != SchedulerConfig::SECTION =>
                    {
                        store_keys.push(removed.wire_key());
                    }
                    SettingKind::Scheduler | SettingKind::Removed(_) => {}
                }
            }

            if store_keys.is_empty() {
                unset(keys, http).await
            } else if store_keys.len() == keys.len() {
                let removals = store_keys.into_iter().map(|key| (key, None)).collect();
                stores::change(removals, store, http).await
            } else {
                Err(Error("unset the settings of stores and of the scheduler separately".into()))
            }
        }
    }
}

/// What a name on the command line refers to.
enum SettingKind {
    /// A setting of stores, with its full key.
    Store(String),
    /// Any other name, which the scheduler checks.
    Scheduler,
    Removed(RemovedSetting),
}

/// Finds out what `name` refers to. With `--store`, fails if that is the scheduler.
fn resolve_key(name: &str, store: Option<u64>) -> Result<SettingKind> {
    // Without its section, a removed setting may have the name of one that exists.
    let exists = Config::settings().iter().any(|setting| setting.name == name);
    if !exists && let Some(removed) = RemovedSetting::find(name) {
        return Ok(SettingKind::Removed(removed));
    }

    match stores::resolve_key(name)? {
        Some(key) => Ok(SettingKind::Store(key)),
        None if store.is_none() => Ok(SettingKind::Scheduler),
        None => Err(Error(format!("{name} is not a setting of stores; leave out --store"))),
    }
}

/// Lists the online settings of the scheduler and all stores, or only those of `store`.
async fn show(store: Option<u64>, http: &HttpClient) -> Result<CommandOutput> {
    let mut rows = vec![text_row(&["group", "key", "value", "value in file"])];
    let WithJson::<ConfigResponse> { decoded: config, mut json } = match store {
        None => http.get(paths::CONFIG).await?,
        Some(_) => WithJson::default(),
    };
    for (group, settings) in [("replication", &config.replication), ("schedule", &config.schedule)]
    {
        for (key, value) in settings {
            let file_value = config.file.get(key).map(format_setting).unwrap_or_default();
            rows.push(vec![group.to_string(), key.clone(), format_value(value), file_value]);
        }
    }

    let notes = match stores::show(&mut rows, store, http).await {
        Ok(notes) => {
            json["stores"] = notes.json;
            notes.text
        }
        // The scheduler may be of an older release.
        Err(error) if store.is_none() => format!("The settings of stores are missing: {error}\n"),
        Err(error) => return Err(error),
    };
    Ok(CommandOutput { text: table(&rows) + &notes, json })
}

/// Resets scheduler settings, and reports the values that they have afterwards.
async fn unset(keys: Vec<String>, http: &HttpClient) -> Result<CommandOutput> {
    let body: Map<_, _> = keys.iter().map(|key| (key.clone(), Value::Null)).collect();
    http.post(paths::CONFIG, &body).await?;

    let config: ConfigResponse = http.get(paths::CONFIG).await?;
    let mut text = String::new();
    let mut json = Map::new();
    for key in keys {
        if let Some(removed) = RemovedSetting::find(&key) {
            text += &format!("{removed}\n");
            continue;
        }

        let value = find_setting(&config, &key)?;
        text += &format!("{key} is {} again, as the configuration says\n", format_setting(&value));
        json.insert(key, value);
    }
    Ok(CommandOutput { text, json: json.into() })
}

/// Formats a value. An empty one is shown as "nothing", so that it does not look absent.
fn format_setting(value: &Value) -> String {
    let text = format_value(value);
    if text.is_empty() { "nothing".to_string() } else { text }
}

/// Looks up a setting in the scheduler's response. `key` may have its section.
fn find_setting(config: &ConfigResponse, key: &str) -> Result<Value> {
    let name = names::api_name(key.rsplit_once('.').map_or(key, |(_, name)| name));
    let value = config.replication.get(name).or_else(|| config.schedule.get(name));
    value.cloned().ok_or_else(|| Error(names::unknown_setting_message(name)))
}
