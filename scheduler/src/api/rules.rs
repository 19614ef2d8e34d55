//! Placement rules ([`crate::schedule::rules`]) in the three forms that PD has for them: single rules (`/config/rule`,
//! `/config/rules`), the order of groups (`/config/rule_group`), and groups with their rules
//! (`/config/placement-rule`). Each change becomes a list of edits that is applied atomically.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{StatusCode, Uri};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skerry_proto::metapb::Peer;
use skerry_proto::region::KeyBounds;

use super::handler::{Answer, Api, Json, Refusal, build_blocking};
use super::input::{Parameters, key, parsed, parsed_list, refused, region_id};
use super::paths;
use super::routing::{get, post};
use super::shapes::PeerShape;
use crate::Error;
use crate::schedule::rules::{Book, Bundle, Edit, Rule};
use crate::state::region_tree::RegionRecord;

pub(super) fn router() -> Router<Api> {
    Router::new()
        .route(paths::RULES, get(rules).post(put_rules))
        .route(paths::RULES_BATCH, post(batch))
        .route("/config/rules/group/{group}", get(of_group))
        .route("/config/rules/key/{key}", get(of_key))
        .route("/config/rules/region/{region}", get(of_region))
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

type Done = Answer<&'static str>;

async fn edit(api: &Api, edits: Vec<Edit>) -> Done {
    api.leader_state.decide(move |cluster, _| cluster.edit_rules(edits)).await?;
    Ok(Json("The placement rules are updated."))
}

fn book(api: &Api) -> crate::Result<Book> {
    Ok(api.leader_state.cluster().rules()?.book().clone())
}

// ---- Rules ------------------------------------------------------------------------------------------

fn rules_where(api: &Api, is_wanted: impl Fn(&Rule) -> bool) -> Answer<Vec<Rule>> {
    Ok(Json(book(api)?.rules().filter(|rule| is_wanted(rule)).cloned().collect()))
}

async fn rules(State(api): State<Api>) -> Answer<Vec<Rule>> {
    rules_where(&api, |_| true)
}

async fn of_group(State(api): State<Api>, Path(group): Path<String>) -> Answer<Vec<Rule>> {
    rules_where(&api, |rule| rule.group_id == group)
}

/// Overridden rules are listed, too.
async fn of_key(State(api): State<Api>, Path(text): Path<String>) -> Answer<Vec<Rule>> {
    let key = key(&text)?;
    rules_where(&api, |rule| rule.bounds().contains(&key))
}

async fn rule(State(api): State<Api>, Path((group, id)): Path<(String, String)>) -> Answer<Rule> {
    let found = rules_where(&api, |rule| rule.group_id == group && rule.id == id)?.0.pop();
    let unknown = || Refusal(StatusCode::NOT_FOUND, format!("there is no rule {group}/{id}"));
    found.map(Json).ok_or_else(unknown)
}

async fn put_rule(State(api): State<Api>, body: Bytes) -> Done {
    edit(&api, vec![Edit::Put(parsed(&body)?)]).await
}

async fn put_rules(State(api): State<Api>, body: Bytes) -> Done {
    edit(&api, parsed_list(&body)?.into_iter().map(Edit::Put).collect()).await
}

async fn delete_rule(State(api): State<Api>, Path((group, id)): Path<(String, String)>) -> Done {
    edit(&api, vec![Edit::Delete { group, id, is_prefix: false }]).await
}

#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
enum Action {
    Add(Rule),
    Del {
        group_id: String,
        id: String,
        #[serde(default)]
        delete_by_id_prefix: bool,
    },
}

async fn batch(State(api): State<Api>, body: Bytes) -> Done {
    let edits = parsed_list(&body)?.into_iter().map(|action| match action {
        Action::Add(rule) => Edit::Put(rule),
        Action::Del { group_id, id, delete_by_id_prefix } => {
            Edit::Delete { group: group_id, id, is_prefix: delete_by_id_prefix }
        }
    });
    edit(&api, edits.collect()).await
}

// ---- Regions under their rules ----------------------------------------------------------------------

async fn of_region(State(api): State<Api>, Path(id): Path<String>) -> Answer<Vec<Rule>> {
    let (id, cluster) = (region_id(&id)?, api.leader_state.cluster());
    let record = cluster.region_by_id(id)?.ok_or(Error::UnknownRegion(id.get()))?;
    Ok(Json(cluster.rules()?.at(&record.region.start_key).cloned().collect()))
}

async fn fit(State(api): State<Api>, Path(id): Path<String>) -> Answer<Value> {
    let (id, cluster) = (region_id(&id)?, api.leader_state.cluster());
    let record = cluster.region_by_id(id)?.ok_or(Error::UnknownRegion(id.get()))?;
    let (mut fits, mut orphans) = (Vec::new(), record.region.peers.clone());
    for (rule, stores) in cluster.fit(&record, api.leader_state.now()).served() {
        let serves = |peer: &mut Peer| stores.iter().any(|store| store.id() == peer.store());
        let peers: Vec<_> = orphans.extract_if(.., serves).map(|it| PeerShape::new(&it)).collect();
        fits.push(json!({ "rule": rule, "peers": peers }));
    }
    let orphans: Vec<_> = orphans.iter().map(PeerShape::new).collect();
    Ok(Json(json!({ "rule-fits": fits, "orphan-peers": orphans })))
}

/// Whether the regions of a range are fully replicated. Tools poll this after setting a rule.
async fn replicated(State(api): State<Api>, uri: Uri) -> Done {
    let parameters = Parameters::of(&uri);
    let named = |name| key(&parameters.texts(name).next().unwrap_or_default());
    let (start, end) = (named("startKey")?, named("endKey")?);
    build_blocking(move || {
        let range = KeyBounds::new(&start, &end);
        let records = api.leader_state.regions_in(range, usize::MAX)?;
        let now = api.leader_state.now();
        let is_done = covers(&records, range)
            && records.iter().all(|record| api.leader_state.cluster().is_replicated(record, now));
        Ok(if is_done { "REPLICATED" } else { "INPROGRESS" })
    })
    .await
}

/// Whether `records`, in key order, leave no hole in `range`.
fn covers(records: &[Arc<RegionRecord>], range: KeyBounds<'_>) -> bool {
    let mut rest = range;
    for record in records {
        if !record.region.contains_key(rest.start) {
            return false;
        }
        if record.region.end_key.is_empty() {
            return true;
        }
        rest.start = &record.region.end_key;
    }
    rest.is_empty()
}

// ---- Groups -----------------------------------------------------------------------------------------

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Group {
    id: String,
    index: i64,
    #[serde(rename = "override")]
    overrides: bool,
}

impl Group {
    fn of(bundle: &Bundle) -> Group {
        let id = bundle.group_id.clone();
        Group { id, index: bundle.group_index, overrides: bundle.group_override }
    }
}

async fn groups(State(api): State<Api>) -> Answer<Vec<Group>> {
    Ok(Json(book(&api)?.bundles().iter().map(Group::of).collect()))
}

async fn group(State(api): State<Api>, Path(id): Path<String>) -> Answer<Group> {
    let unknown = || Refusal(StatusCode::NOT_FOUND, format!("there is no group of rules {id}"));
    book(&api)?.bundle(&id).map(Group::of).map(Json).ok_or_else(unknown)
}

async fn put_group(State(api): State<Api>, body: Bytes) -> Done {
    let Group { id, index, overrides } = parsed(&body)?;
    edit(&api, vec![Edit::Order { group: id, index, overrides }]).await
}

async fn reset_group(State(api): State<Api>, Path(group): Path<String>) -> Done {
    edit(&api, vec![Edit::Order { group, index: 0, overrides: false }]).await
}

// ---- Bundles ----------------------------------------------------------------------------------------

async fn bundles(State(api): State<Api>) -> Answer<Book> {
    Ok(Json(book(&api)?))
}

async fn bundle(State(api): State<Api>, Path(id): Path<String>) -> Answer<Bundle> {
    Ok(Json(book(&api)?.bundle(&id).cloned().unwrap_or_else(|| Bundle::empty(&id))))
}

/// Replaces all groups; with `?partial` only those that are named.
async fn put_bundles(State(api): State<Api>, uri: Uri, body: Bytes) -> Done {
    let clear = (!Parameters::of(&uri).is_on("partial")).then_some(Edit::Clear);
    let named = parsed_list(&body)?.into_iter().map(Edit::Replace);
    edit(&api, clear.into_iter().chain(named).collect()).await
}

async fn put_bundle(State(api): State<Api>, Path(group_id): Path<String>, body: Bytes) -> Done {
    let bundle: Bundle = parsed(&body)?;
    if !bundle.group_id.is_empty() && bundle.group_id != group_id {
        return Err(refused(format!("the body is for group {}, not {group_id}", bundle.group_id)));
    }
    edit(&api, vec![Edit::Replace(Bundle { group_id, ..bundle })]).await
}

async fn delete_bundle(State(api): State<Api>, Path(id): Path<String>, uri: Uri) -> Done {
    if Parameters::of(&uri).is_on("regexp") {
        return Err(refused(
            "groups are not matched by regular expressions: delete each by its id",
        ));
    }
    edit(&api, vec![Edit::Replace(Bundle::empty(&id))]).await
}
