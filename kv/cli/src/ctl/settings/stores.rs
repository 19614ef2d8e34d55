//! The store settings of `skerry ctl config` (see [`skerry_server::config::online`]). The command talks only to the
//! scheduler, and shows what the stores last reported there.
//!
//! An *override* is a value that the scheduler stores, and that takes precedence over a store's configuration file.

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

/// How long to wait for the stores' reports. By default a store counts as responding for 20 s after its last heartbeat,
/// so a dead one is no longer awaited by then.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(25);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The largest edit distance at which a name counts as a misspelled store setting. No scheduler setting is this close
/// to a store setting.
const TYPO_EDITS_MAX: usize = 2;

/// Returns `section.key` if `name` is a store setting, with or without its section, and fails if it looks like a
/// misspelled one.
pub(super) fn resolve_key(name: &str) -> Result<Option<String>> {
    let settings = Config::settings().iter().filter(|setting| setting.section != "scheduler");
    let candidates = settings.map(|setting| {
        let key = setting.key();
        let distance = edits(name, &key).min(edits(name, &setting.name));
        // A wire name is not accepted, but leads to its setting as a typo does.
        let is_wire_name = name == setting.wire_name || name == setting.wire_key();
        (if is_wire_name { distance.min(TYPO_EDITS_MAX) } else { distance }, key)
    });

    match candidates.min_by_key(|(distance, _)| *distance) {
        Some((0, key)) => Ok(Some(key)),
        Some((..=TYPO_EDITS_MAX, key)) => {
            Err(Error(format!("no setting is called {name:?}; did you mean {key}?")))
        }
        _ => Ok(None),
    }
}

/// Fetches the overrides, and the reported settings of all stores or only of `store`.
async fn fetch_status(store: Option<u64>, http: &HttpClient) -> Result<OverridesStatus> {
    let mut status: OverridesStatus = http.get(paths::OVERRIDES).await?;
    status.stores.retain(|settings| store.is_none_or(|id| id == settings.id));
    match store {
        Some(id) if status.stores.is_empty() => Err(Error(format!("there is no store {id}"))),
        _ => Ok(status),
    }
}

/// Returns the value that a store uses for `key`: an override that it has accepted, or else the value
/// from its configuration file.
fn effective_value(store: &StoreSettings, key: &str) -> Option<String> {
    let wire_key = wire_key(key);
    let accepted =
        store.overrides.get(&wire_key).filter(|_| !store.refused.contains_key(&wire_key));
    let value = accepted.or(store.file.get(&wire_key))?;
    Some(display_value(key, value, &store.file))
}

/// Returns whether the store has reported its settings, and has received the latest overrides.
fn is_current(store: &StoreSettings, overrides: &Overrides) -> bool {
    !store.file.is_empty() && store.overrides == overrides.for_store(store.id)
}

/// Explains why a store may not be running with its overrides.
fn describe_problem(store: &StoreSettings, overrides: &Overrides) -> Option<String> {
    let reason = if !store.is_responding {
        "is not responding; it applies changes when it is back".to_string()
    } else if !is_current(store, overrides) {
        "has not confirmed its settings yet".to_string()
    } else if !store.refused.is_empty() {
        let refusals: Vec<_> = store
            .refused
            .iter()
            .map(|(key, reason)| format!("{} ({reason})", display_key(key)))
            .collect();
        format!("refuses {}", refusals.join(", "))
    } else {
        return None;
    };
    Some(format!("store {} {reason}", store.id))
}

/// Returns a line of text for each store that has a problem. The JSON lists every store, with its values of `keys`.
fn problem_report(status: &OverridesStatus, keys: &[String]) -> CommandOutput {
    let mut text = String::new();
    let mut entries = Vec::new();
    for store in &status.stores {
        let problem = describe_problem(store, &status.overrides);
        if let Some(problem) = &problem {
            text += &format!("{problem}\n");
        }

        let values: BTreeMap<_, _> =
            keys.iter().map(|key| (key, effective_value(store, key))).collect();
        entries.push(json!({ "id": store.id, "values": values, "problem": problem }));
    }
    CommandOutput { text, json: Value::Array(entries) }
}

/// Groups stores by a value, and names each group, such as `stores 1, 4`.
fn group_stores<'a, T: Ord>(
    stores: &'a [StoreSettings],
    value_of: impl Fn(&'a StoreSettings) -> Option<T>,
) -> Vec<(T, String)> {
    let mut groups = BTreeMap::<T, Vec<String>>::new();
    for store in stores {
        if let Some(value) = value_of(store) {
            groups.entry(value).or_default().push(store.id.to_string());
        }
    }

    let group_name = |ids: Vec<String>| match &ids[..] {
        [id] => format!("store {id}"),
        _ if ids.len() == stores.len() => "all stores".to_string(),
        _ => format!("stores {}", ids.join(", ")),
    };
    groups.into_iter().map(|(value, ids)| (value, group_name(ids))).collect()
}

/// Appends the store settings to the table of `config show`, and returns the notes to print below it.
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
            // The file's value is shown only if there is an override.
            let overridden = store.overrides.get(&wire_key).and(store.file.get(&wire_key));
            let file = overridden.map(|value| display_value(&key, value, &store.file));
            Some((effective_value(store, &key)?, file))
        });
        for ((value, file), stores) in groups {
            rows.push(vec![stores, key.clone(), value, file.unwrap_or_default()]);
        }
        keys.push(key);
    }
    Ok(problem_report(&status, &keys))
}

