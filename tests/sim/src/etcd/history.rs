//! The committed history of one tenant, and the responses that its clients received. The `model` checks each against
//! the other.
//!
//! 1. Each batch is read from the first replica that applies it, before any client can have seen it.
//! 2. A response names its revision, so no order has to be searched for. That revision must have been the newest at
//!    some time during the call, and the model must give the same response there, and the same changes.
//! 3. At the end of the run, each revision that no response accounts for must come from the end of a lease, or from
//!    a separate request whose outcome is unknown.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use skerry_etcd::reader::TenantReader;
use skerry_etcd::rows::{LogPosition, TenantState};
use skerry_etcd::{Error, Request, Response, TenantId};
use skerry_proto::etcdpb::Tenant;
use skerry_proto::etcdserverpb::{AlarmType, LeaseRevokeRequest, ResponseHeader};

use super::model::{Outcome, Precondition, Revision, evaluate};
use super::requests::lease_ttl_seconds;
use super::watchers::Watcher;
use crate::invariants::{
    HISTORY_KEPT, InvariantViolation, KEYS_END_WITH_LEASE, LEASE_LASTS, MATCHES_ETCD, ONE_REVISION,
    QUOTA_HOLDS, REAL_TIME, REVISIONS_DENSE, ensure,
};
use crate::node::DRIFT_MAX;
use crate::trace::{MILLISECOND, Moment};

/// Everything that the checks know about one tenant.
#[derive(Default)]
pub(super) struct History {
    /// The tenant's id and settings.
    pub(super) record: Arc<Tenant>,
    /// The keys and the changes of every revision, indexed by revision.
    pub(super) revisions: Vec<Revision>,
    /// Every state that has been observed, oldest first.
    applied_states: Vec<AppliedState>,
    /// The calls in progress and the writes of unknown outcome, by call number.
    open_calls: BTreeMap<u64, Call>,
    call_count: u64,
    /// The revisions that have been attributed to an acknowledged write.
    claimed_revisions: BTreeSet<i64>,
    /// The lifetime of the most recent lease with each id.
    lease_lifetimes: BTreeMap<i64, LeaseLifetime>,
    /// The open watchers, by store index and watch id.
    pub(super) watchers: BTreeMap<(usize, i64), Watcher>,
    /// When each store's client last had a put acknowledged.
    pub(super) last_put_at: BTreeMap<usize, Moment>,
    /// When a store last ran with a full disk.
    pub(super) disk_full_at: Moment,
    /// When a store last knew that the disk of another one was full.
    pub(super) peer_disk_full_at: Moment,
    /// The names of the events that the trace counts at the end of the run.
    pub(super) trace_events: Vec<&'static str>,
}

/// The state of the tenant after a batch was applied.
#[derive(Default)]
pub(super) struct AppliedState {
    /// When the first replica reached this state.
    at: Moment,
    applied_index: u64,
    pub(super) state: TenantState,
    pub(super) leases: BTreeSet<i64>,
}

/// A request that a client has sent.
#[derive(Debug)]
struct Call {
    request: Request,
    sent_at: Moment,
    /// The index in `applied_states` of the oldest state that the call may see.
    first_visible_state: usize,
}

/// How long a lease had to live, and how long it did.
#[derive(Debug, Default)]
struct LeaseLifetime {
    /// The earliest time at which the lease may expire, given its grant and its acknowledged renewals.
    promised_until: Moment,
    expired_at: Option<Moment>,
}

/// Returns the shortest true time in which a store's clock can count `ms` milliseconds, allowing for drift and
/// rounding.
fn min_real_duration(ms: u64) -> Moment {
    (ms - 1) * MILLISECOND * 1_000 / (1_000 + DRIFT_MAX)
}

impl History {
    pub(super) fn new(record: Arc<Tenant>) -> History {
        History {
            record,
            // An empty etcd is at revision 1. Index 0 is a placeholder.
            revisions: vec![Revision::default(); 2],
            applied_states: vec![AppliedState::default()],
            ..History::default()
        }
    }

