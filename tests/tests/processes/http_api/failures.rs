//! Tests the responses of the HTTP key-value API while nodes fail.

use std::cell::Cell;

use rustix::process::Signal;
use skerry_base::random::Rng;
use skerry_client::Dialer;
use skerry_tests::cluster::Cluster;
use skerry_tests::is_full_size;

use super::*;

const ACCOUNTS: usize = 6;

/// Returns the status, which is 504 too if there is no response, and the body.
async fn post(node: SocketAddr, body: Value) -> (u16, Value) {
    let Ok(mut http) = HttpConnection::open(&Dialer::default(), node).await else {
        return (503, Value::Null);
    };
    let response = http.request("POST /kv/txn?timeout=2", body.to_string().as_bytes()).await;
    response.map_or((504, Value::Null), |response| (response.status, response.json()))
}

fn put(key: impl ToString, value: i64) -> Value {
    json!({"op": "put", "key": key.to_string(), "value": value.to_string()})
}

/// Reads all accounts, and checks their sum.
async fn audit(node: SocketAddr) -> Option<Vec<i64>> {
    let gets: Vec<_> =
        (0..ACCOUNTS).map(|account| json!({"op": "get", "key": account.to_string()})).collect();
    let (_, read) = post(node, json!({"then": gets})).await;
    let balance =
        |value: &Value| value.as_str().and_then(|text| text.parse().ok()).expect("a balance");
    let balances: Vec<_> = read["values"].as_array()?.iter().map(balance).collect();
    assert_eq!(balances.iter().sum::<i64>(), 100 * ACCOUNTS as i64, "{balances:?}");
    Some(balances)
}

/// Moves money and writes the key `receipt`. Returns whether that has happened, if it is known.
async fn transfer(node: SocketAddr, rng: &mut Rng, receipt: &str) -> Option<bool> {
    let Some(balances) = audit(node).await else { return Some(false) };
    let from = rng.index(ACCOUNTS);
    let amount = rng.between(1, 20) as i64;
    let to = (from + 1 + rng.index(ACCOUNTS - 1)) % ACCOUNTS;
    let unchanged = [from, to]
        .map(|account| json!({"key": account.to_string(), "value": balances[account].to_string()}));
    let writes =
        [put(from, balances[from] - amount), put(to, balances[to] + amount), put(receipt, amount)];
    let (status, outcome) = post(node, json!({"if": unchanged, "then": writes})).await;
    assert!([200, 409, 503, 504].contains(&status), "{status}: {outcome}");
    (status != 504).then(|| outcome["succeeded"] == true)
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn the_status_code_distinguishes_failed_writes_from_unknown_outcomes() {
        let env = TestEnv::new();
        let scheduler = env.scheduler().start();
        let mut http = HttpConnection::open_plaintext(scheduler.addresses().scheduler).await;
        http.expect_status(503, "PUT /kv/raw/early?timeout=1", "").await;

        let launch = env.server(scheduler.addresses().scheduler);
        let store = launch.start();

        // Returns the key of the first put that gets `status`.
        let mut number = 0;
        let mut put_until = async |status, mode| {
            let put = async || {
                number += 1;
                let key = format!("/kv/{mode}/{number}");
                (http.request_with_long_timeout(&format!("PUT {key}?timeout=1"), b"").await.status
                    == status)
                    .then_some(key)
            };
            until_async(&format!("a put gets {status}"), put).await
        };

        put_until(204, "raw").await;

        // A stopped store may still carry out what it was sent, so the outcome is unknown.
        store.signal(Signal::STOP);
        put_until(504, "raw").await;
        put_until(504, "txn").await;
        HttpConnection::open_plaintext(scheduler.addresses().scheduler)
            .await
            .expect_status(503, "GET /kv/raw/k?timeout=1", "")
            .await;

        // A dead store refuses connections, so these puts are known not to be done.
        store.kill();
        let refused = [put_until(503, "raw").await, put_until(503, "txn").await];

        let _store = launch.start();
        put_until(204, "raw").await;
        for key in refused {
            http.expect_status(404, &format!("GET {key}"), "").await;
        }
    }

    #[tokio::test]
    async fn the_bank_holds_its_sum_while_nodes_are_killed() {
        let cluster = Cluster::builder().start();
        let addresses = [0, 1, 2].map(|node| cluster.scheduler(node).scheduler_address());
        until_async("it splits", async || split_at_keys(addresses[0], &["2", "4"]).await.ok())
            .await;

        let puts: Vec<_> = (0..ACCOUNTS).map(|account| put(account, 100)).collect();
        let opening = json!({"if": [{"key": "0", "exists": false}], "then": puts});
        until_async("the bank opens", async || {
            (post(addresses[0], opening.clone()).await.0 == 200).then_some(())
        })
        .await;

        // One teller at each node, so two of them are at followers.
        let is_over = Cell::new(false);
        let done = [0; 3].map(Cell::new);

        let teller = async |node: usize| {
            let mut rng = Rng::new(node as u64);
            let mut outcomes = Vec::new();
            while !is_over.get() {
                let receipt = format!("receipt/{node}/{}", outcomes.len());
                let outcome = transfer(addresses[node], &mut rng, &receipt).await;
                done[node].update(|count| count + u32::from(outcome == Some(true)));
                outcomes.push((receipt, outcome));
                sleep_for_async(std::time::Duration::from_millis(rng.below(30))).await;
            }
            outcomes
        };

        let until_served = async |node: usize| {
            let goal = done[node].get() + 2;
            until_async("transfers go on", async || (done[node].get() >= goal).then_some(())).await;
        };

        let kills = if is_full_size() { 30 } else { 3 };
        let killer = async {
            let mut rng = Rng::new(7);
            for victim in (0..3).cycle().take(kills) {
                until_served(victim).await;
                // Otherwise the victim's teller would always be between two transfers.
                sleep_for_async(std::time::Duration::from_millis(rng.below(200))).await;
                cluster.scheduler(victim).kill();
                until_served((victim + 1) % 3).await;
                cluster.scheduler(victim).spawn();
                until_served(victim).await;
            }
            is_over.set(true);
        };

        let outcomes = tokio::join!(join_all((0..3).map(teller)), killer).0.concat();

        until_async("the last audit is done", async || audit(addresses[0]).await).await;
        let receipts = pages(
            &mut HttpConnection::open_plaintext(addresses[1]).await,
            "/kv/txn?prefix=receipt/",
        )
        .await
        .to_string();
        for (receipt, outcome) in &outcomes {
            assert_ne!(*outcome, Some(!receipts.contains(&format!("\"{receipt}\""))), "{receipt}");
        }

        let counts = [Some(true), Some(false), None]
            .map(|kind| outcomes.iter().filter(|(_, outcome)| *outcome == kind).count());
        println!("{kills} kills; transfers committed, failed and unknown: {counts:?}");
    }
}
