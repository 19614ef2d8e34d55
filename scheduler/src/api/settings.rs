//! `/config`: the placement settings, named and grouped as in PD.
//!
//! * `replication`: `max-replicas`, `location-labels`, `isolation-level`. All else is `schedule`.
//! * As in PD, labels are written `zone,host` and durations `10m0s`. A list and `max-store-down-time-ms` also work.
//! * A request lists only the settings to change, and is applied atomically. A name may be prefixed with its group:
//!   `schedule.leader-schedule-limit`. The configuration file's names are accepted too ([`crate::config::names`]).
//! * A change overrides the configuration file, even after a restart; null resets a setting to the file's value. `file`
//!   shows the file's values of overridden settings.
//! * `?ttlSecond=300` makes a change temporary (see [`crate::config::effective`]); 0 ends it. Such changes appear only
//!   under `temporary`, so that a tool that reads a group and writes it back does not make them durable.
//! * `/config/stores` is Skerry's own: the [overrides](crate::cluster::overrides) of the stores' settings.

use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::Uri;
use serde_json::{Map, Value, json};
use skerry_proto::metapb;
use slog::warn;

use super::handler::{Api, ApiResult, Json, Refusal, to_sorted_json};
use super::input::{QueryParameters, bad_request, parse_body};
use super::paths;
use super::responses::ConfigResponse;
use super::routing::get;
use super::text::format_exact_duration;
use crate::cluster::overrides::{OverridesChange, OverridesStatus};
use crate::cluster::{Cluster, Decision};
use crate::config::SchedulerConfig;
use crate::config::names::{self, OnlineDuration, SettingAlias};
use crate::config::settings::ScheduleSettings;

/// How many replicas a region should have: recorded with the cluster, not among the settings.
const REPLICAS_SETTING: &str = "max-replicas";

/// Always on. PD writes it as text, and its tools look for it before they set a rule.
const RULES_SETTING: &str = "enable-placement-rules";

/// The other settings of the group `replication`.
const REPLICATION_SETTINGS: [&str; 2] = ["location-labels", "isolation-level"];

/// PD's names of the settings whose value is a time with a unit. In [`ScheduleSettings`] they end in `-ms`.
const DURATION_SETTINGS: [&str; 2] = ["max-store-down-time", "split-merge-interval"];

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::CONFIG, get(full_config).post(change))
        .route(paths::OVERRIDES, get(overrides).post(change_overrides))
        .route("/config/default", get(defaults))
        .route("/config/schedule", get(schedule).post(change))
        .route("/config/replicate", get(replication).post(change))
        .route("/config/cluster-version", get(cluster_version))
}

async fn overrides(State(api): State<Api>) -> Json<OverridesStatus> {
    let now = api.leader_state.now();
    Json(api.leader_state.cluster().overrides_status(now))
}

async fn change_overrides(State(api): State<Api>, body: Bytes) -> ApiResult<()> {
    let change: OverridesChange = parse_body(&body)?;
    Ok(Json(api.leader_state.decide(move |cluster, _| cluster.change_overrides(&change)).await?))
}

/// Both groups as PD writes them.
fn groups(settings: &ScheduleSettings, replicas: u32) -> (Map<String, Value>, Map<String, Value>) {
    let mut schedule = settings.to_map();
    for name in DURATION_SETTINGS {
        let length_ms = schedule.remove(&format!("{name}-ms")).and_then(|value| value.as_u64());
        let length = Duration::from_millis(length_ms.unwrap_or_default());
        schedule.insert(name.to_string(), format_exact_duration(length).into());
    }
    let mut replication = Map::new();
    replication.insert(REPLICAS_SETTING.to_string(), replicas.into());
    replication.insert(RULES_SETTING.to_string(), "true".into());
    for name in REPLICATION_SETTINGS {
        replication.extend(schedule.remove(name).map(|value| (name.to_string(), value)));
    }
    let labels = settings.location_labels.join(",");
    replication.insert("location-labels".to_string(), labels.into());
    (schedule, replication)
}

/// Both groups, without temporary overrides.
fn durable_groups(cluster: &Cluster) -> crate::Result<(Map<String, Value>, Map<String, Value>)> {
    Ok(groups(cluster.schedule_settings().durable(), cluster.meta()?.max_peer_count))
}

/// A setting whose value differs from the configuration file.
pub(crate) struct OverriddenSetting {
    /// Its name in `/config`.
    pub(crate) name: String,
    pub(crate) value: Value,
    /// The file's value, or the default.
    pub(crate) file: Value,
}

/// Lists the overridden settings. Empty before bootstrap.
pub(crate) fn overridden_settings(
    cluster: &Cluster,
    config: &SchedulerConfig,
) -> Vec<OverriddenSetting> {
    let Ok((schedule, replication)) = durable_groups(cluster) else { return Vec::new() };
    let (of_schedule, of_replication) =
        groups(cluster.schedule_settings().file(), config.replicas_max);
    let held = schedule.into_iter().chain(replication);
    let in_file = of_schedule.into_iter().chain(of_replication);
    held.zip(in_file)
        .filter(|((_, value), (_, file))| value != file)
        .map(|((name, value), (_, file))| OverriddenSetting { name, value, file })
        .collect()
}

