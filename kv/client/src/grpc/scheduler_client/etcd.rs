//! Reads and writes the few keys that the scheduler keeps behind etcd's API.

use bytes::Bytes;
use skerry_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::etcdserverpb::request_op::Request;
use skerry_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
};
use skerry_proto::pdpb;

use super::{Outcome, SchedulerClient};

impl SchedulerClient {
    /// Returns the value of one of the scheduler's own keys.
    pub async fn etcd_get(&self, key: &str) -> Outcome<Option<Bytes>> {
        let call = |channel| async move {
            let request = RangeRequest { key: key.to_string().into(), ..Default::default() };
            let mut response = KvClient::new(channel).range(request).await?.into_inner();
            Ok((of_cluster(response.header), response.kvs.pop().map(|pair| pair.value)))
        };
        self.exchange("etcd_get", call).await
    }

    /// Sets one of the scheduler's own keys.
    pub async fn etcd_put(&self, key: &str, value: Bytes) -> Outcome<()> {
        let request = &PutRequest { key: key.to_string().into(), value, ..Default::default() };
        let call = |channel| async move {
            let response = KvClient::new(channel).put(request.clone()).await?.into_inner();
            Ok((of_cluster(response.header), ()))
        };
        self.exchange("etcd_put", call).await
    }

    /// Sets one of the scheduler's own keys if it has the value `old`. Returns whether it then has the new one.
    pub async fn etcd_swap(&self, key: &str, old: Option<Bytes>, new: Bytes) -> Outcome<bool> {
        let (target, expected) = match old {
            Some(old) => (CompareTarget::Value, TargetUnion::Value(old)),
            None => (CompareTarget::Version, TargetUnion::Version(0)),
        };
        let put =
            PutRequest { key: key.to_string().into(), value: new.clone(), ..Default::default() };
        let (target, target_union) = (target.into(), Some(expected));
        let request = &TxnRequest {
            compare: vec![Compare {
                key: put.key.clone(),
                target,
                target_union,
                ..Default::default()
            }],
            success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
            failure: Vec::new(),
        };
        let call = |channel| async move {
            let response = KvClient::new(channel).txn(request.clone()).await?.into_inner();
            Ok((of_cluster(response.header), response.succeeded))
        };
        // A request whose response was lost is repeated.
        Ok(self.exchange("etcd_swap", call).await? || self.etcd_get(key).await? == Some(new))
    }

    /// Removes one of the scheduler's own keys.
    pub async fn etcd_delete(&self, key: &str) -> Outcome<()> {
        let call = |channel| async move {
            let request = DeleteRangeRequest { key: key.to_string().into(), ..Default::default() };
            let response = KvClient::new(channel).delete_range(request).await?.into_inner();
            Ok((of_cluster(response.header), ()))
        };
        self.exchange("etcd_delete", call).await
    }
}

fn of_cluster(header: Option<ResponseHeader>) -> Option<pdpb::ResponseHeader> {
    header.map(|it| pdpb::ResponseHeader { cluster_id: it.cluster_id, ..Default::default() })
}
