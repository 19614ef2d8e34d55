//! Tests snapshots, transactions that span requests, and `add`.

use skerry_tests::cluster::Cluster;
use skerry_tests::http::Response;

use super::*;

fn timestamp(response: &Response) -> u64 {
    response.header("skerry-timestamp").parse().expect("the response has a timestamp")
}

fn get(key: &str) -> Value {
    json!({"op": "get", "key": key})
}

fn put(key: &str, value: &str) -> Value {
    json!({"op": "put", "key": key, "value": value})
}

fn delete(key: &str) -> Value {
    json!({"op": "delete", "key": key})
}

fn add(key: &str, delta: i64) -> Value {
    json!({"op": "add", "key": key, "delta": delta})
}

/// Runs operations that must succeed, on the latest data.
async fn run(http: &mut HttpConnection, operations: Value) -> Response {
    http.expect_status(200, "POST /kv/txn", json!({"then": operations}).to_string()).await
}

/// Ends a transaction that has read `reads` from `snapshot`.
async fn commit(http: &mut HttpConnection, snapshot: u64, reads: Value, writes: Value) -> Response {
    let body = json!({"read": reads, "then": writes}).to_string();
    http.request_with_long_timeout(&format!("POST /kv/txn?at={snapshot}"), body.as_bytes()).await
}

async fn split(scheduler: SocketAddr, keys: &[&str]) {
    until_async("it splits", async || split_at_keys(scheduler, keys).await.ok()).await;
}

/// Reads through one connection, changes a key, and commits through the other. Exactly the changes to what was read
/// must prevent the commit.
async fn assert_changed_reads_conflict(reader: &mut HttpConnection, writer: &mut HttpConnection) {
    // The keys are b, d and f. Each request is followed by its entry of `read`.
    let key = ("/d", json!({"key": "d"}));
    let missing_key = ("/e", json!({"key": "e"}));
    let all = ("?end=z", json!({"end": "z"}));
    let empty_range = ("?prefix=e", json!({"prefix": "e"}));
    let first_two = ("?limit=2", json!({"end": "d\0"}));
    let last_two = ("?limit=2&reverse=true", json!({"start": "d"}));
    let keys_only = ("?keys_only=true", json!({"keys_only": true}));

    for ((target, read), change, status) in [
        (&key, put("d", "new"), 409),
        (&key, delete("d"), 409),
        (&key, put("e", "new"), 200),
        (&missing_key, put("e", ""), 409),
        (&all, put("f", "new"), 409),
        (&all, delete("b"), 409),
        (&empty_range, put("e1", ""), 409),
        (&empty_range, put("f", "new"), 200),
        (&first_two, put("a", ""), 409),
        (&first_two, put("d", "new"), 409),
        (&first_two, put("d\0", ""), 200),
        (&last_two, put("g", ""), 409),
        (&last_two, delete("d"), 409),
        (&last_two, put("c", ""), 200),
        (&keys_only, put("c", ""), 409),
        (&keys_only, put("d", "new"), 200),
    ] {
        let changed_key = change["key"].as_str().expect("a key");
        run(writer, json!([put("b", "old"), put("d", "old"), put("f", "old")])).await;

        let head = format!("GET /kv/txn{target}");
        let before = reader.request_with_long_timeout(&head, b"").await;
        let snapshot = timestamp(&before);
        run(writer, json!([change])).await;

        let separator = if target.contains('?') { '&' } else { '?' };
        let head = format!("{head}{separator}at={snapshot}");
        let again = writer.expect_status(before.status, &head, "").await;
        assert_eq!((timestamp(&again), again.text()), (snapshot, before.text()));

        let response = commit(writer, snapshot, json!([read]), json!([put("z", "done")])).await;
        assert_eq!(response.status, status, "{read} after {change}: {}", response.text());

        let written = run(reader, json!([get("z"), delete("z"), delete(changed_key)])).await;
        assert_eq!(written.json()["values"], json!([(status == 200).then_some("done")]));
    }
}

