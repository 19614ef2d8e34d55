//! `/config`: the placement settings, named and grouped as in PD.
//!
//! * The group `replication` has `max-replicas`, `location-labels` and `isolation-level`; `schedule` has the rest.
//! * As in PD, labels are written `zone,host` and durations `10m0s`. A list of labels also works.
//! * A request lists only the settings to change, and is applied atomically. A name may be prefixed with its group:
//!   `schedule.leader-schedule-limit`. [`crate::config::names`] has the names.
//! * A change overrides the configuration file, even after a restart; null resets a setting to the file's value. `file`
//!   shows the file's values of overridden settings.
//! * `?ttlSecond=300` makes a change temporary (see [`crate::config::effective`]); 0 ends it. Such changes appear only
//!   under `temporary`, so that a tool that reads a group and writes it back does not make them durable.
//! * `/config/stores` is a Skerry extension: the [overrides](crate::cluster::overrides) of the stores' settings.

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
use crate::config::names::{self, MAX_REPLICAS};
use crate::config::settings::ScheduleSettings;

/// A switch that is always on. PD writes it as a string, and its tools check it before they set a rule.
const RULES_SETTING: &str = "enable-placement-rules";

/// The other settings of the group `replication`.
const REPLICATION_SETTINGS: [&str; 2] = ["location-labels", "isolation-level"];

/// The group names that may precede the name of a setting in a request.
const GROUP_PREFIXES: [&str; 4] = ["schedule.", "replication.", "scheduler.", "pd-server."];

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

/// The settings in PD's two groups, by name.
struct SettingGroups {
    schedule: Map<String, Value>,
    replication: Map<String, Value>,
}

/// Converts the settings to PD's groups, names and formats.
fn groups(settings: &ScheduleSettings, replicas: u32) -> SettingGroups {
    let mut schedule = settings.to_map();
    for (name, stored_name, field) in names::online_durations() {
        let count = schedule.remove(stored_name).and_then(|value| value.as_u64());
        let duration = field.unit.duration(count.unwrap_or_default());
        schedule.insert(name.to_string(), format_exact_duration(duration.into()).into());
    }

    let mut replication = Map::new();
    replication.insert(MAX_REPLICAS.to_string(), replicas.into());
    replication.insert(RULES_SETTING.to_string(), "true".into());
    for name in REPLICATION_SETTINGS {
        if let Some(value) = schedule.remove(name) {
            replication.insert(name.to_string(), value);
        }
    }
    let labels = settings.location_labels.join(",");
    replication.insert("location-labels".to_string(), labels.into());

    SettingGroups { schedule, replication }
}

/// Returns the cluster's settings in PD's groups, without temporary overrides.
fn durable_groups(cluster: &Cluster) -> crate::Result<SettingGroups> {
    Ok(groups(
        cluster.placement.schedule_settings().durable(),
        cluster.placement.meta()?.max_peer_count,
    ))
}

/// A setting whose value differs from the configuration file.
pub(crate) struct OverriddenSetting {
    /// The setting's name in `/config`.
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
    let Ok(durable) = durable_groups(cluster) else { return Vec::new() };
    let file = groups(cluster.placement.schedule_settings().file(), config.replicas_max);

    // Both come from `groups`, so they have the same names in the same order.
    let durable_values = durable.schedule.into_iter().chain(durable.replication);
    let file_values = file.schedule.into_iter().chain(file.replication);
    durable_values
        .zip(file_values)
        .filter(|((_, value), (_, file))| value != file)
        .map(|((name, value), (_, file))| OverriddenSetting { name, value, file })
        .collect()
}

async fn full_config(State(api): State<Api>) -> ApiResult<Value> {
    let now = api.leader_state.now();
    let cluster = api.leader_state.cluster();
    let SettingGroups { schedule, replication } = durable_groups(&cluster)?;
    let overridden = overridden_settings(&cluster, &api.leader_state.config);
    let file = overridden.into_iter().map(|setting| (setting.name, setting.file)).collect();

    let mut temporary = Map::new();
    for (name, value, ttl) in cluster.placement.schedule_settings().temporary(now) {
        let entry = json!({ "value": value, "seconds_left": ttl.as_secs() });
        temporary.insert(name.to_string(), entry);
    }

    Ok(Json(to_sorted_json(ConfigResponse { schedule, replication, file, temporary })))
}

async fn defaults() -> Json<Value> {
    let config = SchedulerConfig::default();
    let SettingGroups { schedule, replication } = groups(&config.settings(), config.replicas_max);
    Json(json!({ "schedule": schedule, "replication": replication }))
}

async fn schedule(State(api): State<Api>) -> ApiResult<Value> {
    Ok(Json(durable_groups(&api.leader_state.cluster())?.schedule.into()))
}

