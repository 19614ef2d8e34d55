//! Which etcd keys the scheduler's port serves.

use skerry_proto::etcdserverpb::request_op::Request;
use skerry_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, KeyValue, PutRequest, RangeRequest, RequestOp, TxnRequest,
};

use super::fixture::{Fixture, at};
use crate::persist::Change;

fn range(key: &str, end: &'static str) -> RangeRequest {
    RangeRequest { key: key.to_string().into(), range_end: end.into(), ..RangeRequest::default() }
}

fn put(key: &'static str) -> Request {
    Request::RequestPut(PutRequest { key: key.into(), ..PutRequest::default() })
}

fn delete(key: &'static str, end: &'static str) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest {
        key: key.into(),
        range_end: end.into(),
        prev_kv: false,
    })
}

/// Returns whether the operation was accepted.
fn run(fixture: &mut Fixture, operation: Request) -> bool {
    let success = vec![RequestOp { request: Some(operation) }];
    let request = TxnRequest { success, ..TxnRequest::default() };
    fixture.decide(|cluster| cluster.etcd_txn(&request, at(0))).is_ok()
}

/// Returns `None` if the read is refused.
fn count(fixture: &Fixture, key: &str, end: &'static str) -> Option<i64> {
    fixture.cluster.etcd_range(&range(key, end)).ok().map(|response| response.count)
}

#[test]
fn only_the_etcd_keys_of_tikv_are_served() {
    let mut fixture = Fixture::new();
    for (key, end, is_served) in [
        ("/tidb/", "/tidb0", true),
        ("/client/url-mapping/a", "", true),
        ("/tidb/", "/tidb1", false),
        ("/tidb/", "\0", false),
        ("/config/a", "", false),
        ("/", "0", false),
        ("\0", "\0", false),
        ("/skerry/quotas", "", false),
        ("/skerry/restore/", "/skerry/restore0", false),
    ] {
        let compare = Compare { key: key.into(), range_end: end.into(), ..Compare::default() };
        let comparison = TxnRequest { compare: vec![compare], ..TxnRequest::default() };
        let failure = vec![RequestOp { request: Some(delete(key, end)) }];
        let other_branch = TxnRequest { failure, ..TxnRequest::default() };

        let accepted = [
            count(&fixture, key, end).is_some(),
            run(&mut fixture, Request::RequestRange(range(key, end))),
            run(&mut fixture, delete(key, end)),
            fixture.cluster.etcd_txn(&comparison, at(0)).is_ok(),
            fixture.cluster.etcd_txn(&other_branch, at(0)).is_ok(),
        ];
        assert_eq!(accepted, [is_served; 5], "{key:?} to {end:?}");
    }

    assert_eq!(count(&fixture, "health", ""), Some(0));
    assert!(run(&mut fixture, put("/tidb/a")));
    for key in ["health", "/config/a", "/skerry/backup/schedule"] {
        assert!(!run(&mut fixture, put(key)), "{key}");
    }
}

#[test]
fn other_keys_on_the_disk_are_not_served() {
    let mut fixture = Fixture::new();
    for key in ["/config/a", "/skerry/unknown"] {
        fixture.install(vec![Change::EtcdKey(KeyValue { key: key.into(), ..KeyValue::default() })]);

        assert_eq!(count(&fixture, key, ""), None);
        assert!(!run(&mut fixture, delete(key, "")));
    }
}
