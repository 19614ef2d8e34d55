//! Sends generated calls of etcd's API, and damaged JSON, to the etcd ports of all stores.
//!
//! The tenant `default` has a secret under the very keys that the requests name. A fuzzer with another tenant's
//! certificate must not see it. One with a client's certificate must, which shows that the checks can fail.
//!
//! Not covered: tokens and permission checks. No generated user is named `root`, so authentication stays disabled.

use futures_util::{StreamExt as _, stream};
use skerry_base::random::Rng;
use skerry_proto::codec::KeyMode;
use skerry_proto::etcd::is_etcd_call;
use skerry_proto::etcdserverpb::alarm_request::AlarmAction;
use skerry_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use skerry_proto::etcdserverpb::{AlarmRequest, AlarmType};
use skerry_tests::etcd::{EtcdTestClient, all_keys_request};
use skerry_tests::number_from_environment;
use skerry_tests::wait::until;

use crate::cluster::{Cluster, TENANT};
use crate::generator::Generator;
use crate::keys::{Keys, SECRET};
use crate::schema::Schema;
use crate::{REQUESTS_PER_WAVE, Tally, http, wire};

const SEEDS: u64 = 8;
/// Each takes a second, because some of its streams never end.
const WAVES: u64 = 25;
const CALLS_PER_WAVE: u64 = 4 * REQUESTS_PER_WAVE;
/// Unless each of these succeeds at times, the requests do not get past the first checks.
const ESSENTIAL: [&str; 9] = [
    "KV/Put",
    "KV/Range",
    "KV/Txn",
    "KV/Compact",
    "Lease/LeaseGrant",
    "Watch/Watch",
    "Auth/UserAdd",
    "Auth/RoleAdd",
    "Auth/RoleGrantPermission",
];

const JSON: [(&str, &str); 8] = [
    ("kv/put", r#"{"key": "YQ==", "value": "dg==", "lease": "1", "prev_kv": true}"#),
    ("kv/range", r#"{"key": "AA==", "range_end": "AA==", "limit": 3, "sort_order": "DESCEND"}"#),
    (
        "kv/txn",
        r#"{"compare": [{"key": "YQ==", "version": "0"}], "failure": [{"request_txn": {}}]}"#,
    ),
    ("lease/keepalive", r#"{"ID": 1} {"ID": "2"}"#),
    ("watch", r#"{"create_request": {"key": "YQ==", "start_revision": 1, "filters": ["NOPUT"]}}"#),
    ("lock/lock", r#"{"name": "YQ==", "lease": 1}"#),
    ("auth/user/add", r#"{"name": "one", "options": {"no_password": true}}"#),
    ("auth/role/grant", r#"{"name": "one", "perm": {"permType": "WRITE", "key": "YQ=="}}"#),
];

async fn run_seed(holder: &str, seed: u64) -> Tally {
    println!("seed {seed}: {holder}");
    let schema = Schema::read();
    let mut rng = Rng::for_purpose(seed, holder);
    let mut cluster = Cluster::start(holder, Keys::Range, false).await;
    let mut tally = Tally::default();

    let (address, owner, ports) = cluster.etcd().await;
    for number in 0..WAVES {
        let key = String::from_utf8(Keys::Range.of_wave(KeyMode::Transactional, number));
        owner.put(&(key.expect("it is text") + "b"), SECRET).expect("a put");
    }

    let foreign_data = || until("it is read", || owner.range(all_keys_request()).ok()).kvs;
    let before = foreign_data();

    for number in 0..WAVES {
        let mut wave = cluster.wave(number, 0).await;
        wave.revision = disarm(&ports[0]).await;

        for (path, body) in JSON.repeat(3) {
            let head = format!("POST /v3/{path}");
            let mut body = body.to_string();
            for _ in 0..10 {
                http::damage(&mut body, &mut rng);
            }
            let request = http::Request { name: head.clone(), head, body };
            tokio::spawn(http::send(cluster.fuzzer.clone(), address, request));
        }

        let calls = (0..CALLS_PER_WAVE).map(|_| {
            let call = std::iter::repeat_with(|| schema.pick(&mut rng))
                .find(|call| is_etcd_call(&call.path));
            let call = call.expect("it repeats");
            let (_, request) = Generator::request(&schema, &wave, &mut rng, call);
            let responses = wire::send(
                ports[rng.index(ports.len())].channel(),
                call.path.clone(),
                request.clone(),
            );
            async move { (call, request, responses.await) }
        });

        let ended: Vec<_> =
            stream::iter(calls).buffer_unordered(2 * crate::IN_FLIGHT).collect().await;
        for ended in ended {
            tally.count(ended);
        }
    }

    tally.changed =
        Some(foreign_data()).filter(|after| *after != before).map(|after| format!("{after:?}"));
    disarm(&ports[0]).await;
    until("the tenant still takes a write", || ports[0].put("last", "1").ok());
    cluster.stop().await;
    tally
}

/// Clears the alarms that the fuzzer has raised, which stop all writes. Returns the revision.
async fn disarm(etcd: &EtcdTestClient) -> u64 {
    let mut client = MaintenanceClient::new(etcd.channel());
    let all = AlarmRequest { alarm: AlarmType::None.into(), ..Default::default() };
    let raised = client.alarm(all).await.map(|response| response.into_inner()).unwrap_or_default();
    for member in raised.alarms {
        let action = AlarmAction::Deactivate.into();
        let _ = client
            .alarm(AlarmRequest { action, member_id: member.member_id, alarm: member.alarm })
            .await;
    }
    raised.header.unwrap_or_default().revision as u64
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "nightly"]
async fn an_etcd_tenant_reaches_no_other_and_crashes_no_process() {
    let first = number_from_environment("FIRST_SEED").unwrap_or(0);
    for seed in first..first + number_from_environment("SEEDS").unwrap_or(SEEDS) {
        let tally = run_seed(TENANT, seed).await;
        tally.print();
        assert_eq!([&tally.seen, &tally.changed], [&None; 2], "seed {seed}");
        for name in ESSENTIAL {
            assert!(tally.calls[&format!("/etcdserverpb.{name}")].1 > 0, "no {name} has succeeded");
        }
    }
    let tally = run_seed("client", first).await;
    assert!(tally.seen.is_some() && tally.changed.is_some(), "the secret was never met");
}