/// Two callers each find that a slot is free, and then book it under their own key at the same time.
async fn assert_no_write_skew(one: &mut HttpConnection, other: &mut HttpConnection) {
    for round in 0..10 {
        let prefix = format!("slot{round}/");
        let [ann, bob] = ["ann", "bob"].map(|name| format!("{prefix}{name}"));
        let reads = match round % 2 {
            0 => json!([{"prefix": prefix}]),
            _ => json!([{"key": ann}, {"key": bob}]),
        };

        let scan = format!("GET /kv/txn?prefix={prefix}");
        let anns_snapshot = timestamp(&one.expect_status(200, &scan, "").await);
        let bobs_snapshot = timestamp(&other.expect_status(200, &scan, "").await);
        let (anns, bobs) = tokio::join!(
            commit(one, anns_snapshot, reads.clone(), json!([put(&ann, "")])),
            commit(other, bobs_snapshot, reads, json!([put(&bob, "")]))
        );

        let winner = match (anns.status, bobs.status) {
            (200, 409) => ann,
            (409, 200) => bob,
            _ => panic!("round {round}: {} and {}", anns.text(), bobs.text()),
        };
        assert_eq!(pages(one, &format!("/kv/txn?prefix={prefix}")).await, json!([[winner]]));
    }
}

#[tokio::test]
async fn a_commit_fails_exactly_if_its_reads_have_changed() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let (mut one, _) = connect(&cluster).await;
    let (mut other, _) = connect(&cluster).await;
    split(cluster.addresses().scheduler, &["d"]).await;

    assert_changed_reads_conflict(&mut one, &mut other).await;
    assert_no_write_skew(&mut one, &mut other).await;
}

#[tokio::test]
async fn a_timestamp_names_the_snapshot_with_exactly_the_commits_up_to_it() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let (mut http, _) = connect(&cluster).await;

    let created = timestamp(&run(&mut http, json!([put("a", "1"), put("b", "1")])).await);
    let updated = timestamp(&http.expect_status(204, "PUT /kv/txn/b", "2").await);
    let deleted = timestamp(&http.expect_status(204, "DELETE /kv/txn/b", "").await);

    for (snapshot, values) in [
        (created - 1, json!([null, null])),
        (created, json!(["1", "1"])),
        (updated - 1, json!(["1", "1"])),
        (updated, json!(["1", "2"])),
        (deleted - 1, json!(["1", "2"])),
        (deleted, json!(["1", null])),
    ] {
        // A request that cannot write runs on the snapshot, whatever has changed since.
        let response = commit(&mut http, snapshot, json!([{}]), json!([get("a"), get("b")])).await;
        assert_eq!((timestamp(&response), &response.json()["values"]), (snapshot, &values));
    }

    let all_pages = pages(&mut http, &format!("/kv/txn?limit=1&nearest=true&at={updated}")).await;
    assert_eq!(all_pages, json!([["a"], ["b"]]));

    // A write in either branch makes a request see the latest data.
    let body = json!({"then": [get("b")], "else": [delete("a")]}).to_string();
    let latest = http.expect_status(200, &format!("POST /kv/txn?at={updated}"), body).await;
    assert_eq!(latest.json()["values"], json!([null]));
    assert!(timestamp(&latest) >= deleted);
}

#[tokio::test]
async fn callers_that_share_a_snapshot_commit_separately() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let (mut http, _) = connect(&cluster).await;
    let snapshot = timestamp(&http.expect_status(404, "GET /kv/txn/config", "").await);

    // With the same start timestamp, a store would take the second commit for a repetition of the first.
    for value in ["first", "second"] {
        let writes = json!([put("k", value)]);
        let response = commit(&mut http, snapshot, json!([{"key": "config"}]), writes).await;

        let history = http.expect_status(200, "GET /kv/inspect/txn?key=k", "").await.json();
        let newest = &history["versions"][0];
        assert_eq!(newest["value"], value);
        assert_eq!(newest["commit_ts"], timestamp(&response).to_string());
        assert_ne!(newest["start_ts"], snapshot.to_string());
    }
}

