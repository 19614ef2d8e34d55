//! What one tenant has committed and what its clients were told, each checked against the other by the `model`.
//!
//! 1. Each batch is read from the first replica that applies it, before any client can have seen it.
//! 2. A response names its revision, so no order has to be searched for. That revision must have been the newest at
//!    some time during the call, and the model must give the same response there, and the same changes.
//! 3. In the end, each revision without a response must be an expiry, or have its own request of unknown outcome.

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

#[derive(Default)]
pub(super) struct History {
    pub(super) record: Arc<Tenant>,
    /// Indexed by revision.
    pub(super) revisions: Vec<Revision>,
    applied_states: Vec<AppliedState>,
    /// The calls that are running, and the writes of unknown outcome.
    open_calls: BTreeMap<u64, Call>,
    call_count: u64,
    /// The revisions that a response has named as its own.
    claimed_revisions: BTreeSet<i64>,
    /// Of the last lease with each id.
    lease_lifetimes: BTreeMap<i64, LeaseLifetime>,
    /// By the number of their store, and their id.
    pub(super) watchers: BTreeMap<(usize, i64), Watcher>,
    /// When each store's client last had a put acknowledged.
    pub(super) last_put_at: BTreeMap<usize, Moment>,
    /// When a store last ran with a full disk.
    pub(super) disk_full_at: Moment,
    /// Events for the trace.
    pub(super) trace_events: Vec<&'static str>,
}

/// The tenant after a batch.
#[derive(Default)]
pub(super) struct AppliedState {
    at: Moment,
    applied_index: u64,
    pub(super) state: TenantState,
    pub(super) leases: BTreeSet<i64>,
}

#[derive(Debug)]
struct Call {
    request: Request,
    sent_at: Moment,
    /// The oldest stage that it may see.
    first_visible_state: usize,
}

#[derive(Debug, Default)]
struct LeaseLifetime {
    promised_until: Moment,
    expired_at: Option<Moment>,
}

/// Returns the least true time in which a store's clock counts `ms`, which it may have rounded.
fn min_real_duration(ms: u64) -> Moment {
    (ms - 1) * MILLISECOND * 1_000 / (1_000 + DRIFT_MAX)
}

impl History {
    pub(super) fn new(record: Arc<Tenant>) -> History {
        let revisions = vec![Revision::default(); 2];
        let applied_states = vec![AppliedState::default()];
        History { record, revisions, applied_states, ..History::default() }
    }

    pub(super) fn id(&self) -> TenantId {
        TenantId(self.record.id)
    }

    pub(super) fn last_applied(&self) -> &AppliedState {
        self.applied_states.last().expect("there is one from the start")
    }

    pub(super) fn newest(&self) -> &Revision {
        self.revisions.last().expect("there is one from the start")
    }

    /// Whether a new lease with this id could not be confused with an earlier one.
    pub(super) fn is_lease_id_free(&self, lease: i64) -> bool {
        let names_it = |call: &Call| match &call.request {
            Request::LeaseGrant(it) => it.id == lease,
            Request::LeaseRevoke(it) => it.id == lease,
            Request::LeaseKeepAlive(it) => it.id == lease,
            _ => false,
        };
        !self.last_applied().leases.contains(&lease) && !self.open_calls.values().any(names_it)
    }

    fn evaluate(&self, revision: i64, request: &Request) -> Option<Outcome> {
        evaluate(&self.revisions[..=revision as usize], request)
    }

    // ---- Batches ------------------------------------------------------------------------------------

