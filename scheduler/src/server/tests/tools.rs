//! Requests of pd-ctl other than those about stores and regions.

use serde_json::{Value, json};
use skerry_proto::pdpb::{RegionHeartbeatRequest, TimeInterval};

use super::control::{assert_refused, cluster_of_four};
use super::harness::Served;
use super::http::{ask, call_api, get};

async fn done(served: &Served, method: &str, path: &str, body: Value) -> Value {
    let (status, answer) = call_api(served, method, path, &body.to_string()).await;
    assert_eq!(status, 200, "{method} {path} {body}: {answer}");
    answer
}

/// In the middle of a rolling restart: the tool turns the scheduler on once, and then adds stores to it.
#[tokio::test(flavor = "multi_thread")]
async fn leaders_are_kept_away_from_a_second_store_too() {
    let served = cluster_of_four().await;
    let name = "evict-leader-scheduler";
    done(&served, "POST", "/schedulers", json!({ "name": name, "store_id": 1 })).await;

    let path = format!("/scheduler-config/{name}");
    let second = json!({ "name": name, "store_id": 2 });
    done(&served, "POST", &format!("{path}/config"), second).await;

    let all = json!([{ "start-key": "", "end-key": "" }]);
    let both = json!({ "store-id-ranges": { "1": all, "2": all } });
    assert_eq!(get(&served, &format!("{path}/list")).await, both);
    assert_eq!(get(&served, "/scheduler-config").await[name], both);

    done(&served, "DELETE", &format!("{path}/delete/1"), json!({})).await;
    done(&served, "DELETE", &format!("{path}/delete/2"), json!({})).await;
    let off = ask(&served, "GET", &format!("/pd/api/v1{path}/list")).await;
    assert!(off.0 == 400 && off.1.contains("not enabled"), "{off:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pd_settings_without_effect_are_accepted_with_a_notice() {
    let served = cluster_of_four().await;
    let change = json!({ "patrol-region-interval": "10ms", "leader-schedule-limit": 9 });
    let response = done(&served, "POST", "/config", change).await;
    assert!(response.as_str().expect("words").contains("patrol-region-interval"), "{response}");
    assert_eq!(get(&served, "/config/schedule").await["leader-schedule-limit"], 9);
    let wrong = call_api(&served, "POST", "/config", r#"{"max-merge-region-sise": 1}"#).await;
    assert_eq!(wrong.0, 400, "{}", wrong.1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_busiest_regions_are_shown_by_read_and_by_write() {
    let served = cluster_of_four().await;
    let report = RegionHeartbeatRequest {
        // Hot by its keys alone.
        keys_read: 80_000,
        bytes_written: 2_000,
        interval: Some(TimeInterval { start_timestamp: 10, end_timestamp: 20 }),
        ..served.report(served.region("").await.region.expect("known"))
    };
    served
        .leader_state
        .cluster()
        .placement
        .region_heartbeat(report, served.leader_state.now())
        .expect("accepted");

    let read = get(&served, "/hotspot/regions/read").await;
    assert_eq!(read["as_leader"]["1"]["statistics"][0]["flow_keys"], 4_000.0, "{read}");
    let written = get(&served, "/hotspot/regions/write?store_id=2").await;
    assert_eq!(written["as_peer"]["2"]["total_flow_bytes"], 100.0, "{written}");

    let stores = get(&served, "/hotspot/stores").await;
    assert_eq!(stores["keys-read-rate"], json!({ "1": 4_000.0 }));
    assert_eq!(stores["bytes-write-rate"], json!({ "1": 100.0, "2": 100.0, "3": 100.0 }));

    assert_eq!(ask(&served, "GET", "/pd/api/v1/hotspot/regions/color").await.0, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unsupported_pd_endpoint_is_explained_in_a_sentence() {
    let served = cluster_of_four().await;
    for (path, words) in
        [("/tso/allocator/transfer/pd-1", "the leader issues"), ("/admin/log", "log.level")]
    {
        let (status, answer) = call_api(&served, "POST", path, "{}").await;
        let sentence = answer["error"].as_str().unwrap_or_default();
        assert!(status == 412 && sentence.contains(words), "{path}: {status} {answer}");
    }
    let show = get(&served, "/admin/unsafe/remove-failed-stores/show").await;
    assert!(show[0]["info"].is_string(), "{show}");
    assert_eq!(get(&served, "/config/label-property").await, json!({}));
}

#[tokio::test(flavor = "multi_thread")]
async fn stores_are_found_and_limited_by_their_labels() {
    let served = cluster_of_four().await;
    for (store, zone) in [(1, "east"), (2, "east"), (3, "west")] {
        done(&served, "POST", &format!("/store/{store}/label"), json!({ "zone": zone })).await;
    }
    assert_eq!(get(&served, "/labels/stores?name=zone&value=EAST").await["count"], 2);
    done(&served, "POST", "/stores/limit", json!({ "rate": 7, "labels": { "zone": "west" } }))
        .await;
    let limits = get(&served, "/stores/limit").await;
    assert_eq!(["2", "3"].map(|id| limits[id]["add-peer"].as_f64()), [Some(60.0), Some(7.0)]);
    done(&served, "DELETE", "/store/3/label", json!("zone")).await;
    assert_eq!(get(&served, "/labels").await, json!([{ "key": "zone", "value": "east" }]));
}

#[tokio::test(flavor = "multi_thread")]
async fn replicas_are_listed_and_moved_by_their_roles() {
    let served = cluster_of_four().await;
    for (kind, count) in [("all", 1), ("leader", 0), ("follower", 1), ("learner", 0)] {
        assert_eq!(get(&served, &format!("/regions/store/2?type={kind}")).await["count"], count);
    }

    let operator = json!({
        "name": "transfer-region", "region_id": 2,
        "to_store_ids": [1, 2, 3], "peer_roles": ["follower", "voter", "leader"],
    });
    done(&served, "POST", "/operators", operator).await;
    let running = get(&served, "/operators?object=true").await;
    assert_eq!(running[0]["steps"], json!(["transfer leader to store 3"]));

    done(&served, "DELETE", "/operators", json!({})).await;
    assert_eq!(get(&served, "/operators").await, json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn switches_and_balancers_are_accepted_as_pd_ctl_sends_them() {
    let served = cluster_of_four().await;

    let change = json!({ "halt-scheduling": "false", "enable-make-up-replica": "true" });
    done(&served, "POST", "/config", change).await;
    assert_eq!(get(&served, "/config/schedule").await["halt-scheduling"], false);

    let slow = "evict-slow-store-scheduler";
    done(&served, "DELETE", &format!("/schedulers/{slow}"), json!({})).await;

    let settings = format!("/scheduler-config/{slow}/config");
    let shuffle = r#"{"name": "shuffle-hot-region-scheduler", "limit": 1}"#;
    let refusals = [
        ("POST", "/config", r#"{"enable-make-up-replica": "false"}"#, 400, "always on"),
        ("POST", &settings, r#"{"recovery-duration": 5}"#, 412, "no settings of their own"),
        ("POST", "/schedulers", shuffle, 412, "like others"),
    ];
    assert_refused(&served, &refusals).await;

    done(&served, "POST", "/schedulers", json!({ "name": slow })).await;
    assert_eq!(get(&served, "/schedulers").await[3], slow);
}
