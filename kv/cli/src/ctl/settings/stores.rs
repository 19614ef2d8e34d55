//! The part of `skerry ctl config` for stores ([`skerry_server::config::online`]). It talks only to the scheduler, and
//! shows what the stores have last reported to it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde_json::{Value, json};
use skerry_base::config::spelling::edits;
use skerry_scheduler::api::paths;
use skerry_scheduler::cluster::overrides::{
    Overrides, OverridesChange, OverridesStatus, StoreSettings,
};
use skerry_server::config::Config;
use skerry_server::config::keys::{display_key, display_value, duration_field, tick_ms, wire_key};
use skerry_server::config::online::{LOG_LEVEL, is_online};

use crate::ctl::output::CommandOutput;
use crate::error::{Error, Result};
use crate::http::HttpClient;

/// How long to wait for stores that respond. By default they count as responding for 20 s after a heartbeat.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// No setting of the scheduler is this close to one of stores.
const TYPO_EDITS_MAX: usize = 2;

/// Returns `section.key` for a setting of stores, whose section may be left out. A duration keeps the spelling that was
/// given, because that decides how its value is written.
pub(super) fn resolve_key(name: &str) -> Result<Option<String>> {
    let settings = Config::settings().iter().filter(|setting| setting.section != "scheduler");
    let keys = settings.flat_map(|setting| {
        [&setting.name, &setting.wire_name].map(|spelling| {
            let key = format!("{}.{spelling}", setting.section);
            (edits(name, &key).min(edits(name, spelling)), key)
        })
    });
    match keys.min_by_key(|(edits, _)| *edits) {
        Some((0, key)) => Ok(Some(key)),
        Some((..=TYPO_EDITS_MAX, key)) => {
            Err(Error(format!("no setting is called {name:?}; did you mean {key}?")))
        }
        _ => Ok(None),
    }
}

async fn fetch_status(store: Option<u64>, http: &HttpClient) -> Result<OverridesStatus> {
    let mut status: OverridesStatus = http.get(paths::OVERRIDES).await?;
    status.stores.retain(|it| store.is_none_or(|id| id == it.id));
    match store {
        Some(id) if status.stores.is_empty() => Err(Error(format!("there is no store {id}"))),
        _ => Ok(status),
    }
}

/// Returns the value with which a store runs, as it is written under `key`.
fn effective_value(store: &StoreSettings, key: &str) -> Option<String> {
    let wire_key = wire_key(key);
    let accepted =
        store.overrides.get(&wire_key).filter(|_| !store.refused.contains_key(&wire_key));
    let value = accepted.or(store.file.get(&wire_key))?;
    Some(display_value(key, value, &store.file))
}

fn is_current(store: &StoreSettings, overrides: &Overrides) -> bool {
    !store.file.is_empty() && store.overrides == overrides.for_store(store.id)
}

/// Explains why a store may not be running with its overrides.
fn describe_problem(store: &StoreSettings, overrides: &Overrides) -> Option<String> {
    let reason = if !store.is_responding {
        "is not responding; it takes changes when it is back".to_string()
    } else if store.is_too_old {
        "runs an older release; it takes changes when it is upgraded".to_string()
    } else if !is_current(store, overrides) {
        "has not confirmed its settings yet".to_string()
    } else if !store.refused.is_empty() {
        let refused =
            store.refused.iter().map(|(key, reason)| format!("{} ({reason})", display_key(key)));
        format!("refuses {}", Vec::from_iter(refused).join(", "))
    } else {
        return None;
    };
    Some(format!("store {} {reason}", store.id))
}

/// Returns a line for each obstacle. The JSON also has each store's values of `keys`.
fn problem_report(status: &OverridesStatus, keys: &[String]) -> CommandOutput {
    let obstacle = |store| describe_problem(store, &status.overrides);
    let json = status.stores.iter().map(|store| {
        let values: BTreeMap<_, _> =
            keys.iter().map(|key| (key, effective_value(store, key))).collect();
        json!({ "id": store.id, "values": values, "problem": obstacle(store) })
    });
    let lines = status.stores.iter().filter_map(obstacle).map(|line| line + "\n");
    CommandOutput { text: lines.collect(), json: json.collect::<Value>() }
}

