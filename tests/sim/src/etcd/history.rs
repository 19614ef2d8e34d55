//! What one tenant has committed and what its clients were told, each checked against the other by the `model`.
//!
//! 1. Each batch is read from the first replica that applies it, before any client can have seen it.
//! 2. A response names its revision, so no order has to be searched for. That revision must have been the newest at
//!    some time during the call, and the model must give the same response there, and the same changes.
//! 3. In the end, each revision without a response must be an expiry, or have its own request of unknown outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use skerry_etcd::reader::Reader;
use skerry_etcd::rows::{Position, State};
use skerry_etcd::{Error, Request, Response, TenantId};
use skerry_proto::etcdpb::Tenant;
use skerry_proto::etcdserverpb::{AlarmType, LeaseRevokeRequest, ResponseHeader};

use super::model::{Need, Outcome, Revision, evaluate};
use super::requests::ttl_s;
use super::watchers::Watcher;
use crate::invariants::{
    AS_ETCD, Broken, HISTORY_KEPT, KEYS_END_WITH_LEASE, LEASE_LASTS, ONE_REVISION, QUOTA_HOLDS,
    REAL_TIME, REVISIONS_DENSE, hold,
};
use crate::node::DRIFT_MAX;
use crate::trace::{MILLISECOND, Moment};

#[derive(Default)]
pub(super) struct History {
    pub(super) record: Arc<Tenant>,
    /// Indexed by revision.
    pub(super) revisions: Vec<Revision>,
    stages: Vec<Stage>,
    /// The calls that are running, and the writes of unknown outcome.
    open: BTreeMap<u64, Call>,
    calls: u64,
    /// The revisions that a response has named as its own.
    claimed: BTreeSet<i64>,
    /// Of the last lease with each id.
    lives: BTreeMap<i64, Life>,
    /// By the number of their store, and their id.
    pub(super) watchers: BTreeMap<(usize, i64), Watcher>,
    /// When each store's client last had a put acknowledged.
    pub(super) put_at: BTreeMap<usize, Moment>,
    /// When a store last ran with a full disk.
    pub(super) full_at: Moment,
    /// Events for the trace.
    pub(super) counts: Vec<&'static str>,
}

/// The tenant after a batch.
#[derive(Default)]
pub(super) struct Stage {
    at: Moment,
    applied_index: u64,
    pub(super) state: State,
    pub(super) leases: BTreeSet<i64>,
}

#[derive(Debug)]
struct Call {
    request: Request,
    sent_at: Moment,
    /// The oldest stage that it may see.
    first_stage: usize,
}

#[derive(Debug, Default)]
struct Life {
    promised_until: Moment,
    expired_at: Option<Moment>,
}

/// Returns the least true time in which a store's clock counts `ms`, which it may have rounded.
fn at_least(ms: u64) -> Moment {
    (ms - 1) * MILLISECOND * 1_000 / (1_000 + DRIFT_MAX)
}

impl History {
    pub(super) fn new(record: Arc<Tenant>) -> History {
        let (revisions, stages) = (vec![Revision::default(); 2], vec![Stage::default()]);
        History { record, revisions, stages, ..History::default() }
    }

    pub(super) fn id(&self) -> TenantId {
        TenantId(self.record.id)
    }

    pub(super) fn stage(&self) -> &Stage {
        self.stages.last().expect("there is one from the start")
    }

    pub(super) fn newest(&self) -> &Revision {
        self.revisions.last().expect("there is one from the start")
    }

    /// Whether a new lease with this id could not be confused with an earlier one.
    pub(super) fn is_free(&self, lease: i64) -> bool {
        let names_it = |call: &Call| match &call.request {
            Request::LeaseGrant(it) => it.id == lease,
            Request::LeaseRevoke(it) => it.id == lease,
            Request::LeaseKeepAlive(it) => it.id == lease,
            _ => false,
        };
        !self.stage().leases.contains(&lease) && !self.open.values().any(names_it)
    }

    fn evaluate(&self, revision: i64, request: &Request) -> Option<Outcome> {
        evaluate(&self.revisions[..=revision as usize], request)
    }

    // ---- Batches ------------------------------------------------------------------------------------

    /// Takes in the data of a replica, if no other has got as far.
    pub(super) fn observe(
        &mut self,
        reader: &Reader,
        applied_index: u64,
        at: Moment,
    ) -> Result<(), Broken> {
        // After a crash, an ingested entry may be ahead of the applied index.
        let progress = |state: &State, index| (state.revision, state.compacted, index);
        let (known, state) = (self.stage(), reader.state.clone());
        if progress(&state, applied_index) <= progress(&known.state, known.applied_index) {
            return Ok(());
        }
        let mut changes = Vec::new();
        let read = reader.changes(Position::first_of(known.state.revision + 1), |change| {
            changes.push(change.kv);
            Ok(ControlFlow::Continue(()))
        });
        for changes in changes.chunk_by(|a, b| a.mod_revision == b.mod_revision) {
            let mut next = self.newest().next();
            changes.iter().for_each(|kv| drop(next.change(kv.clone())));
            self.revisions.push(next);
            self.counts.push("etcd: revision");
        }
        let is_dense = self.revisions.len() as i64 == state.revision + 1;
        hold(is_dense, REVISIONS_DENSE, || format!("{state:?} after {changes:?}, {read:?}"))?;
        hold(state.bytes <= self.record.quota_bytes, QUOTA_HOLDS, || format!("{state:?}"))?;
        self.check_compaction(&state, at)?;
        let leases = reader.leases().expect("memory is read").iter().map(|it| it.id).collect();
        self.check_leases(&leases, at)?;
        self.stages.push(Stage { at, applied_index, state, leases });
        Ok(())
    }