    pub(super) fn id(&self) -> TenantId {
        TenantId(self.record.id)
    }

    pub(super) fn last_applied(&self) -> &AppliedState {
        self.applied_states.last().expect("a history starts with an initial state")
    }

    pub(super) fn newest(&self) -> &Revision {
        self.revisions.last().expect("a history starts with an initial revision")
    }

    /// Whether a new lease with this id could not be confused with an earlier one.
    pub(super) fn is_lease_id_free(&self, lease: i64) -> bool {
        let uses_id = |call: &Call| match &call.request {
            Request::LeaseGrant(request) => request.id == lease,
            Request::LeaseRevoke(request) => request.id == lease,
            Request::LeaseKeepAlive(request) => request.id == lease,
            _ => false,
        };
        !self.last_applied().leases.contains(&lease) && !self.open_calls.values().any(uses_id)
    }

    /// Returns the model's outcome of `request` on the keys as of `revision`.
    fn evaluate(&self, revision: i64, request: &Request) -> Option<Outcome> {
        evaluate(&self.revisions[..=revision as usize], request)
    }

    // ---- Batches ------------------------------------------------------------------------------------

    /// Records and checks the state of a replica, unless some replica has already got as far.
    pub(super) fn observe(
        &mut self,
        reader: &TenantReader,
        applied_index: u64,
        at: Moment,
    ) -> Result<(), InvariantViolation> {
        // After a crash, an ingested entry may be ahead of the applied index.
        let progress = |state: &TenantState, index| (state.revision, state.compacted, index);
        let previous = self.last_applied();
        let state = reader.state.clone();
        if progress(&state, applied_index) <= progress(&previous.state, previous.applied_index) {
            return Ok(());
        }

        let mut changes = Vec::new();
        let start = LogPosition::revision_start(previous.state.revision + 1);
        let scan_result = reader.scan_changes(start, |change| {
            changes.push(change.kv);
            Ok(ControlFlow::Continue(()))
        });
        for revision_changes in changes.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
            let mut revision = self.newest().next();
            for kv in revision_changes {
                revision.apply(kv.clone());
            }
            self.revisions.push(revision);
            self.trace_events.push("etcd: revision");
        }

        let is_dense = self.revisions.len() as i64 == state.revision + 1;
        ensure(is_dense, REVISIONS_DENSE, || {
            format!("{state:?} after {changes:?}, {scan_result:?}")
        })?;
        ensure(state.bytes <= self.record.quota_bytes, QUOTA_HOLDS, || format!("{state:?}"))?;
        self.check_compaction(&state, at)?;
        let leases = reader
            .leases()
            .expect("in-memory reads succeed")
            .iter()
            .map(|lease| lease.id)
            .collect();
        self.check_leases(&leases, at)?;

