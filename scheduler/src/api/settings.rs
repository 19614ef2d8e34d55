//! `/config`: how placement works, as PD names and groups it.
//!
//! * `replication`: `max-replicas`, `location-labels`, `isolation-level`. All else is `schedule`.
//! * Labels travel as `zone,host`, times as `10m0s`, as in PD; a list and `max-store-down-time-ms` are read, too.
//! * A change names what it changes; it is done whole or refused whole. A name may have its group before it:
//!   `schedule.leader-schedule-limit`. The names of the configuration file are taken, too ([`crate::names`]).
//! * A change wins over the configuration file, also after a restart; null takes a setting back to what the file says.
//!   Where something else holds, `file` shows what the file says.
//! * `?ttlSecond=300` changes for so long only (see [`crate::schedule`]); 0 ends such a change. Both groups show what
//!   stays, so that nobody who reads and writes them makes durable what was to pass; the rest is `temporary`.

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::State;
use axum::http::Uri;
use axum::routing::get;
use axum::{Json, Router};
use serde_json::{Map, Value, json};
use skerry_proto::metapb;
use slog::warn;

use super::input::{Parameters, parsed, refused};
use super::{Answer, Api, Refusal};
use crate::cluster::{Cluster, Decision};
use crate::config::SchedulerConfig;
use crate::durations::exact_duration;
use crate::names::{self, Pair};
use crate::settings::Settings;

/// How many replicas a region should have: recorded with the cluster, not among the settings.
const REPLICAS: &str = "max-replicas";

/// Always on. PD writes it as text, and its tools look for it before they set a rule.
const RULES: &str = "enable-placement-rules";

/// Settings of the group `replication` besides that.
const REPLICATION: [&str; 2] = ["location-labels", "isolation-level"];

/// The time that is written with its unit, and its name among the settings.
const DOWN_TIME: (&str, &str) = ("max-store-down-time", "max-store-down-time-ms");

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route("/config", get(whole).post(change))
        .route("/config/default", get(defaults))
        .route("/config/schedule", get(schedule).post(change))
        .route("/config/replicate", get(replication).post(change))
        .route("/config/cluster-version", get(cluster_version))
}

/// Both groups as PD writes them.
fn groups(settings: &Settings, replicas: u32) -> (Map<String, Value>, Map<String, Value>) {
    let mut schedule = settings.by_name();
    let down_time = Duration::from_millis(settings.max_store_down_time_ms);
    schedule.remove(DOWN_TIME.1);
    schedule.insert(DOWN_TIME.0.to_string(), exact_duration(down_time).into());
    let mut replication = Map::new();
    replication.insert(REPLICAS.to_string(), replicas.into());
    replication.insert(RULES.to_string(), "true".into());
    for name in REPLICATION {
        replication.extend(schedule.remove(name).map(|value| (name.to_string(), value)));
    }
    let labels = settings.location_labels.join(",");
    replication.insert("location-labels".to_string(), labels.into());
    (schedule, replication)
}

/// What holds until it is changed.
fn durable(cluster: &Cluster) -> crate::Result<(Map<String, Value>, Map<String, Value>)> {
    Ok(groups(cluster.schedule().durable(), cluster.settings()?.max_peer_count))
}

/// A setting for which something else holds than the configuration file says.
pub(crate) struct Overridden {
    /// Its name here.
    pub(crate) name: String,
    /// What holds.
    pub(crate) value: Value,
    /// What the file says, or the default.
    pub(crate) file: Value,
}

/// All of them. Before there is a cluster there is none.
pub(crate) fn overridden(cluster: &Cluster, config: &SchedulerConfig) -> Vec<Overridden> {
    let Ok((schedule, replication)) = durable(cluster) else { return Vec::new() };
    let (of_schedule, of_replication) = groups(cluster.schedule().file(), config.replicas_max);
    let held = schedule.into_iter().chain(replication);
    let said = of_schedule.into_iter().chain(of_replication);
    held.zip(said)
        .filter(|((_, value), (_, file))| value != file)
        .map(|((name, value), (_, file))| Overridden { name, value, file })
        .collect()
}

async fn whole(State(api): State<Api>) -> Answer<Value> {
    let now = api.shared.now();
    let cluster = api.shared.cluster();
    let (schedule, replication) = durable(&cluster)?;
    let mut whole = json!({ "schedule": schedule, "replication": replication });
    let others = overridden(&cluster, &api.shared.config);
    let others: Map<String, Value> = others.into_iter().map(|it| (it.name, it.file)).collect();
    if !others.is_empty() {
        whole["file"] = others.into();
    }
    let passing = |(name, value, left): (&str, &Value, Duration)| {
        (name.to_string(), json!({ "value": value, "seconds_left": left.as_secs() }))
    };
    let passing: Map<String, Value> = cluster.schedule().passing(now).map(passing).collect();
    if !passing.is_empty() {
        whole["temporary"] = passing.into();
    }
    Ok(Json(whole))
}

