//! The page's files and its JSON, without a browser. `tests/tests/processes/page/` has the tests with one.

use serde_json::{Value, json};
use skerry_proto::etcdserverpb::RangeRequest;

use super::harness::{Served, region, with_timeout};
use super::http::{ask, call_api, send};
use crate::cluster::Decision;
use crate::state::records::Record;

async fn get(served: &Served, path: &str) -> Value {
    let (status, body) = ask(served, "GET", path).await;
    assert_eq!(status, 200, "{body}");
    serde_json::from_str(&body).expect("JSON")
}

/// Waits until the findings have exactly these titles, and returns them.
async fn until_findings(served: &Served, titles: &[&str]) -> Value {
    with_timeout(async {
        loop {
            let findings = get(served, "/page/overview").await["findings"].take();
            let found =
                findings.as_array().expect("a list").iter().map(|finding| &finding["title"]);
            if found.eq(titles) {
                return findings;
            }
        }
    })
    .await
}

/// A cluster of one store, whose regions 2 and 4 meet at a secret key.
async fn with_two_regions() -> Served {
    let served = Served::start().await;
    served.bootstrap().await;
    served.store_beat(1).await;
    for region in [region(2, 2, "", "secret\n"), region(4, 2, "secret\n", "")] {
        let report = served.report(region);
        let now = served.leader_state.now();
        served.leader_state.cluster().placement.region_heartbeat(report, now).expect("it is newer");
    }
    served
}

#[tokio::test]
async fn the_page_is_served_under_a_strict_policy_even_before_there_is_a_cluster() {
    let served = Served::start().await;
    let response = send(served.address, b"GET / HTTP/1.0\r\n\r\n".to_vec(), false).await;
    let response = String::from_utf8(response).expect("text");
    assert!(response.contains("content-security-policy: default-src 'none'; script-src 'self';"));
    assert!(
        response.contains("<title>Skerry</title>") && !response.contains("unsafe-"),
        "{response}"
    );
    until_findings(&served, &["No store has joined yet"]).await;
    assert_eq!(get(&served, "/page/regions").await["id"], json!([]));
}

#[tokio::test]
async fn findings_follow_the_cluster_and_the_worst_comes_first() {
    let served = with_two_regions().await;
    let lacking = ["2 regions lack a replica", "The repairs of 2 regions are stuck"];
    let findings = until_findings(&served, &lacking).await;
    assert_eq!(
        findings[0]["advice"],
        "3 replicas are required, each on its own store. Add a store."
    );
    assert_eq!(findings[1]["regions"], json!([2, 4]));

    call_api(&served, "POST", "/config", r#"{"max-replicas":1}"#).await;
    until_findings(&served, &[]).await;
    call_api(&served, "POST", "/config", r#"{"halt-scheduling":true}"#).await;
    until_findings(&served, &["Scheduling is halted"]).await;

    served.run_for_seconds(11);
    let silent = ["2 regions have no leader", "Store 1 is not responding", "Scheduling is halted"];
    until_findings(&served, &silent).await;
    let regions = get(&served, "/page/regions").await;
    assert_eq!((&regions["id"], &regions["leader"]), (&json!([2, 4]), &json!([0, 0])));
    assert_eq!(
        (&regions["condition"][0], &regions["conditions"][4]),
        (&json!(4), &json!("leaderless"))
    );
}

#[tokio::test]
async fn keys_are_sent_only_on_request() {
    let served = with_two_regions().await;
    for path in ["/page/overview", "/page/regions", "/page/region/2", "/page/region/4?keys=no"] {
        let text = get(&served, path).await.to_string();
        assert!(!text.contains("secret") && !text.contains("736563726574"), "{path}: {text}");
    }
    assert_eq!(get(&served, "/page/region/4?keys=show").await["start_key"], r"secret\n (raw)");
}

#[tokio::test]
async fn a_history_needs_a_known_span_and_a_number_for_its_store() {
    let served = with_two_regions().await;
    assert_eq!(get(&served, "/page/history?span=day&store=7").await["step_seconds"], 300);
    for path in ["/page/history?span=year", "/page/history?store=x"] {
        assert_eq!(ask(&served, "GET", path).await.0, 400, "{path}");
    }
}

#[tokio::test]
async fn clients_do_not_see_the_events_among_their_etcd_keys() {
    let served = with_two_regions().await;
    let log = serde_json::from_str(r#"{"events":[{"text":"about a tenant"}]}"#).expect("a log");
    let save = Decision::from_record(Record::Events(log));
    served.leader_state.decide(|_, _| Ok(save)).await.expect("it leads");
    assert_eq!(get(&served, "/pd/api/v1/events").await[0]["text"], "about a tenant");

    let request = RangeRequest { key: "/skerry/events".into(), ..RangeRequest::default() };
    assert!(served.leader_state.cluster().etcd_range(&request).is_err());
}
