//! `skerry ctl config`: shows and changes settings while the cluster runs. This module handles the scheduler's
//! placement settings, and [`stores`] the settings of stores.

use clap::{Args, Subcommand};
use serde_json::{Map, Value};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::responses::ConfigResponse;
use skerry_scheduler::config::names::{self, OnlineDuration, SettingAlias};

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
        Command::Get { key } => match resolve_store_key(&key, store)? {
            Some(key) => stores::get(&key, store, http).await,
            None => Ok(output_from_json(find_setting(&http.get(paths::CONFIG).await?, &key)?)),
        },
        Command::Set { key, value } => match resolve_store_key(&key, store)? {
            Some(key) => stores::change([(key, Some(value))].into(), store, http).await,
            None => {
                // Input that is not valid JSON, such as `10s`, is sent as a string.
                let value = serde_json::from_str(&value).unwrap_or(Value::String(value));
                let body = change_request([(key, value)])?;
                Ok(output_from_json(http.post(paths::CONFIG, &body).await?))
            }
        },
        Command::Unset { keys } => {
            let mut store_keys = Vec::new();
            for key in &keys {
                store_keys.extend(resolve_store_key(key, store)?);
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

/// Returns the full key if `name` is a store setting. Any other name gives `None`, or an error with `--store`.
fn resolve_store_key(name: &str, store: Option<u64>) -> Result<Option<String>> {
    let key = stores::resolve_key(name)?;
    if key.is_none() && store.is_some() {
        return Err(Error(format!("{name} is not a setting of stores; leave out --store")));
    }
    Ok(key)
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
            let name =
                OnlineDuration::find(key).map_or(key.clone(), |duration| duration.setting.name);
            let file_value =
                config.file.get(key).map(|value| format_setting(&with_unit(key, value)));
            let value = format_value(&with_unit(key, value));
            rows.push(vec![group.to_string(), name, value, file_value.unwrap_or_default()]);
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
    let body = change_request(keys.iter().map(|key| (key.clone(), Value::Null)))?;
    http.post(paths::CONFIG, &body).await?;

    let config: ConfigResponse = http.get(paths::CONFIG).await?;
    let mut text = String::new();
    let mut json = Map::new();
    for key in keys {
        let value = find_setting(&config, &key)?;
        text += &format!("{key} is {} again, as the configuration says\n", format_setting(&value));
        json.insert(key, value);
    }
    Ok(CommandOutput { text, json: json.into() })
}

/// Builds the body of a change. Durations are sent as integers, which schedulers of every release accept.
fn change_request(
    changes: impl IntoIterator<Item = (String, Value)>,
) -> Result<Map<String, Value>> {
    let mut body = Map::new();
    for (key, value) in changes {
        let name = without_section(&key);
        if let Some(duration) = OnlineDuration::find(name) {
            let count = duration.to_count(name, &value)?;
            body.insert(duration.setting.wire_name, count);
        } else {
            body.insert(key, value);
        }
    }
    Ok(body)
}

fn without_section(key: &str) -> &str {
    key.rsplit_once('.').map_or(key, |(_, name)| name)
}

/// Turns a duration that the scheduler reports as an integer into text. Other values stay as they are.
fn with_unit(name: &str, value: &Value) -> Value {
    match (OnlineDuration::find(name), value.as_u64()) {
        (Some(duration), Some(count)) => duration.field.format(count).into(),
        _ => value.clone(),
    }
}

/// Formats a value. An empty one is shown as "nothing", so that it does not look absent.
fn format_setting(value: &Value) -> String {
    let text = format_value(value);
    if text.is_empty() { "nothing".to_string() } else { text }
}

/// Looks up a setting in the scheduler's response. `key` may be its name in the API or in the configuration file, and
/// the value is returned in the unit that belongs to that name.
fn find_setting(config: &ConfigResponse, key: &str) -> Result<Value> {
    let short_name = without_section(key);

    // The response has each duration under only one of its two names.
    if let Some(OnlineDuration { setting, field, .. }) = OnlineDuration::find(short_name)
        && !config.schedule.contains_key(short_name)
    {
        if let Some(count) = config.schedule.get(&setting.wire_name) {
            return Ok(with_unit(short_name, count));
        }
        if let Some(text) = config.schedule.get(&setting.name) {
            return Ok(field.parse_json(text)?.into());
        }
    }

    let alias = SettingAlias::by_file_name(short_name);
    let name = alias.map_or(short_name, |alias| alias.online);
    let value = config.replication.get(name).or_else(|| config.schedule.get(name));
    let value = value.ok_or_else(|| Error(names::unknown_setting_message(short_name)))?;
    match alias {
        None => Ok(value.clone()),
        Some(alias) => alias.to_file(value).map_err(|error| Error(error.to_string())),
    }
}
