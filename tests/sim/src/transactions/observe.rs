//! Inspects the responses of stores, to check invariants and to count the rare events that seeds must reach.

use std::collections::BTreeSet;

use skerry_client_core::message::{REQUEST_SOURCE, Request, Response};
use skerry_proto::errorpb;
use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;
use skerry_raftstore::message::reply::Refusal;
use skerry_storage::mvcc::Key;

use super::server::{Message, Observation};
use super::transport::ClientLink;
use super::{deletions, hostile, watches};

/// Returns the facts that a store's response asserts. They must hold even if the response never reaches its client.
pub(super) fn observations(request: &Request, response: &mut Response) -> Vec<Observation> {
    if response.region_error().is_some() || hostile::touches_hostile_keys(request) {
        return Vec::new();
    }

    let (start_ts, commit_ts) = match (request, &*response) {
        (Request::BatchGet(request), Response::BatchGet(response)) => {
            return read_observations(request, response);
        }
        (Request::Prewrite(request), Response::Prewrite(response))
            if response.one_pc_commit_ts != 0 =>
        {
            (request.start_version, response.one_pc_commit_ts)
        }
        (Request::Status(request), Response::Status(response)) if has_ended(response) => {
            (request.lock_ts, response.commit_version)
        }
        (Request::Secondaries(request), Response::Secondaries(response))
            if response.locks.is_empty() =>
        {
            (request.start_version, response.commit_ts)
        }
        _ => return Vec::new(),
    };
    vec![Observation::TxnFinished(start_ts.into(), commit_ts.into())]
}

/// Returns the version that a BatchGet saw of each key, if it succeeded and has commit timestamps.
fn read_observations(request: &BatchGetRequest, response: &BatchGetResponse) -> Vec<Observation> {
    let is_blocked = response.pairs.iter().any(|pair| pair.error.is_some());
    // A validation reads past its own locks in this way, so its own commit may follow at the same timestamp.
    let ignores_locks = request
        .context
        .as_ref()
        .is_some_and(|context| context.isolation_level() == IsolationLevel::Rc);
    if !request.need_commit_ts || response.error.is_some() || is_blocked || ignores_locks {
        return Vec::new();
    }

    let read = |key: &bytes::Bytes| {
        let pair = response.pairs.iter().find(|pair| pair.key == key);
        let commit_ts = pair.map(|pair| Ts::from(pair.commit_ts));
        Observation::Read(Key::from_user_key(key), request.version.into(), commit_ts)
    };
    request.keys.iter().map(read).collect()
}

/// Whether a status says that the transaction is committed or rolled back. Actions that remove only a pessimistic lock
/// leave it undecided.
fn has_ended(status: &CheckTxnStatusResponse) -> bool {
    let is_final = matches!(
        status.action(),
        Action::NoAction | Action::TtlExpireRollback | Action::LockNotExistRollback
    );
    status.error.is_none() && status.lock_info.is_none() && is_final
}

/// Whether a region error stands for a key error, which CheckSecondaryLocks sends as a message without other fields.
fn is_wrapped_key_error(error: &errorpb::Error) -> bool {
    let has_only_message =
        *error == errorpb::Error { message: error.message.clone(), ..Default::default() };
    // The refusal of a busy replica has no field either, so only its text tells the two apart.
    let busy_prefix = Refusal::Busy("").to_string();
    has_only_message && !error.message.starts_with(&busy_prefix)
}

