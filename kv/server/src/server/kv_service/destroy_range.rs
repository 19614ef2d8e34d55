//! UnsafeDestroyRange: removes a range from the whole cluster, and frees its raw pairs' space on this store at once.
//! Clients send it to every store.
//!
//! 1. Drop the raw pairs from the data engine, without raft. This only frees space, also on a store whose disk is too
//!    full to receive raft entries.
//! 2. Have the leader of every region in the range delete its transactional and raw keys through raft.
//!
//! Only the second step makes the keys stay deleted. It covers the regions of which this store has no replica too,
//! because a replica may move between the calls to two stores. A lagging replica, or a snapshot in flight, applies the
//! deletion after all older writes. It also comes after every write that the first step has dropped, so the replicas
//! end up equal.

use std::sync::Arc;
use std::time::Duration;

use skerry_base::time::{SystemClock, now_seconds};
use skerry_client::{Client, Options};
use skerry_client_core::DeleteRangeExt as _;
use skerry_proto::kvrpcpb::{UnsafeDestroyRangeRequest, UnsafeDestroyRangeResponse};
use skerry_proto::region::KeyBounds;
use skerry_raftstore::engine::{ColumnFamily, Durability, KeyRange, WriteBatch};
use skerry_storage::error::Error;
use skerry_storage::storage::destroyed_ranges::record_destroyed_ranges;
use skerry_storage::txn::commands::delete_range::UnsafeDestroyRange;
use skerry_storage::txn::{self, Result};
use tonic::Request;

use super::call::{Call, finish};
use super::txn::into_storage_error;
use super::{Handlers, KvService, Reply};

/// How long the leaders may take. It is below the time limit of a call, so that the reason is reported.
const DELETION_TIMEOUT: Duration = Duration::from_secs(50);

impl KvService {
    /// Sets the client through which the service reaches leaders on other stores. Call it before the first request.
    pub(crate) fn set_client(&self, client: &Client) {
        let options = Options::default().with_timeout(DELETION_TIMEOUT);
        self.handlers.client.get_or_init(|| client.with_options(options));
    }
}

impl Handlers {
    pub(super) async fn unsafe_destroy_range(
        &self,
        request: Request<UnsafeDestroyRangeRequest>,
    ) -> Reply<UnsafeDestroyRangeResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let command = UnsafeDestroyRange { start: request.start_key, end: request.end_key };
        let destroy = async {
            // Convert the error to text. Otherwise `Call::read` would look for a region error, although this call names
            // no region.
            self.txn
                .key_codec()
                .check_bounds(&command.start, &command.end)
                .map_err(|error| txn::Error::Invalid(error.to_string()))?;
            let raw_ranges = command.raw_ranges(self.txn.key_codec().version)?;

            let Some(client) = self.client.get() else {
                return Err(txn::Error::Invalid(
                    "this store cannot reach other stores".to_string(),
                ));
            };

            call.wait_until_deletions_allowed(&self.raw).await.map_err(incomplete_error)?;
            self.destroy_raw_pairs(&command, raw_ranges).await?;

            let client = client.with_deadline(DELETION_TIMEOUT);
            client.delete_wire_range(&command.start, &command.end).await.map_err(incomplete_error)
        };

        finish(
            call.read(destroy).await.map_err(into_storage_error),
            |()| UnsafeDestroyRangeResponse::default(),
            |region_error, error| UnsafeDestroyRangeResponse { region_error, error },
        )
    }

    /// Drops the raw pairs in `ranges` from the data engine, without raft. Returns once the deletion is durable.
    async fn destroy_raw_pairs(
        &self,
        command: &UnsafeDestroyRange,
        ranges: Vec<KeyRange>,
    ) -> Result<()> {
        // Watches and backups learn of the deletion from the scheduler's record, which names transactional keys. With
        // API V1 the raw keys may lie in other regions, so their resolved timestamps are held back separately.
        let resolved = self.txn.resolved_ts().cloned();
        let raw_bounds = KeyBounds::new(&command.start, &command.end);
        let hold = resolved.as_ref().map(|resolved| resolved.hold(raw_bounds));
        let guards = (hold, self.txn.begin_deletion(&command.transactional_range()).await?);

        // Dropping whole files also removes their pairs from older views. While a backup holds such views, write range
        // tombstones instead.
        let cut_blocker = self.raw.cuts().try_block_cuts();
        let engine = Arc::clone(&self.store.engine);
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
}

/// Converts an error to text, because this call names no region, and its clients overlook a region error.
fn incomplete_error(error: impl std::fmt::Display) -> txn::Error {
    txn::Error::Invalid(format!(
        "the range is not completely destroyed; send the request again: {error}"
    ))
}
