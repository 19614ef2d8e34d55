//! Serves `Maintenance/Snapshot`, which streams a tenant as one of etcd's snapshot files.
//!
//! Any replica serves it from one linearizable view, so writes, compactions and leader changes do not disturb it. Its
//! memory comes from the tenant's share of the buffer budget, which also limits how many snapshots run at once.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use skerry_etcd::host::{Consistency, Lane};
use skerry_etcd::reader::TenantReader;
use skerry_etcd::snapshot::SnapshotWriter;
use skerry_etcd::{Error, Result, VERSION};
use skerry_proto::etcdserverpb::SnapshotResponse;
use skerry_raftstore::message::RegionView;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::STOPPED;
use super::call::EtcdCall;
use super::messages::{MessageStream, unary_request};

/// The bytes of the file in one response, as in etcd.
const BLOB_BYTES: usize = 32 << 10;
/// A snapshot fails, and releases its view, if the client reads nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_DELAY: Duration = Duration::from_millis(20);

impl EtcdCall {
    /// Starts a snapshot.
    pub(super) async fn snapshot(self, requests: MessageStream) -> Result<MessageStream> {
        unary_request(requests).await?;
        self.require_root().await?;

        let runtime = self.service.runtime.clone();
        let (responses, result) =
            runtime.spawn_producer(|sender| async move { self.send_snapshot(&sender).await });

        // The stream must not end without an error unless the file is complete.
        let failure = stream::once(result)
            .filter_map(|result| async move { result.unwrap_or(Err(STOPPED)).err().map(Err) });
        Ok(responses.map(Ok).chain(failure).boxed())
    }

    async fn send_snapshot(&self, sender: &mpsc::Sender<Bytes>) -> Result<()> {
        let host = &self.service.host;
        let tenant = self.tenant;
        // Reserve before taking the view, so that a snapshot that waits for memory pins no data.
        let _memory =
            self.reserve_buffer(SnapshotWriter::memory_bytes(host.config.load_bytes_max)).await;

        let record = self.service.tenant_record(tenant)?;
        let RegionView { data, term, .. } = self.snapshot_view().await?;
        // The wait for memory may have been long, and the view must not be newer than the caller's permission.
        self.require_root().await?;

        let open = move || TenantReader::new(data, tenant);
        let reader = host.read_blocking(tenant, Lane::Scans, open).await?;
        reader.check_open(Some(&record))?;

        let mut header = Some(host.header(tenant, reader.state.revision, term));
        let mut writer = SnapshotWriter::new(reader);
        loop {
            let chunk;
            // The writer moves to the read pool and back, so no thread is held while the client reads.
            let read = move || Ok((writer.next_chunk()?, writer));
            (chunk, writer) = host.read_blocking(tenant, Lane::Scans, read).await?;
            let Some(mut chunk) = chunk else { return Ok(()) };

            while !chunk.is_empty() {
                let blob = chunk.split_to(chunk.len().min(BLOB_BYTES));
                let response = SnapshotResponse {
                    header: header.take(),
                    remaining_bytes: writer.remaining_bytes() + chunk.len() as u64,
                    blob,
                    version: VERSION.into(),
                };
                // The timeout also covers the wait for memory, which unread responses may be holding.
                let sending = async { sender.send(self.reserve_and_encode(&response).await).await };
                timeout(IDLE_TIMEOUT, sending).await.or(Err(Error::TIMEOUT))?.or(Err(STOPPED))?;
            }
        }
    }

    /// Returns a view with all acknowledged writes, and waits for an election if necessary.
    async fn snapshot_view(&self) -> Result<RegionView> {
        let host = &self.service.host;
        let attempts = async {
            loop {
                match host.replicas.view(self.tenant, Consistency::Linearizable).await {
                    Err(error) if error == Error::REFUSED => {}
                    result => return result,
                }
                sleep(RETRY_DELAY).await;
            }
        };

        let result = timeout(host.config.request_timeout, attempts).await;
        result.map_err(|_| self.explain_timeout(Error::TIMEOUT))?
    }
}
