//! Several keyspaces over the wire: each has its own safe points and barriers.

use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use skerry_proto::keyspacepb::{KeyspaceState, UpdateKeyspaceStateRequest};
use skerry_proto::metapb::StoreLabel;
use skerry_proto::pdpb::*;
use skerry_proto::types::Ts;

use super::harness::{Served, store};
use super::http::call_api;
use crate::state::keyspace::VERSION_LABEL;

/// The scope of a client without a keyspace.
const CLUSTER: u32 = u32::MAX;

/// A cluster with the keyspaces 0, 1 and 2.
async fn three_keyspaces() -> Served {
    let served = Served::start().await;
    served.bootstrap().await;
    let mut store = store(1);
    store.labels.push(StoreLabel { key: VERSION_LABEL.to_string(), value: "2".to_string() });
    served
        .leader_state
        .decide(|cluster, now| cluster.put_store(Some(store), now))
        .await
        .expect("registered");
    for name in ["one", "two"] {
        let made = served.leader_state.decide(|cluster, now| {
            cluster.create_keyspace(name, [].into(), crate::cluster::KeyspaceSource::User, now)
        });
        made.await.expect("a keyspace");
    }
    served
}

fn scope(id: u32) -> Option<KeyspaceScope> {
    Some(KeyspaceScope { keyspace_id: Some(id) })
}

async fn advance(served: &Served, id: u32, target: u64) -> AdvanceTxnSafePointResponse {
    let request =
        AdvanceTxnSafePointRequest { header: served.header(), keyspace_scope: scope(id), target };
    served.client().await.advance_txn_safe_point(request).await.expect("a response").into_inner()
}

/// Returns whether the barrier was set.
async fn hold(served: &Served, id: u32, barrier_ts: u64) -> bool {
    let request = SetGcBarrierRequest {
        header: served.header(),
        keyspace_scope: scope(id),
        barrier_id: "backup".to_string(),
        barrier_ts,
        ttl_seconds: i64::MAX,
    };
    let response = served.client().await.set_gc_barrier(request).await.expect("a response");
    response.into_inner().new_barrier_info.is_some()
}