/// Groups stores by a value, and names each group, such as `stores 1, 4`.
fn group_stores<'a, T: Ord>(
    stores: &'a [StoreSettings],
    value: impl Fn(&'a StoreSettings) -> Option<T>,
) -> Vec<(T, String)> {
    let mut groups = BTreeMap::<T, Vec<String>>::new();
    for (value, id) in stores.iter().filter_map(|store| Some((value(store)?, store.id))) {
        groups.entry(value).or_default().push(id.to_string());
    }
    let name = |ids: Vec<String>| match &ids[..] {
        [id] => format!("store {id}"),
        _ if ids.len() == stores.len() => "all stores".to_string(),
        _ => format!("stores {}", ids.join(", ")),
    };
    groups.into_iter().map(|(value, ids)| (value, name(ids))).collect()
}

/// Adds to the table of `config show`, and returns the notes below it.
pub(super) async fn show(
    rows: &mut Vec<Vec<String>>,
    store: Option<u64>,
    http: &HttpClient,
) -> Result<CommandOutput> {
    let status = fetch_status(store, http).await?;
    let mut keys = Vec::new();
    for wire_key in Config::default().values().into_keys().filter(|key| is_online(key)) {
        let key = display_key(&wire_key);
        let groups = group_stores(&status.stores, |store| {
            let overridden = store.overrides.get(&wire_key).and(store.file.get(&wire_key));
            let file = overridden.map(|value| display_value(&key, value, &store.file));
            Some((effective_value(store, &key)?, file))
        });
        for ((value, file), stores) in groups {
            rows.push(vec![stores, key.clone(), value, file.unwrap_or_default()]);
        }

        // Scripts may look for either spelling in the JSON.
        keys.extend([key, wire_key]);
    }
    Ok(problem_report(&status, &keys))
}

pub(super) async fn get(key: &str, store: Option<u64>, http: &HttpClient) -> Result<CommandOutput> {
    let status = fetch_status(store, http).await?;
    let notes = problem_report(&status, &[key.to_string()]);
    let text = match &group_stores(&status.stores, |it| effective_value(it, key))[..] {
        [] => {
            return Err(Error(format!(
                "no store has reported {key}; see /config on its status port"
            )));
        }
        [(value, _)] => format!("{value}\n"),
        groups => groups.iter().map(|(value, stores)| format!("{value} on {stores}\n")).collect(),
    };
    for line in notes.text.lines() {
        eprintln!("skerry: {line}");
    }
    Ok(CommandOutput { text, ..notes })
}

/// Sets or removes overrides, and waits until the stores that respond have taken them.
pub(super) async fn change(
    values: BTreeMap<String, Option<String>>,
    store: Option<u64>,
    http: &HttpClient,
) -> Result<CommandOutput> {
    // A new leader of the schedulers does not know the stores' files at once.
    let before = wait_for_status(|it, _| !it.file.is_empty(), store, http).await?;

    let keys: Vec<_> = values.keys().cloned().collect();
    let mut change = OverridesChange { store, values: BTreeMap::new() };
    for (key, text) in values {
        let value = text.map(|text| to_wire_value(&key, text, &before.stores)).transpose()?;
        change.values.insert(wire_key(&key), value);
    }

    let warnings = check(&change, before)?;
    http.post(paths::OVERRIDES, &change).await?;
    let status = wait_for_status(is_current, store, http).await;
    let status = status.map_err(|error| Error(format!("the change is saved, but {error}")))?;

    let mut text = String::new();
    for key in &keys {
        let groups = group_stores(&status.stores, |it| {
            let own = status.overrides.stores.get(&it.id).and_then(|own| own.get(&wire_key(key)));
            let value = effective_value(it, key).filter(|_| is_current(it, &status.overrides))?;
            Some((
                if own.is_some() && store.is_none() { ", as set with --store" } else { "" },
                value,
            ))
        });
        for ((why, value), stores) in groups {
            text += &format!("{key} is {value} on {stores}{why}\n");
        }
        if key == LOG_LEVEL && store.is_none() {
            text += "The schedulers take the change too.\n";
        }
    }
    if let Some(Some(_)) = change.values.values().next() {
        text += "Saved: it overrides the configuration file, also after a restart.\n";
    }
    for warning in warnings.iter() {
        eprintln!("skerry: warning: {warning}");
    }
    let notes = problem_report(&status, &keys);
    Ok(CommandOutput { text: text + &notes.text, ..notes })
}

