//! The transactional calls. Each converts its request to a command ([`super::txn_wire`]), runs it on
//! [`TxnStore`](skerry_storage::txn::TxnStore), and builds the response.
//!
//! Key errors go in the response's `error` or `errors`; other errors are sent as for raw calls. A response with pairs
//! repeats a request-level error in its first pair, where older clients look for it.
//!
//! A blocked lock request is retried whenever its turn in the wait queue comes, with a new permit each time, until it
//! succeeds or reaches its wait timeout or deadline ([`skerry_storage::txn::lock_retry`]).

use std::time::Duration;

use skerry_base::time::{Clock, MonotonicTime, SystemClock};
use skerry_client_core::message::REQUEST_SOURCE;
use skerry_proto::errorpb;
use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;
use skerry_storage::error::Refusal;
use skerry_storage::mvcc::{Key, Lock, LockKind, Version};
use skerry_storage::raw::INLINE_KEYS_MAX;
use skerry_storage::storage::stages::Stage;
use skerry_storage::txn::WriteCommand;
use skerry_storage::txn::commands::check_secondary_locks::CheckSecondaryLocks;
use skerry_storage::txn::commands::check_txn_status::CheckTxnStatus;
use skerry_storage::txn::commands::commit::Commit;
use skerry_storage::txn::commands::delete_range::DeleteRange;
use skerry_storage::txn::commands::get::{BatchGet, Get};
use skerry_storage::txn::commands::heartbeat::TxnHeartBeat;
use skerry_storage::txn::commands::pessimistic_lock::{KeyLockResult, PessimisticLock};
use skerry_storage::txn::commands::pessimistic_rollback::{
    PessimisticRollback, PessimisticRollbackRegion,
};
use skerry_storage::txn::commands::pipelined::BufferBatchGet;
use skerry_storage::txn::commands::prewrite::{Prewrite, PrewriteResult};
use skerry_storage::txn::commands::scan_lock::ScanLock;
use skerry_storage::txn::error::{Error, Result, lock_infos};
use skerry_storage::txn::key_codec::TxnKeyCodec;
use skerry_storage::txn::lock_retry::retry_until_locked;
use skerry_storage::txn::lock_waits::LockTurn;
use tonic::{Request, Response};

use super::call::{Call, finish_encoded, finish_txn};
use super::isolation::NON_OWNER_TS;
use super::scope::ScopedSearch;
use super::{Handlers, Reply, txn_wire as wire};

mod lock_resolution;

/// The fixed cost of a key in a write permit, on top of its length. Its latch, reads and lock take about as long as
/// writing this many bytes.
const KEY_COST_BYTES: usize = 1 << 10;

impl Handlers {
    /// Runs a write command of size `bytes`, or returns the error from building it.
    async fn write<C: WriteCommand>(
        &self,
        call: &Call<'_>,
        bytes: usize,
        command: Result<C>,
    ) -> Result<C::Output> {
        let command = call.prefer_region_error(command).await?;
        call.check_command(&self.txn, &command).await?;
        let write = |permit| self.txn.write(&call.context, &command, permit);
        call.write(self.txn.permits(), bytes, write).await
    }

    pub(super) async fn kv_get(&self, request: Request<GetRequest>) -> Reply<GetResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let version = request.version;
        let need_commit_ts = request.need_commit_ts;

        let read = async {
            let rules = wire::read_rules_for_get(&request.context, version, need_commit_ts)?;
            let key = self.txn.key_codec().encode_key(&request.key)?;
            let get = |rules| self.txn.read(&call.context, Get { key: key.clone(), rules });
            call.read_with_rules(&self.txn, rules, get).await
        };

