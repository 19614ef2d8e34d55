//! The calls behind backups and restores (`skerry-backup`). Only Skerry serves Export, Cut and BackupJob.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::backuppb::{
    CutRequest, CutResponse, ExportRequest, ExportResponse, JobRequest, JobResponse,
};
use skerry_proto::kvrpcpb::{IsolationLevel, KvPair, RawBatchPutRequest};
use skerry_proto::metapb::{Peer, Region};
use skerry_proto::types::StoreId;

use crate::backoff::Backoff;
use crate::batch::BatchItem;
use crate::call::RegionTarget;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, Result};
use crate::message::{Request, StoreRequest};
use crate::raw::check_raw_error;
use crate::wire::region_error_details;

/// Once locks have blocked an export for this long, it resolves the locks of the whole cluster. This is longer than the
/// usual TTL of a lock.
const RESOLVE_ALL_AFTER: Duration = Duration::from_secs(5);

/// A raw pair with the seconds until it expires, or 0 if it never does.
struct PairWithTtl {
    pair: KvPair,
    ttl_seconds: u64,
}

impl BatchItem for PairWithTtl {
    fn key(&self) -> &bytes::Bytes {
        &self.pair.key
    }

    fn value_bytes(&self) -> usize {
        self.pair.value.len()
    }
}

impl Client {
    /// Sends a request that is for a store as a whole and changes no data. Does not retry.
    pub(crate) async fn call_store<R: StoreRequest>(
        &self,
        store: StoreId,
        request: R,
    ) -> Result<R::Response> {
        let mut request: Request = request.into();
        request.context().standby_writer = self.standby_writer;
        request.context().peer = Some(Peer { store_id: store.get(), ..Peer::default() });

        let result = self.send(store, request, self.options.attempt_timeout, None).await;
        let mut response = result.map_err(Error::unknown_to_busy)?;
        match response.region_error().take() {
            Some(error) => Err(Error::Busy(region_error_details(error))),
            None => response.try_into(),
        }
    }
}

/// The requests of backups and restores. Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait BackupExt {
    /// Reads a page of transactional keys, from the leader of the region at its start. Resolves the locks in its way.
    /// Aborts the transactions that block it for too long and cannot be pushed (made to commit above the read).
    async fn export_versions(&self, request: ExportRequest) -> Result<ExportResponse>;

    /// Reads a page of raw pairs from the engine snapshots that a store has pinned for a
    /// [cut](BackupExt::send_cut_step). Does not retry.
    async fn export_cut(&self, store: StoreId, request: ExportRequest) -> Result<ExportResponse>;

    /// Sends a store one step of a *cut*, the protocol by which all stores pin consistent views of their raw pairs.
    /// Does not retry.
    async fn send_cut_step(&self, store: StoreId, cut: u64, step: Step) -> Result<CutResponse>;

    /// Like [`BackupExt::send_cut_step`], for a step with parameters.
    async fn send_cut_request(&self, store: StoreId, request: CutRequest) -> Result<CutResponse>;

    /// Sends a step to all `stores` at once, and ignores failures.
    async fn broadcast_cut_step(&self, stores: &BTreeSet<StoreId>, id: u64, step: Step);

    /// Runs a backup or restore job on a store. Does not retry. After [`Error::Unknown`], the job may still be running.
    async fn run_backup_job(
        &self,
        store: StoreId,
        request: JobRequest,
        timeout: Duration,
    ) -> Result<JobResponse>;

    /// Returns a clone that does not divide a region's keys among requests. The caller must limit their size.
    fn with_unlimited_batches(&self) -> Client;

    /// Fetches the region that contains `boundary` from the scheduler, bypassing the cache.
    async fn look_up_region(&self, boundary: &[u8]) -> Result<Region>;

    /// Sets raw keys in a column family, each with its value and its TTL in seconds (0 for no expiry). Not atomic.
    async fn put_many_with_ttls(
        &self,
        family: &str,
        pairs: impl IntoIterator<Item = (Vec<u8>, Vec<u8>, u64)>,
    ) -> Result<()>;
}

