//! Placement rules ([`crate::schedule::rules`]) in the three forms that PD has for them: single rules (`/config/rule`,
//! `/config/rules`), the order of groups (`/config/rule_group`), and groups with their rules
//! (`/config/placement-rule`). Each change becomes a list of edits that is applied atomically.

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skerry_proto::metapb::Peer;
use skerry_proto::region::KeyBounds;

use super::handler::{Api, ApiResult, Json, Refusal, build_blocking};
use super::input::{
    QueryParameters, bad_request, parse_body, parse_hex_key, parse_list_body, parse_region_id,
};
use super::paths;
use super::responses::PeerInfo;
use super::routing::{get, post};
use crate::Error;
use crate::schedule::rules::{GroupBundle, Rule, RuleConfig, RuleEdit};
use crate::state::region_tree::check_no_hole;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::RULES, get(rules).post(put_rules))
        .route(paths::RULES_BATCH, post(batch))
        .route("/config/rules/group/{group}", get(by_group))
        .route("/config/rules/key/{key}", get(by_key))
        .route("/config/rules/region/{region}", get(by_region))
        .route("/config/rules/region/{region}/detail", get(fit))
        .route("/config/rule", post(put_rule))
        .route("/config/rule/{group}/{id}", get(rule).delete(delete_rule))
        .route("/config/rule_groups", get(groups))
        .route("/config/rule_group", post(put_group))
        .route("/config/rule_group/{group}", get(group).delete(reset_group))
        .route("/config/placement-rule", get(bundles).post(put_bundles))
        .route("/config/placement-rule/{group}", get(bundle).post(put_bundle).delete(delete_bundle))
        .route("/regions/replicated", get(replicated))
}

/// The result of a handler that responds with a fixed message.
type MessageResult = ApiResult<&'static str>;

/// Applies all `edits`, or none of them if one is invalid.
async fn edit(api: &Api, edits: Vec<RuleEdit>) -> MessageResult {
    api.leader_state.decide(move |cluster, _| cluster.placement.edit_rules(edits)).await?;
    Ok(Json("The placement rules are updated."))
}

/// Returns a copy of all rule groups with their rules.
fn rule_config(api: &Api) -> crate::Result<RuleConfig> {
    Ok(api.leader_state.cluster().placement.rules()?.config().clone())
}

// ---- Rules ------------------------------------------------------------------------------------------

fn rules_where(api: &Api, predicate: impl Fn(&Rule) -> bool) -> ApiResult<Vec<Rule>> {
    Ok(Json(rule_config(api)?.rules().filter(|rule| predicate(rule)).cloned().collect()))
}

async fn rules(State(api): State<Api>) -> ApiResult<Vec<Rule>> {
    rules_where(&api, |_| true)
}

async fn by_group(State(api): State<Api>, Path(group): Path<String>) -> ApiResult<Vec<Rule>> {
    rules_where(&api, |rule| rule.group_id == group)
}

/// Lists the rules whose range contains a key, including overridden rules.
async fn by_key(State(api): State<Api>, Path(text): Path<String>) -> ApiResult<Vec<Rule>> {
    let key = parse_hex_key(&text)?;
    rules_where(&api, |rule| rule.bounds().contains(&key))
}

async fn rule(
    State(api): State<Api>,
    Path((group, id)): Path<(String, String)>,
) -> ApiResult<Rule> {
    let Json(mut rules) = rules_where(&api, |rule| rule.group_id == group && rule.id == id)?;
    match rules.pop() {
        Some(rule) => Ok(Json(rule)),
        None => Err(Refusal(StatusCode::NOT_FOUND, format!("there is no rule {group}/{id}"))),
    }
}

async fn put_rule(State(api): State<Api>, body: Bytes) -> MessageResult {
    edit(&api, vec![RuleEdit::Put(parse_body(&body)?)]).await
}

async fn put_rules(State(api): State<Api>, body: Bytes) -> MessageResult {
    edit(&api, parse_list_body(&body)?.into_iter().map(RuleEdit::Put).collect()).await
}

async fn delete_rule(
    State(api): State<Api>,
    Path((group, id)): Path<(String, String)>,
) -> MessageResult {
    edit(&api, vec![RuleEdit::Delete { group, id, is_prefix: false }]).await
}

/// One entry in the body of `/config/rules/batch`.
#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
enum BatchAction {
    Add(Rule),
    Del {
        group_id: String,
        id: String,
        #[serde(default)]
        delete_by_id_prefix: bool,
    },
}

async fn batch(State(api): State<Api>, body: Bytes) -> MessageResult {
    let edits = parse_list_body(&body)?.into_iter().map(|action| match action {
        BatchAction::Add(rule) => RuleEdit::Put(rule),
        BatchAction::Del { group_id, id, delete_by_id_prefix } => {
            RuleEdit::Delete { group: group_id, id, is_prefix: delete_by_id_prefix }
        }
    });
    edit(&api, edits.collect()).await
}

// ---- Regions under their rules ----------------------------------------------------------------------

