//! Turns the shipped client's requests into those of other clients, so that seeds cover more of the protocol.
//!
//! The shipped client routes, retries, commits and resolves locks for every simulated transaction. But it uses only a
//! part of the protocol. Each field of a [`Dialect`] adds a form that TiDB's client sends, by rewriting requests on
//! their way out and responses on their way back. The default only asks for commit timestamps.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_base::random::Rng;
use skerry_client_core::message::{Request, Response};
use skerry_proto::kvrpcpb::prewrite_request::{ForUpdateTsConstraint, PessimisticAction};
use skerry_proto::kvrpcpb::*;
use skerry_proto::types::Ts;

/// The protocol variants that one transaction uses, and the state that is needed to rewrite its requests.
#[derive(Default)]
pub(super) struct Dialect {
    pub(super) start_ts: Ts,
    /// Leaves locks and prewrites as the shipped client has built them, except for their TTL. Serializable transactions
    /// need this, because their guarantee rests on the timestamps in those requests.
    pub(super) keeps_timestamps: bool,
    /// Overrides the lock TTL of three seconds, so that rollbacks race with a live transaction.
    pub(super) ttl_ms: Option<u64>,
    /// Limits how far the timestamp of an async or one-phase commit may be from the start. Beyond the limit, the store
    /// falls back to two-phase commit.
    pub(super) commit_within_ms: Option<u64>,
    /// Never asks for a one-phase commit, so that transactions in a single region commit asynchronously too.
    pub(super) skips_one_phase: bool,
    /// Replaces the time for which a lock request waits at the store.
    pub(super) wait_ms: Option<u64>,
    /// Asks for a conflict if a key has a newer version, instead of a fair lock.
    pub(super) retries_locks: bool,
    /// Omits the constraints that make a prewrite check the timestamp of each pessimistic lock.
    pub(super) skips_lock_ts: bool,
    /// Prewrites unlocked keys of a pessimistic transaction like index entries: as of its latest statement.
    pub(super) skips_constraints: bool,
    /// After a conflict, also rolls back the keys that it has not locked. Those records replace older rollbacks.
    pub(super) rolls_back_all: bool,
    /// Prewrites by flushes, as a pipelined transaction does.
    pub(super) is_pipelined: bool,
    /// Reads single keys by Get instead of BatchGet.
    pub(super) uses_point_get: bool,
    /// Resolves all locks of a transaction in the region instead of naming keys, and removes the shipped client's
    /// request source. Stores must then verify resolutions and rollbacks at the primary key, and delay conflicts.
    pub(super) resolves_regions: bool,
    /// Reads through the locks of committed transactions, instead of resolving them.
    pub(super) reads_through_locks: bool,
    /// Reads at a timestamp this far in the future.
    pub(super) reads_ahead_ms: u64,
    /// Additional keys for the next lock request.
    pub(super) extra_lock_keys: Vec<Bytes>,
    /// A key whose lock is shared with other transactions.
    pub(super) shared_lock_key: Option<Bytes>,
    /// A key that is prewritten without a change.
    pub(super) lock_only_key: Option<Bytes>,

    /// The timestamp of the latest statement or lock; 0 without one.
    pub(super) for_update_ts: Ts,
    /// The timestamp as of which each key was locked.
    pub(super) locked_at: BTreeMap<Bytes, Ts>,
    /// The transactions whose locks a prewrite has met with no time to live. They are rolled back without waiting.
    pub(super) zero_ttl_txns: Vec<u64>,
    /// The committed transactions whose locks reads pass through.
    pub(super) committed_txns: Vec<u64>,
}

impl Dialect {
    /// Chooses among the forms that suit every workload.
    pub(super) fn random(rng: &mut Rng) -> Dialect {
        let retries_locks = !rng.percent(30);
        Dialect {
            ttl_ms: rng.choose(&[30, 200, 1_000, 2_500]),
            commit_within_ms: rng.percent(20).then(|| rng.below(80)),
            skips_one_phase: rng.percent(40),
            wait_ms: Some(rng.between(20, 600)),
            retries_locks,
            // A delayed forced request may take a lost lock again, over versions that the client has not seen.
            skips_lock_ts: retries_locks && !rng.percent(50),
            skips_constraints: true,
            rolls_back_all: true,
            uses_point_get: rng.percent(70),
            resolves_regions: rng.percent(25),
            reads_through_locks: rng.percent(25),
            ..Dialect::default()
        }
    }