/// The txn safe points of the cluster and of each keyspace, after a tick.
async fn txn_safe_points(served: &Served) -> Vec<u64> {
    let tick = served
        .leader_state
        .decide(|cluster, now| cluster.tick_gc(Some(Ts::compose(now.wall_ms, 0)), now));
    tick.await.expect("a tick");
    let request = GetAllKeyspacesGcStatesRequest { header: served.header(), ..Default::default() };
    let response = served.client().await.get_all_keyspaces_gc_states(request).await;
    response
        .expect("a response")
        .get_ref()
        .gc_states
        .iter()
        .map(|state| state.txn_safe_point)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_in_one_keyspace_does_not_advance_another() {
    let served = three_keyspaces().await;
    assert!(hold(&served, 1, 90).await && hold(&served, 2, 40).await);
    assert_eq!(advance(&served, 1, 100).await.new_txn_safe_point, 90, "its own barrier only");
    assert_eq!(txn_safe_points(&served).await, [0, 0, 90, 0]);
    assert!(!hold(&served, 1, 30).await && hold(&served, 2, 30).await);
    assert!(!hold(&served, 3, 30).await, "there is no such keyspace");

    let served = served.lose_power().await;
    let header = served.header();
    let mut client = served.client().await;
    let raise = UpdateGcSafePointV2Request { header, keyspace_id: Some(2), safe_point: 50 };
    client.update_gc_safe_point_v2(raise).await.expect("a response");
    let all =
        client.get_all_gc_safe_point_v2(GetAllGcSafePointV2Request { header: served.header() });
    let all = all.await.expect("a response").into_inner().gc_safe_points;
    assert_eq!(all.iter().map(|point| point.gc_safe_point).collect::<Vec<_>>(), [0, 0, 30]);
    let ask = GetGcStateRequest {
        header: served.header(),
        keyspace_scope: scope(1),
        ..Default::default()
    };
    let state = client.get_gc_state(ask).await.expect("a response").into_inner().gc_state;
    let state = state.expect("there is one");
    assert_eq!(
        (state.is_keyspace_level_gc, state.txn_safe_point, state.gc_barriers.len()),
        (true, 90, 1)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_follows_when_all_keyspaces_have_gone_ahead() {
    let served = three_keyspaces().await;
    let now = Ts::compose(served.leader_state.now().wall_ms, 0).get();
    advance(&served, 0, now - 1).await;
    advance(&served, 1, now - 3).await;
    assert_eq!(txn_safe_points(&served).await, [0, now - 1, now - 3, 0]);
    advance(&served, 2, now - 2).await;
    assert_eq!(txn_safe_points(&served).await, [now - 3, now - 1, now - 3, now - 2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_holds_the_cluster_safe_point_back_until_it_is_archived() {
    let served = three_keyspaces().await;
    assert!(hold(&served, 1, 20).await);
    advance(&served, 2, 50).await;

    let held = advance(&served, CLUSTER, 100).await;
    assert_eq!(held.blocker_description, r#"barrier "keyspace-1:backup" at 20"#);

    assert_eq!(call_api(&served, "DELETE", "/gc/barrier/keyspace-1:backup", "").await.0, 200);

    for (state, reached) in [(KeyspaceState::Disabled, 50), (KeyspaceState::Archived, 100)] {
        let request = UpdateKeyspaceStateRequest {
            header: served.header(),
            id: Some(2),
            state: state.into(),
        };
        let response = served.keyspace_client().await.update_keyspace_state(request).await;
        assert_eq!(
            response.expect("a response").into_inner().keyspace.map(|keyspace| keyspace.state()),
            Some(state)
        );
        assert_eq!(advance(&served, CLUSTER, 100).await.new_txn_safe_point, reached);
    }

    assert!(!hold(&served, 2, 200).await, "an archived keyspace holds nothing back");
}

#[tokio::test(flavor = "multi_thread")]
async fn gc_in_keyspaces_keeps_the_versions_of_clients_without_a_keyspace() {
    let served = three_keyspaces().await;
    advance(&served, CLUSTER, 10).await;
    for keyspace in 0..3 {
        advance(&served, keyspace, 99).await;
    }
    assert_eq!(txn_safe_points(&served).await[0], 10, "as far as the cluster's driver has asked");

    let served = Served::start().await;
    served.bootstrap().await;
    advance(&served, 0, 99).await;
    assert_eq!(txn_safe_points(&served).await[0], 0, "with API version 1 no key is in a keyspace");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_keyspace_has_its_safe_point_among_the_etcd_keys() {
    let served = three_keyspaces().await;
    let mut etcd = KvClient::connect(served.url()).await.expect("connect");
    let key = |id: u32| format!("/keyspaces/tidb/{id}/tidb/store/gcworker/saved_safe_point");
    let put = |id, ts: &'static str| PutRequest {
        key: key(id).into(),
        value: ts.into(),
        ..Default::default()
    };

    advance(&served, 1, 2).await;
    assert!(hold(&served, 2, 40).await);
    etcd.put(put(2, "77")).await.expect("it is raised up to the barrier");
    etcd.put(put(3, "77")).await.expect_err("there is no such keyspace");

    let both = [put(1, "9"), put(1, "8")].map(request_op::Request::RequestPut);
    let success = both.map(|operation| RequestOp { request: Some(operation) }).into();
    etcd.txn(TxnRequest { success, ..Default::default() }).await.expect_err("it would go back");
    assert_eq!(txn_safe_points(&served).await, [0, 0, 2, 40]);

    for (end, expected) in [(String::new(), &["2"][..]), (key(9), &["2", "40"])] {
        let range =
            RangeRequest { key: key(1).into(), range_end: end.into(), ..Default::default() };
        let found = etcd.range(range).await.expect("a read").into_inner().kvs;
        assert_eq!(found.into_iter().map(|pair| pair.value).collect::<Vec<_>>(), expected);
    }
}