        self.applied_states.push(AppliedState { at, applied_index, state, leases });
        Ok(())
    }

    /// Checks that a new compaction in `state` was requested by a client, or is allowed by the tenant's retention.
    fn check_compaction(
        &mut self,
        state: &TenantState,
        now: Moment,
    ) -> Result<(), InvariantViolation> {
        let requests_compaction = |call: &Call| match call.request {
            Request::Compact(request) => request.revision == state.compacted,
            _ => false,
        };
        if state.compacted == self.last_applied().state.compacted
            || self.open_calls.values().any(requests_compaction)
        {
            return Ok(());
        }

        self.trace_events.push("etcd: compacted automatically");
        let Tenant { retention_ms, retention_revisions, .. } = *self.record;
        let retained_revisions = state.revision - state.compacted;
        let is_due_by_count = (1..=retained_revisions).contains(&(retention_revisions as i64));
        let is_due_by_age = retention_ms > 0
            && self
                .earliest_creation_time(state.compacted)
                .is_some_and(|created_at| created_at + min_real_duration(retention_ms) <= now);
        ensure(is_due_by_count || is_due_by_age, HISTORY_KEPT, || format!("{state:?}"))
    }

    /// Returns the earliest time from which a store may count the age of `revision`. The age counts from when the
    /// batch was computed, which cannot be before the preceding state first appeared.
    fn earliest_creation_time(&self, revision: i64) -> Option<Moment> {
        let states = &self.applied_states;
        let preceding = states.iter().rfind(|applied| applied.state.revision < revision)?;
        let first_appearance = states.iter().find(|applied| applied.state == preceding.state)?;
        Some(first_appearance.at)
    }

    /// Checks the `leases` of a new state: no lease has expired early, and no key has outlived its lease.
    fn check_leases(
        &mut self,
        leases: &BTreeSet<i64>,
        now: Moment,
    ) -> Result<(), InvariantViolation> {
        for id in &self.last_applied().leases - leases {
            let revoke = Request::LeaseRevoke(LeaseRevokeRequest { id });
            if self.open_calls.values().all(|call| call.request != revoke) {
                self.trace_events.push("etcd: lease expired");
                self.lease_lifetimes.entry(id).or_default().expired_at = Some(now);
                self.check_lease_lifetime(id)?;
            }
        }

        let orphan =
            self.newest().keys.values().find(|kv| kv.lease != 0 && !leases.contains(&kv.lease));
        ensure(orphan.is_none(), KEYS_END_WITH_LEASE, || format!("{orphan:?}"))
    }

    /// Records that a lease must live for its full TTL from `sent_at` on.
    fn extend_lease(&mut self, id: i64, sent_at: Moment) {
        let ttl = min_real_duration(1_000 * lease_ttl_seconds(id) as u64);
        let lifetime = self.lease_lifetimes.entry(id).or_default();
        lifetime.promised_until = lifetime.promised_until.max(sent_at + ttl);
    }

    fn check_lease_lifetime(&self, id: i64) -> Result<(), InvariantViolation> {
        let lifetime = &self.lease_lifetimes[&id];
        let has_lasted = lifetime.expired_at.is_none_or(|at| at >= lifetime.promised_until);
        ensure(has_lasted, LEASE_LASTS, || format!("lease {id}: {lifetime:?}"))
    }

    // ---- Calls --------------------------------------------------------------------------------------

    /// Opens a call, and returns its number. Unless it is a serializable read, the call must see everything that any
    /// replica has applied, because a watch may already have delivered those changes.
    pub(super) fn begin_call(&mut self, request: Request, sent_at: Moment) -> u64 {
        let mut first_visible_state = self.applied_states.len() - 1;
        match &request {
            Request::Range(range) if range.serializable => first_visible_state = 0,
            Request::LeaseGrant(grant) => {
                self.lease_lifetimes.remove(&grant.id);
                self.extend_lease(grant.id, sent_at);
            }
            _ => {}
        }

        self.call_count += 1;
        self.open_calls.insert(self.call_count, Call { request, sent_at, first_visible_state });
        self.call_count
    }

    /// Ends a call that has certainly changed nothing, for a reason that the model does not know.
    pub(super) fn cancel_call(&mut self, number: u64) {
        self.open_calls.remove(&number);
    }

    /// Ends a call whose outcome is known, and checks its result against the model.
    pub(super) fn end_call(
        &mut self,
        number: u64,
        result: skerry_etcd::Result<Response>,
    ) -> Result<(), InvariantViolation> {
        let call = self.open_calls.remove(&number).expect("a call ends once");
        let mut response = match result {
            Ok(response) => response,
            Err(error) => {
                if error == Error::NO_SPACE {
                    self.trace_events.push("etcd: no space");
                }
                return ensure(self.may_fail(&call, &error), MATCHES_ETCD, || {
                    format!("{call:?}: {error}")
                });
            }
        };

        // The model's headers contain only the revision, so the other fields are cleared.
        let revision = response.header_mut().unwrap_or_default().revision;
        *response.header_mut() = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        let oldest = self.states_during(&call)[0].state.revision;
        let newest = self.last_applied().state.revision;
        let describe =
            || format!("at revisions {oldest} to {newest}, {call:?} returns {response:?}");
        ensure((oldest..=newest).contains(&revision), REAL_TIME, describe)?;

        // The model does not evaluate lease requests, except for revokes.
        let Some(as_read) = self.evaluate(revision, &call.request) else {
            let is_valid = self.is_valid_lease_response(&call, &response, revision);
            ensure(is_valid, MATCHES_ETCD, describe)?;
            if let Response::LeaseKeepAlive(renewed) = response
                && renewed.ttl > 0
            {
                // The lease may already have expired by the time that this response arrives.
                self.extend_lease(renewed.id, call.sent_at);
                return self.check_lease_lifetime(renewed.id);
            }
            return Ok(());
        };

        let explains_response = |outcome: &Outcome| {
            let is_met = |precondition| {
                self.states_during(&call).iter().any(|state| state.refusal(precondition).is_none())
            };
            outcome.response == response && outcome.preconditions.iter().all(is_met)
        };
        // A call that changed nothing was evaluated at the revision in its header. A revoke always passes here,
        // because its response does not show whether it deleted a key.
        if explains_response(&as_read) {
            return Ok(());
        }

        // Otherwise the call must have created that revision from the previous one, and no other call may claim it.
        let as_write =
            self.evaluate(revision - 1, &call.request).expect("the model supports this request");
        let changes = &self.revisions[revision as usize].changes;
        ensure(explains_response(&as_write) && as_write.changes == *changes, MATCHES_ETCD, || {
            let summary = describe();
            format!("{summary}\ncommitted {changes:?}\nexpected {as_write:?}\nor {as_read:?}")
        })?;
        ensure(revision > oldest, REAL_TIME, describe)?;
        ensure(self.claimed_revisions.insert(revision), ONE_REVISION, describe)
    }

    /// Returns the states that `call` may have seen, oldest first. There is at least one.
    fn states_during(&self, call: &Call) -> &[AppliedState] {
        &self.applied_states[call.first_visible_state..]
    }

    /// Returns whether some state during `call` justifies `error`.
    fn may_fail(&self, call: &Call, error: &Error) -> bool {
        let states = self.states_during(call);
        let revisions = states[0].state.revision..=self.last_applied().state.revision;
        let mut outcomes =
            revisions.rev().filter_map(|revision| self.evaluate(revision, &call.request));

        if *error == Error::NO_SPACE {
            // A leader refuses even deletes while its majority needs a follower that has no space to catch up.
            if self.peer_disk_full_at >= call.sent_at && skerry_etcd::is_write(&call.request) {
                return true;
            }

            let adds_data = matches!(call.request, Request::LeaseGrant(_))
                || outcomes.any(|outcome| outcome.changes.iter().any(|kv| kv.version > 0));
            let has_alarm =
                states.iter().any(|applied| applied.state.has_alarm(AlarmType::Nospace));
            return adds_data && (has_alarm || self.disk_full_at >= call.sent_at);
        }

        let causes_error = |precondition| {
            states.iter().any(|state| state.refusal(&precondition).as_ref() == Some(error))
        };
        outcomes.flat_map(|outcome| outcome.preconditions).any(causes_error)
    }

    /// Checks the response to a lease request other than a revoke. Each lease that it reports as alive or as gone
    /// must have been so at some time during the call.
    fn is_valid_lease_response(&self, call: &Call, response: &Response, revision: i64) -> bool {
        let states = self.states_during(call);
        let had_liveness =
            |id, is_alive| states.iter().any(|applied| applied.leases.contains(&id) == is_alive);
        let has_ttl =
            |id, ttl| had_liveness(id, ttl > 0) && [0, lease_ttl_seconds(id)].contains(&ttl);

        match (&call.request, response) {
            (Request::LeaseGrant(request), Response::LeaseGrant(response)) => {
                (response.id, response.ttl) == (request.id, request.ttl)
                    && had_liveness(response.id, true)
            }
            (Request::LeaseKeepAlive(request), Response::LeaseKeepAlive(response)) => {
                response.id == request.id && has_ttl(response.id, response.ttl)
            }
            (Request::LeaseTimeToLive(request), Response::LeaseTimeToLive(response)) => {
                has_ttl(request.id, response.granted_ttl)
                    && (response.ttl == -1) == (response.granted_ttl == 0)
                    && response.keys
                        == self.revisions[revision as usize].keys_with_lease(request.id)
            }
            (Request::LeaseLeases(_), Response::LeaseLeases(response)) => {
                let listed_ids: BTreeSet<_> =
                    response.leases.iter().map(|lease| lease.id).collect();
                listed_ids
                    .union(&states[0].leases)
                    .all(|id| had_liveness(*id, listed_ids.contains(id)))
            }
            _ => false,
        }
    }

    /// Checks, at the end of the run, that each revision which no response has claimed has a cause: either the end of
    /// a lease, or a write of unknown outcome. Each such write can explain only one revision.
    pub(super) fn check_unclaimed(&mut self) -> Result<(), InvariantViolation> {
        let mut candidates = BTreeMap::new();
        let mut owners = BTreeMap::new();
        for revision in 2..=self.last_applied().state.revision {
            if self.claimed_revisions.contains(&revision) {
                continue;
            }
            let changes = &self.revisions[revision as usize].changes;
            let is_cause = |request: &Request| {
                self.evaluate(revision - 1, request)
                    .is_some_and(|outcome| outcome.changes == *changes)
            };

            // Did a lease end in the batch that created this revision?
            let states = &self.applied_states;
            let state_index = states.partition_point(|applied| applied.state.revision < revision);
            let mut ended_leases =
                states[state_index - 1].leases.difference(&states[state_index].leases);
            if ended_leases.any(|&id| is_cause(&Request::LeaseRevoke(LeaseRevokeRequest { id }))) {
                self.trace_events.push("etcd: keys ended with their lease");
                continue;
            }

            // Only a call that was sent before the revision appeared can have created it.
            let call_numbers: Vec<u64> = self
                .open_calls
                .iter()
                .filter(|(_, call)| call.first_visible_state < state_index)
                .filter(|(_, call)| is_cause(&call.request))
                .map(|(number, _)| *number)
                .collect();
            candidates.insert(revision, call_numbers);
            let has_call = assign_call(revision, &candidates, &mut owners, &mut BTreeSet::new());
            ensure(has_call, ONE_REVISION, || format!("no request accounts for {changes:?}"))?;
            self.trace_events.push("etcd: write of unknown outcome was done");
        }
        Ok(())
    }
}