        finish_txn(
            call.read(read).await,
            |output| {
                let not_found = output.is_none();
                let Version { value, commit_ts } = output.unwrap_or_default();
                let commit_ts = if need_commit_ts { commit_ts.get() } else { 0 };
                GetResponse { value, not_found, commit_ts, ..Default::default() }
            },
            |region_error, error| GetResponse { region_error, error, ..Default::default() },
        )
    }

    pub(super) async fn kv_batch_get(
        &self,
        request: Request<BatchGetRequest>,
    ) -> Reply<BatchGetResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let version = request.version;
        let need_commit_ts = request.need_commit_ts;
        let call = &call;
        let request = &request;

        let get = |rules| async move {
            let keys = self.txn.key_codec().encode_keys(&request.keys)?;
            let is_short = keys.len() <= INLINE_KEYS_MAX;
            let command =
                BatchGet { keys, rules, response_bytes_max: self.txn.response_bytes_max() };
            if is_short {
                self.txn.read(&call.context, command).await
            } else {
                self.txn.read_long(&call.context, command).await
            }
        };
        let read = async {
            let rules = wire::read_rules_for_get(&request.context, version, need_commit_ts)?;
            let entries = call.read_with_rules(&self.txn, rules, get).await?.entries;
            to_kv_pairs(entries, need_commit_ts)
        };

        finish_txn(
            call.read(read).await,
            |pairs| BatchGetResponse { pairs, ..Default::default() },
            |region_error, error| {
                let pairs = error_pair(&error);
                BatchGetResponse { region_error, pairs, error, ..Default::default() }
            },
        )
    }

    pub(super) async fn kv_scan(&self, request: Request<ScanRequest>) -> Reply<ScanResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let is_from_skerry = is_skerry_client(&request.context);
        let read = async {
            let command = wire::scan(request, self.txn.response_bytes_max())?;
            let scan = |rules| {
                let mut command = command.clone();
                command.rules = rules;
                self.txn.scan(&call.context, command)
            };
            let entries =
                call.read_with_rules(&self.txn, command.rules.clone(), scan).await?.entries;
            let need_commit_ts = false;
            to_kv_pairs(entries, need_commit_ts)
        };
        let result = call.read(read).await;

        // When a scan below the safe point returns, a Go client that knows the safe point fails the scan itself, with
        // an error that lets JuiceFS resume at a new timestamp. The store's error would be fatal, so delay the response
        // until clients know the safe point.
        if let Err(Error::TooOld { ts, .. }) = &result
            && !is_from_skerry
        {
            call.sleep(self.txn.safe_points().propagation_time_left(*ts)).await;
        }

        finish_txn(
            result,
            |pairs| ScanResponse { pairs, ..Default::default() },
            |region_error, error| {
                let pairs = error_pair(&error);
                ScanResponse { region_error, pairs, error }
            },
        )
    }

    pub(super) async fn kv_prewrite(
        &self,
        request: Request<PrewriteRequest>,
    ) -> Reply<PrewriteResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let bytes = mutations_cost(&request.mutations);
        let is_from_skerry = is_skerry_client(&request.context);
        let command = wire::prewrite(self.txn.key_codec(), request);
        self.run_prewrite(&call, bytes, command, is_from_skerry).await
    }

    /// Runs the command of a prewrite or flush request, whose permit costs `bytes`, and builds the response.
    async fn run_prewrite(
        &self,
        call: &Call<'_>,
        bytes: usize,
        command: Result<Prewrite>,
        is_from_skerry: bool,
    ) -> Reply<PrewriteResponse> {
        let prewrite = async {
            let mut command = call.prefer_region_error(command).await?;
            command.ttl_ms = call.clamp_ttl(&self.txn, command.start_ts, command.ttl_ms);
            let result = self.prewrite_in_turn(call, bytes, &command).await;
            match &result {
                // Skerry's client first removes its locks, and then queues with a prewrite of no keys.
                Ok(_) if is_from_skerry && command.mutations.is_empty() => {
                    Box::pin(self.wait_for_turn(call, &command, &command.primary)).await;
                }
                Err(Error::WriteConflict(conflict)) if !is_from_skerry && command.takes_turns() => {
                    Box::pin(self.delay_conflict(call, &command, &conflict.key)).await;
                }
                _ => {}
            }
            prewrite_response(self.txn.key_codec(), result?)
        };

        let mut reply = finish_txn(
            prewrite.await,
            |response| response,
            |region_error, error| {
                let errors = error.into_iter().collect();
                PrewriteResponse { region_error, errors, ..Default::default() }
            },
        )?;
        self.report_conflicts(call, &mut reply.get_mut().errors);
        Ok(reply)
    }

    /// Counts the conflicts of a request that takes locks, and applies [`Call::mark_locks`] to the conflicting locks.
    fn report_conflicts(&self, call: &Call<'_>, errors: &mut [KeyError]) {
        self.store.metrics.count_conflict(errors);
        call.mark_locks(&self.txn, errors.iter_mut().filter_map(|error| error.locked.as_mut()));
    }

    /// Runs a prewrite. Under [contention](skerry_storage::txn::contention), waits briefly for conflicting locks, or
    /// makes it fail because it is another client's turn.
    async fn prewrite_in_turn(
        &self,
        call: &Call<'_>,
        bytes: usize,
        command: &Prewrite,
    ) -> Result<PrewriteResult> {
        call.check_command(&self.txn, command).await?;

        let contention = self.txn.contention();
        let yielded_key = contention.admit_prewrite(command);
        if let Some(key) = yielded_key {
            // Clients take a conflict as final, so a record must make it true for every copy of this request. A status
            // check writes that record, unless a copy has already succeeded.
            let request = CheckTxnStatusRequest {
                lock_ts: command.start_ts.get(),
                rollback_if_not_exist: true,
                is_optimistic: true,
                ..Default::default()
            };
            let abort = CheckTxnStatus::from_request(key.clone(), &request);
            Box::pin(self.write(call, key.as_bytes().len(), Ok(abort))).await?;
        }

        let backoff = |duration| call.backoff(duration);
        let write = |permit| self.txn.write(&call.context, command, permit);
        let attempt = || call.write(self.txn.permits(), bytes, write);
        let mut result = contention.retry_while_locked(command.start_ts, attempt, backoff).await;
        if let Err(Error::WriteConflict(conflict)) = &mut result
            && yielded_key.is_some()
        {
            // To the client, a rollback would mean that its locks have expired.
            conflict.reason = write_conflict::Reason::Optimistic;
        }
        result
    }

    /// Delays the write conflict on `user_key` until it is the client's turn. The client cannot remove its other locks
    /// meanwhile, so its primary key must show those whom they block that the transaction has failed.
    async fn delay_conflict(&self, call: &Call<'_>, command: &Prewrite, user_key: &bytes::Bytes) {
        let writes =
            |user_key| command.written_keys().any(|key| *key == Key::from_user_key(user_key));
        // A key that is only checked proves no failure: this may be a late copy of a request that has succeeded.
        if !writes(user_key) {
            return;
        }

        if let Some(resolver) = self.txn.resolver()
            && !writes(&command.primary)
        {
            let lock = command.base_lock(LockKind::Lock);
            if call.read(resolver.roll_back_primary(&call.context, &lock)).await.is_err() {
                return;
            }
        }
        self.wait_for_turn(call, command, user_key).await;
    }

    async fn wait_for_turn(&self, call: &Call<'_>, command: &Prewrite, user_key: &bytes::Bytes) {
        let _waiting = call.stage_timer.span(Stage::Lock);
        let key = Key::from_user_key(user_key);
        let sleep = |duration| call.sleep(duration);
        self.txn
            .contention()
            .wait_for_turn(&key, command.start_ts, call.remaining_time(), sleep)
            .await;
    }

    /// Prewrites one batch of a [pipelined transaction](skerry_storage::txn::commands::pipelined).
    pub(super) async fn kv_flush(&self, request: Request<FlushRequest>) -> Reply<FlushResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let bytes = mutations_cost(&request.mutations);
        let is_from_skerry = false;
        let command = wire::flush(self.txn.key_codec(), request);
        let reply = self.run_prewrite(&call, bytes, command, is_from_skerry).await?;
        Ok(reply.map(|response| FlushResponse {
            region_error: response.region_error,
            errors: response.errors,
        }))
    }

    /// Reads values that a pipelined transaction has flushed but not yet committed.
    pub(super) async fn kv_buffer_batch_get(
        &self,
        request: Request<BufferBatchGetRequest>,
    ) -> Reply<BufferBatchGetResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = async {
            let command = BufferBatchGet {
                keys: self.txn.key_codec().encode_keys(&request.keys)?,
                start_ts: Ts::from(request.version),
                response_bytes_max: self.txn.response_bytes_max(),
            };

            let mut pairs = Vec::new();
            for (key, value) in self.txn.read_long(&call.context, command).await? {
                let key = key.user_key()?;
                let value = value.unwrap_or_default();
                pairs.push(KvPair { key, value, ..Default::default() });
            }
            Ok(pairs)
        };

        finish_txn(
            call.read(read).await,
            |pairs| BufferBatchGetResponse { pairs, ..Default::default() },
            |region_error, error| BufferBatchGetResponse { region_error, error, pairs: Vec::new() },
        )
    }

    pub(super) async fn kv_pessimistic_lock(
        &self,
        request: Request<PessimisticLockRequest>,
    ) -> Reply<PessimisticLockResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let timeout_max = self.txn.lock_wait_timeout();
        // In the protocol, 0 selects the store's default, and a negative value means not to wait.
        let timeout = match request.wait_timeout {
            0 => timeout_max,
            millis => Duration::from_millis(millis.max(0).unsigned_abs()).min(timeout_max),
        };
        let tag = request.context.as_ref().map(|context| context.resource_group_tag.clone());
        let results_on_error = failed_results(&request);

        let mut lock_age = LockAge::default();
        let result = match wire::pessimistic_lock(self.txn.key_codec(), request) {
            Ok(mut command) => {
                command.ttl_ms = call.clamp_ttl(&self.txn, command.start_ts, command.ttl_ms);
                let tag = tag.unwrap_or_default();
                let results = self.lock(&call, &command, &tag, timeout, &mut lock_age).await;
                results.map(|results| lock_response(&command, results))
            }
            Err(error) => call.prefer_region_error(Err(error)).await,
        };

        let mut reply = finish_txn(
            result,
            |response| response,
            |region_error, error| {
                let results = if error.is_some() { results_on_error } else { Vec::new() };
                let error =
                    error.map(|error| wire::strip_shared_lock_holders(self.txn.key_codec(), error));
                let errors = error.into_iter().map(|error| lock_age.add_to(error)).collect();
                PessimisticLockResponse { region_error, errors, results, ..Default::default() }
            },
        )?;
        self.report_conflicts(&call, &mut reply.get_mut().errors);
        Ok(reply)
    }

    /// Retries a lock request until it succeeds or the wait times out.
    async fn lock(
        &self,
        call: &Call<'_>,
        command: &PessimisticLock,
        tag: &bytes::Bytes,
        timeout: Duration,
        lock_age: &mut LockAge,
    ) -> Result<Vec<KeyLockResult>> {
        call.check_command(&self.txn, command).await?;

        let delay = self.txn.contention().lock_delay(&command.keys()).min(timeout / 2);
        if !delay.is_zero() {
            let _waiting = call.stage_timer.span(Stage::Lock);
            call.sleep(delay).await;
        }

        let bytes = command.keys.iter().map(|(key, _)| key.as_bytes().len()).sum();
        let attempt = |turn: Option<LockTurn>| async move {
            let lock = |permit| self.txn.lock(&call.context, command, tag, turn, permit);
            call.write(self.txn.permits(), bytes, lock).await
        };
        let timeout = call.sleep(timeout - delay);
        let on_wait = |locked: &Error| {
            lock_age.observe(locked);
            // Both guards are held for the duration of the wait.
            let span = call.stage_timer.span(Stage::Lock);
            let history_guard = self.lock_wait_history.begin(command.start_ts, locked, tag);
            (span, history_guard)
        };
        retry_until_locked(attempt, timeout, on_wait).await
    }

    /// Does nothing: the call is a hint for stores that cache transaction statuses.
    pub(super) async fn broadcast_txn_status(
        &self,
        _: Request<BroadcastTxnStatusRequest>,
    ) -> Reply<BroadcastTxnStatusResponse> {
        Ok(Response::new(BroadcastTxnStatusResponse {}))
    }

    pub(super) async fn get_lock_wait_history(
        &self,
        _: Request<GetLockWaitHistoryRequest>,
    ) -> Reply<GetLockWaitHistoryResponse> {
        let entries = self.lock_wait_history.list();
        Ok(Response::new(GetLockWaitHistoryResponse { entries, ..Default::default() }))
    }

    pub(super) async fn kv_pessimistic_rollback(
        &self,
        request: Request<PessimisticRollbackRequest>,
    ) -> Reply<PessimisticRollbackResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let start_ts = Ts::from(request.start_version);
        let for_update_ts = Ts::from(request.for_update_ts);

        // A transaction that releases its own locks names their keys, and its own `for_update_ts`.
        let is_owner = !request.keys.is_empty() && for_update_ts != NON_OWNER_TS;
        let result = if let Some(resolver) = call.resolver(&self.txn)
            && !is_owner
        {
            // Forged locks may have misled the caller, so verify that the transaction has ended.
            let command = PessimisticRollback { keys: Vec::new(), start_ts, for_update_ts };
            let keys = self.txn.key_codec().encode_keys(&request.keys);
            call.resolve_checked(resolver, keys, move |lock: &Lock| command.should_release(lock))
                .await
        } else if request.keys.is_empty() {
            let search = PessimisticRollbackRegion::new(start_ts, for_update_ts);
            let scoped_search = ScopedSearch {
                search,
                caller: call.limited_peer.clone(),
                keys_of: |command| &mut command.keys,
            };
            call.read(self.txn.run_region_command(&call.context, scoped_search)).await
        } else {
            let keys = self.txn.key_codec().encode_keys(&request.keys);
            let command = keys.map(|keys| PessimisticRollback { keys, start_ts, for_update_ts });
            self.write(&call, keys_cost(&request.keys), command).await
        };

        finish_txn(
            result,
            |()| PessimisticRollbackResponse::default(),
            |region_error, error| {
                let errors = error.into_iter().collect();
                PessimisticRollbackResponse { region_error, errors, ..Default::default() }
            },
        )
    }

    pub(super) async fn kv_commit(&self, request: Request<CommitRequest>) -> Reply<CommitResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let start_ts = Ts::from(request.start_version);
        let commit_ts = Ts::from(request.commit_version);
        let keys = self.txn.key_codec().encode_keys(&request.keys);
        let command = keys.map(|keys| Commit { keys, start_ts, commit_ts });

        finish_txn(
            self.write(&call, keys_cost(&request.keys), command).await,
            |commit_ts| CommitResponse { commit_version: commit_ts.get(), ..Default::default() },
            |region_error, error| CommitResponse { region_error, error, ..Default::default() },
        )
    }

    pub(super) async fn kv_txn_heart_beat(
        &self,
        request: Request<TxnHeartBeatRequest>,
    ) -> Reply<TxnHeartBeatResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let command =
            self.txn.key_codec().encode_key(&request.primary_lock).map(|primary| TxnHeartBeat {
                primary,
                start_ts: Ts::from(request.start_version),
                ttl_ms: call.clamp_ttl(
                    &self.txn,
                    request.start_version.into(),
                    request.advise_lock_ttl,
                ),
                min_commit_ts: Ts::from(request.min_commit_ts),
            });

        finish_txn(
            self.write(&call, request.primary_lock.len(), command).await,
            |lock_ttl| TxnHeartBeatResponse { lock_ttl, ..Default::default() },
            |region_error, error| TxnHeartBeatResponse {
                region_error,
                error,
                ..Default::default()
            },
        )
    }

    pub(super) async fn kv_check_txn_status(
        &self,
        request: Request<CheckTxnStatusRequest>,
    ) -> Reply<CheckTxnStatusResponse> {
        let (call, request) = Call::open(&self.store, request)?;

        finish_txn(
            self.check_txn_status(&call, &request).await,
            |status| status.to_wire(&request.primary_key),
            |region_error, error| CheckTxnStatusResponse {
                region_error,
                error,
                ..Default::default()
            },
        )
    }

    pub(super) async fn kv_check_secondary_locks(
        &self,
        request: Request<CheckSecondaryLocksRequest>,
    ) -> Reply<CheckSecondaryLocksResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let start_ts = Ts::from(request.start_version);
        let keys = self.txn.key_codec().encode_keys(&request.keys);
        let command = keys.map(|keys| CheckSecondaryLocks { keys, start_ts });
        let result = self.write(&call, keys_cost(&request.keys), command).await;

        finish_txn(
            result.and_then(|status| status.to_wire()),
            |response| response,
            |region_error, error| {
                // The Go client treats a response without locks as a rollback, whatever `error` says. So report key
                // errors as region errors.
                let error = error
                    .map(|error| errorpb::Error { message: error.abort, ..Default::default() });
                let region_error = region_error.or(error);
                CheckSecondaryLocksResponse { region_error, ..Default::default() }
            },
        )
    }

    pub(super) async fn kv_scan_lock(
        &self,
        request: Request<ScanLockRequest>,
    ) -> Reply<ScanLockResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let ScanLockRequest { max_version, start_key, end_key, limit, .. } = request;
        let max_ts = wire::read_ts(max_version);
        let command = ScanLock::new(max_ts, start_key, end_key, limit as usize);

        let read = async {
            call.check_ts(&self.txn, max_ts).await?;
            let entries = self.txn.read_long(&call.context, command).await?;
            let mut locks = lock_infos(&entries)?;
            call.mark_locks(&self.txn, &mut locks);
            Ok(locks)
        };

        finish_txn(
            call.read(read).await,
            |locks| ScanLockResponse { locks, ..Default::default() },
            |region_error, error| ScanLockResponse { region_error, error, ..Default::default() },
        )
    }

    /// Deletes a range of transactional keys in one region, after ending the transactions that have locks in it.
    pub(super) async fn kv_delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Reply<DeleteRangeResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let bytes = request.start_key.len() + request.end_key.len();
        let command = DeleteRange { start: request.start_key, end: request.end_key };

        let delete = async {
            call.wait_until_deletions_allowed(&self.raw).await?;

            let caller = call.limited_peer.clone();
            let filter = move |lock: &Lock| lock_resolution::may_resolve(caller.as_ref(), lock);
            call.read(self.txn.end_transactions_in(&call.context, &command, filter.clone()))
                .await?;

            let write = |permit| self.txn.delete_range(&call.context, &command, filter, permit);
            call.write(self.txn.permits(), bytes, write).await
        };

        let result = if request.notify_only { Ok(()) } else { Box::pin(delete).await };
        finish_encoded(
            result.map_err(into_storage_error),
            |()| DeleteRangeResponse::default(),
            |region_error, error| DeleteRangeResponse { region_error, error },
        )
    }

    pub(super) async fn mvcc_get_by_key(
        &self,
        request: Request<MvccGetByKeyRequest>,
    ) -> Reply<MvccGetByKeyResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = async {
            let key = self.txn.key_codec().encode_key(&request.key)?;
            self.txn.mvcc_by_key(&call.context, &key, request.limit).await
        };

        finish_encoded(
            call.read(read).await.map_err(into_storage_error),
            |info| MvccGetByKeyResponse { info: Some(info), ..Default::default() },
            |region_error, error| MvccGetByKeyResponse {
                region_error,
                error,
                ..Default::default()
            },
        )
    }

    pub(super) async fn mvcc_get_by_start_ts(
        &self,
        request: Request<MvccGetByStartTsRequest>,
    ) -> Reply<MvccGetByStartTsResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = async {
            let start_ts = Ts::from(request.start_ts);
            let mut response = MvccGetByStartTsResponse::default();
            if let Some((key, info)) = self.txn.mvcc_by_start_ts(&call.context, start_ts).await? {
                response.key = key.user_key()?;
                response.info = Some(info);
            }
            Ok::<_, Error>(response)
        };

        finish_encoded(
            call.read(read).await.map_err(into_storage_error),
            |response| response,
            |region_error, error| MvccGetByStartTsResponse {
                region_error,
                error,
                ..Default::default()
            },
        )
    }
}