async fn replication(State(api): State<Api>) -> ApiResult<Value> {
    Ok(Json(durable_groups(&api.leader_state.cluster())?.replication.into()))
}

/// Returns the lowest version among the stores.
async fn cluster_version(State(api): State<Api>) -> ApiResult<String> {
    Ok(Json(api.leader_state.cluster().placement.version()?))
}

/// Changes the settings in the body: durably or, with `?ttlSecond=`, temporarily.
async fn change(State(api): State<Api>, uri: Uri, body: Bytes) -> ApiResult<String> {
    let ttl = QueryParameters::from_uri(&uri).seconds("ttlSecond")?;
    let SettingsChange { replicas, settings, ignored } =
        translate_change(parse_body(&body)?, api.leader_state.config.replicas_max)?;
    if ttl.is_some() && replicas.is_some() {
        return Err(bad_request(format!("{MAX_REPLICAS} cannot be changed temporarily")));
    }

    let decision = api.leader_state.decide(move |cluster, now| {
        if let Some(ttl) = ttl {
            cluster.placement.change_settings_temporarily(&settings, ttl, now)?;
            return Ok(cluster.placement.save_temporary_settings(now));
        }

        let mut changes = cluster.placement.change_settings(&settings)?.changes;
        if let Some(max_peer_count) = replicas {
            let meta = metapb::Cluster { max_peer_count, ..cluster.placement.meta()? };
            changes.extend(cluster.placement.put_meta(Some(meta))?.changes);
        }
        Ok(Decision { response: (), changes })
    });
    decision.await?;

    let mut message = "The config is updated.".to_string();
    if !ignored.is_empty() {
        let names = ignored.join(", ");
        // Log the names too, because pd-ctl does not print the response.
        warn!(api.leader_state.logger, "these settings have no effect here"; "names" => &names);
        message += &format!(" Without effect here: {names}.");
    }
    Ok(Json(message))
}

/// A change request, translated to Skerry's names and units.
struct SettingsChange {
    replicas: Option<u32>,
    settings: Map<String, Value>,
    /// Names of PD's settings that do nothing here, and of removed settings.
    ignored: Vec<String>,
}

/// Translates a request body. `replicas_max` is the configuration file's value, which null resets to.
fn translate_change(
    body: Map<String, Value>,
    replicas_max: u32,
) -> Result<SettingsChange, Refusal> {
    let mut replicas = None;
    let mut settings = Map::new();
    let mut ignored = Vec::new();
    let defaults = ScheduleSettings::default().to_map();
    let durations = names::online_durations();

    for (name, value) in body {
        // Normalise first, so that the rest sees only the names of `/config`.
        let key =
            GROUP_PREFIXES.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(&name);
        let key = names::api_name(key);

        // A fixed switch may be set to the value that it already has, which changes nothing.
        if names::is_fixed(key, &value)? {
            continue;
        }

        if let Some((_, stored_name, field)) = durations.iter().find(|(name, ..)| *name == key) {
            let count = (!value.is_null()).then(|| field.parse_json(&value)).transpose();
            let count = count.map_err(|error| bad_request(format!("{key}: {error}")))?;
            settings.insert(stored_name.to_string(), count.into());
            continue;
        }

        match (key, &value) {
            ("schedule" | "replication" | "pd-server", Value::Object(group)) => {
                let nested = translate_change(group.clone(), replicas_max)?;
                replicas = nested.replicas.or(replicas);
                settings.extend(nested.settings);
                ignored.extend(nested.ignored);
            }
            (MAX_REPLICAS, Value::Null) => replicas = Some(replicas_max),
            (MAX_REPLICAS, _) => {
                let Some(count) = value.as_u64().and_then(|count| u32::try_from(count).ok()) else {
                    return Err(bad_request(format!("{MAX_REPLICAS} is {value}, not a number")));
                };
                replicas = Some(count);
            }
            ("location-labels", Value::String(labels)) => {
                let labels = labels.split(',').map(str::trim).filter(|label| !label.is_empty());
                settings.insert(key.to_string(), labels.collect());
            }
            // PD's tools write switches as text.
            (name, Value::String(text)) if defaults.get(name).is_some_and(Value::is_boolean) => {
                let switch = text.parse().map_or(value.clone(), Value::Bool);
                settings.insert(name.to_string(), switch);
            }
            (name, _) if names::is_online(name) => {
                settings.insert(name.to_string(), value);
            }
            (name, _) if names::has_no_effect(name) => ignored.push(name.to_string()),
            (name, _) => return Err(bad_request(names::unknown_setting_message(name))),
        }
    }

    Ok(SettingsChange { replicas, settings, ignored })
}
