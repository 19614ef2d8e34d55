//! `skerry ctl rule`: lists, sets and deletes placement rules. Users type and read the keys of their applications;
//! this module converts them to and from the encoded keys of PD's API.
//!
//! PD is TiKV's placement driver, whose HTTP API the scheduler implements.

use bytes::Bytes;
use clap::{Args, Subcommand};
use serde_json::json;
use skerry_client_core::keys::KeyCodec;
use skerry_proto::boundary::SHORT_KEY_BYTES;
use skerry_proto::codec::encode_bytes;
use skerry_scheduler::api::paths;
use skerry_scheduler::schedule::{ConstraintOp, LabelConstraint, Rule};
use skerry_server::scheduler_client::SchedulerClient;

use super::globals::Globals;
use super::notation::Notation;
use super::output::{CommandOutput, format_value, output_from_json, text_row};
use super::region_keys;
use crate::error::{Error, Result};
use crate::http::{HttpClient, WithJson, connect_scheduler};
use crate::output::text::{escape, table};

/// The group of the rule that every cluster starts with.
const DEFAULT_GROUP: &str = "pd";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the placement rules; --json prints PD's format
    List,
    /// Add a rule, or replace the rule with this id
    Set(Box<NewRule>),
    /// Delete a rule
    Delete(Name),
}

#[derive(Debug, Args)]
pub(super) struct Name {
    /// The id of the rule within its group
    id: String,
    /// The group of the rule
    #[arg(long, default_value = DEFAULT_GROUP)]
    group: String,
}

#[derive(Debug, Args)]
pub(super) struct NewRule {
    #[command(flatten)]
    name: Name,
    /// The first key, as an application writes it; default: unbounded
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// The key at which the range ends, exclusive; default: unbounded
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    #[command(flatten)]
    notation: Notation,
    /// Treat --start and --end as raw keys, not transactional ones. With API version 1, each bound lies just after its
    /// key: the range excludes the start and includes the end
    #[arg(long)]
    raw: bool,
    /// The keyspace of the range, with API version 2; default: DEFAULT if --start, --end or --raw is given, otherwise
    /// the rule covers the whole cluster
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// The number of replicas
    #[arg(long)]
    count: u32,
    /// The role of the replicas
    #[arg(long, default_value = "voter", value_parser = ["voter", "leader", "follower", "learner"])]
    role: String,
    /// A condition on the replicas' stores: LABEL=A,B or LABEL!=A,B or LABEL or !LABEL; may be repeated
    #[arg(long, value_name = "CONDITION")]
    label: Vec<String>,
    /// The labels across which replicas are spread, from the largest failure domain to the smallest
    #[arg(long, value_delimiter = ',', value_name = "LABEL,...")]
    location_labels: Vec<String>,
    /// The label whose value no two replicas may share
    #[arg(long, value_name = "LABEL")]
    isolation_level: Option<String>,
    /// The position of the rule within its group; default: 0, or 1 with --override
    #[arg(long)]
    index: Option<i64>,
    /// In this range, disable the group's rules that have a lower index, instead of adding to them
    #[arg(long = "override")]
    overrides: bool,
}

/// Parses the value of `--label`.
fn parse_constraint(text: &str) -> LabelConstraint {
    let split = |values: &str| values.split(',').map(String::from).collect();
    let (key, op, values) = if let Some((key, values)) = text.split_once("!=") {
        (key, ConstraintOp::NotIn, split(values))
    } else if let Some((key, values)) = text.split_once('=') {
        (key, ConstraintOp::In, split(values))
    } else if let Some(key) = text.strip_prefix('!') {
        (key, ConstraintOp::NotExists, Vec::new())
    } else {
        (text, ConstraintOp::Exists, Vec::new())
    };
    LabelConstraint { key: key.to_string(), op, values }
}

/// Formats a constraint as `--label` takes it.
fn format_constraint(LabelConstraint { key, op, values }: &LabelConstraint) -> String {
    match op {
        ConstraintOp::In => format!("{key}={}", values.join(",")),
        ConstraintOp::NotIn => format!("{key}!={}", values.join(",")),
        ConstraintOp::Exists => key.clone(),
        ConstraintOp::NotExists => format!("!{key}"),
    }
}