/// Shows one setting, grouped by value if the stores differ. Problems go to standard error.
pub(super) async fn get(key: &str, store: Option<u64>, http: &HttpClient) -> Result<CommandOutput> {
    let status = fetch_status(store, http).await?;
    let notes = problem_report(&status, &[key.to_string()]);
    let text = match &group_stores(&status.stores, |settings| effective_value(settings, key))[..] {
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

/// Sets overrides, or removes those whose value is `None`, and waits until all responding stores have confirmed them.
pub(super) async fn change(
    values: BTreeMap<String, Option<String>>,
    store: Option<u64>,
    http: &HttpClient,
) -> Result<CommandOutput> {
    // Validation needs the stores' configuration files, which a new scheduler leader does not know until they report.
    let status_before =
        wait_for_status(|settings, _| !settings.file.is_empty(), store, http).await?;

    let keys: Vec<_> = values.keys().cloned().collect();
    let mut change = OverridesChange { store, values: BTreeMap::new() };
    for (key, text) in values {
        let value =
            text.map(|text| to_wire_value(&key, text, &status_before.stores)).transpose()?;
        change.values.insert(wire_key(&key), value);
    }

    let warnings = check(&change, status_before)?;
    http.post(paths::OVERRIDES, &change).await?;
    let status = wait_for_status(is_current, store, http).await;
    let status = status.map_err(|error| Error(format!("the change is saved, but {error}")))?;

    let mut text = String::new();
    for key in &keys {
        let groups = group_stores(&status.stores, |settings| {
            if !is_current(settings, &status.overrides) {
                return None;
            }
            // A change for all stores does not replace a store's own override, so point that out.
            let store_overrides = status.overrides.stores.get(&settings.id);
            let has_own_value =
                store_overrides.is_some_and(|values| values.contains_key(&wire_key(key)));
            let note = if has_own_value && store.is_none() { ", as set with --store" } else { "" };
            Some((note, effective_value(settings, key)?))
        });
        for ((note, value), stores) in groups {
            text += &format!("{key} is {value} on {stores}{note}\n");
        }
        if key == LOG_LEVEL && store.is_none() {
            text += "The change also applies to the schedulers.\n";
        }
    }

    let sets_value = change.values.values().next().is_some_and(Option::is_some);
    if sets_value {
        text += "Saved: it overrides the configuration file, also after a restart.\n";
    }
    for warning in &warnings {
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
        let mut tick_intervals: Vec<u64> =
            stores.iter().filter_map(|store| tick_ms(&store.file)).collect();
        tick_intervals.dedup();
        let [tick_interval] = tick_intervals[..] else {
            return Err(Error(format!(
                "{key}: the stores have not reported a common raftstore.tick-interval"
            )));
        };
        field = field.with_tick_ms(tick_interval);
    }

    let count = field.parse(&text).map_err(|error| Error(format!("{key}: {error}")))?;
    Ok(count.to_string())
}

/// Polls until `condition` holds for every store that can report, or until [`CONFIRM_TIMEOUT`] has passed. Returns the
/// last status in both cases.
async fn wait_for_status(
    condition: fn(&StoreSettings, &Overrides) -> bool,
    store: Option<u64>,
    http: &HttpClient,
) -> Result<OverridesStatus> {
    let mut deadline = std::pin::pin!(tokio::time::sleep(CONFIRM_TIMEOUT));
    loop {
        let status = fetch_status(store, http).await?;
        let mut awaited = status.stores.iter().filter(|settings| settings.is_responding);
        if awaited.all(|settings| condition(settings, &status.overrides)) {
            return Ok(status);
        }

        // Sleep until the next poll or the deadline, whichever comes first.
        let is_past_deadline = tokio::time::timeout(POLL_INTERVAL, &mut deadline).await.is_ok();
        if is_past_deadline {
            return Ok(status);
        }
    }
}

/// Fails if a store would refuse the change, or refuse another override because of it. Returns warnings.
fn check(change: &OverridesChange, status: OverridesStatus) -> Result<BTreeSet<String>> {
    let OverridesStatus { mut overrides, mut stores } = status;
    overrides.apply(change);
    stores.retain(|settings| !settings.file.is_empty());
    if stores.is_empty() {
        // No store has reported its configuration file, so validate against the defaults. Id 0 means any store.
        stores.push(StoreSettings { id: change.store.unwrap_or(0), ..Default::default() });
    }

    let mut warnings = BTreeSet::new();
    for store in stores {
        let file_config = Config::default().with_values(&store.file)?;
        let (Config { rocksdb, storage, .. }, refused) =
            file_config.apply_overrides(&overrides.for_store(store.id));

        // An override that the store was already refusing does not block an unrelated change.
        let is_new = |key| change.values.contains_key(key) || !store.refused.contains_key(key);
        if let Some((_, reason)) = refused.iter().find(|(key, _)| is_online(key) && is_new(*key)) {
            let context =
                if store.id > 0 { format!("on store {}, ", store.id) } else { String::new() };
            return Err(Error(format!("nothing was changed: {context}{reason}")));
        }

        let limit = storage.memory_usage_limit;
        let cache_and_buffer_bytes =
            rocksdb.block_cache_size.0 + rocksdb.write_buffers_total_size.0;
        if limit.bytes() > 0 && cache_and_buffer_bytes > limit.bytes() {
            warnings.insert(format!(
                "the block cache and the write buffers exceed storage.memory-usage-limit, {limit}; stores may run out \
                 of memory"
            ));
        }
    }
    Ok(warnings)
}