/// Checks that `key` can be set to `text` online, and returns the value as `stores` will report it.
fn to_wire_value(key: &str, text: String, stores: &[StoreSettings]) -> Result<String> {
    let wire_key = wire_key(key);
    if !is_online(&wire_key) {
        return Err(Error(format!("{key} needs a restart: change it in the configuration file")));
    }

    let Some(mut field) = duration_field(key) else {
        let parsed = Config::default().with_values(&[(wire_key, text)].into());
        let config = parsed.map_err(|error| Error(format!("{key}: {error}")))?;
        return Ok(config.values().remove(key).expect("stores report every online setting"));
    };

    if field.counts_ticks() {
        let mut lengths: Vec<u64> =
            stores.iter().filter_map(|store| tick_ms(&store.file)).collect();
        lengths.dedup();
        let [length] = lengths[..] else {
            return Err(Error(format!(
                "{key}: the stores have not reported a common raftstore.tick-interval; set {wire_key} instead"
            )));
        };
        field = field.with_tick_ms(length);
    }
    let count = field.parse(&text).map_err(|error| Error(format!("{key}: {error}")))?;
    Ok(count.to_string())
}

/// Returns the status once `holds` is true of every store that can report, or after [`CONFIRM_TIMEOUT`].
async fn wait_for_status(
    holds: fn(&StoreSettings, &Overrides) -> bool,
    store: Option<u64>,
    http: &HttpClient,
) -> Result<OverridesStatus> {
    let mut late = std::pin::pin!(tokio::time::sleep(CONFIRM_TIMEOUT));
    loop {
        let status = fetch_status(store, http).await?;
        let mut awaited = status.stores.iter().filter(|it| it.is_responding && !it.is_too_old);
        if awaited.all(|it| holds(it, &status.overrides))
            || tokio::time::timeout(POLL_INTERVAL, &mut late).await.is_ok()
        {
            return Ok(status);
        }
    }
}

/// Fails if a store would refuse the change, or refuse another override because of it. Returns warnings.
fn check(change: &OverridesChange, status: OverridesStatus) -> Result<BTreeSet<String>> {
    let OverridesStatus { mut overrides, mut stores } = status;
    overrides.apply(change);
    stores.retain(|it| !it.file.is_empty());
    if stores.is_empty() {
        // The defaults stand in for the files.
        stores.push(StoreSettings { id: change.store.unwrap_or(0), ..Default::default() });
    }
    let mut warnings = BTreeSet::new();
    for store in stores {
        let file = Config::default().with_values(&store.file)?;
        let (Config { rocksdb, storage, .. }, refused) =
            file.apply_overrides(&overrides.for_store(store.id));
        let is_new = |key| change.values.contains_key(key) || !store.refused.contains_key(key);
        if let Some((_, reason)) = refused.iter().find(|(key, _)| is_online(key) && is_new(*key)) {
            let place =
                if store.id > 0 { format!("on store {}, ", store.id) } else { String::new() };
            return Err(Error(format!("nothing was changed: {place}{reason}")));
        }
        let limit = storage.memory_usage_limit;
        let used = rocksdb.block_cache_size.0 + rocksdb.write_buffers_total_size.0;
        if (1..used).contains(&limit.bytes()) {
            warnings.insert(format!(
                "the block cache and the write buffers exceed storage.memory-usage-limit, {limit}; stores may run out \
                 of memory"
            ));
        }
    }
    Ok(warnings)
}
