//! Manual changes over HTTP: operators, stores, balancers, settings. A rejected request changes nothing.
//!
//! Scheduling is halted in these tests, so every change comes from a request.

use serde_json::{Value, json};
use skerry_base::time::Clock;
use skerry_proto::metapb::{Peer, Store, StoreLabel};
use skerry_proto::pdpb::*;

use super::harness::{Served, region, store, with_timeout};
use super::http::{call_api, get, whole_state};
use crate::config::SchedulerConfig;

/// Four stores that are up; region 2 has replicas on the first three and is led from store 1.
pub(super) async fn cluster_of_four() -> Served {
    let served = Served::start().await;
    served.bootstrap().await;
    let halt = call_api(&served, "POST", "/config", r#"{"schedule.halt-scheduling": true}"#).await;
    assert_eq!(halt.0, 200, "{}", halt.1);
    for id in 1..=4 {
        if id > 1 {
            let request = PutStoreRequest { header: served.header(), store: Some(store(id)) };
            served.client().await.put_store(request).await.expect("PutStore");
        }
        served.store_beat(id).await;
    }
    let mut whole = region(2, 1, "", "");
    whole.peers.extend((2..=3).map(|store_id| Peer { id: 10 + store_id, store_id, role: 0 }));
    let (beats, _answers) = served.heartbeats().await;
    beats.send(served.report(whole)).await.expect("open");
    while served.region("z").await.leader.is_none() {
        tokio::task::yield_now().await;
    }
    served
}

/// Checks that each request fails with the given status and message fragment, and changes nothing.
pub(super) async fn assert_refused(served: &Served, refusals: &[(&str, &str, &str, u16, &str)]) {
    let before = whole_state(served).await;
    for (method, path, body, wanted, words) in refusals {
        let (status, answer) = call_api(served, method, path, body).await;
        let sentence = answer["error"].as_str().unwrap_or_default().to_string();
        assert_eq!(status, *wanted, "{method} {path} {body}: {answer}");
        assert!(sentence.contains(words), "{method} {path} {body}: {sentence}");
    }
    assert_eq!(whole_state(served).await, before);
}

pub(super) async fn assert_done(served: &Served, method: &str, path: &str, body: Value) -> Value {
    let text = if body.is_null() { String::new() } else { body.to_string() };
    let (status, answer) = call_api(served, method, path, &text).await;
    assert_eq!(status, 200, "{method} {path} {body}: {answer}");
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_is_created_listed_and_cancelled() {
    let served = cluster_of_four().await;
    let request = json!({ "name": "add-peer", "region_id": 2, "store_id": 4 });
    assert_eq!(
        assert_done(&served, "POST", "/operators", request).await,
        "The operator is created."
    );
    let shown = get(&served, "/operators/2").await;
    let sentence = shown.as_str().expect("a sentence").to_string();
    assert!(sentence.starts_with("admin-add-peer of region 2: add learner"), "{sentence}");
    assert_eq!(get(&served, "/operators").await, json!([sentence]));
    assert_eq!(get(&served, "/operators?kind=admin").await, json!([sentence]));
    assert_eq!(get(&served, "/operators?kind=leader").await, json!([]));
    let object = get(&served, "/operators?object=true").await;
    assert_eq!((&object[0]["region_id"], &object[0]["done"]), (&json!(2), &json!(0)));
    assert_eq!(object[0]["steps"].as_array().map(Vec::len), Some(2));
    assert_eq!(object[0]["why"], "it was requested manually");
    assert_eq!(get(&served, "/operators/records").await, json!([]));

    // One operator per region.
    let again = r#"{"name": "remove-peer", "region_id": 2, "store_id": 3}"#;
    let second = [("POST", "/operators", again, 400, "has an operator already")];
    assert_refused(&served, &second).await;

    assert_done(&served, "DELETE", "/operators/2", Value::Null).await;
    assert_eq!(get(&served, "/operators").await, json!([]));
    let ended = get(&served, "/operators/2").await;
    assert!(ended.as_str().expect("a sentence").ends_with("cancelled: by hand"), "{ended}");
    assert_refused(&served, &[("DELETE", "/operators/2", "", 404, "has no operator")]).await;
    assert_eq!(get(&served, "/operators/records").await, json!([ended]));
    let second = served.clock.wall_ms() / 1_000;
    let record = &get(&served, &format!("/operators/records?object=true&from={second}")).await[0];
    assert_eq!(
        (&record["ending"], &record["region_id"]),
        (&json!("cancelled: by hand"), &json!(2))
    );
    let later = get(&served, &format!("/operators/records?from={}", second + 1)).await;
    assert_eq!(later, json!([]));
    let nonsense = [("GET", "/operators/records?from=noon", "", 400, "seconds since 1970")];
    assert_refused(&served, &nonsense).await;
    let lines = get(&served, "/operators/2/explain").await["lines"].to_string();
    assert!(lines.contains("scheduling is halted") && lines.contains("by hand"), "{lines}");
}

#[tokio::test(flavor = "multi_thread")]
async fn all_kinds_of_operators_are_understood() {
    let served = cluster_of_four().await;
    let requests = [
        json!({ "name": "transfer-leader", "region_id": 2, "to_store_id": 2 }),
        json!({ "name": "transfer-peer", "region_id": 2, "from_store_id": 3, "to_store_id": 4 }),
        json!({ "name": "transfer-region", "region_id": 2, "to_store_ids": [1, 2, 4] }),
        json!({ "name": "add-learner", "region_id": 2, "store_id": 4 }),
        json!({ "name": "remove-peer", "region_id": 2, "store_id": 3 }),
        json!({ "name": "split-region", "region_id": 2, "policy": "approximate" }),
        json!({ "name": "split-region", "region_id": 2, "policy": "usekey", "keys": ["6D"] }),
    ];

    for request in requests {
        let wanted = format!("admin-{} of region 2", request["name"].as_str().expect("text"));
        assert_done(&served, "POST", "/operators", request).await;
        let shown = get(&served, "/operators/2").await.to_string();
        assert!(shown.contains(&wanted), "{shown}");
        assert_done(&served, "DELETE", "/operators/2", Value::Null).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_operator_is_refused_with_its_reason() {
    let served = cluster_of_four().await;

    // Stores 3 and 4 share a zone, and a region may have only one replica per zone.
    for (id, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "c")] {
        let path = format!("/store/{id}/label");
        assert_done(&served, "POST", &path, json!({ "zone": zone })).await;
    }
    let strict = json!({ "location-labels": "zone", "isolation-level": "zone" });
    assert_done(&served, "POST", "/config/replicate", strict).await;

    let refusals = [
        (r#"{"name": "add-peer", "region_id": 2, "store_id": 4}"#, 400, "zone"),
        (
            r#"{"name": "transfer-peer", "region_id": 2, "from_store_id": 1, "to_store_id": 4}"#,
            400,
            "zone",
        ),
        (r#"{"name": "add-peer", "region_id": 2, "store_id": 3}"#, 400, "has a replica already"),
        (r#"{"name": "add-peer", "region_id": 2, "store_id": 9}"#, 404, "invalid store ID 9"),
        (r#"{"name": "add-peer", "region_id": 9, "store_id": 4}"#, 404, "region 9 not found"),
        (r#"{"name": "add-peer", "region_id": 2}"#, 400, "needs store_id"),
        (r#"{"name": "add-peer", "region_id": "2", "store_id": 4}"#, 400, "invalid type"),
        (r#"{"name": "add-peer", "region_id": -2, "store_id": 4}"#, 400, "invalid value"),
        (r#"{"name": "add-peer", "region_id": 2, "store": 4}"#, 400, "unknown field"),
        (r#"{"name": "transfer-leader", "region_id": 2, "to_store_id": 4}"#, 400, "has no replica"),
        (r#"{"name": "transfer-leader", "region_id": 2, "to_store_id": 1}"#, 400, "already"),
        (
            r#"{"name": "transfer-region", "region_id": 2, "to_store_ids": []}"#,
            400,
            "needs a replica",
        ),
        (r#"{"name": "split-region", "region_id": 2, "policy": "half"}"#, 400, "expected scan"),
        (
            r#"{"name": "split-region", "region_id": 2, "policy": "usekey", "keys": ["xy"]}"#,
            400,
            "hexadecimal",
        ),
        (
            r#"{"name": "merge-region", "source_region_id": 2, "target_region_id": 4}"#,
            404,
            "4 not found",
        ),
        (r#"{"name": "fly-region", "region_id": 2}"#, 400, "unknown operator"),
        ("{}", 400, "unknown operator"),
        ("[]", 400, "invalid request body"),
        ("{", 400, "invalid request body"),
    ];
    let refusals =
        refusals.map(|(body, status, words)| ("POST", "/operators", body, status, words));
    assert_refused(&served, &refusals).await;

    assert_eq!(get(&served, "/operators").await, json!([]));
    assert_eq!(get(&served, "/region/id/2").await["peers"].as_array().map(Vec::len), Some(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_store_is_drained_restored_and_tuned() {
    let served = cluster_of_four().await;
    assert_done(&served, "DELETE", "/store/3", Value::Null).await;
    let leaving = get(&served, "/store/3").await;
    assert_eq!(leaving["store"]["state_name"], "Offline");
    let progress = &leaving["status"]["leaving"];
    assert_eq!((&progress["left"], &progress["at_first"]), (&json!(1), &json!(1)));
    assert!(progress["summary"].as_str().expect("text").starts_with("1 of 1 regions left"));
    assert_eq!(get(&served, "/regions/check/offline-peer").await["count"], 1);
    assert_eq!(get(&served, "/stores?state=1").await["count"], 1);
    assert_eq!(get(&served, "/stores/check?state=up").await["count"], 3);
    assert_done(&served, "POST", "/store/3/state?state=Up", Value::Null).await;
    assert_eq!(get(&served, "/store/3").await["store"]["state_name"], "Up");
    assert_eq!(get(&served, "/store/3").await["status"].get("leaving"), None);
    // The response warns that too few stores remain.
    assert_done(&served, "DELETE", "/store/4", Value::Null).await;
    let warned = assert_done(&served, "POST", "/store/3/state?state=Offline", Value::Null).await;
    assert!(warned.as_str().expect("text").contains("3 replicas are required"), "{warned}");

    assert_done(&served, "POST", "/store/1/weight", json!({ "leader": 2, "region": 0.5 })).await;
    assert_done(&served, "POST", "/store/1/label", json!({ "zone": "a", "host": "x" })).await;
    assert_done(&served, "POST", "/store/1/label", json!({ "host": "" })).await;
    assert_done(&served, "POST", "/store/1/limit", json!({ "type": "add-peer", "rate": 7 })).await;
    let served = served.lose_power().await;
    let tuned = get(&served, "/store/1").await;
    let status = &tuned["status"];
    assert_eq!((&status["leader_weight"], &status["region_weight"]), (&json!(2.0), &json!(0.5)));
    assert_eq!(tuned["store"]["labels"], json!([{ "key": "zone", "value": "a" }]));
    let limits = get(&served, "/stores/limit").await;
    assert_eq!(limits["1"], json!({ "add-peer": 7, "remove-peer": 60 }));
    assert_eq!(get(&served, "/store/3").await["store"]["state_name"], "Offline");
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_about_stores_are_refused() {
    let served = cluster_of_four().await;
    let before = get(&served, "/stores").await;

    let refusals = [
        ("DELETE", "/store/9", "", 404, "invalid store ID 9"),
        ("DELETE", "/store/one", "", 400, "not an id"),
        ("DELETE", "/store/1?force=true", "", 400, "its disk is not gone"),
        ("POST", "/store/1/state?state=Tombstone", "", 400, "by itself"),
        ("POST", "/store/1/state?state=Asleep", "", 400, "Up or Offline"),
        ("POST", "/store/9/state?state=Up", "", 404, "invalid store ID 9"),
        ("POST", "/store/1/label", r#"{"zone": 1}"#, 400, "invalid type"),
        ("POST", "/store/1/label", r#"{"zo ne": "a"}"#, 400, "is not a valid label"),
        ("POST", "/store/9/label", r#"{"zone": "a"}"#, 404, "invalid store ID 9"),
        ("POST", "/store/1/weight", r#"{"leader": -1}"#, 400, "must be from 0.01"),
        ("POST", "/store/1/weight", r#"{"leader": "2"}"#, 400, "invalid type"),
        ("POST", "/store/1/limit", r#"{"rate": 0}"#, 400, "must be from 1"),
        (
            "POST",
            "/store/1/limit",
            r#"{"rate": 5, "type": "move"}"#,
            400,
            "add-peer or remove-peer",
        ),
        ("POST", "/store/1/limit", "{}", 400, "missing field"),
        ("GET", "/stores?state=7", "", 400, "state is \"7\""),
        ("GET", "/stores/check?state=asleep", "", 400, "unknown state"),
    ];
    assert_refused(&served, &refusals).await;

    assert_eq!(get(&served, "/stores").await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn balancers_are_enabled_disabled_and_paused() {
    let served = cluster_of_four().await;
    let usual = [
        "balance-leader-scheduler",
        "balance-region-scheduler",
        "balance-hot-region-scheduler",
        "evict-slow-store-scheduler",
    ];
    assert_eq!(get(&served, "/schedulers").await, json!(usual));
    let evict = |store: u64| json!({ "name": "evict-leader-scheduler", "store_id": store });
    assert_done(&served, "POST", "/schedulers", evict(1)).await;
    assert_done(&served, "POST", "/schedulers", evict(2)).await;
    let shown = get(&served, "/schedulers/diagnostic/evict-leader-scheduler").await;
    assert_eq!(shown["stores"], json!([1, 2]));
    assert_done(&served, "DELETE", "/schedulers/evict-leader-scheduler-1", Value::Null).await;
    let shown = get(&served, "/schedulers/diagnostic/evict-leader").await;
    assert_eq!(shown["stores"], json!([2]));
    assert_done(&served, "DELETE", "/schedulers/evict-leader-scheduler", Value::Null).await;
    assert_eq!(get(&served, "/schedulers").await, json!(usual));

    let pause = |seconds: u64| json!({ "delay": seconds });
    assert_done(&served, "POST", "/schedulers/balance-leader-scheduler", pause(30)).await;
    assert_eq!(get(&served, "/schedulers?status=paused").await, json!(usual[..1]));
    served.run_for_seconds(30);
    for id in 1..=4 {
        served.store_beat(id).await;
    }
    assert_eq!(get(&served, "/schedulers?status=paused").await, json!([]));
    assert_done(&served, "POST", "/schedulers/all", pause(30)).await;
    assert_eq!(get(&served, "/schedulers?status=paused").await, json!(usual));
    assert_done(&served, "POST", "/schedulers/all", pause(0)).await;
    assert_eq!(get(&served, "/schedulers?status=paused").await, json!([]));

    let refusals = [
        ("POST", "/schedulers", r#"{"name": "evict-leader-scheduler"}"#, 400, "needs a store"),
        ("POST", "/schedulers", r#"{"name": "evict-leader", "store_id": 9}"#, 404, "invalid store"),
        ("POST", "/schedulers", r#"{"name": "balance-moon"}"#, 400, "unknown balancer"),
        ("POST", "/schedulers", r#"{"store_id": 1}"#, 400, "missing field"),
        ("DELETE", "/schedulers/shuffle-leader", "", 400, "is not enabled"),
        ("POST", "/schedulers/balance-leader", r#"{"delay": 90000}"#, 400, "must be at most"),
        ("POST", "/schedulers/balance-leader", r#"{"delay": "long"}"#, 400, "invalid type"),
        ("GET", "/schedulers?status=lost", "", 400, "must be paused"),
    ];
    assert_refused(&served, &refusals).await;
    assert_eq!(get(&served, "/schedulers").await, json!(usual));
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_changed_whole_or_not_at_all() {
    let served = cluster_of_four().await;
    let change = json!({
        "schedule.leader-schedule-limit": 8, "max-store-down-time": "90s",
        "replication": { "max-replicas": 5, "location-labels": "zone, host" },
    });
    assert_done(&served, "POST", "/config", change).await;
    assert_done(&served, "POST", "/config/replicate", json!({ "isolation-level": "zone" })).await;
    let served = served.lose_power().await;
    let schedule = get(&served, "/config/schedule").await;
    assert_eq!(
        (&schedule["leader-schedule-limit"], &schedule["max-store-down-time"]),
        (&json!(8), &json!("1m30s"))
    );
    let replication = json!({
        "enable-placement-rules": "true",
        "max-replicas": 5, "location-labels": "zone,host", "isolation-level": "zone",
    });
    assert_eq!(get(&served, "/config/replicate").await, replication);
    let whole = get(&served, "/config").await;
    let file = json!({
        "leader-schedule-limit": 16, "max-store-down-time": "10m0s", "max-replicas": 3,
        "location-labels": "", "isolation-level": "", "halt-scheduling": false,
    });
    let expected = json!({ "schedule": schedule, "replication": replication, "file": file });
    assert_eq!(whole, expected);

    let refusals = [
        (r#"{"leader-schedule-limit": 9, "max-replicas": 0}"#, "max-replicas is 0"),
        (r#"{"leader-schedule-limit": 9, "low-space-ratio": 7}"#, "low-space-ratio is 7"),
        (r#"{"leader-schedule-limit": "nine"}"#, "leader-schedule-limit is"),
        (r#"{"max-replicas": "three"}"#, "not a number"),
        (r#"{"max-store-down-time": "soon"}"#, "not a duration"),
        (r#"{"max-store-down-time": 10}"#, "has no unit"),
        (r#"{"isolation-level": "rack"}"#, "not one of location-labels"),
        (r#"{"moon-phase": 1}"#, "unknown setting"),
        ("7", "invalid request body"),
    ];
    let refusals = refusals.map(|(body, words)| ("POST", "/config", body, 400, words));
    assert_refused(&served, &refusals).await;
    assert_eq!(get(&served, "/config").await, whole);
}

/// An override beats the file until it is reset; other settings follow the file.
#[tokio::test(flavor = "multi_thread")]
async fn an_online_setting_overrides_the_file_until_it_is_reset() {
    let served = cluster_of_four().await;
    let change = json!({ "max-store-down-time": "1m", "max-replicas": 5, "store-limit": 60 });
    assert_done(&served, "POST", "/config", change).await;
    let file = SchedulerConfig {
        store_down_ms: 120_000,
        store_limit: 7,
        replicas_max: 1,
        ..SchedulerConfig::default()
    };
    let served = served.restart_with(file.clone()).await;
    let whole = get(&served, "/config").await;
    let schedule = &whole["schedule"];
    assert_eq!(schedule["max-store-down-time"], "1m0s");
    assert_eq!(schedule["store-limit"], 7, "it was set to what the file said then");
    let from_file =
        json!({ "max-store-down-time": "2m0s", "max-replicas": 1, "halt-scheduling": false });
    assert_eq!(whole["file"], from_file);

    let back = json!({ "max-store-down-time": null, "max-replicas": null });
    assert_done(&served, "POST", "/config", back).await;
    let served = served.restart_with(file).await;
    let whole = get(&served, "/config").await;
    assert_eq!(whole["schedule"]["max-store-down-time"], "2m0s");
    assert_eq!(whole["replication"]["max-replicas"], 1);
    assert_eq!(whole["file"], json!({ "halt-scheduling": false }));
}

/// An edited file may conflict with the overrides. The scheduler must still start, or they could never be reset.
#[tokio::test(flavor = "multi_thread")]
async fn online_settings_that_conflict_with_an_edited_file_are_ignored() {
    let served = cluster_of_four().await;
    assert_done(&served, "POST", "/config", json!({ "high-space-ratio": 0.8 })).await;

    let file = SchedulerConfig {
        high_space_ratio: 0.5,
        low_space_ratio: 0.6,
        ..SchedulerConfig::default()
    };
    let served = served.restart_with(file).await;
    assert_eq!(get(&served, "/config/schedule").await["high-space-ratio"], 0.5);

    let refused = [("POST", "/config", r#"{"store-limit": 7}"#, 400, "high-space-ratio is 0.8")];
    assert_refused(&served, &refused).await;

    assert_done(&served, "POST", "/config", json!({ "high-space-ratio": null })).await;
    assert_done(&served, "POST", "/config", json!({ "store-limit": 7 })).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_are_known_by_their_names_in_the_file_too() {
    let served = cluster_of_four().await;
    let change = json!({
        "replicas-max": 5, "scheduler.max-store-down-time": "90s", "high-space-ratio": 0.7,
        "low-space-ratio": 0.8, "hot-region-delay": "2m",
    });
    assert_done(&served, "POST", "/config", change).await;

    let whole = get(&served, "/config").await;
    assert_eq!(whole["replication"]["max-replicas"], 5);
    let schedule = &whole["schedule"];
    assert_eq!(schedule["hot-region-delay"], "2m0s");
    assert_eq!(schedule["max-store-down-time"], "1m30s");
    assert_eq!(
        (&schedule["high-space-ratio"], &schedule["low-space-ratio"]),
        (&json!(0.7), &json!(0.8))
    );

    let refusals = [
        (r#"{"store-down-ms": 5}"#, "did you mean max-store-down-time?"),
        (r#"{"hot-region-delay": 5}"#, "hot-region-delay: 5 has no unit"),
        (r#"{"hot-region-seconds": 5}"#, "did you mean hot-region-delay?"),
        (r#"{"max-replica": 5}"#, "did you mean max-replicas?"),
        (r#"{"gc-life-time": "5s"}"#, "gc-life-time needs a restart"),
    ];
    let refusals = refusals.map(|(body, words)| ("POST", "/config", body, 400, words));
    assert_refused(&served, &refusals).await;
}

/// Bulk tools throttle the scheduler for a few minutes, and may crash meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn settings_are_changed_for_a_while() {
    let served = cluster_of_four().await;
    let before = get(&served, "/config").await;

    let change = json!({ "schedule.leader-schedule-limit": 1, "halt-scheduling": true });
    assert_done(&served, "POST", "/config?ttlSecond=300", change).await;

    let temporary = json!({
        "leader-schedule-limit": { "value": 1, "seconds_left": 300 },
        "halt-scheduling": { "value": true, "seconds_left": 300 },
    });
    let whole = get(&served, "/config").await;
    assert_eq!(whole["temporary"], temporary);
    assert_eq!(whole["schedule"], before["schedule"], "what stays is what it was");

    let change = json!({ "leader-schedule-limit": 1 });
    assert_done(&served, "POST", "/config?ttlSecond=0", change).await;
    let temporary = get(&served, "/config").await["temporary"].clone();
    assert_eq!(temporary, json!({ "halt-scheduling": { "value": true, "seconds_left": 300 } }));

    let refusals = [
        ("/config?ttlSecond=300", r#"{"max-replicas": 5}"#, "temporarily"),
        ("/config?ttlSecond=300", r#"{"moon-phase": 1}"#, "unknown setting"),
        ("/config?ttlSecond=soon", r#"{"halt-scheduling": false}"#, "a number of seconds"),
        ("/config?ttlSecond=-1", r#"{"halt-scheduling": false}"#, "a number of seconds"),
        ("/config?ttlSecond=99999999", r#"{"halt-scheduling": false}"#, "within 30 days"),
    ];
    let refusals = refusals.map(|(path, body, words)| ("POST", path, body, 400, words));
    assert_refused(&served, &refusals).await;

    let served = served.lose_power().await;
    assert_eq!(get(&served, "/config").await, before, "a restart ends it");
}

#[tokio::test(flavor = "multi_thread")]
async fn region_statistics_count_the_regions_of_a_range_per_store() {
    let served = cluster_of_four().await;

    let statistics = get(&served, "/stats/region?start_key=&end_key=").await;
    let everywhere = |each: u64| json!({ "1": each, "2": each, "3": each });
    let expected = json!({
        "count": 1, "empty_count": 1, "storage_size": 1, "storage_keys": 0,
        "store_leader_count": { "1": 1 }, "store_leader_size": { "1": 1 },
        "store_leader_keys": { "1": 0 }, "store_peer_count": everywhere(1),
        "store_peer_size": everywhere(1), "store_peer_keys": everywhere(0),
    });
    assert_eq!(statistics, expected);

    let count = get(&served, "/stats/region?count").await;
    assert_eq!((&count["count"], &count["storage_size"]), (&json!(1), &json!(0)));
    assert_eq!(get(&served, "/stats/region?start_key=z&end_key=z").await["count"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn regions_are_listed_by_their_problem() {
    let served = cluster_of_four().await;
    const NONE: [u64; 0] = [];
    let ids = |response: Value| -> Vec<u64> {
        let regions = response["regions"].as_array().expect("a list").clone();
        regions.iter().map(|region| region["id"].as_u64().expect("a number")).collect()
    };
    assert_eq!(ids(get(&served, "/regions/check/miss-peer").await), NONE);
    assert_done(&served, "POST", "/config", json!({ "max-replicas": 5 })).await;
    assert_eq!(ids(get(&served, "/regions/check/miss-peer").await), [2]);
    assert_done(&served, "POST", "/config", json!({ "max-replicas": 1 })).await;
    assert_eq!(ids(get(&served, "/regions/check/extra-peer").await), [2]);
    assert_eq!(ids(get(&served, "/regions/check/empty-region").await), [2]);
    assert_eq!(ids(get(&served, "/regions/check/undersized-region").await), [2]);
    assert_eq!(ids(get(&served, "/regions/check/oversized-region").await), NONE);
    let bars = get(&served, "/regions/check/hist-size?bound=4").await;
    assert_eq!(bars, json!([{ "start": 0, "end": 3, "count": 1 }]));
    let bars = get(&served, "/regions/check/hist-keys").await;
    assert_eq!(bars, json!([{ "start": 0, "end": 9_999, "count": 1 }]));
    assert_eq!(ids(get(&served, "/regions/store/3").await), [2]);
    assert_eq!(ids(get(&served, "/regions/store/4").await), NONE);
    assert_eq!(get(&served, "/regions/range-holes").await, json!([]));

    let mut parts = vec![region(2, 2, "", "g"), region(4, 2, "g", "p"), region(6, 2, "p", "")];
    parts[0].peers.truncate(1);
    let report = ReportBatchSplitRequest { header: served.header(), regions: parts };
    served.client().await.report_batch_split(report).await.expect("report");
    assert_eq!(ids(get(&served, "/regions/key?key=%67&end_key=z&limit=2").await), [4, 6]);
    assert_eq!(ids(get(&served, "/regions/sibling/4").await), [2, 6]);
    assert_eq!(ids(get(&served, "/regions/size?limit=1").await), [2]);
    let all = get(&served, "/regions/key?limit=1000").await;
    for without in ["/regions/key?limit=-1", "/regions/key?limit=0"] {
        assert_eq!(get(&served, without).await, all);
    }
    let refusals = [
        ("GET", "/regions/check/sad-peer", "", 404, "unknown region check"),
        ("GET", "/regions/beauty", "", 404, "cannot be ordered"),
        ("GET", "/regions/store/9", "", 404, "invalid store ID 9"),
        ("GET", "/regions/key?limit=many", "", 400, "limit"),
        ("GET", "/regions/check/hist-size?bound=0", "", 400, "bound"),
        ("POST", "/regions/split", r#"{"split_keys": []}"#, 400, "no keys"),
        ("POST", "/regions/split", r#"{"split_keys": ["zz"]}"#, 400, "hexadecimal"),
    ];
    assert_refused(&served, &refusals).await;
    let scattered =
        assert_done(&served, "POST", "/regions/scatter", json!({ "regions_id": [77] })).await;
    assert_eq!(scattered["processed-percentage"], 0);
    assert!(scattered["failed"]["77"].as_str().expect("a reason").contains("unknown"));
    // gRPC clients check only the header.
    let scatter = |regions_id| ScatterRegionRequest {
        header: served.header(),
        regions_id,
        ..ScatterRegionRequest::default()
    };
    let mut client = served.client().await;
    for (regions, is_error) in [(vec![77], true), (vec![77, 2], false)] {
        let response = client.scatter_region(scatter(regions)).await.expect("a response");
        let error = response.into_inner().header.and_then(|header| header.error);
        assert_eq!(error.is_some(), is_error, "{error:?}");
    }
}

/// Takes one second, the minimum wait for a split.
#[tokio::test(flavor = "multi_thread")]
async fn a_split_that_no_store_performs_is_given_up() {
    let served = cluster_of_four().await;
    let request = json!({ "split_keys": ["6D"] });
    let response = with_timeout(assert_done(&served, "POST", "/regions/split", request)).await;
    assert_eq!(response, json!({ "processed-percentage": 0, "regions-id": [] }));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_reports_its_safe_point_and_whether_it_is_initialized() {
    let served = cluster_of_four().await;
    let raise = UpdateGcSafePointRequest { header: served.header(), safe_point: 77 };
    served.client().await.update_gc_safe_point(raise).await.expect("raise");
    assert_eq!(get(&served, "/gc/safepoint").await["gc_safe_point"], 77);
    let status = get(&served, "/cluster/status").await;
    assert_eq!(status["is_initialized"], true);
    assert_eq!(status["raft_bootstrap_time"], "2023-11-14T22:13:20.000Z");
}

#[tokio::test(flavor = "multi_thread")]
async fn reserved_labels_cannot_be_changed() {
    let served = Served::start().await;
    served.bootstrap().await;

    let label = StoreLabel { key: "skerry.own".to_string(), value: "x".to_string() };
    let labelled = Store { labels: vec![label], ..store(1) };
    served
        .leader_state
        .decide(|cluster, now| cluster.put_store(Some(labelled), now))
        .await
        .expect("registered");

    let refusals = [
        ("POST", "/store/1/label", r#"{"skerry.api-version": "2"}"#, 400, "reserved"),
        ("DELETE", "/store/1/label", r#""skerry.own""#, 400, "reserved"),
    ];
    assert_refused(&served, &refusals).await;

    assert_done(&served, "POST", "/store/1/label?force=true", json!({ "zone": "a" })).await;
    assert_eq!(get(&served, "/labels/stores?name=skerry.own").await["count"], 1);

    // Tools may send back the labels that they have read.
    assert_done(&served, "POST", "/store/1/label", json!({ "skerry.own": "x" })).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scatter_must_name_regions_or_a_range() {
    let served = cluster_of_four().await;
    let refusals = ["", r#"{"regions_id": []}"#]
        .map(|body| ("POST", "/regions/scatter", body, 400, "no regions"));
    assert_refused(&served, &refusals).await;
    let all = |bytes| json!({ "start_key": "", "end_key": "", "group": "g".repeat(bytes) });
    assert_done(&served, "POST", "/regions/scatter", all(1_024)).await;
    let too_long = all(1_025).to_string();
    assert_refused(&served, &[("POST", "/regions/scatter", &too_long, 400, "1024 bytes")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn max_replicas_has_the_same_limit_as_in_the_file() {
    let served = cluster_of_four().await;
    assert_refused(&served, &[("POST", "/config", r#"{"max-replicas": 10}"#, 400, "from 1 to 9")])
        .await;
    assert_done(&served, "POST", "/config", json!({ "max-replicas": 9 })).await;
}
