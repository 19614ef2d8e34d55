//! Placement rules over HTTP. The placement scripts test their effect on scheduling.

use serde_json::{Value, json};

use super::control::{assert_done, assert_refused, cluster_of_four};
use super::harness::{Served, region};
use super::http::get;

/// The key `m` as a region boundary.
const M: &str = "6d00000000000000f8";

fn rule(group: &str, id: &str, role: &str) -> Value {
    json!({
        "group_id": group, "id": id, "start_key": "", "end_key": "", "role": role,
        "is_witness": false, "count": 1,
    })
}

fn with(mut rule: Value, field: &str, value: impl Into<Value>) -> Value {
    rule[field] = value.into();
    rule
}

async fn ids(served: &Served, path: &str) -> Vec<Value> {
    let listed = get(served, &format!("/config/{path}")).await;
    listed.as_array().expect("a list").iter().map(|rule| rule["id"].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn rules_are_set_found_and_deleted_and_survive_a_loss_of_power() {
    let served = cluster_of_four().await;
    assert_eq!(get(&served, "/regions/replicated").await, "REPLICATED");
    let reader = with(rule("app", "read-1", "learner"), "start_key", M);
    assert_done(&served, "POST", "/config/rule", reader.clone()).await;
    assert_eq!(get(&served, "/regions/replicated").await, "INPROGRESS");
    assert_done(&served, "POST", "/config/rules", json!([rule("app", "read-2", "learner")])).await;
    assert_eq!(get(&served, "/regions/check/miss-peer").await["count"], 1);

    let served = served.lose_power().await;
    assert_eq!(get(&served, "/config/rule/app/read-1").await, reader);
    assert_eq!(ids(&served, "rules/key/61").await, ["read-2", "default"]);
    assert_eq!(ids(&served, "rules/group/app").await, ["read-1", "read-2"]);
    let delete =
        json!({ "action": "del", "group_id": "app", "id": "read", "delete_by_id_prefix": true });
    let batch = json!([delete, with(rule("app", "more", "voter"), "action", "add")]);
    assert_done(&served, "POST", "/config/rules/batch", batch).await;
    assert_eq!(ids(&served, "rules").await, ["more", "default"]);
    assert_done(&served, "DELETE", "/config/rule/app/more", Value::Null).await;
    assert_eq!(ids(&served, "rule_groups").await, ["pd"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_overrides_those_before_it_and_bundles_replace_groups() {
    let served = cluster_of_four().await;
    let rules = [rule("app", "one", "voter")];
    let app =
        json!({ "group_id": "app", "group_index": 5, "group_override": true, "rules": rules });
    assert_done(&served, "POST", "/config/placement-rule?partial=true", json!([app])).await;
    assert_eq!(get(&served, "/config/placement-rule/app").await, app);
    assert_eq!(ids(&served, "rules/region/2").await, ["one"]);
    let fit = get(&served, "/config/rules/region/2/detail").await;
    assert_eq!(fit["rule-fits"][0]["peers"][0]["store_id"], 1);
    assert_eq!(fit["orphan-peers"].as_array().map(Vec::len), Some(2));

    assert_done(&served, "POST", "/config/rule_group", json!({ "id": "pd", "index": 9 })).await;
    assert_eq!(ids(&served, "rules/region/2").await, ["one", "default"]);
    assert_done(&served, "DELETE", "/config/rule_group/pd", Value::Null).await;
    assert_eq!(ids(&served, "rule_groups").await, ["pd", "app"]);
    assert_done(&served, "POST", "/config/placement-rule", json!([app])).await;
    assert_eq!(get(&served, "/config/placement-rule").await, json!([app]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_rule_and_the_replication_settings_change_together() {
    let served = cluster_of_four().await;
    let default = with(rule("pd", "default", "voter"), "location_labels", json!(["zone"]));
    assert_done(&served, "POST", "/config/rule", default.clone()).await;
    let shown = get(&served, "/config/replicate").await;
    assert_eq!((&shown["max-replicas"], &shown["location-labels"]), (&json!(1), &json!("zone")));
    assert_done(&served, "POST", "/config", json!({ "max-replicas": 5 })).await;
    let served = served.lose_power().await;
    assert_eq!(get(&served, "/config/rules").await, json!([with(default, "count", 5)]));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_wrong_rule_refuses_the_whole_request() {
    let served = cluster_of_four().await;

    let nowhere = json!([{ "key": "zone", "op": "exists" }]);
    for (field, value, words) in [
        ("id", json!(""), "needs a group_id and an id"),
        ("count", json!(0), "count of at least 1"),
        ("role", json!("boss"), "unknown variant"),
        ("role", json!("leader"), "several rules for the leader"),
        ("is_witness", json!(true), "witnesses"),
        ("start_key", json!("6d"), "it is 6D00000000000000F8"),
        ("start_key", json!(format!("{M}00")), "not encoded"),
        ("end_key", json!("xy"), "hexadecimal"),
        ("isolation_level", json!("zone"), "not one of its location_labels"),
        ("label_constraints", nowhere, "no store has the labels"),
    ] {
        let body =
            json!([rule("a", "good", "leader"), with(rule("a", "b", "voter"), field, value)]);
        assert_refused(&served, &[("POST", "/config/rules", &body.to_string(), 400, words)]).await;
    }

    let refusals = [
        ("DELETE", "/config/placement-rule/pd", "", 400, "no rule for a leader or a voter"),
        ("POST", "/config/placement-rule/a", r#"{"group_id": "b"}"#, 400, "for group b, not a"),
        ("POST", "/config", r#"{"enable-placement-rules": "false"}"#, 400, "always on"),
        ("GET", "/config/rule/a/b", "", 404, "no rule a/b"),
    ];
    assert_refused(&served, &refusals).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_range_with_a_hole_is_not_replicated() {
    let served = cluster_of_four().await;
    assert_done(&served, "POST", "/config", json!({ "max-replicas": 1 })).await;

    for part in [region(2, 2, "b", "d"), region(20, 2, "d", "f"), region(22, 2, "g", "i")] {
        let report = served.report(part);
        let now = served.leader_state.now();
        served.leader_state.cluster().placement.region_heartbeat(report, now).expect("accepted");
    }

    let state = async |(start, end): (&str, &str)| {
        get(&served, &format!("/regions/replicated?startKey={start}&endKey={end}")).await
    };

    for covered in [("62", "66"), ("63", "65")] {
        assert_eq!(state(covered).await, "REPLICATED", "{covered:?}");
    }
    for open in [("", "63"), ("62", "68"), ("62", "67"), ("66", "67"), ("67", "")] {
        assert_eq!(state(open).await, "INPROGRESS", "{open:?}");
    }
}
