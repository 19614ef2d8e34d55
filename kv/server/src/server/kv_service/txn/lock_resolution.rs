//! The calls that commit or roll back a transaction's locks on the client's word: Cleanup, ResolveLock, BatchRollback.
//!
//! The protocol trusts the client to have determined the transaction's outcome. TiKV's Rust clients, and those built on
//! them, can get it wrong, which would lose an acknowledged transaction or commit a part of one. So the store looks the
//! outcome up itself:
//!
//! | request | a client overlooks that | so the store |
//! | --- | --- | --- |
//! | Cleanup | an async commit is acknowledged while it has only locks | checks all its keys |
//! | ResolveLock of a region | one lock is no proof for the others | decides each by its primary key |
//! | BatchRollback | a commit that has failed for the client may have succeeded | rolls back the primary key first |
//!
//! **Invariant.** These requests end a prewritten lock only as its primary key has ended. Checked by
//! `locks_are_resolved_by_the_outcome_of_their_primary_keys`.
//!
//! The store does not verify a ResolveLock that names keys, or a BatchRollback from Skerry's client.
//! Their senders follow the protocol, and need not wait for the region of the primary key.

use std::sync::Arc;

use skerry_net::Peer;
use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::{Key, Lock};
use skerry_storage::txn::commands::check_txn_status::{CheckTxnStatus, TxnStatus};
use skerry_storage::txn::commands::resolve_lock::{ResolveLockLite, ResolveRegion, TxnOutcomes};
use skerry_storage::txn::commands::rollback::{Cleanup, Rollback, RollbackWithPrimary};
use skerry_storage::txn::error::{Error, Result};
use skerry_storage::txn::resolver::{LockFilter, LockResolver};
use tonic::Request;

use super::{Call, Handlers, Reply, finish_txn, is_skerry_client, keys_cost};

impl Handlers {
    /// Rolls back a transaction's lock on one key if it has expired, or reports the transaction's commit timestamp.
    pub(crate) async fn kv_cleanup(
        &self,
        request: Request<CleanupRequest>,
    ) -> Reply<CleanupResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let start_ts = Ts::from(request.start_version);
        let current_ts = Ts::from(request.current_ts);

        let cleanup = async {
            let key =
                call.prefer_region_error(self.txn.key_codec().encode_key(&request.key)).await?;
            let command = Cleanup { key: key.clone(), start_ts, current_ts };
            let write = || self.write(&call, request.key.len(), Ok(command.clone()));
            match (write().await, self.txn.resolver()) {
                // The lock has expired, but this key alone does not decide the outcome. Resolve the whole transaction,
                // then repeat the command to report its outcome.
                (Err(Error::Locked { lock, .. }), Some(resolver)) if command.has_expired(&lock) => {
                    let filter = move |lock: &Lock| lock.start_ts == start_ts;
                    call.end_transactions(resolver, vec![key], filter).await?;
                    write().await
                }
                (result, _) => result,
            }
        };