impl AppliedState {
    /// Returns the error that etcd responds with if `precondition` does not hold in this state.
    fn refusal(&self, precondition: &Precondition) -> Option<Error> {
        match precondition {
            Precondition::LeaseExists(id) => {
                (!self.leases.contains(id)).then_some(Error::LEASE_NOT_FOUND)
            }
            Precondition::NotCompacted(revision) => {
                (*revision < self.state.compacted).then_some(Error::COMPACTED)
            }
            Precondition::Impossible(error) => Some(error.clone()),
        }
    }
}

/// Assigns one of its `candidates` to `revision`, and returns whether that is possible. `owners` maps each assigned
/// call to its revision.
///
/// Two deletes may have the same effect, so an earlier revision may have taken the only call that fits this one. It
/// is then given another call. This is the search for an augmenting path in bipartite matching.
fn assign_call(
    revision: i64,
    candidates: &BTreeMap<i64, Vec<u64>>,
    owners: &mut BTreeMap<u64, i64>,
    tried: &mut BTreeSet<u64>,
) -> bool {
    for &call in &candidates[&revision] {
        if !tried.insert(call) {
            continue;
        }

        let owner = owners.get(&call).copied();
        if owner.is_none_or(|other| assign_call(other, candidates, owners, tried)) {
            owners.insert(call, revision);
            return true;
        }
    }
    false
}