/// Tracks how long the same lock has blocked a request. Clients briefly hold off resolving a lock that was just taken
/// or renewed.
#[derive(Default)]
struct LockAge {
    /// The start timestamp of the blocking transaction, and when its lock was first seen.
    blocker: Option<(Ts, MonotonicTime)>,
}

impl LockAge {
    /// Records the blocking lock. Restarts the timer if the holder has changed.
    fn observe(&mut self, locked: &Error) {
        if let Error::Locked { lock, .. } = locked
            && self.blocker.is_none_or(|(holder, _)| holder != lock.start_ts)
        {
            self.blocker = Some((lock.start_ts, SystemClock.monotonic()));
        }
    }

    /// Adds the lock's age to `error`, if it is about the same lock.
    fn add_to(&self, mut error: KeyError) -> KeyError {
        if let (Some(locked), Some((holder, since))) = (&mut error.locked, self.blocker)
            && locked.lock_version == holder.get()
        {
            let age_ms = SystemClock.monotonic().saturating_sub(since).as_millis();
            locked.duration_to_last_update_ms = u64::try_from(age_ms).unwrap_or(u64::MAX);
        }
        error
    }
}

/// Converts key errors to text, for responses without a `KeyError` field.
pub(super) fn into_storage_error(error: Error) -> skerry_storage::Error {
    match error {
        Error::Other(error) => *error,
        key_error => Refusal::Admin(key_error.to_string()).into(),
    }
}

