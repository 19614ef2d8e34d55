//! The examples of `docs/operate/placement_rules.md`, all at once, on real stores.

use std::net::SocketAddr;

use serde_json::{Value, json};
use skerry_client_core::ClientExt as _;
use skerry_proto::kvrpcpb::{Context, RawGetRequest};
use skerry_tests::client;
use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::wait::{until, until_async};

const DOCUMENT: &str = include_str!("../../../docs/operate/placement_rules.md");

#[test]
fn the_examples_split_regions_and_place_leaders_voters_and_learners() {
    let env = TestEnv::new();
    // Ports are set aside for four stores only.
    let launch = env.replicated_playground().flag("--stores", "5");
    let process =
        launch.flag("--store-addr", "127.0.0.1:0").flag("--status-addr", "127.0.0.1:0").start();

    let ask = |method: &str, path: &str, body: &str| -> Value {
        let address = process.addresses().scheduler;
        let path = format!("/pd/api/v1{path}");
        let (status, answer) = client::http_with_body(address, method, &path, body);
        assert_eq!(status, 200, "{path}: {answer}");
        serde_json::from_str(&answer).expect("JSON")
    };

    let labels = [("c", "hdd"), ("b", "ssd"), ("b", "ssd"), ("b", "ssd"), ("a", "hdd")];
    let listed = ask("GET", "/stores", "");
    let stores = [0, 1, 2, 3, 4].map(|at| &listed["stores"][at]["store"]["id"]);
    assert_eq!(
        stores.map(Value::as_u64),
        [1, 2, 3, 4, 5].map(Some),
        "as their directories are named"
    );
    for (store, (zone, disk)) in stores.iter().zip(labels) {
        let labels = json!({ "zone": zone, "disk": disk }).to_string();
        ask("POST", &format!("/store/{store}/label"), &labels);
    }

    for block in DOCUMENT.split("```").filter_map(|block| block.strip_prefix("json")) {
        ask("POST", "/config/rules", block);
    }

    let is_placed = |key: &str, is_fast: bool| {
        let path = format!("/pd/api/v1/region/key/{key}");
        let (status, body) =
            client::http_with_body(process.addresses().scheduler, "GET", &path, "");
        // After a split, the scheduler may hear of one half before the other.
        if status == 404 {
            return false;
        }
        assert_eq!(status, 200, "{path}: {body}");

        let region: Value = serde_json::from_str(&body).expect("JSON");
        let peers = region["peers"].as_array().expect("a list");
        let on = |store: &Value| peers.iter().find(|peer| peer["store_id"] == *store);
        let has_voters = if is_fast {
            on(stores[4]).is_none()
        } else {
            region["leader"]["store_id"] == *stores[4]
        };
        has_voters
            && peers.len() == 4
            && on(stores[0]).is_some_and(|peer| peer["is_learner"] == true)
    };

    until("all regions are as the rules want them", || {
        let are_placed = is_placed("a", false) && is_placed("l", true) && is_placed("z", false);
        (are_placed && ask("GET", "/regions/replicated", "") == "REPLICATED").then_some(())
    });

    learner_serves_reads(process.addresses().scheduler, &listed["stores"][0]["store"]);
    process.stop().assert_success();
}

#[test]
fn ctl_takes_and_shows_user_keys_in_rules_and_split_errors() {
    let env = TestEnv::new();
    let process = env.replicated_playground().flag("--api-version", "1").start();
    let run = |words: &str| ctl(process.addresses().scheduler, words);
    let run_json = |words: &str| -> Value {
        serde_json::from_str(&run(&format!("--json {words}")).stdout).expect("JSON")
    };

    let region = run_json("region key session/5")[0]["id"].clone();
    let refused = run(&format!("operator add split-region {region} --raw --key session/5")).stderr;
    assert!(refused.contains("raw key \"session/5\""), "{refused}");
    let last = run_json("region list")[1]["id"].clone();
    let refused = run(&format!("operator add split-region {last} --key apple")).stderr;
    assert!(refused.contains("key apple does not split"), "{refused}");

    run_json("rule set fast --start kiwi --count 3 --label disk!=hdd --override");
    let rules = run_json("rule list");
    assert_eq!(
        rules[1]["start_key"].as_str().map(str::to_lowercase).as_deref(),
        Some("6b69776900000000fb")
    );
    assert_eq!(rules[1]["end_key"], "");
    let listed = run("rule list").stdout;
    assert!(listed.contains(" kiwi ") && listed.contains("disk!=hdd"), "{listed}");

    run_json("rule delete fast");
    assert!(run("rule delete fast").stderr.contains("no rule pd/fast"));
    assert!(run("rule set long --raw --start session/5 --count 1").stderr.contains("at most 8"));
    process.stop().assert_success();
}

#[tokio::main(flavor = "current_thread")]
async fn learner_serves_reads(scheduler: SocketAddr, store: &Value) {
    let writer = skerry_client::Client::connect(&scheduler.to_string()).await.expect("a cluster");
    writer.raw().put("a", "fresh").await.expect("a put");

    let region = writer.region_cache().find(b"a").expect("it is cached").region;
    let peer = region.peers.iter().find(|peer| store["id"] == peer.store_id).copied();
    let region_id = region.id;
    let region_epoch = region.region_epoch;
    let context =
        Some(Context { region_id, region_epoch, peer, replica_read: true, ..Context::default() });

    let address: SocketAddr =
        store["address"].as_str().and_then(|text| text.parse().ok()).expect("an address");

    let read = until_async("the learner responds", async || {
        let request =
            RawGetRequest { context: context.clone(), key: "a".into(), ..Default::default() };
        let response = client::store(address).raw_get(request).await.ok()?.into_inner();
        response.region_error.is_none().then_some(response.value)
    });
    assert_eq!(read.await, "fresh");
}
