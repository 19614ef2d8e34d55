//! `skerry ctl config`: the scheduler's placement settings, and the settings of [`stores`].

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
    /// Only this store, by its id or its address; its own value wins over the one for all stores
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
        /// Its new value, such as 30, 1GiB or 10s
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
    let of_stores = |name: &str| match stores::resolve_key(name)? {
        None if store.is_some() => {
            Err(Error(format!("{name} is not a setting of stores; leave out --store")))
        }
        key => Ok(key),
    };
    match command {
        Command::Show => show(store, http).await,
        Command::Get { key } => match of_stores(&key)? {
            Some(key) => stores::get(&key, store, http).await,
            None => Ok(output_from_json(find_setting(&http.get(paths::CONFIG).await?, &key)?)),
        },
        Command::Set { key, value } => match of_stores(&key)? {
            Some(key) => stores::change([(key, Some(value))].into(), store, http).await,
            None => {
                let value = serde_json::from_str(&value).unwrap_or(Value::String(value));
                Ok(output_from_json(
                    http.post(paths::CONFIG, &change_request([(key, value)])?).await?,
                ))
            }
        },
        Command::Unset { keys } => {
            let found = keys.iter().filter_map(|key| of_stores(key).transpose());
            match found.collect::<Result<Vec<_>>>()? {
                found if found.is_empty() => unset(keys, http).await,
                found if found.len() == keys.len() => {
                    stores::change(found.into_iter().map(|key| (key, None)).collect(), store, http)
                        .await
                }
                _ => Err(Error(
                    "unset the settings of stores and of the scheduler separately".into(),
                )),
            }
        }
    }
}

async fn show(store: Option<u64>, http: &HttpClient) -> Result<CommandOutput> {
    let mut rows = vec![text_row(&["group", "key", "value", "the file says"])];
    let WithJson::<ConfigResponse> { shape: found, mut json } = match store {
        None => http.get(paths::CONFIG).await?,
        Some(_) => WithJson::default(),
    };
    for (group, settings) in [("replication", &found.replication), ("schedule", &found.schedule)] {
        for (key, value) in settings {
            let name =
                OnlineDuration::find(key).map_or(key.clone(), |duration| duration.setting.name);
            let file = found.file.get(key).map(|value| format_setting(&with_unit(key, value)));
            let value = format_value(&with_unit(key, value));
            rows.push(vec![group.to_string(), name, value, file.unwrap_or_default()]);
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

async fn unset(keys: Vec<String>, http: &HttpClient) -> Result<CommandOutput> {
    let back = change_request(keys.iter().map(|key| (key.clone(), Value::Null)))?;
    http.post(paths::CONFIG, &back).await?;
    let found: ConfigResponse = http.get(paths::CONFIG).await?;
    let mut text = String::new();
    let mut json = Map::new();
    for key in keys {
        let value = find_setting(&found, &key)?;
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

/// Formats a value, spelling an empty one as "nothing" so that it does not look absent.
fn format_setting(value: &Value) -> String {
    match format_value(value) {
        empty if empty.is_empty() => "nothing".to_string(),
        value => value,
    }
}

/// Looks up a setting in the scheduler's response by its live name or its file name, in the unit of that name.
fn find_setting(found: &ConfigResponse, key: &str) -> Result<Value> {
    let refused = |reason: String| Error(reason);
    let short = without_section(key);

    // The response has each duration under only one of its two names.
    if let Some(OnlineDuration { setting, field, .. }) = OnlineDuration::find(short)
        && !found.schedule.contains_key(short)
    {
        if let Some(count) = found.schedule.get(&setting.wire_name) {
            return Ok(with_unit(short, count));
        }
        if let Some(text) = found.schedule.get(&setting.name) {
            return Ok(field.parse_json(text)?.into());
        }
    }

    let pair = SettingAlias::by_file_name(short);
    let name = pair.map_or(short, |pair| pair.online);
    let value = found.replication.get(name).or_else(|| found.schedule.get(name));
    let value = value.ok_or_else(|| refused(names::unknown_setting_message(short)))?;
    match pair {
        None => Ok(value.clone()),
        Some(pair) => pair.to_file(value).map_err(|error| refused(error.to_string())),
    }
}