    /// Returns the timestamp after which no other transaction may have written a key that this one commits.
    pub(super) fn unchanged_since(&self, key: &Bytes) -> Ts {
        match self.locked_at.get(key) {
            Some(locked_at) => *locked_at,
            None if self.skips_constraints && !self.locked_at.is_empty() => self.for_update_ts,
            None => self.start_ts,
        }
    }

    /// Rewrites a request. Returns `false` if the caller must treat it as successful without sending it.
    pub(super) fn rewrite_request(&mut self, request: &mut Request) -> bool {
        if self.resolves_regions && matches!(request, Request::Prewrite(_) | Request::Rollback(_)) {
            request.context().request_source.clear();
        }

        match request {
            Request::BatchGet(get) => {
                get.version += Ts::compose(self.reads_ahead_ms, 0).get();
                // The invariants need commit timestamps, but a value that is read through a lock has none.
                get.need_commit_ts = self.committed_txns.is_empty();
                request.context().committed_locks = self.committed_txns.clone();
            }
            Request::Scan(_) => request.context().committed_locks = self.committed_txns.clone(),
            Request::Lock(lock) if self.keeps_timestamps => {
                lock.lock_ttl = self.ttl_ms.unwrap_or(lock.lock_ttl);
            }
            Request::Prewrite(prewrite) if self.keeps_timestamps => {
                prewrite.lock_ttl = self.ttl_ms.unwrap_or(prewrite.lock_ttl);
            }
            Request::Lock(lock) => self.rewrite_lock(lock),
            Request::Prewrite(prewrite) => self.rewrite_prewrite(prewrite),
            Request::Status(status) => {
                status.rollback_if_not_exist |= self.zero_ttl_txns.contains(&status.lock_ts);
            }
            Request::Resolve(resolve) => {
                // A read can now pass through the lock. A write cannot, so only the first resolution is skipped.
                if self.committed_txns.contains(&resolve.start_version) && self.reads_through_locks
                {
                    self.reads_through_locks = false;
                    return false;
                }
                if self.resolves_regions {
                    resolve.keys.clear();
                }
            }
            _ => {}
        }
        true
    }

    fn rewrite_lock(&mut self, request: &mut PessimisticLockRequest) {
        self.for_update_ts = self.for_update_ts.max(request.for_update_ts.into());
        request.for_update_ts = self.for_update_ts.get();
        request.min_commit_ts = self.for_update_ts.next().get();
        request.lock_ttl = self.ttl_ms.unwrap_or(request.lock_ttl);
        request.wait_timeout = self.wait_ms.map_or(request.wait_timeout, |wait| wait as i64);

        let mutation = &mut request.mutations[0];
        if self.shared_lock_key.as_ref() == Some(&mutation.key) {
            mutation.op = Op::SharedPessimisticLock.into();
        }

        let mutation = mutation.clone();
        let extra_keys = std::mem::take(&mut self.extra_lock_keys);
        if self.retries_locks {
            request.wake_up_mode = PessimisticLockWakeUpMode::WakeUpModeNormal.into();
            // The extra keys go first, because the last value is returned to the client. If the keys span several
            // regions, the client retries without them.
            let extra_mutations =
                extra_keys.into_iter().map(|key| Mutation { key, ..mutation.clone() });
            request.mutations.splice(..0, extra_mutations);
        }
    }

    fn rewrite_prewrite(&self, request: &mut PrewriteRequest) {
        // Rewritten lock requests may have had other timestamps than the client knows.
        request.for_update_ts_constraints.clear();
        request.try_one_pc &= !self.skips_one_phase;
        request.lock_ttl = self.ttl_ms.unwrap_or(request.lock_ttl);
        if let Some(within_ms) = self.commit_within_ms {
            request.max_commit_ts = Ts::compose(self.start_ts.physical_ms() + within_ms, 0).get();
        }
        if request.for_update_ts != 0 {
            request.for_update_ts = self.for_update_ts.get();
            request.min_commit_ts = request.min_commit_ts.max(self.for_update_ts.next().get());
        }

        for (index, mutation) in request.mutations.iter_mut().enumerate() {
            let key = Some(&mutation.key);
            match self.locked_at.get(&mutation.key) {
                Some(locked_at) if !self.skips_lock_ts => {
                    request.for_update_ts_constraints.push(ForUpdateTsConstraint {
                        index: index as u32,
                        expected_for_update_ts: locked_at.get(),
                    });
                }
                None if self.skips_constraints && request.for_update_ts != 0 => {
                    request.pessimistic_actions[index] =
                        PessimisticAction::SkipPessimisticCheck.into();
                }
                _ => {}
            }

            if key == self.shared_lock_key.as_ref() {
                mutation.op = Op::SharedLock.into();
            } else if key == self.lock_only_key.as_ref() {
                mutation.op = Op::Lock.into();
            }
        }
    }