/// Whether a request comes from Skerry's own client rather than from one of TiKV's.
pub(super) fn is_skerry_client(context: &Option<Context>) -> bool {
    context.as_ref().is_some_and(|context| context.request_source == REQUEST_SOURCE)
}

/// Returns the size of the write permit that a command on `keys` needs.
fn keys_cost(keys: &[bytes::Bytes]) -> usize {
    keys.iter().map(|key| KEY_COST_BYTES + key.len()).sum()
}

/// Returns the size of the write permit that `mutations` need.
fn mutations_cost(mutations: &[Mutation]) -> usize {
    mutations
        .iter()
        .map(|mutation| KEY_COST_BYTES + mutation.key.len() + mutation.value.len())
        .sum()
}

/// Converts read results to pairs, each with a value or a lock error. Commit timestamps are 0 unless `need_commit_ts`
/// is set.
fn to_kv_pairs(entries: Vec<(Key, Result<Version>)>, need_commit_ts: bool) -> Result<Vec<KvPair>> {
    let to_pair = |(key, result): (Key, Result<Version>)| {
        let key = key.user_key()?;
        match result {
            Ok(Version { value, commit_ts }) => {
                let commit_ts = if need_commit_ts { commit_ts.get() } else { 0 };
                Ok(KvPair { key, value, commit_ts, ..Default::default() })
            }
            Err(error) => {
                let error = Some(Box::new(to_key_error(error)?));
                Ok(KvPair { error, key, ..Default::default() })
            }
        }
    };
    entries.into_iter().map(to_pair).collect()
}