async fn full_config(State(api): State<Api>) -> ApiResult<Value> {
    let now = api.leader_state.now();
    let cluster = api.leader_state.cluster();
    let (schedule, replication) = durable_groups(&cluster)?;
    let others = overridden_settings(&cluster, &api.leader_state.config);
    let file = others.into_iter().map(|it| (it.name, it.file)).collect();
    let temporary = |(name, value, left): (&str, &Value, Duration)| {
        (name.to_string(), json!({ "value": value, "seconds_left": left.as_secs() }))
    };
    let temporary: Map<String, Value> =
        cluster.schedule_settings().temporary(now).map(temporary).collect();
    Ok(Json(to_sorted_json(ConfigResponse { schedule, replication, file, temporary })))
}

async fn defaults() -> Json<Value> {
    let config = SchedulerConfig::default();
    let (schedule, replication) = groups(&config.settings(), config.replicas_max);
    Json(json!({ "schedule": schedule, "replication": replication }))
}

async fn schedule(State(api): State<Api>) -> ApiResult<Value> {
    Ok(Json(durable_groups(&api.leader_state.cluster())?.0.into()))
}

async fn replication(State(api): State<Api>) -> ApiResult<Value> {
    Ok(Json(durable_groups(&api.leader_state.cluster())?.1.into()))
}

/// The lowest version among the stores.
async fn cluster_version(State(api): State<Api>) -> ApiResult<String> {
    Ok(Json(api.leader_state.cluster().version()?))
}

async fn change(State(api): State<Api>, uri: Uri, body: Bytes) -> ApiResult<String> {
    let temporary = QueryParameters::from_uri(&uri).seconds("ttlSecond")?;
    let SettingsChange { replicas, settings, ignored } =
        translate_change(parse_body(&body)?, api.leader_state.config.replicas_max)?;
    if temporary.is_some() && replicas.is_some() {
        return Err(bad_request(format!("{REPLICAS_SETTING} cannot be changed temporarily")));
    }
    let decided = api.leader_state.decide(move |cluster, now| {
        if let Some(time) = temporary {
            cluster.change_settings_temporarily(&settings, time, now)?;
            return Ok(cluster.save_temporary_settings(now));
        }
        let mut changes = cluster.change_settings(&settings)?.changes;
        if let Some(max_peer_count) = replicas {
            let wanted = metapb::Cluster { max_peer_count, ..cluster.meta()? };
            changes.extend(cluster.put_meta(Some(wanted))?.changes);
        }
        Ok(Decision { response: (), changes })
    });
    decided.await?;
    let mut answer = "The config is updated.".to_string();
    if !ignored.is_empty() {
        let names = ignored.join(", ");
        // pd-ctl does not print the answer.
        warn!(api.leader_state.logger, "these PD settings have no effect here"; "names" => &names);
        answer += &format!(" Without effect here: {names}.");
    }
    Ok(Json(answer))
}

/// A change request, translated to Skerry's names and units.
#[derive(Default)]
struct SettingsChange {
    replicas: Option<u32>,
    settings: Map<String, Value>,
    /// Names of PD's settings that do nothing here.
    ignored: Vec<String>,
}

/// Translates a request body. `replicas_max` is the configuration file's value, which null resets to.
fn translate_change(
    body: Map<String, Value>,
    replicas_max: u32,
) -> Result<SettingsChange, Refusal> {
    let SettingsChange { mut replicas, mut settings, mut ignored } = SettingsChange::default();
    let known = ScheduleSettings::default().to_map();
    for (name, value) in body {
        let prefixes = ["schedule.", "replication.", "scheduler.", "pd-server."];
        let short = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(&name);
        let (short, value) = match SettingAlias::by_file_name(short) {
            Some(pair) if value.is_null() => (pair.online, value),
            Some(pair) => (pair.online, pair.to_online(&value)?),
            None => (short, value),
        };
        if names::is_fixed(short, &value)? {
            continue;
        }
        if let Some(duration) = OnlineDuration::find(short) {
            let count = duration.to_count(short, &value)?;
            if settings.insert(duration.stored_name.to_string(), count).is_some() {
                return Err(bad_request(format!("{} is given twice", duration.setting.name)));
            }
            continue;
        }
        match (short, &value) {
            ("schedule" | "replication" | "pd-server", Value::Object(group)) => {
                let more = translate_change(group.clone(), replicas_max)?;
                replicas = more.replicas.or(replicas);
                settings.extend(more.settings);
                ignored.extend(more.ignored);
            }
            (REPLICAS_SETTING, Value::Null) => replicas = Some(replicas_max),
            (REPLICAS_SETTING, _) => {
                let count = value.as_u64().and_then(|count| u32::try_from(count).ok());
                let wrong = || bad_request(format!("{REPLICAS_SETTING} is {value}, not a number"));
                replicas = Some(count.ok_or_else(wrong)?);
            }
            ("location-labels", Value::String(labels)) => {
                let labels = labels.split(',').map(str::trim).filter(|label| !label.is_empty());
                settings.insert(short.to_string(), labels.collect());
            }
            // PD's tools write switches as text.
            (name, Value::String(text)) if known.get(name).is_some_and(Value::is_boolean) => {
                let switch = text.parse().map_or(value.clone(), Value::Bool);
                settings.insert(name.to_string(), switch);
            }
            (name, _) if known.contains_key(name) => {
                settings.insert(name.to_string(), value);
            }
            (name, _) if names::has_no_effect(name) => ignored.push(name.to_string()),
            (name, _) => return Err(bad_request(names::unknown_setting_message(name))),
        }
    }
    Ok(SettingsChange { replicas, settings, ignored })
}