#[tokio::test]
async fn a_conflict_names_the_key_to_the_caller_but_not_in_the_log() {
    let env = TestEnv::new();
    let cluster = env.playground().flag("--api-version", "2").start();
    let (mut http, _) = connect(&cluster).await;
    let snapshot = timestamp(&run(&mut http, json!([put("secret/1", "old")])).await);
    run(&mut http, json!([put("secret/1", "new")])).await;

    for (read, key) in
        [(json!({"key": "secret/1"}), "secret/1"), (json!({"prefix": "secret/"}), "secret/")]
    {
        let reads = json!([{"key": "unchanged"}, read]);
        let response = commit(&mut http, snapshot, reads, json!([delete("k")])).await;
        assert_eq!(response.status, 409);
        assert_eq!(response.json()["key"], key);
        assert!(response.json()["error"].as_str().unwrap().contains(key), "{}", response.text());
    }

    drop(http);
    let output = tokio::task::spawn_blocking(|| cluster.stop()).await.unwrap();
    assert!(!format!("{}{}", output.stdout, output.stderr).contains("secret/"));
}

#[tokio::test]
async fn a_collected_or_future_snapshot_is_refused() {
    let env = TestEnv::new();
    let config = env.write_file("gc.toml", COLLECT_ON_REQUEST);
    let cluster = env.playground().flag("--config", config).start();
    let (mut http, _) = connect(&cluster).await;

    let collected = timestamp(&http.expect_status(204, "PUT /kv/txn/k", "old").await);
    let latest = timestamp(&http.expect_status(204, "PUT /kv/txn/other", "").await);
    collect_garbage(cluster.addresses().scheduler, latest);

    for (snapshot, status) in [(collected, 410), (2 * latest, 400), (u64::MAX, 400)] {
        http.expect_status(status, &format!("GET /kv/txn/k?at={snapshot}"), "").await;
        http.expect_status(status, &format!("GET /kv/txn?at={snapshot}"), "").await;
        for (read, operation) in [
            (json!({"key": "k"}), get("k")),
            (json!({"key": "k"}), delete("k")),
            (json!({"prefix": "k"}), delete("k")),
        ] {
            let response = commit(&mut http, snapshot, json!([read]), json!([operation])).await;
            assert_eq!(response.status, status, "{read}, {operation}: {}", response.text());
        }
    }
    http.expect_status(200, "GET /kv/txn/k", "").await;
}

#[tokio::test]
async fn add_sees_earlier_operations_and_writes_nothing_if_it_fails() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let (mut http, _) = connect(&cluster).await;

    let operations = json!([
        add("n", 2),
        add("n", -5),
        get("n"),
        put("n", "40"),
        add("n", 2),
        delete("n"),
        add("n", i64::MIN)
    ]);
    let values = json!(["2", "-3", "-3", "42", i64::MIN.to_string()]);
    assert_eq!(run(&mut http, operations).await.json()["values"], values);

    for (earlier, reason) in [
        (get("n"), "cannot add to 'n': the sum does not fit"),
        (put("n", "ten"), "cannot add to 'n': its value is not"),
        (put("n", ""), "cannot add to 'n': its value is not"),
    ] {
        let body = json!({"then": [put("receipt", ""), earlier, add("n", -1)]}).to_string();
        let refusal = http.expect_status(400, "POST /kv/txn", body).await.text();
        assert!(refusal.contains(reason), "{refusal}");
    }
    assert_eq!(pages(&mut http, "/kv/txn?").await, json!([["n"]]));
}