impl BackupExt for Client {
    async fn export_versions(&self, mut request: ExportRequest) -> Result<ExportResponse> {
        let mut backoff = Backoff::new(self);
        let resolved_ts = &self.shared.locks_resolved_ts;
        loop {
            if request.ts <= resolved_ts.load(Ordering::SeqCst) {
                // This isolation level ignores locks. That is safe, because all remaining locks commit above the
                // timestamp.
                request.context.get_or_insert_default().isolation_level = IsolationLevel::Rc.into();
            }
            let page =
                self.call(RegionTarget::At(&request.start), |_| request.clone()).await?.response;

            if let Some(error) = page.error {
                return Err(error.into());
            }
            if page.locks.is_empty() {
                return Ok(page);
            }

            // Resolve the locks of all regions at once. Otherwise a client could make the backup wait again at every
            // page.
            if backoff.elapsed() >= RESOLVE_ALL_AFTER {
                let reached_ts =
                    Box::pin(self.resolve_cluster_locks(request.ts.into())).await?.get();
                resolved_ts.fetch_max(reached_ts, Ordering::SeqCst);
                if reached_ts == request.ts {
                    continue;
                }
            }

            let pushed_txns =
                self.resolve_or_back_off(&page.locks, request.ts.into(), &mut backoff).await?;
            request.context.get_or_insert_default().resolved_locks.extend(pushed_txns);
        }
    }

    async fn export_cut(&self, store: StoreId, request: ExportRequest) -> Result<ExportResponse> {
        let mut page = self.call_store(store, request).await?;
        match page.error.take() {
            Some(error) => Err(Error::Busy(error.abort.into())),
            None => Ok(page),
        }
    }

    async fn send_cut_step(&self, store: StoreId, cut: u64, step: Step) -> Result<CutResponse> {
        let request = CutRequest { cut, step: step.into(), ..CutRequest::default() };
        self.send_cut_request(store, request).await
    }

    async fn send_cut_request(&self, store: StoreId, request: CutRequest) -> Result<CutResponse> {
        let response = self.call_store(store, request).await?;
        if response.error.is_empty() {
            Ok(response)
        } else {
            Err(Error::Busy(response.error.into()))
        }
    }

    async fn broadcast_cut_step(&self, stores: &BTreeSet<StoreId>, id: u64, step: Step) {
        let steps: Vec<_> =
            stores.iter().map(|store| self.send_cut_step(*store, id, step)).collect();
        join_all(steps).await;
    }

    async fn run_backup_job(
        &self,
        store: StoreId,
        mut request: JobRequest,
        timeout: Duration,
    ) -> Result<JobResponse> {
        request.context.get_or_insert_default().standby_writer = self.standby_writer;
        if let Some(probe) = self.probe_if_needed(store, JobRequest::RETRY_SAFETY) {
            self.wait_for_probe(store, probe, self.options.attempt_timeout).await?;
        }

        self.run_with_timeout(timeout, self.transport().send(store, request.into()))
            .await?
            .try_into()
    }

    fn with_unlimited_batches(&self) -> Client {
        let mut client = self.clone();
        client.has_unlimited_batches = true;
        client
    }

    async fn look_up_region(&self, boundary: &[u8]) -> Result<Region> {
        let lookup = self.transport().region(boundary);
        let result = self.run_with_timeout(self.options.attempt_timeout, lookup).await;
        let (region, _leader) = result.map_err(Error::unknown_to_busy)?;
        Ok(region)
    }

    async fn put_many_with_ttls(
        &self,
        family: &str,
        pairs: impl IntoIterator<Item = (Vec<u8>, Vec<u8>, u64)>,
    ) -> Result<()> {
        let codec = self.raw_codec();
        let mut items: Vec<PairWithTtl> = pairs
            .into_iter()
            .map(|(key, value, ttl_seconds)| PairWithTtl {
                pair: KvPair {
                    key: codec.to_wire(&key),
                    value: value.into(),
                    ..Default::default()
                },
                ttl_seconds,
            })
            .collect();
        items.sort_by(|one, other| one.pair.key.cmp(&other.pair.key));

        let build = |batch: &[PairWithTtl]| RawBatchPutRequest {
            pairs: batch.iter().map(|item| item.pair.clone()).collect(),
            ttls: batch.iter().map(|item| item.ttl_seconds).collect(),
            cf: family.to_string(),
            for_cas: self.options.atomic_raw_writes,
            ..Default::default()
        };
        for (_, reply) in self.call_batches(codec, &items, build).await? {
            check_raw_error(reply.response.error)?;
        }
        Ok(())
    }
}
