//! Reads the responses that clients get: for the invariants, and to count the rare events that seeds must reach.

use std::collections::BTreeSet;

use skerry_client_core::message::{Request, Response};
use skerry_proto::errorpb;
use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::Key;

use super::server::{Message, Observation};
use super::transport::ClientLink;
use super::{deletions, hostile, watches};

/// Returns what a store's response promises, whether or not it will reach its client.
pub(super) fn observations(request: &Request, response: &mut Response) -> Vec<Observation> {
    if response.region_error().is_some() || hostile::touches_hostile_keys(request) {
        return Vec::new();
    }
    let (start_ts, commit_ts) = match (request, &*response) {
        (Request::BatchGet(request), Response::BatchGet(response)) => {
            return read_observations(request, response);
        }
        (Request::Prewrite(request), Response::Prewrite(it)) if it.one_pc_commit_ts != 0 => {
            (request.start_version, it.one_pc_commit_ts)
        }
        (Request::Status(request), Response::Status(it)) if has_ended(it) => {
            (request.lock_ts, it.commit_version)
        }
        (Request::Secondaries(request), Response::Secondaries(it)) if it.locks.is_empty() => {
            (request.start_version, it.commit_ts)
        }
        _ => return Vec::new(),
    };
    vec![Observation::TxnFinished(start_ts.into(), commit_ts.into())]
}

fn read_observations(request: &BatchGetRequest, response: &BatchGetResponse) -> Vec<Observation> {
    let is_blocked = response.pairs.iter().any(|pair| pair.error.is_some());
    if !request.need_commit_ts || response.error.is_some() || is_blocked {
        return Vec::new();
    }
    let read = |key: &bytes::Bytes| {
        let found = response.pairs.iter().find(|pair| pair.key == key);
        Observation::Read(
            Key::from_user_key(key),
            request.version.into(),
            found.map(|it| it.commit_ts.into()),
        )
    };
    request.keys.iter().map(read).collect()
}

/// The other actions remove only a pessimistic lock, and leave the transaction undecided.
fn has_ended(status: &CheckTxnStatusResponse) -> bool {
    let is_final = matches!(
        status.action(),
        Action::NoAction | Action::TtlExpireRollback | Action::LockNotExistRollback
    );
    status.error.is_none() && status.lock_info.is_none() && is_final
}

