//! UnsafeDestroyRange: removes a range from all replicas of this store. Clients send it to every store.
//!
//! 1. Wait until the local replicas have applied all acknowledged writes.
//! 2. Drop the raw pairs from the data engine, without raft.
//! 3. Have the leader of each region delete its transactional keys, if the local replica has any. Only a leader can
//!    order that with running transactions, whose keys outside the range must not be lost.
//!
//! A replica that cannot catch up, because of a broken link or a full disk, will still apply older writes to the range
//! later. In that case the leaders delete both raw and transactional keys through raft, so that the replica applies the
//! deletion after those writes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use skerry_base::time::{SystemClock, now_seconds};
use skerry_client::{Client, Options};
use skerry_client_core::DeleteRangeExt as _;
use skerry_proto::kvrpcpb::{UnsafeDestroyRangeRequest, UnsafeDestroyRangeResponse};
use skerry_proto::metapb::Region;
use skerry_proto::region::KeyBounds;
use skerry_raftstore::engine::{ColumnFamily, Durability, KeyRange, WriteBatch};
use skerry_storage::error::Error;
use skerry_storage::raw::RawStore;
use skerry_storage::storage::RequestContext;
use skerry_storage::storage::destroyed_ranges::record_destroyed_ranges;
use skerry_storage::txn::commands::delete_range::UnsafeDestroyRange;
use skerry_storage::txn::{self, Result};
use tonic::Request;

use super::call::{Call, finish};
use super::store::StoreHandler;
use super::txn::into_storage_error;
use super::{KvService, Reply};

/// How long the replicas may take to catch up before a range is destroyed. A replica without a leader never would.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const CATCH_UP_RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Replicas that catch up concurrently.
const CATCH_UP_CONCURRENCY: usize = 64;

/// How long the deletion in one region may take. It is below the time limit of a call, so that the reason is reported.
const DELETION_TIMEOUT: Duration = Duration::from_secs(50);
/// Regions whose deletions are in flight at the same time.
const DELETION_CONCURRENCY: usize = 4;

impl KvService {
    /// Sets the client through which the service reaches leaders on other stores. Call it before the first request.
    pub(crate) fn set_client(&self, client: &Client) {
        let options = Options::default().with_timeout(DELETION_TIMEOUT);
        self.store.client.get_or_init(|| client.with_options(options));
    }
}

impl StoreHandler {
    pub(super) async fn unsafe_destroy_range(
        &self,
        request: Request<UnsafeDestroyRangeRequest>,
        raw_store: &RawStore,
    ) -> Reply<UnsafeDestroyRangeResponse> {
        let (call, request) = Call::open(&self.env, request)?;
        let command = UnsafeDestroyRange { start: request.start_key, end: request.end_key };
        let destroy = async {
            // Convert the error to text. Otherwise `Call::read` would look for a region error, although this call names
            // no region.
            self.txn
                .check_deletion_bounds(&command.start, &command.end)
                .map_err(|error| txn::Error::Invalid(error.to_string()))?;
            let raw_ranges = command.raw_ranges(self.txn.key_codec().version)?;

            call.wait_until_deletions_allowed(raw_store).await.map_err(incomplete_error)?;
            let has_caught_up = self.catch_up(&command).await;
            self.destroy_raw_pairs(&command, raw_ranges, raw_store).await?;

            // The raw pairs were dropped first, because a store that lags due to a full disk needs the space.
            if !has_caught_up {
                return self.delete_through_leaders(&command).await.map_err(incomplete_error);
            }

            let mut regions = self.storage.regions();
            regions.retain(|region| command.overlaps(region));
            let deletions: Vec<_> = regions
                .into_iter()
                .map(|region| self.delete_transactional_keys(&command, region))
                .collect();
            stream::iter(deletions)
                .buffer_unordered(DELETION_CONCURRENCY)
                .try_collect::<()>()
                .await
                .map_err(incomplete_error)
        };

        finish(
            call.read(destroy).await.map_err(into_storage_error),
            |()| UnsafeDestroyRangeResponse::default(),
            |region_error, error| UnsafeDestroyRangeResponse { region_error, error },
        )
    }

    /// Waits until the range's local replicas have applied all writes acknowledged before this call. Returns
    /// `false` if one has not.
    async fn catch_up(&self, command: &UnsafeDestroyRange) -> bool {
        // An election or a split makes attempts fail for a short time, so retry.
        let attempts = async {
            while !self.try_to_catch_up(command).await {
                tokio::time::sleep(CATCH_UP_RETRY_INTERVAL).await;
            }
        };
        tokio::time::timeout(CATCH_UP_TIMEOUT, attempts).await.is_ok()
    }