    /// Takes in the data of a replica, if no other has got as far.
    pub(super) fn observe(
        &mut self,
        reader: &TenantReader,
        applied_index: u64,
        at: Moment,
    ) -> Result<(), InvariantViolation> {
        // After a crash, an ingested entry may be ahead of the applied index.
        let progress = |state: &TenantState, index| (state.revision, state.compacted, index);
        let known = self.last_applied();
        let state = reader.state.clone();
        if progress(&state, applied_index) <= progress(&known.state, known.applied_index) {
            return Ok(());
        }
        let mut changes = Vec::new();
        let read =
            reader.scan_changes(LogPosition::revision_start(known.state.revision + 1), |change| {
                changes.push(change.kv);
                Ok(ControlFlow::Continue(()))
            });
        for changes in changes.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
            let mut next = self.newest().next();
            changes.iter().for_each(|kv| drop(next.apply(kv.clone())));
            self.revisions.push(next);
            self.trace_events.push("etcd: revision");
        }
        let is_dense = self.revisions.len() as i64 == state.revision + 1;
        ensure(is_dense, REVISIONS_DENSE, || format!("{state:?} after {changes:?}, {read:?}"))?;
        ensure(state.bytes <= self.record.quota_bytes, QUOTA_HOLDS, || format!("{state:?}"))?;
        self.check_compaction(&state, at)?;
        let leases = reader.leases().expect("memory is read").iter().map(|it| it.id).collect();
        self.check_leases(&leases, at)?;
        self.applied_states.push(AppliedState { at, applied_index, state, leases });
        Ok(())
    }

    fn check_compaction(
        &mut self,
        state: &TenantState,
        now: Moment,
    ) -> Result<(), InvariantViolation> {
        let asks = |call: &Call| matches!(call.request, Request::Compact(it) if it.revision == state.compacted);
        if state.compacted == self.last_applied().state.compacted
            || self.open_calls.values().any(asks)
        {
            return Ok(());
        }
        self.trace_events.push("etcd: compacted automatically");
        let Tenant { retention_ms, retention_revisions, .. } = *self.record;
        // Its age counts from when its batch was computed, and so at most from when the state before first appeared.
        let older = self.applied_states.iter().rfind(|it| it.state.revision < state.compacted);
        let before =
            self.applied_states.iter().find(|it| Some(&it.state) == older.map(|it| &it.state));
        let is_due = (1..=state.revision - state.compacted).contains(&(retention_revisions as i64))
            || retention_ms > 0
                && before.is_some_and(|it| it.at + min_real_duration(retention_ms) <= now);
        ensure(is_due, HISTORY_KEPT, || format!("{state:?}"))
    }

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

    fn extend_lease(&mut self, id: i64, sent_at: Moment) {
        let until = &mut self.lease_lifetimes.entry(id).or_default().promised_until;
        *until = (*until).max(sent_at + min_real_duration(1_000 * lease_ttl_seconds(id) as u64));
    }

    fn check_lease_lifetime(&self, id: i64) -> Result<(), InvariantViolation> {
        let life = &self.lease_lifetimes[&id];
        let has_lasted = life.expired_at.is_none_or(|at| at >= life.promised_until);
        ensure(has_lasted, LEASE_LASTS, || format!("lease {id}: {life:?}"))
    }

    // ---- Calls --------------------------------------------------------------------------------------

    /// Returns the number of the call. It must see all that any replica has applied, which a watch may have shown.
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

    /// Ends a call whose outcome is known.
    pub(super) fn end_call(
        &mut self,
        number: u64,
        result: skerry_etcd::Result<Response>,
    ) -> Result<(), InvariantViolation> {
        let call = self.open_calls.remove(&number).expect("a call ends once");
        let mut response = match result {
            Ok(response) => response,
            Err(error) => {
                self.trace_events.extend((error == Error::NO_SPACE).then_some("etcd: no space"));
                return ensure(self.may_fail(&call, &error), MATCHES_ETCD, || {
                    format!("{call:?}: {error}")
                });
            }
        };
        let revision = response.header_mut().unwrap_or_default().revision;
        *response.header_mut() = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        let oldest = self.states_during(&call)[0].state.revision;
        let newest = self.last_applied().state.revision;
        let describe = || format!("at revisions {oldest} to {newest}, {call:?} gives {response:?}");
        ensure((oldest..=newest).contains(&revision), REAL_TIME, describe)?;

        let Some(unchanged) = self.evaluate(revision, &call.request) else {
            ensure(
                self.is_valid_lease_response(&call, &response, revision),
                MATCHES_ETCD,
                describe,
            )?;
            if let Response::LeaseKeepAlive(renewed) = response
                && renewed.ttl > 0
            {
                self.extend_lease(renewed.id, call.sent_at);
                return self.check_lease_lifetime(renewed.id);
            }
            return Ok(());
        };
        let fits = |outcome: &Outcome| {
            let is_met =
                |need| self.states_during(&call).iter().any(|stage| stage.refusal(need).is_none());
            outcome.response == response && outcome.preconditions.iter().all(is_met)
        };
        // A revoke always fits here, because its response does not tell whether it has deleted a key.
        if fits(&unchanged) {
            return Ok(());
        }
        let changed = self.evaluate(revision - 1, &call.request).expect("as above");
        let changes = &self.revisions[revision as usize].changes;
        ensure(fits(&changed) && changed.changes == *changes, MATCHES_ETCD, || {
            format!("{}\nafter {changes:?},\nnot {changed:?}\nnor {unchanged:?}", describe())
        })?;
        ensure(revision > oldest, REAL_TIME, describe)?;
        ensure(self.claimed_revisions.insert(revision), ONE_REVISION, describe)
    }

    fn states_during(&self, call: &Call) -> &[AppliedState] {
        &self.applied_states[call.first_visible_state..]
    }

    fn may_fail(&self, call: &Call, error: &Error) -> bool {
        let stages = self.states_during(call);
        let revisions = stages[0].state.revision..=self.last_applied().state.revision;
        let mut outcomes = revisions.rev().filter_map(|it| self.evaluate(it, &call.request));
        if *error == Error::NO_SPACE {
            let adds = matches!(call.request, Request::LeaseGrant(_))
                || outcomes.any(|it| it.changes.iter().any(|kv| kv.version > 0));
            let has_alarm = stages.iter().any(|it| it.state.has_alarm(AlarmType::Nospace));
            return adds && (has_alarm || self.disk_full_at >= call.sent_at);
        }
        let is_reason =
            |need| stages.iter().any(|stage| stage.refusal(&need).as_ref() == Some(error));
        outcomes.flat_map(|outcome| outcome.preconditions).any(is_reason)
    }

    fn is_valid_lease_response(&self, call: &Call, response: &Response, revision: i64) -> bool {
        let stages = self.states_during(call);
        let was = |id, is_alive| stages.iter().any(|it| it.leases.contains(&id) == is_alive);
        let has_ttl = |id, ttl| was(id, ttl > 0) && [0, lease_ttl_seconds(id)].contains(&ttl);
        match (&call.request, response) {
            (Request::LeaseGrant(asked), Response::LeaseGrant(it)) => {
                (it.id, it.ttl) == (asked.id, asked.ttl) && was(it.id, true)
            }
            (Request::LeaseKeepAlive(asked), Response::LeaseKeepAlive(it)) => {
                it.id == asked.id && has_ttl(it.id, it.ttl)
            }
            (Request::LeaseTimeToLive(asked), Response::LeaseTimeToLive(it)) => {
                has_ttl(asked.id, it.granted_ttl)
                    && (it.ttl == -1) == (it.granted_ttl == 0)
                    && it.keys == self.revisions[revision as usize].keys_with_lease(asked.id)
            }
            (Request::LeaseLeases(_), Response::LeaseLeases(it)) => {
                let listed: BTreeSet<_> = it.leases.iter().map(|lease| lease.id).collect();
                listed.union(&stages[0].leases).all(|id| was(*id, listed.contains(id)))
            }
            _ => false,
        }
    }

    /// Step 3.
    pub(super) fn check_unclaimed(&mut self) -> Result<(), InvariantViolation> {
        let mut candidates = BTreeMap::new();
        let mut owners = BTreeMap::new();
        for revision in (2..=self.last_applied().state.revision)
            .filter(|it| !self.claimed_revisions.contains(it))
        {
            let changes = &self.revisions[revision as usize].changes;
            let causes = |request: &Request| {
                self.evaluate(revision - 1, request).is_some_and(|it| it.changes == *changes)
            };
            let stage = self.applied_states.partition_point(|it| it.state.revision < revision);
            let mut ended = self.applied_states[stage - 1]
                .leases
                .difference(&self.applied_states[stage].leases);
            if ended.any(|id| causes(&Request::LeaseRevoke(LeaseRevokeRequest { id: *id }))) {
                self.trace_events.push("etcd: keys ended with their lease");
                continue;
            }
            let calls = self
                .open_calls
                .iter()
                .filter(|(_, it)| it.first_visible_state < stage && causes(&it.request));
            candidates
                .insert(revision, calls.map(|(number, _)| *number).into_iter().collect::<Vec<_>>());
            let has_call = assign_call(revision, &candidates, &mut owners, &mut BTreeSet::new());
            ensure(has_call, ONE_REVISION, || format!("no request is left for {changes:?}"))?;
            self.trace_events.push("etcd: write of unknown outcome was done");
        }
        Ok(())
    }
}

impl AppliedState {
    fn refusal(&self, need: &Precondition) -> Option<Error> {
        match need {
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

/// Finds a call for `revision`, if need be by giving another revision a different one: two deletes may have the same
/// effect. `owners` has the revision of each call that is taken.
fn assign_call(
    revision: i64,
    candidates: &BTreeMap<i64, Vec<u64>>,
    owners: &mut BTreeMap<u64, i64>,
    tried: &mut BTreeSet<u64>,
) -> bool {
    let free = candidates[&revision].iter().find(|call| {
        let owner = owners.get(call).copied();
        tried.insert(**call)
            && owner.is_none_or(|other| assign_call(other, candidates, owners, tried))
    });
    free.map(|call| owners.insert(*call, revision)).is_some()
}