async fn defaults() -> Json<Value> {
    let config = SchedulerConfig::default();
    let (schedule, replication) = groups(&config.settings(), config.replicas_max);
    Json(json!({ "schedule": schedule, "replication": replication }))
}

async fn schedule(State(api): State<Api>) -> Answer<Value> {
    Ok(Json(durable(&api.shared.cluster())?.0.into()))
}

async fn replication(State(api): State<Api>) -> Answer<Value> {
    Ok(Json(durable(&api.shared.cluster())?.1.into()))
}

/// The lowest version among the stores: what all of them can do.
async fn cluster_version(State(api): State<Api>) -> Answer<String> {
    Ok(Json(api.shared.cluster().version()?))
}

async fn change(State(api): State<Api>, uri: Uri, body: Bytes) -> Answer<String> {
    let passing = Parameters::of(&uri).seconds("ttlSecond")?;
    let Translated { replicas, settings, without_effect } =
        translated(parsed(&body)?, api.shared.config.replicas_max)?;
    if passing.is_some() && replicas.is_some() {
        return Err(refused(format!("{REPLICAS} cannot be changed for a while only")));
    }
    let decided = api.shared.decide(move |cluster, now| {
        if let Some(time) = passing {
            cluster.change_settings_for(&settings, time, now)?;
            return Ok(Decision { answer: (), changes: Vec::new() });
        }
        let mut changes = cluster.change_settings(&settings)?.changes;
        if let Some(max_peer_count) = replicas {
            let wanted = metapb::Cluster { max_peer_count, ..cluster.settings()? };
            changes.extend(cluster.put_settings(Some(wanted))?.changes);
        }
        Ok(Decision { answer: (), changes })
    });
    decided.await?;
    let mut answer = "The config is updated.".to_string();
    if !without_effect.is_empty() {
        let names = without_effect.join(", ");
        // pd-ctl does not print the answer.
        warn!(api.shared.logger, "settings of PD are without effect here"; "names" => &names);
        answer += &format!(" Without effect here: {names}.");
    }
    Ok(Json(answer))
}

/// A change in our own words.
#[derive(Default)]
struct Translated {
    /// How many replicas.
    replicas: Option<u32>,
    /// Settings by their names.
    settings: Map<String, Value>,
    /// Names of PD's settings that do nothing here.
    without_effect: Vec<String>,
}

/// The configuration file wants `replicas_max` replicas.
fn translated(body: Map<String, Value>, replicas_max: u32) -> Result<Translated, Refusal> {
    let Translated { mut replicas, mut settings, mut without_effect } = Translated::default();
    let known = Settings::default().by_name();
    for (name, value) in body {
        let prefixes = ["schedule.", "replication.", "scheduler.", "pd-server."];
        let short = prefixes.iter().find_map(|prefix| name.strip_prefix(prefix)).unwrap_or(&name);
        let (short, value) = match Pair::of_file(short) {
            Some(pair) if value.is_null() => (pair.live, value),
            Some(pair) => (pair.live, pair.to_live(&value)?),
            None => (short, value),
        };
        if names::is_fixed(short, &value)? {
            continue;
        }
        match (short, &value) {
            ("schedule" | "replication" | "pd-server", Value::Object(group)) => {
                let more = translated(group.clone(), replicas_max)?;
                replicas = more.replicas.or(replicas);
                settings.extend(more.settings);
                without_effect.extend(more.without_effect);
            }
            (REPLICAS, Value::Null) => replicas = Some(replicas_max),
            (REPLICAS, _) => {
                let count = value.as_u64().and_then(|count| u32::try_from(count).ok());
                let wrong = || refused(format!("{REPLICAS} is {value}, not a number"));
                replicas = Some(count.ok_or_else(wrong)?);
            }
            ("location-labels", Value::String(labels)) => {
                let labels = labels.split(',').map(str::trim).filter(|label| !label.is_empty());
                settings.insert(short.to_string(), labels.collect());
            }
            (name, _) if name == DOWN_TIME.0 => {
                let pair = Pair::of_live(name).filter(|_| !value.is_null());
                let value = pair.map_or(Ok(Value::Null), |pair| pair.to_file(&value))?;
                settings.insert(DOWN_TIME.1.to_string(), value);
            }
            // PD's tools write switches as text.
            (name, Value::String(text)) if known.get(name).is_some_and(Value::is_boolean) => {
                let switch = text.parse().map_or(value.clone(), Value::Bool);
                settings.insert(name.to_string(), switch);
            }
            (name, _) if known.contains_key(name) => {
                settings.insert(name.to_string(), value);
            }
            (name, _) if names::has_no_effect(name) => without_effect.push(name.to_string()),
            (name, _) => return Err(refused(names::unknown(name))),
        }
    }
    Ok(Translated { replicas, settings, without_effect })
}