/// Converts a key error to its wire form. Returns any other error as `Err`.
fn to_key_error(error: Error) -> Result<KeyError> {
    match error {
        Error::Other(error) => Err(Error::Other(error)),
        key_error => Ok(key_error.to_wire().expect("every key error has a wire form")),
    }
}

/// Wraps a request-level error in a pair, where older clients look for it. Returns no pair if there is no error.
pub(super) fn error_pair(error: &Option<KeyError>) -> Vec<KvPair> {
    let Some(error) = error else { return Vec::new() };
    vec![KvPair { error: Some(Box::new(error.clone())), ..Default::default() }]
}

fn prewrite_response(codec: TxnKeyCodec, result: PrewriteResult) -> Result<PrewriteResponse> {
    match result {
        PrewriteResult::Done { min_commit_ts, one_phase_commit_ts } => Ok(PrewriteResponse {
            min_commit_ts: min_commit_ts.get(),
            one_pc_commit_ts: one_phase_commit_ts.get(),
            ..Default::default()
        }),
        PrewriteResult::Locked(lock_errors) => {
            let to_wire = |error| Ok(wire::strip_shared_lock_holders(codec, to_key_error(error)?));
            let errors = lock_errors.into_iter().map(to_wire).collect::<Result<_>>()?;
            Ok(PrewriteResponse { errors, ..Default::default() })
        }
    }
}

