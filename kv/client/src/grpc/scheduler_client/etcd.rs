//! Reads and writes the few keys that the scheduler keeps behind etcd's API.

use bytes::Bytes;
use skerry_proto::etcdserverpb::kv_client::KvClient;
use skerry_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader};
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
