//! Manages the keyspaces of a real cluster through PD's HTTP API, as `pd-ctl` does.

use std::net::SocketAddr;

use serde_json::{Value, json};
use skerry_tests::client;
use skerry_tests::process::TestEnv;
use tikv_client::{Config, RawClient, TransactionClient};

fn keyspaces(address: SocketAddr, method: &str, path: &str, body: &Value) -> (u16, Value) {
    let path = format!("/pd/api/v2/keyspaces{path}");
    let (status, body) = client::http_with_body(address, method, &path, &body.to_string());
    (status, serde_json::from_str(&body).unwrap_or_else(|_| panic!("{method} {path}: {body}")))
}

#[test]
fn a_keyspace_is_created_listed_configured_and_disabled() {
    let env = TestEnv::new();
    let process = env.replicated_playground().flag("--api-version", "2").start();
    let address = process.addresses().scheduler;
    let nothing = json!({});

    let new = json!({ "name": "tenant", "config": { "owner": "me" } });
    let (status, made) = keyspaces(address, "POST", "", &new);
    assert_eq!(
        (status, &made["id"], &made["state"]),
        (200, &json!(1), &json!("ENABLED")),
        "{made}"
    );

    // Regions are split at the keyspace's bounds, so that a full scan stops there.
    let (_, regions) = client::http(address, "GET", "/pd/api/v1/regions");
    for prefix in ["72000001", "72000002", "78000001", "78000002"] {
        assert!(regions.contains(&format!("\"start_key\": \"{prefix}")), "{prefix}: {regions}");
    }

    // No merge removes such a boundary.
    let listed: Value = serde_json::from_str(&regions).expect("JSON");
    let id_where = |bound: &str| {
        let is_at_boundary =
            |region: &&Value| region[bound].as_str().is_some_and(|key| key.starts_with("72000002"));
        listed["regions"]
            .as_array()
            .and_then(|all| all.iter().find(is_at_boundary))
            .expect("a region")["id"]
            .clone()
    };
    let merge =
        format!("operator add merge-region {} {}", id_where("end_key"), id_where("start_key"));
    skerry_tests::process::ctl(address, &merge).assert_failed(&["boundary"]);

    assert_eq!(keyspaces(address, "GET", "/tenant", &nothing), (200, made.clone()));
    assert_eq!(keyspaces(address, "GET", "/id/1", &nothing), (200, made));
    let (_, page) = keyspaces(address, "GET", "?limit=1", &nothing);
    assert_eq!(
        (&page["keyspaces"][0]["name"], &page["next_page_token"]),
        (&json!("DEFAULT"), &json!("1"))
    );

    let change = json!({ "config": { "owner": null, "size": "small" } });
    let (_, changed) = keyspaces(address, "PATCH", "/tenant/config", &change);
    assert_eq!(changed["config"], json!({ "size": "small" }));

    let off = json!({ "state": "disabled" });
    assert_eq!(keyspaces(address, "PUT", "/tenant/state", &off).1["state"], "DISABLED");

    for (method, path, body) in [
        ("POST", "", new),
        ("POST", "", json!({ "name": "no name" })),
        ("PUT", "/DEFAULT/state", off),
        ("PUT", "/tenant/state", json!({ "state": "TOMBSTONE" })),
    ] {
        let (status, refusal) = keyspaces(address, method, path, &body);
        assert!(status == 400 && refusal["error"].is_string(), "{method} {path}: {refusal}");
    }
    process.stop().assert_success();

    let process = env.playground().flag("--api-version", "1").flag("--data-dir", env.path("v1"));
    let process = process.start();
    let new = json!({ "name": "tenant" });
    let (status, refusal) = keyspaces(process.addresses().scheduler, "POST", "", &new);
    assert!(status == 400 && refusal.to_string().contains("api-version"), "{refusal}");
    process.stop().assert_success();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiping_a_keyspace_leaves_its_neighbours_intact() {
    let env = TestEnv::new();
    let process = env.replicated_playground().flag("--api-version", "2").start();
    let address = process.addresses().scheduler;
    let names = ["before", "wiped", "behind"];
    for name in names {
        assert_eq!(keyspaces(address, "POST", "", &json!({ "name": name })).0, 200);
    }

    // Next to both ends of a keyspace.
    let keys = [vec![0], vec![0xFF; 9]];
    let mut clients = Vec::new();
    for name in names {
        let at = vec![address.to_string()];
        let config = Config::default().with_keyspace(name);
        let raw = RawClient::new_with_config(at.clone(), config.clone()).await.expect("a client");
        let txn = TransactionClient::new_with_config(at, config).await.expect("a client");

        let mut writer = txn.begin_optimistic().await.expect("a transaction");
        for key in &keys {
            raw.put(key.clone(), name).await.expect("a raw put");
            writer.put(key.clone(), name).await.expect("a put");
        }
        writer.commit().await.expect("a commit");
        clients.push((raw, txn));
    }

    clients[1].0.delete_range(..).await.expect("raw keys are wiped");
    clients[1].1.unsafe_destroy_range(..).await.expect("versions are wiped");

    for (name, (raw, txn)) in names.into_iter().zip(&clients) {
        let expected = (name != "wiped").then(|| name.as_bytes().to_vec());
        let mut reader = txn.begin_optimistic().await.expect("a transaction");
        for key in &keys {
            assert_eq!(raw.get(key.clone()).await.expect("a raw get"), expected, "{name}");
            assert_eq!(reader.get(key.clone()).await.expect("a get"), expected, "{name}");
        }
        reader.rollback().await.expect("it wrote nothing");
    }

    process.stop().assert_success();
}