/// Lists the rules that apply to a region.
async fn by_region(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<Vec<Rule>> {
    let id = parse_region_id(&id)?;
    let cluster = api.leader_state.cluster();
    let record = cluster.placement.region_by_id(id)?.ok_or(Error::UnknownRegion(id.get()))?;
    Ok(Json(cluster.placement.rules()?.for_key(&record.region.start_key).cloned().collect()))
}

/// Shows which of a region's peers satisfy each rule. The peers that no rule needs are orphans.
async fn fit(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<Value> {
    let id = parse_region_id(&id)?;
    let cluster = api.leader_state.cluster();
    let record = cluster.placement.region_by_id(id)?.ok_or(Error::UnknownRegion(id.get()))?;

    let mut fits = Vec::new();
    let mut orphans = record.region.peers.clone();
    for (rule, stores) in cluster.placement.fit(&record, api.leader_state.now()).assignments() {
        let is_assigned = |peer: &mut Peer| stores.iter().any(|store| store.id() == peer.store());
        let peers: Vec<_> =
            orphans.extract_if(.., is_assigned).map(|peer| PeerInfo::new(&peer)).collect();
        fits.push(json!({ "rule": rule, "peers": peers }));
    }

    let orphans: Vec<_> = orphans.iter().map(PeerInfo::new).collect();
    Ok(Json(json!({ "rule-fits": fits, "orphan-peers": orphans })))
}

/// Whether the regions of a range are fully replicated. Tools poll this after setting a rule.
async fn replicated(State(api): State<Api>, uri: Uri) -> MessageResult {
    let parameters = QueryParameters::from_uri(&uri);
    let key_parameter = |name| parse_hex_key(&parameters.values(name).next().unwrap_or_default());
    let start = key_parameter("startKey")?;
    let end = key_parameter("endKey")?;

    build_blocking(move || {
        let range = KeyBounds::new(&start, &end);
        let records = api.leader_state.regions_in(range, usize::MAX)?;
        let now = api.leader_state.now();
        let has_hit_limit = false;
        let is_replicated = check_no_hole(range, &records, has_hit_limit).is_ok()
            && records
                .iter()
                .all(|record| api.leader_state.cluster().placement.is_replicated(record, now));
        Ok(if is_replicated { "REPLICATED" } else { "INPROGRESS" })
    })
    .await
}

// ---- Groups -----------------------------------------------------------------------------------------

/// A rule group without its rules, in PD's format.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct RuleGroup {
    id: String,
    index: i64,
    #[serde(rename = "override")]
    overrides: bool,
}

impl RuleGroup {
    fn from_bundle(bundle: &GroupBundle) -> RuleGroup {
        RuleGroup {
            id: bundle.group_id.clone(),
            index: bundle.group_index,
            overrides: bundle.group_override,
        }
    }
}

async fn groups(State(api): State<Api>) -> ApiResult<Vec<RuleGroup>> {
    Ok(Json(rule_config(&api)?.bundles().iter().map(RuleGroup::from_bundle).collect()))
}

async fn group(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<RuleGroup> {
    let config = rule_config(&api)?;
    match config.bundle(&id) {
        Some(bundle) => Ok(Json(RuleGroup::from_bundle(bundle))),
        None => Err(Refusal(StatusCode::NOT_FOUND, format!("there is no rule group {id}"))),
    }
}

async fn put_group(State(api): State<Api>, body: Bytes) -> MessageResult {
    let RuleGroup { id, index, overrides } = parse_body(&body)?;
    edit(&api, vec![RuleEdit::SetGroupOrder { group: id, index, overrides }]).await
}

/// Resets a group's index and override flag. Its rules stay.
async fn reset_group(State(api): State<Api>, Path(group): Path<String>) -> MessageResult {
    edit(&api, vec![RuleEdit::SetGroupOrder { group, index: 0, overrides: false }]).await
}

// ---- Bundles ----------------------------------------------------------------------------------------

async fn bundles(State(api): State<Api>) -> ApiResult<RuleConfig> {
    Ok(Json(rule_config(&api)?))
}

/// Returns a group with its rules. An unknown group is returned as an empty one.
async fn bundle(State(api): State<Api>, Path(id): Path<String>) -> ApiResult<GroupBundle> {
    Ok(Json(rule_config(&api)?.bundle(&id).cloned().unwrap_or_else(|| GroupBundle::empty(&id))))
}

/// Replaces all groups or, with `?partial`, only those in the body.
async fn put_bundles(State(api): State<Api>, uri: Uri, body: Bytes) -> MessageResult {
    let bundles: Vec<GroupBundle> = parse_list_body(&body)?;

    let mut edits = Vec::new();
    if !QueryParameters::from_uri(&uri).is_enabled("partial") {
        edits.push(RuleEdit::Clear);
    }
    edits.extend(bundles.into_iter().map(RuleEdit::ReplaceGroup));
    edit(&api, edits).await
}

async fn put_bundle(
    State(api): State<Api>,
    Path(group_id): Path<String>,
    body: Bytes,
) -> MessageResult {
    let bundle: GroupBundle = parse_body(&body)?;
    if !bundle.group_id.is_empty() && bundle.group_id != group_id {
        return Err(bad_request(format!(
            "the body is for group {}, not {group_id}",
            bundle.group_id
        )));
    }

    edit(&api, vec![RuleEdit::ReplaceGroup(GroupBundle { group_id, ..bundle })]).await
}

async fn delete_bundle(State(api): State<Api>, Path(id): Path<String>, uri: Uri) -> MessageResult {
    if QueryParameters::from_uri(&uri).is_enabled("regexp") {
        return Err(bad_request(
            "groups are not matched by regular expressions: delete each by its id",
        ));
    }

    edit(&api, vec![RuleEdit::ReplaceGroup(GroupBundle::empty(&id))]).await
}