        // A commit timestamp of 0 tells the client that the transaction was rolled back.
        let result = match cleanup.await {
            Ok(()) => Ok(Ts::ZERO),
            // For cleanup, "already committed" is a result, not an error.
            Err(Error::Committed { commit_ts, .. }) => Ok(commit_ts),
            Err(other) => Err(other),
        };
        finish_txn(
            result,
            |commit_ts| CleanupResponse { commit_version: commit_ts.get(), ..Default::default() },
            |region_error, error| CleanupResponse { region_error, error, ..Default::default() },
        )
    }

    /// Looks up a transaction's status. TiKV's Java client would wait for an abandoned async commit for ever, so the
    /// store decides that for clients which are too old to set `verify_is_primary`.
    pub(super) async fn check_txn_status(
        &self,
        call: &Call<'_>,
        request: &CheckTxnStatusRequest,
    ) -> Result<TxnStatus> {
        let key = self.txn.key_codec().encode_key(&request.primary_key);
        let command = CheckTxnStatus::from_request(call.prefer_region_error(key).await?, request);
        let check = || self.write(call, request.primary_key.len(), Ok(command.clone()));

        // Only an async commit is alive after it has expired.
        let status = check().await?;
        if let TxnStatus::Alive { lock, .. } = &status
            && lock.is_expired(command.current_ts)
            && lock.primary == request.primary_key
            && !request.verify_is_primary
            && let Some(resolver) = self.txn.resolver()
        {
            let start_ts = command.start_ts;
            let filter = move |lock: &Lock| lock.start_ts == start_ts;
            Box::pin(call.end_transactions(resolver, vec![command.primary.clone()], filter))
                .await?;
            return check().await;
        }
        Ok(status)
    }

    /// Commits or rolls back the locks on the given keys, or in the whole region if the request has no keys.
    pub(crate) async fn kv_resolve_lock(
        &self,
        request: Request<ResolveLockRequest>,
    ) -> Reply<ResolveLockResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let start_ts = Ts::from(request.start_version);
        // A commit timestamp of 0 requests a rollback.
        let commit_ts = Ts::from(request.commit_version);

        // Only a request for the whole region can list several transactions.
        let mut outcomes = TxnOutcomes::default();
        if request.keys.is_empty() {
            for info in &request.txn_infos {
                outcomes.insert(Ts::from(info.txn), Ts::from(info.status));
            }
        }
        if outcomes.is_empty() {
            outcomes.insert(start_ts, commit_ts);
        }
        let lock_filter = |outcomes: TxnOutcomes| {
            let outcomes = Arc::new(outcomes);
            move |lock: &Lock| outcomes.contains_key(&lock.start_ts)
        };

        let keys = self.txn.key_codec().encode_keys(&request.keys);
        let result = if let Some(resolver) = call.resolver(&self.txn) {
            // A client that is limited to certain keys may have forged locks that misled the caller; see `isolation`.
            call.resolve_checked(resolver, keys, lock_filter(outcomes)).await
        } else if !request.keys.is_empty() {
            let command = keys.map(|keys| ResolveLockLite { keys, start_ts, commit_ts });
            self.write(&call, keys_cost(&request.keys), command).await
        } else if let Some(resolver) = self.txn.resolver() {
            call.end_transactions(resolver, Vec::new(), lock_filter(outcomes)).await
        } else {
            // A store without ports has no resolver, but it serves only Skerry's client, which is trusted.
            call.read(self.txn.run_region_command(&call.context, ResolveRegion::new(outcomes)))
                .await
        };

        finish_txn(
            result,
            |()| ResolveLockResponse::default(),
            |region_error, error| ResolveLockResponse { region_error, error, ..Default::default() },
        )
    }

    /// Rolls back a transaction on the given keys. For third-party clients, rolls back its primary key first.
    pub(crate) async fn kv_batch_rollback(
        &self,
        request: Request<BatchRollbackRequest>,
    ) -> Reply<BatchRollbackResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let start_ts = Ts::from(request.start_version);
        let bytes = keys_cost(&request.keys);

        let roll_back = async {
            let keys =
                call.prefer_region_error(self.txn.key_codec().encode_keys(&request.keys)).await?;
            let rollback = Rollback { keys, start_ts };

            if let Some(resolver) = self.txn.resolver()
                && !is_skerry_client(&request.context)
            {
                self.txn.contention().on_rollback(&rollback.keys, start_ts);
                let write = |rolled_back| {
                    let command = RollbackWithPrimary { rollback: rollback.clone(), rolled_back };
                    self.write(&call, bytes, Ok(command))
                };
                match write(None).await {
                    Err(Error::Locked { lock, .. })
                        if may_resolve(call.limited_peer.as_ref(), &lock) =>
                    {
                        call.read(Box::pin(resolver.roll_back_primary(&call.context, &lock)))
                            .await?;
                        // A transaction has one primary key. A lock that names another fails the request.
                        return write(Some(Key::from_user_key(&lock.primary))).await;
                    }
                    // The primary key is outside the caller's scope, so roll back only the requested keys.
                    Err(Error::Locked { .. }) => {}
                    result => return result,
                }
            }

            self.write(&call, bytes, Ok(rollback)).await
        };

        finish_txn(
            roll_back.await,
            |()| BatchRollbackResponse::default(),
            |region_error, error| BatchRollbackResponse {
                region_error,
                error,
                ..Default::default()
            },
        )
    }
}

impl Call<'_> {
    /// Ends the transactions whose locks match `filter`, regardless of their TTL, and resolves those locks. Looks at
    /// `keys`, or at the whole region if `keys` is empty.
    async fn end_transactions(
        &self,
        resolver: LockResolver<'_>,
        keys: Vec<Key>,
        filter: impl LockFilter,
    ) -> Result<()> {
        let caller = self.limited_peer.clone();
        let filter = move |lock: &Lock| filter(lock) && may_resolve(caller.as_ref(), lock);
        self.resolve_checked(resolver.with_forced_expiry(), Ok(keys), filter).await
    }
}

/// Whether the store may write to the primary key of `lock` on behalf of `caller`, which is `None` if unrestricted.
pub(super) fn may_resolve(caller: Option<&Peer>, lock: &Lock) -> bool {
    caller.and_then(Peer::scope).is_none_or(|scope| scope.contains_key(&lock.primary))
}