pub(super) async fn run(command: Command, globals: &Globals) -> Result<CommandOutput> {
    let http = &globals.http;
    let scheduler = &connect_scheduler(&globals.schedulers).await?;
    match command {
        Command::List => list(http, scheduler).await,
        Command::Set(rule) => set(*rule, http, scheduler).await,
        Command::Delete(name) => delete(name, http).await,
    }
}

async fn list(http: &HttpClient, scheduler: &SchedulerClient) -> Result<CommandOutput> {
    let WithJson::<Vec<Rule>> { decoded: rules, json } = http.get(paths::RULES).await?;
    let formatter = region_keys::formatter(scheduler).await?;

    let heading = ["group", "id", "start", "end", "role", "count", "index", "override", "labels"];
    let mut rows = vec![text_row(&heading)];
    for rule in rules {
        let labels: Vec<String> = rule.label_constraints.iter().map(format_constraint).collect();
        let [start, end] = region_keys::format_range(&formatter, &rule.start_key, &rule.end_key);
        rows.push(vec![
            rule.group_id,
            rule.id,
            start,
            end,
            format_value(&json!(rule.role)),
            rule.count.to_string(),
            rule.index.to_string(),
            rule.overrides.to_string(),
            labels.join(" "),
        ]);
    }
    Ok(CommandOutput { text: table(&rows), json })
}

async fn set(
    rule: NewRule,
    http: &HttpClient,
    scheduler: &SchedulerClient,
) -> Result<CommandOutput> {
    // An overriding rule must rank above the rules that it overrides, whose index is 0 by default.
    let default_index = if rule.overrides { 1 } else { 0 };
    let mut body = Rule {
        group_id: rule.name.group,
        id: rule.name.id,
        index: rule.index.unwrap_or(default_index),
        overrides: rule.overrides,
        role: serde_json::from_value(rule.role.into())?,
        count: rule.count,
        label_constraints: rule.label.iter().map(|text| parse_constraint(text)).collect(),
        location_labels: rule.location_labels,
        isolation_level: rule.isolation_level.unwrap_or_default(),
        ..Rule::default()
    };

    // A rule that says nothing about keys covers the whole cluster, not only the default keyspace.
    if rule.start.is_some() || rule.end.is_some() || rule.keyspace.is_some() || rule.raw {
        let codec =
            region_keys::codec_for_keyspace(scheduler, rule.keyspace.as_deref(), rule.raw).await?;
        let start = codec.to_wire(&rule.notation.parse(rule.start.unwrap_or_default()));
        let end = codec.to_wire_end(&rule.notation.parse(rule.end.unwrap_or_default()));
        body.start_key = encode_bound(codec, &start)?;
        body.end_key = encode_bound(codec, &end)?;
    }
    Ok(output_from_json(http.post(paths::RULES, &[body]).await?))
}

async fn delete(Name { id, group }: Name, http: &HttpClient) -> Result<CommandOutput> {
    // PD's API reports success for an unknown rule, which would hide a typing error.
    let rules: Vec<Rule> = http.get(paths::RULES).await?;
    if !rules.iter().any(|rule| rule.group_id == group && rule.id == id) {
        return Err(Error(format!(
            "there is no rule {group}/{id}; `skerry ctl rule list` lists all"
        )));
    }

    let batch = json!([{ "action": "del", "group_id": group, "id": id }]);
    Ok(output_from_json(http.post(paths::RULES_BATCH, &batch).await?))
}

/// Converts one end of a range, with its keyspace prefix, to the form that PD's API takes.
fn encode_bound(codec: KeyCodec, key: &[u8]) -> Result<Bytes> {
    if key.is_empty() {
        return Ok(Bytes::new());
    }

    // With API version 1, raw keys are compared with region boundaries without being encoded. A long key sorts far from
    // its encoded form, so the rule would cover the wrong keys.
    let encoded = encode_bytes(key);
    let is_v1_raw_key = *codec.to_boundary(key) != *encoded;
    if is_v1_raw_key && key.len() > SHORT_KEY_BYTES {
        return Err(Error(format!(
            "a rule cannot start or end at the raw key \"{}\": with API version 1, use at most {SHORT_KEY_BYTES} bytes",
            escape(key)
        )));
    }
    Ok(encoded.into())
}