    /// Makes a replica read on each local replica of the range, which waits until that replica has caught up with its
    /// leader. Returns whether all reads have succeeded.
    async fn try_to_catch_up(&self, command: &UnsafeDestroyRange) -> bool {
        let version = self.txn.key_codec().version;
        let regions = self.storage.regions().into_iter().filter(|region| command.overlaps(region));
        let views = regions.map(|region| {
            let context = RequestContext::for_local_leader(&region, self.store_id, version);
            self.storage.async_snapshot(&RequestContext { replica_read: true, ..context })
        });

        stream::iter(views)
            .buffer_unordered(CATCH_UP_CONCURRENCY)
            .all(|view| std::future::ready(view.is_ok()))
            .await
    }

    /// Drops the raw pairs in `ranges` from the data engine, without raft. Returns once the deletion is durable.
    async fn destroy_raw_pairs(
        &self,
        command: &UnsafeDestroyRange,
        ranges: Vec<KeyRange>,
        raw_store: &RawStore,
    ) -> Result<()> {
        // Watches and backups learn of the deletion from the scheduler's record, which names transactional keys. With
        // API V1 the raw keys may lie in other regions, so their resolved timestamps are held back separately.
        let resolved = self.txn.resolved_ts().cloned();
        let raw_bounds = KeyBounds::new(&command.start, &command.end);
        let hold = resolved.as_ref().map(|resolved| resolved.hold(raw_bounds));
        let guards = (hold, self.txn.begin_deletion(&command.transactional_range()).await?);

        // Dropping whole files also removes their pairs from older views. While a backup holds such views, write range
        // tombstones instead.
        let cut_blocker = raw_store.cuts().try_block_cuts();
        let engine = Arc::clone(&self.engine);
        let task = tokio::task::spawn_blocking(move || {
            // The task owns the guards, because it keeps running if the call is cancelled.
            let _guards = guards;
            record_destroyed_ranges(&*engine, &ranges, now_seconds(&SystemClock))?;

            let mut tombstones = WriteBatch::new();
            for range in ranges {
                if cut_blocker.is_some() {
                    engine.destroy_range(ColumnFamily::Raw, &range)?;
                } else {
                    tombstones.delete_range(ColumnFamily::Raw, range);
                }
            }

            let result = engine.write(tombstones, Durability::Synced);
            if let Some(resolved) = resolved {
                resolved.on_range_destroyed();
            }
            result
        });

        let result = task
            .await
            .map_err(|_| Error::Unknown("the store stopped during the deletion".to_string()))?;
        Ok(result.map_err(Error::from)?)
    }

    /// Deletes the whole range through raft. This is needed if a local replica lags, and so cannot tell which keys
    /// exist.
    async fn delete_through_leaders(&self, command: &UnsafeDestroyRange) -> Result<()> {
        let lag_message = format!("a replica on {} is behind its leader", self.store_id);
        let Some(client) = self.client.get() else { return Err(txn::Error::Invalid(lag_message)) };
        let client = client.with_deadline(DELETION_TIMEOUT - CATCH_UP_TIMEOUT);

        let UnsafeDestroyRange { start, end } = command;
        let delete = async {
            client.delete_transactional_range(start.clone(), end.clone()).await?;
            client.delete_raw_wire_range(start.clone(), end.clone()).await
        };
        delete.await.map_err(|error| txn::Error::Invalid(format!("{lag_message}, and {error}")))
    }

    /// Has the leader of `region` delete its transactional keys in the range, if the local replica has any.
    async fn delete_transactional_keys(
        &self,
        command: &UnsafeDestroyRange,
        region: Arc<Region>,
    ) -> Result<()> {
        let context =
            RequestContext::for_local_leader(&region, self.store_id, self.txn.key_codec().version);
        let command = command.clone();
        let engine = Arc::clone(&self.engine);
        let search = move || command.deletion_for(&region, &*engine.view());
        let Some(deletion) = self.txn.run_on_read_pool(search).await? else { return Ok(()) };

        let Some(client) = self.client.get() else {
            // A store without ports is the only store, so it leads the region itself.
            let permit =
                self.txn.permits().acquire(deletion.start.len() + deletion.end.len()).await;
            return self.txn.delete_range(&context, &deletion, permit).await;
        };
        client
            .delete_transactional_range(deletion.start, deletion.end)
            .await
            .map_err(|error| txn::Error::Invalid(error.to_string()))
    }
}

/// Converts an error to text, because this call names no region, and its clients overlook a region error.
fn incomplete_error(error: txn::Error) -> txn::Error {
    txn::Error::Invalid(format!(
        "the range is not completely destroyed; send the request again: {error}"
    ))
}