#[tokio::test]
async fn concurrent_adds_return_each_sum_once() {
    let env = TestEnv::new();
    let cluster = env.playground().start();

    let caller = async |_| {
        let (mut http, _) = connect(&cluster).await;
        let mut sums = Vec::new();
        for _ in 0..10 {
            let outcome = run(&mut http, json!([add("counter", 1)])).await.json();
            sums.push(outcome["values"][0].as_str().unwrap().parse::<u32>().unwrap());
        }
        sums
    };

    let mut sums = join_all((0..4).map(caller)).await.concat();
    sums.sort_unstable();
    assert_eq!(sums, (1..=40).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_key_that_is_only_read_is_not_locked() {
    let env = TestEnv::new();
    let cluster = env.playground().start();
    let (mut http, _) = connect(&cluster).await;
    split(cluster.addresses().scheduler, &["m"]).await;
    let snapshot = timestamp(&run(&mut http, json!([put("config", "on")])).await);

    // One key is in the region of `config`, and the other is not.
    for key in ["a", "z"] {
        let body = json!({
            "read": [{"key": "config"}],
            "if": [{"key": "config", "value": "on"}],
            "then": [get("config"), put(key, "")],
        });
        http.expect_status(200, &format!("POST /kv/txn?at={snapshot}"), body.to_string()).await;
    }

    // A lock would have left a record, with which other readers would conflict.
    let history = http.expect_status(200, "GET /kv/inspect/txn?key=config", "").await.json();
    assert_eq!(history["versions"].as_array().map(Vec::len), Some(1), "{history}");
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_transaction_may_read_on_one_node_and_commit_on_another() {
        let cluster = Cluster::builder().start();
        let [first, second] = [0, 1].map(|node| cluster.scheduler(node).scheduler_address());
        split(first, &["d", "slot3/b", "slot4/b"]).await;

        let mut one = HttpConnection::open_plaintext(first).await;
        let mut other = HttpConnection::open_plaintext(second).await;
        assert_changed_reads_conflict(&mut one, &mut other).await;
        assert_no_write_skew(&mut one, &mut other).await;
    }

    #[tokio::test]
    async fn a_request_may_have_ten_thousand_entries() {
        let env = TestEnv::new();
        let cluster = env.playground().start();
        let (mut http, _) = connect(&cluster).await;
        split(cluster.addresses().scheduler, &["1000"]).await;

        let keys: Vec<_> = (0..10_000).map(|number| format!("{number:04}")).collect();
        run(&mut http, keys.iter().map(|key| put(key, key)).collect()).await;
        let all = run(&mut http, keys.iter().map(|key| get(key)).collect()).await;
        assert_eq!(all.json()["values"], json!(keys));

        let snapshot = timestamp(&all);
        let reads: Vec<_> = keys.iter().map(|key| json!({"key": key})).collect();
        for (reads, status) in [
            (json!(reads), 413),
            (json!(reads[1..]), 200),
            (json!(reads[1..]), 409),
            (json!([{}]), 409),
        ] {
            let response = commit(&mut http, snapshot, reads, json!([delete("9999")])).await;
            assert_eq!(response.status, status, "{}", response.text());
        }
    }

    #[tokio::test]
    async fn only_the_values_that_a_request_fetches_count_against_its_limit() {
        let env = TestEnv::new();
        let cluster = env.playground().start();
        let (mut http, _) = connect(&cluster).await;
        split(cluster.addresses().scheduler, &["m"]).await;

        let keys = ["a", "b", "c", "d", "e", "f"];
        for key in keys {
            http.expect_status(204, &format!("PUT /kv/txn/{key}"), vec![b'v'; 3 * MIB]).await;
        }

        // The first region has more than its half of the 16 MiB.
        let conditions = |keys: &[&str]| {
            let entries = keys.iter().map(|key| json!({"key": key, "exists": *key != "z"}));
            json!({"if": entries.collect::<Value>()}).to_string()
        };
        let response =
            http.expect_status(200, "POST /kv/txn", conditions(&["a", "b", "c", "z"])).await;
        assert_eq!(response.json()["succeeded"], true);
        http.expect_status(413, "POST /kv/txn", conditions(&keys)).await;

        let snapshot = timestamp(&response);
        for reads in [json!(keys.map(|key| json!({"key": key}))), json!([{"end": "m"}])] {
            let response = commit(&mut http, snapshot, reads, json!([put("z", "")])).await;
            assert_eq!(response.status, 200, "{}", response.text());
        }
    }
}