/// Returns the per-key results that clients expect with the error of a force-lock request.
fn failed_results(request: &PessimisticLockRequest) -> Vec<PessimisticLockKeyResult> {
    let force = PessimisticLockWakeUpMode::WakeUpModeForceLock as i32;
    let key_count = if request.wake_up_mode == force { request.mutations.len() } else { 0 };
    let kind = PessimisticLockKeyResultType::LockResultFailed.into();
    vec![PessimisticLockKeyResult { r#type: kind, ..Default::default() }; key_count]
}

/// Builds the response to a successful lock request. Each of its lists is empty or has one entry per key. Only
/// force-lock requests get `results`.
fn lock_response(
    command: &PessimisticLock,
    results: Vec<KeyLockResult>,
) -> PessimisticLockResponse {
    let mut response = PessimisticLockResponse::default();
    for KeyLockResult { value, exists, locked_with_conflict_ts } in results {
        let exists = exists.unwrap_or_default();
        let value = value.unwrap_or_default();

        if command.force {
            let kind = match locked_with_conflict_ts {
                Ts::ZERO => PessimisticLockKeyResultType::LockResultNormal,
                _ => PessimisticLockKeyResultType::LockResultLockedWithConflict,
            };
            response.results.push(PessimisticLockKeyResult {
                r#type: kind.into(),
                value,
                existence: exists,
                locked_with_conflict_ts: locked_with_conflict_ts.get(),
                ..Default::default()
            });
            continue;
        }

        if command.return_values {
            response.values.push(value);
        }
        if command.return_values || command.check_existence {
            response.not_founds.push(!exists);
        }
    }
    response
}