impl ClientLink {
    /// Counts and checks a response that has reached the client.
    pub(super) fn inspect(&self, request: &Request, response: &mut Response) {
        if let Some(error) = response.region_error() {
            // CheckSecondaryLocks sends a key error as a bare message. So does a replica that is only busy.
            let is_bare =
                *error == errorpb::Error { message: error.message.clone(), ..Default::default() };
            if matches!(request, Request::Secondaries(_))
                && is_bare
                && !error.message.starts_with("not now")
            {
                self.report_violation(format!("{request:?} fails: {}", error.message));
            }
            return self.count(region_error_event(request, error));
        }
        match (request, &*response) {
            (Request::Lock(request), Response::Lock(response)) => {
                self.inspect_lock(request, response)
            }
            (Request::Prewrite(request), Response::Prewrite(it)) if it.errors.is_empty() => {
                self.count(match (it.one_pc_commit_ts, it.min_commit_ts) {
                    (1.., _) => "txn: committed in one phase",
                    (_, 1..) => "txn: prewritten for async commit",
                    _ if request.use_async_commit => "txn: async commit given up",
                    _ => "txn: prewritten for two phases",
                });
            }
            // A resolver commits the primary key of a forged async commit too, which says nothing about the victim.
            // Nor are the transactions across deleted ranges in the history.
            (Request::Commit(request), Response::Commit(response))
                if !hostile::owns(&request.keys[0]) && !deletions::owns(&request.keys[0]) =>
            {
                self.inspect_commit(request, response)
            }
            (_, Response::Status(it)) if it.action() == Action::MinCommitTsPushed => {
                self.count("txn: reader pushed a lock");
            }
            (Request::Secondaries(request), Response::Secondaries(it)) => {
                self.count(match (it.locks.is_empty(), it.commit_ts) {
                    (false, _) => "txn: async commit found locked",
                    (true, 0) => "txn: async commit found rolled back",
                    (true, _) => "txn: async commit found committed",
                });
                if self.shared.abandoned_txns.borrow().contains(&request.start_version.into()) {
                    self.count("txn: async commit of a dead client checked");
                }
            }
            (Request::Resolve(request), Response::Resolve(it)) => {
                let start_ts = Ts::from(request.start_version);
                match &it.error {
                    Some(error) if !self.may_be_garbage_collected(start_ts) => {
                        self.report_violation(format!("{request:?} fails: {error:?}"));
                    }
                    None if self.shared.abandoned_txns.borrow().contains(&start_ts) => {
                        self.count("txn: lock of a dead client resolved");
                    }
                    _ => {}
                }
            }
            _ => watches::coverage_events(request, response).for_each(|path| self.count(path)),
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
        let later = BatchRollbackRequest {
            context: request.context.clone(),
            keys: vec![request.primary_key.clone()],
            start_version: self.outbox.timestamp().await.get(),
        };
        let _ = self.outbox.send(Message::Plain(later.into())).await;
        let again = CheckTxnStatusRequest { rollback_if_not_exist: false, ..request.clone() };
        if let Ok(Response::Status(status)) = self.outbox.send(Message::Plain(again.into())).await
            && status.error.is_some_and(|error| error.txn_not_found.is_some())
            && !self.may_be_garbage_collected(request.lock_ts.into())
        {
            self.report_violation(format!("the rollback of {} is gone", Ts::from(request.lock_ts)));
        }
    }

    /// Once one key has accepted a commit, all others must too. The history keeps its timestamp for the final check.
    fn inspect_commit(&self, request: &CommitRequest, response: &CommitResponse) {
        let start_ts = Ts::from(request.start_version);
        let mut history = self.shared.history.borrow_mut();
        let entry = history.iter_mut().rfind(|it| it.start_ts == start_ts).expect("it has begun");
        let is_committed = entry.commit_ts.is_some() || entry.ended != u64::MAX;
        match &response.error {
            None => entry.commit_ts = Some(request.commit_version.into()),
            Some(error) if is_committed && !self.may_be_garbage_collected(start_ts) => {
                self.report_violation(format!("{start_ts} is committed, but a key says {error:?}"));
            }
            Some(error) if error.commit_ts_expired.is_some() => {
                self.count("txn: commit below what was promised");
            }
            Some(_) => self.count("txn: commit refused, rolled back"),
        }
    }

    fn inspect_lock(&self, request: &PessimisticLockRequest, response: &PessimisticLockResponse) {
        match response.errors.first() {
            Some(KeyError { deadlock: Some(deadlock), .. }) => {
                self.count("txn: deadlock");
                if !is_cycle_of(request, deadlock) {
                    self.report_violation(format!("{request:?} gets {deadlock:?}"));
                }
            }
            Some(KeyError { locked: Some(lock), .. }) if lock.shared_lock_infos.len() > 1 => {
                self.count("txn: met a lock of several holders");
            }
            None if response.results.iter().any(|it| it.locked_with_conflict_ts != 0) => {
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
    let is_own = chain.last().is_some_and(|edge| {
        edge.txn == request.start_version && request.mutations.iter().any(|it| it.key == edge.key)
    });
    let is_forged = chain.iter().any(|edge| hostile::owns(&edge.key));
    !is_forged && chain.len() >= 2 && waiters.len() == chain.len() && is_closed && is_own
}

/// Names the event behind a region error.
fn region_error_event(request: &Request, error: &errorpb::Error) -> &'static str {
    let is_committing = matches!(request, Request::Prewrite(_) | Request::Commit(_));
    match error {
        _ if error.not_leader.is_some() && is_committing => "txn: leader changed in mid-commit",
        _ if error.epoch_not_match.is_some() => "txn: region split in mid-transaction",
        _ if error.stale_command.is_some() => "txn: leader changed before a write",
        _ => "txn: region error, asked again",
    }
}