impl ClientLink {
    /// Counts and checks a response that has reached the client.
    pub(super) fn inspect(&self, request: &Request, response: &mut Response) {
        if let Some(error) = response.region_error() {
            if matches!(request, Request::Secondaries(_)) && is_wrapped_key_error(error) {
                self.report_violation(format!("{request:?} failed: {}", error.message));
            }
            self.count(region_error_event(request, error));
            return;
        }

        match (request, &*response) {
            (Request::Lock(request), Response::Lock(response)) => {
                self.inspect_lock(request, response)
            }
            (Request::Prewrite(request), Response::Prewrite(response))
                if response.errors.is_empty() =>
            {
                self.count(match (response.one_pc_commit_ts, response.min_commit_ts) {
                    (1.., _) => "txn: committed in one phase",
                    (_, 1..) => "txn: prewritten for async commit",
                    _ if request.use_async_commit => "txn: async commit given up",
                    _ => "txn: prewritten for two phases",
                });
            }
            // A resolver commits the primary key of a forged async commit too, which says nothing about the victim.
            // Transactions across deleted ranges are skipped because they are not in the history.
            (Request::Commit(request), Response::Commit(response))
                if !hostile::owns(&request.keys[0]) && !deletions::owns(&request.keys[0]) =>
            {
                self.inspect_commit(request, response)
            }
            (_, Response::Status(response)) if response.action() == Action::MinCommitTsPushed => {
                self.count("txn: reader pushed a lock");
            }
            (Request::Secondaries(request), Response::Secondaries(response)) => {
                self.count(match (response.locks.is_empty(), response.commit_ts) {
                    (false, _) => "txn: async commit found locked",
                    (true, 0) => "txn: async commit found rolled back",
                    (true, _) => "txn: async commit found committed",
                });
                if self.shared.abandoned_txns.borrow().contains(&request.start_version.into()) {
                    self.count("txn: async commit of a dead client checked");
                }
            }
            (Request::Resolve(request), Response::Resolve(response)) => {
                let start_ts = Ts::from(request.start_version);
                match &response.error {
                    Some(error) if !self.may_be_garbage_collected(start_ts) => {
                        self.report_violation(format!("{request:?} failed: {error:?}"));
                    }
                    None if self.shared.abandoned_txns.borrow().contains(&start_ts) => {
                        self.count("txn: lock of a dead client resolved");
                    }
                    _ => {}
                }
            }
            _ => {
                for event in watches::coverage_events(request, response) {
                    self.count(event);
                }
            }
        }
    }

    /// Checks that a rollback which a status check has just made outlasts a later rollback of the same key. Workloads
    /// hardly ever produce that sequence themselves.
    pub(super) async fn probe_rollback(
        &self,
        request: &CheckTxnStatusRequest,
        status: &CheckTxnStatusResponse,
    ) {
        if !matches!(status.action(), Action::TtlExpireRollback | Action::LockNotExistRollback)
            || hostile::owns(&request.primary_key)
        {
            return;
        }

        let later_rollback = BatchRollbackRequest {
            context: request.context.clone(),
            keys: vec![request.primary_key.clone()],
            start_version: self.outbox.timestamp().await.get(),
        };
        let _ = self.outbox.send(Message::Plain(later_rollback.into())).await;

        let recheck = CheckTxnStatusRequest {
            rollback_if_not_exist: false,
            current_ts: 0,
            ..request.clone()
        };
        if let Ok(Response::Status(status)) = self.outbox.send(Message::Plain(recheck.into())).await
            && status.error.is_some_and(|error| error.txn_not_found.is_some())
            && !self.may_be_garbage_collected(request.lock_ts.into())
        {
            self.report_violation(format!("the rollback of {} is gone", Ts::from(request.lock_ts)));
        }
    }

    /// Checks that a prewrite fails after its rollback, whether or not that has left a record.
    pub(super) async fn probe_late_prewrite(
        &self,
        request: &BatchRollbackRequest,
        response: &BatchRollbackResponse,
    ) {
        let key = &request.keys[0];
        if response.region_error.is_some() || response.error.is_some() || hostile::owns(key) {
            return;
        }

        // With the shipped client's request source, the store reports the conflict at once.
        let context = request.context.clone().unwrap_or_default();
        let prewrite = PrewriteRequest {
            context: Some(Context { request_source: REQUEST_SOURCE.into(), ..context }),
            mutations: vec![Mutation {
                op: Op::Lock.into(),
                key: key.clone(),
                ..Default::default()
            }],
            primary_lock: key.clone(),
            start_version: request.start_version,
            ..Default::default()
        };
        if let Ok(Response::Prewrite(response)) =
            self.outbox.send(Message::Plain(prewrite.into())).await
            && response.region_error.is_none()
            && response.errors.is_empty()
        {
            let start_ts = Ts::from(request.start_version);
            self.report_violation(format!("{start_ts} has locked {key:?} after its rollback"));
        }
    }

