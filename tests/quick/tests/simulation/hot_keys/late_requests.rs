//! Copies of a prewrite get the same result, although stores roll transactions back to make clients take turns.

use std::time::Duration;

use futures_util::future::join;
use skerry_base::runtime::Runtime as _;
use skerry_client_core::Client;
use skerry_proto::kvrpcpb::{Op, PrewriteRequest};

use super::cluster::Cluster;
use super::go_client::GoTxn;

const HOT_KEY: &str = "a";

/// Returns a transaction whose next prewrite of the hot key will queue.
async fn repeated_loser(client: &Client) -> GoTxn {
    let loser = GoTxn::begin(client).await;
    client.put(HOT_KEY, "newer").await.expect("there are no faults");
    lose(&loser).await;
    loser
}

async fn lose(loser: &GoTxn) {
    assert!(loser.prewrite(loser.request(Op::Put, HOT_KEY, HOT_KEY)).await.is_err());
}

#[test]
fn a_transaction_that_has_lost_its_turn_stays_aborted() {
    let cluster = Cluster::new();
    let client = cluster.client();
    let write_until_aborted = async {
        for _ in 0..100 {
            let txn = GoTxn::begin(&client).await;
            let request =
                PrewriteRequest { try_one_pc: true, ..txn.request(Op::Put, HOT_KEY, HOT_KEY) };
            if txn.prewrite(request.clone()).await.is_err() {
                return (txn, request);
            }
        }
        panic!("the turn does not end");
    };

    cluster.world.block_on(async {
        let loser = repeated_loser(&client).await;
        let ((), (aborted, request)) = join(lose(&loser), write_until_aborted).await;
        assert!(aborted.prewrite(request).await.is_err());
    });
}

#[test]
fn the_end_of_a_turn_spares_a_prewrite_that_has_succeeded() {
    let cluster = Cluster::new();
    let client = cluster.client();
    cluster.world.block_on(async {
        let loser = repeated_loser(&client).await;
        let txn = GoTxn::begin(&client).await;
        let request = txn.request(Op::Put, HOT_KEY, HOT_KEY);
        let commit_ts = txn.prewrite(request.clone()).await.unwrap();

        let ends_at = cluster.world.now() + Duration::from_millis(200);
        let send_copies = async {
            while cluster.world.now() < ends_at {
                assert_eq!(txn.prewrite(request.clone()).await.unwrap(), commit_ts);
            }
        };
        join(lose(&loser), send_copies).await;
        assert_eq!(txn.commit_keys(&[HOT_KEY.into()], commit_ts).await, None);
    });
}

#[test]
fn a_late_conflict_on_a_checked_key_does_not_roll_back_an_async_commit() {
    let cluster = Cluster::new();
    let client = cluster.client();
    cluster.world.block_on(async {
        let txn = GoTxn::begin(&client).await;
        let check = txn.request(Op::CheckNotExists, "b", "a");
        txn.prewrite(check.clone()).await.unwrap();
        let commit_ts = txn.prewrite(txn.request(Op::Put, "a", "a")).await.unwrap();

        client.put("b", "newer").await.unwrap();
        assert!(txn.prewrite(check).await.is_err());
        assert_eq!(txn.commit_keys(&["a".into()], commit_ts).await, None);
    });
}