    fn check_compaction(&mut self, state: &State, now: Moment) -> Result<(), Broken> {
        let asks = |call: &Call| matches!(call.request, Request::Compact(it) if it.revision == state.compacted);
        if state.compacted == self.stage().state.compacted || self.open.values().any(asks) {
            return Ok(());
        }
        self.counts.push("etcd: compacted automatically");
        let Tenant { retention_ms, retention_revisions, .. } = *self.record;
        // Its age counts from when its batch was computed, and so at most from when the state before first appeared.
        let older = self.stages.iter().rfind(|it| it.state.revision < state.compacted);
        let before = self.stages.iter().find(|it| Some(&it.state) == older.map(|it| &it.state));
        let is_due = (1..=state.revision - state.compacted).contains(&(retention_revisions as i64))
            || retention_ms > 0 && before.is_some_and(|it| it.at + at_least(retention_ms) <= now);
        hold(is_due, HISTORY_KEPT, || format!("{state:?}"))
    }

    fn check_leases(&mut self, leases: &BTreeSet<i64>, now: Moment) -> Result<(), Broken> {
        for id in &self.stage().leases - leases {
            let revoke = Request::LeaseRevoke(LeaseRevokeRequest { id });
            if self.open.values().all(|call| call.request != revoke) {
                self.counts.push("etcd: lease expired");
                self.lives.entry(id).or_default().expired_at = Some(now);
                self.check_life(id)?;
            }
        }
        let orphan =
            self.newest().keys.values().find(|kv| kv.lease != 0 && !leases.contains(&kv.lease));
        hold(orphan.is_none(), KEYS_END_WITH_LEASE, || format!("{orphan:?}"))
    }

    fn promise(&mut self, id: i64, sent_at: Moment) {
        let until = &mut self.lives.entry(id).or_default().promised_until;
        *until = (*until).max(sent_at + at_least(1_000 * ttl_s(id) as u64));
    }

    fn check_life(&self, id: i64) -> Result<(), Broken> {
        let life = &self.lives[&id];
        let has_lasted = life.expired_at.is_none_or(|at| at >= life.promised_until);
        hold(has_lasted, LEASE_LASTS, || format!("lease {id}: {life:?}"))
    }

    // ---- Calls --------------------------------------------------------------------------------------

    /// Returns the number of the call. It must see all that any replica has applied, which a watch may have shown.
    pub(super) fn begin(&mut self, request: Request, sent_at: Moment) -> u64 {
        let mut first_stage = self.stages.len() - 1;
        match &request {
            Request::Range(range) if range.serializable => first_stage = 0,
            Request::LeaseGrant(grant) => {
                self.lives.remove(&grant.id);
                self.promise(grant.id, sent_at);
            }
            _ => {}
        }
        self.calls += 1;
        self.open.insert(self.calls, Call { request, sent_at, first_stage });
        self.calls
    }

    /// Ends a call that has certainly changed nothing, for a reason that the model does not know.
    pub(super) fn cancel(&mut self, number: u64) {
        self.open.remove(&number);
    }

    /// Ends a call whose outcome is known.
    pub(super) fn end(
        &mut self,
        number: u64,
        result: skerry_etcd::Result<Response>,
    ) -> Result<(), Broken> {
        let call = self.open.remove(&number).expect("a call ends once");
        let mut response = match result {
            Ok(response) => response,
            Err(error) => {
                self.counts.extend((error == Error::NO_SPACE).then_some("etcd: no space"));
                return hold(self.may_fail(&call, &error), AS_ETCD, || {
                    format!("{call:?}: {error}")
                });
            }
        };
        let revision = response.header_mut().unwrap_or_default().revision;
        *response.header_mut() = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        let (oldest, newest) = (self.during(&call)[0].state.revision, self.stage().state.revision);
        let describe = || format!("at revisions {oldest} to {newest}, {call:?} gives {response:?}");
        hold((oldest..=newest).contains(&revision), REAL_TIME, describe)?;

        let Some(unchanged) = self.evaluate(revision, &call.request) else {
            hold(self.fits_leases(&call, &response, revision), AS_ETCD, describe)?;
            if let Response::LeaseKeepAlive(renewed) = response
                && renewed.ttl > 0
            {
                self.promise(renewed.id, call.sent_at);
                return self.check_life(renewed.id);
            }
            return Ok(());
        };
        let fits = |outcome: &Outcome| {
            let is_met =
                |need| self.during(&call).iter().any(|stage| stage.refusal(need).is_none());
            outcome.response == response && outcome.needs.iter().all(is_met)
        };
        // A revoke always fits here, because its response does not tell whether it has deleted a key.
        if fits(&unchanged) {
            return Ok(());
        }
        let changed = self.evaluate(revision - 1, &call.request).expect("as above");
        let changes = &self.revisions[revision as usize].changes;
        hold(fits(&changed) && changed.changes == *changes, AS_ETCD, || {
            format!("{}\nafter {changes:?},\nnot {changed:?}\nnor {unchanged:?}", describe())
        })?;
        hold(revision > oldest, REAL_TIME, describe)?;
        hold(self.claimed.insert(revision), ONE_REVISION, describe)
    }