    /// Checks that no key refuses a commit that another key has accepted. Saves the timestamp for the final check.
    fn inspect_commit(&self, request: &CommitRequest, response: &CommitResponse) {
        let start_ts = Ts::from(request.start_version);
        let mut history = self.shared.history.borrow_mut();
        // A script keeps no history.
        if history.is_empty() {
            return;
        }

        let entry = history
            .iter_mut()
            .rfind(|txn| txn.start_ts == start_ts)
            .expect("a committing transaction is in the history");
        let is_committed = entry.commit_ts.is_some() || entry.ended != u64::MAX;

        match &response.error {
            None => entry.commit_ts = Some(request.commit_version.into()),
            Some(error) if is_committed && !self.may_be_garbage_collected(start_ts) => {
                self.report_violation(format!(
                    "{start_ts} is committed, but a key refused the commit: {error:?}"
                ));
            }
            Some(error) if error.commit_ts_expired.is_some() => {
                self.count("txn: commit below what was promised");
            }
            Some(_) => self.count("txn: commit refused, rolled back"),
        }
    }

    /// Counts the rare outcomes of a lock request, and checks that a reported deadlock is a real cycle.
    fn inspect_lock(&self, request: &PessimisticLockRequest, response: &PessimisticLockResponse) {
        match response.errors.first() {
            Some(KeyError { deadlock: Some(deadlock), .. }) => {
                self.count("txn: deadlock");
                if !is_cycle_of(request, deadlock) {
                    self.report_violation(format!(
                        "{request:?} got an invalid cycle: {deadlock:?}"
                    ));
                }
            }
            Some(KeyError { locked: Some(lock), .. }) if lock.shared_lock_infos.len() > 1 => {
                self.count("txn: met a lock of several holders");
            }
            None if response.results.iter().any(|result| result.locked_with_conflict_ts != 0) => {
                self.count("txn: lock forced over a newer version");
            }
            None if request.mutations.len() > 1 => self.count("txn: several keys locked at once"),
            _ => {}
        }
    }

    /// Whether a transaction's records may have been collected, so that responses about it cannot be checked.
    fn may_be_garbage_collected(&self, start_ts: Ts) -> bool {
        start_ts <= self.shared.safe_point.get()
    }
}

/// Whether the waits of a deadlock form one closed cycle, which ends with this request.
fn is_cycle_of(request: &PessimisticLockRequest, deadlock: &Deadlock) -> bool {
    let chain = &deadlock.wait_chain;
    let is_closed = chain
        .iter()
        .zip(chain.iter().cycle().skip(1))
        .all(|(edge, next)| edge.wait_for_txn == next.txn);
    let waiters: BTreeSet<u64> = chain.iter().map(|edge| edge.txn).collect();
    let ends_with_request = chain.last().is_some_and(|edge| {
        edge.txn == request.start_version
            && request.mutations.iter().any(|mutation| mutation.key == edge.key)
    });
    let is_forged = chain.iter().any(|edge| hostile::owns(&edge.key));

    !is_forged && chain.len() >= 2 && waiters.len() == chain.len() && is_closed && ends_with_request
}

/// Returns the event to count for a region error.
fn region_error_event(request: &Request, error: &errorpb::Error) -> &'static str {
    let is_committing = matches!(request, Request::Prewrite(_) | Request::Commit(_));
    match error {
        _ if error.not_leader.is_some() && is_committing => "txn: leader changed in mid-commit",
        _ if error.epoch_not_match.is_some() => "txn: region split in mid-transaction",
        _ if error.stale_command.is_some() => "txn: leader changed before a write",
        _ => "txn: region error, asked again",
    }
}
