//! Checks `docs/reference/protocol.md` against the public definitions and against a real cluster's responses.
//!
//! What it does not check: that a served call is served correctly, and that an empty gRPC response is empty.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use skerry_proto::etcd::is_etcd_call;
use skerry_tests::client;
use skerry_tests::process::TestEnv;
use tonic::Code;

const SERVICES: [&str; 4] =
    ["tikvpb.Tikv", "pdpb.PD", "keyspacepb.Keyspace", "meta_storagepb.MetaStorage"];

/// A stream that has not ended after this time is served: a refusal comes at once.
const STREAM_TIMEOUT: Duration = Duration::from_secs(3);

/// A row of a table of the document.
struct Row {
    /// `pdpb.PD/Tso`, or `GET /pd/ping`.
    call: String,
    answer: String,
    note: String,
}

fn read(path: &str) -> String {
    std::fs::read_to_string(format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))).expect(path)
}

fn rows() -> Vec<Row> {
    let row = |line: &str| {
        let cells: Vec<String> = line.split('|').map(|cell| cell.trim().replace('`', "")).collect();
        let [_, call, answer, note, _] = cells.try_into().expect("three cells");
        Row { call, answer, note }
    };
    read("docs/reference/protocol.md")
        .lines()
        .filter(|line| line.starts_with("| `"))
        .map(row)
        .collect()
}

#[test]
fn the_document_has_each_public_call_once_and_a_reason_for_each_that_is_not_served() {
    let rpc = |line: &str| match line.split('\t').collect::<Vec<_>>()[..] {
        ["rpc", service, _, name, _]
            if SERVICES.contains(&service) || is_etcd_call(&format!("/{service}")) =>
        {
            Some(format!("{service}/{name}"))
        }
        _ => None,
    };

    let mut public: BTreeSet<String> =
        read("proto/tests/kvproto.tsv").lines().filter_map(rpc).collect();
    let paths = read("proto/tests/pd_paths.txt");
    public.extend(paths.lines().filter(|line| !line.starts_with('#')).map(String::from));

    for Row { call, answer, note } in rows() {
        assert!(public.remove(&call), "{call} is not public, or is listed twice");
        let has_reason = ["empty", "refused"].contains(&&answer[..]) && !note.is_empty();
        assert!(answer == "served" || has_reason, "{call}: {answer:?} {note:?}");
    }

    assert!(public.is_empty(), "not listed: {public:#?}");
}

#[test]
fn http_paths_are_answered_as_the_document_says() {
    let env = TestEnv::new();
    let process = env.replicated_playground().start();
    let address = process.addresses().scheduler;

    let mut wrong = Vec::new();
    let values = placeholders(address);
    for Row { call, answer, note } in rows() {
        let Some((method, path)) = call.split_once(' ') else { continue };

        // Calls that would change something get ids that do not exist.
        let path = values.iter().fold(path.to_string(), |path, (name, value)| {
            path.replace(name, if method == "GET" { value } else { "999999" })
        });
        let (status, body) = client::http_with_body(address, method, &path, body_for(&path));

        let json: Value = serde_json::from_str(&body).unwrap_or_default();
        let error = json["error"].as_str();
        let is_so = match &answer[..] {
            "refused" => {
                status == 412 && error.is_some_and(|message| message.replace('`', "") == note)
            }
            "empty" => status == 200 && note.starts_with(&json.to_string()),
            // The region may have had no operator.
            _ if method == "GET" && !call.ends_with("/operators/{region}") => status == 200,
            _ => {
                status == 200
                    || (status != 412
                        && error.is_some_and(|message| !message.starts_with("nothing is at")))
            }
        };

        if !is_so {
            wrong.push(format!("{call} is listed as {answer}: {status} {body}"));
        }
    }

    assert!(wrong.is_empty(), "{wrong:#?}");
    process.stop().assert_success();
}

/// Returns a body for paths where an empty one would request a feature that only PD has.
fn body_for(path: &str) -> &'static str {
    if path.ends_with("/replication-mode") { r#"{"replication-mode": "majority"}"# } else { "" }
}

/// The placeholders of paths, each with something that the cluster has.
fn placeholders(address: SocketAddr) -> [(&'static str, String); 9] {
    let (_, region) = client::http(address, "GET", "/pd/api/v1/region/key/a");
    let region: Value = serde_json::from_str(&region).expect("a region");

    [
        ("{region}", region["id"].to_string()),
        ("{store}", region["peers"][0]["store_id"].to_string()),
        ("{scheduler}", "balance-leader-scheduler".into()),
        ("{keyspace}", "DEFAULT".into()),
        ("{group}", "pd".into()),
        ("{rule}", "default".into()),
        ("{key}", "61".into()),
        ("{name}", "any".into()),
        ("{id}", "0".into()),
    ]
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn grpc_calls_are_answered_as_the_document_says() {
        let env = TestEnv::new();
        let process = env.replicated_playground().start();
        let addresses = process.addresses();

        let mut wrong = Vec::new();
        for Row { call, answer, .. } in rows().iter().filter(|row| !row.call.contains(' ')) {
            let path = format!("/{call}");
            let address = match call.starts_with("tikvpb") {
                true => addresses.store,
                false if is_etcd_call(&path) => process.etcd_address(),
                false => addresses.scheduler,
            };

            let empty_request = client::call_with_body(address, &path, "\0\0\0\0\0");
            let code = if answer == "refused" {
                empty_request.await
            } else {
                tokio::time::timeout(STREAM_TIMEOUT, empty_request).await.unwrap_or(Code::Ok)
            };

            if (code == Code::Unimplemented) != (answer == "refused") {
                wrong.push(format!("{call} is listed as {answer}: {code:?}"));
            }
        }

        assert!(wrong.is_empty(), "{wrong:#?}");
        process.stop().assert_success();
    }
}