    fn during(&self, call: &Call) -> &[Stage] {
        &self.stages[call.first_stage..]
    }

    fn may_fail(&self, call: &Call, error: &Error) -> bool {
        let stages = self.during(call);
        let revisions = stages[0].state.revision..=self.stage().state.revision;
        let mut outcomes = revisions.rev().filter_map(|it| self.evaluate(it, &call.request));
        if *error == Error::NO_SPACE {
            let adds = matches!(call.request, Request::LeaseGrant(_))
                || outcomes.any(|it| it.changes.iter().any(|kv| kv.version > 0));
            let has_alarm = stages.iter().any(|it| it.state.has_alarm(AlarmType::Nospace));
            return adds && (has_alarm || self.full_at >= call.sent_at);
        }
        let is_reason =
            |need| stages.iter().any(|stage| stage.refusal(&need).as_ref() == Some(error));
        outcomes.flat_map(|outcome| outcome.needs).any(is_reason)
    }

    fn fits_leases(&self, call: &Call, response: &Response, revision: i64) -> bool {
        let stages = self.during(call);
        let was = |id, is_alive| stages.iter().any(|it| it.leases.contains(&id) == is_alive);
        let has_ttl = |id, ttl| was(id, ttl > 0) && [0, ttl_s(id)].contains(&ttl);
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
                    && it.keys == self.revisions[revision as usize].attached(asked.id)
            }
            (Request::LeaseLeases(_), Response::LeaseLeases(it)) => {
                let listed = BTreeSet::from_iter(it.leases.iter().map(|lease| lease.id));
                listed.union(&stages[0].leases).all(|id| was(*id, listed.contains(id)))
            }
            _ => false,
        }
    }

    /// Step 3.
    pub(super) fn check_unclaimed(&mut self) -> Result<(), Broken> {
        let (mut candidates, mut owners) = (BTreeMap::new(), BTreeMap::new());
        for revision in (2..=self.stage().state.revision).filter(|it| !self.claimed.contains(it)) {
            let changes = &self.revisions[revision as usize].changes;
            let causes = |request: &Request| {
                self.evaluate(revision - 1, request).is_some_and(|it| it.changes == *changes)
            };
            let stage = self.stages.partition_point(|it| it.state.revision < revision);
            let mut ended = self.stages[stage - 1].leases.difference(&self.stages[stage].leases);
            if ended.any(|id| causes(&Request::LeaseRevoke(LeaseRevokeRequest { id: *id }))) {
                self.counts.push("etcd: keys ended with their lease");
                continue;
            }
            let calls =
                self.open.iter().filter(|(_, it)| it.first_stage < stage && causes(&it.request));
            candidates.insert(revision, Vec::from_iter(calls.map(|(number, _)| *number)));
            let has_call = assign(revision, &candidates, &mut owners, &mut BTreeSet::new());
            hold(has_call, ONE_REVISION, || format!("no request is left for {changes:?}"))?;
            self.counts.push("etcd: write of unknown outcome was done");
        }
        Ok(())
    }
}

impl Stage {
    fn refusal(&self, need: &Need) -> Option<Error> {
        match need {
            Need::Lease(id) => (!self.leases.contains(id)).then_some(Error::LEASE_NOT_FOUND),
            Need::History(revision) => {
                (*revision < self.state.compacted).then_some(Error::COMPACTED)
            }
            Need::Impossible(error) => Some(error.clone()),
        }
    }
}

/// Finds a call for `revision`, if need be by giving another revision a different one: two deletes may have the same
/// effect. `owners` has the revision of each call that is taken.
fn assign(
    revision: i64,
    candidates: &BTreeMap<i64, Vec<u64>>,
    owners: &mut BTreeMap<u64, i64>,
    tried: &mut BTreeSet<u64>,
) -> bool {
    let free = candidates[&revision].iter().find(|call| {
        let owner = owners.get(call).copied();
        tried.insert(**call) && owner.is_none_or(|other| assign(other, candidates, owners, tried))
    });
    free.map(|call| owners.insert(*call, revision)).is_some()
}