    /// Returns the event to count if a rewritten request has a rare form.
    pub(super) fn coverage_event(&self, request: &Request) -> Option<&'static str> {
        match request {
            Request::Status(status) if self.zero_ttl_txns.contains(&status.lock_ts) => {
                Some("txn: lock without time to live checked")
            }
            Request::BatchGet(_) | Request::Scan(_) if !self.committed_txns.is_empty() => {
                Some("txn: read names a committed lock")
            }
            _ => None,
        }
    }

    /// Updates the state from the response to a rewritten request, and gives the response the form that the client
    /// expects.
    pub(super) fn rewrite_response(&mut self, request: &Request, response: &mut Response) {
        match (request, response) {
            (Request::Lock(request), Response::Lock(response))
                if response.region_error.is_none() && response.errors.is_empty() =>
            {
                let mut locked_at = Ts::from(request.for_update_ts);
                match response.results.first() {
                    Some(result) => {
                        locked_at = locked_at.max(result.locked_with_conflict_ts.into())
                    }
                    // The client expects the result of a fair lock, which the normal wake-up mode does not return.
                    None => response.results.push(PessimisticLockKeyResult {
                        value: response.values.pop().unwrap_or_default(),
                        existence: response.not_founds.last() == Some(&false),
                        ..Default::default()
                    }),
                }

                let mutation = request.mutations.last().expect("a request has a key");
                self.locked_at.insert(mutation.key.clone(), locked_at);
                self.for_update_ts = self.for_update_ts.max(locked_at);
            }
            (_, Response::Prewrite(response)) if self.skips_constraints => {
                let locks = response.errors.iter().flat_map(|error| &error.locked);
                self.zero_ttl_txns
                    .extend(locks.filter(|lock| lock.lock_ttl == 0).map(|lock| lock.lock_version));
            }
            (Request::Status(request), Response::Status(response))
                if self.reads_through_locks
                    && (1..=request.caller_start_ts).contains(&response.commit_version) =>
            {
                self.committed_txns.push(request.lock_ts);
            }
            _ => {}
        }
    }
}

/// Converts a BatchGet of one key to a Get.
pub(super) fn to_get_request(request: &BatchGetRequest) -> GetRequest {
    let BatchGetRequest { context, keys, version, need_commit_ts } = request.clone();
    GetRequest { context, key: keys[0].clone(), version, need_commit_ts }
}

/// Converts the response to a Get of `key` to the response to a BatchGet.
pub(super) fn to_batch_get_response(key: Bytes, response: GetResponse) -> BatchGetResponse {
    let GetResponse { region_error, error, value, not_found, commit_ts, .. } = response;
    let is_found = !not_found && region_error.is_none() && error.is_none();
    let mut pairs = Vec::new();
    if is_found {
        pairs.push(KvPair { key, value, commit_ts, ..Default::default() });
    }
    BatchGetResponse { region_error, error, pairs, ..Default::default() }
}

/// Converts a prewrite to a flush. Generation 1 carries draft values, which no read may ever see.
pub(super) fn to_flush_request(request: &PrewriteRequest, generation: u64) -> FlushRequest {
    let mut mutations = request.mutations.clone();
    if generation == 1 {
        for mutation in mutations.iter_mut().filter(|mutation| mutation.op() != Op::Lock) {
            mutation.op = Op::Put.into();
            mutation.value = format!("0 draft {:300}", "").into();
        }
    }

    FlushRequest {
        context: request.context.clone(),
        mutations,
        primary_key: request.primary_lock.clone(),
        start_ts: request.start_version,
        min_commit_ts: request.min_commit_ts,
        lock_ttl: request.lock_ttl,
        generation,
        ..Default::default()
    }
}
