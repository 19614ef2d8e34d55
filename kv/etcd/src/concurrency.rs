//! etcd's Lock and Election services, made of requests and watches. The keys are those of clientv3's package
//! `concurrency`, so its locks and elections and these exclude each other.
//!
//! 1. A candidate puts the key `NAME/LEASE`, attached to its lease.
//! 2. The oldest key under `NAME/` is the owner's. Each other candidate waits for the one just before it to go.

use std::sync::Arc;

use bytes::Bytes;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use prost::Message as _;
use skerry_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use skerry_proto::etcdserverpb::event::EventType;
use skerry_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::response_op::Response::ResponseRange;
use skerry_proto::etcdserverpb::watch_request::RequestUnion;
use skerry_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, Event, LeaseGrantRequest, PutRequest, PutResponse, RangeRequest,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use skerry_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use skerry_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use crate::host::MemoryAllowance;
use crate::watch::{StreamMemory, Watches};
use crate::{Error, Etcd, Request, Response, Result, TenantId};

/// gRPC's code for all of etcd's errors here.
const UNKNOWN: i32 = 2;
const SESSION_EXPIRED: Error = Error::new(UNKNOWN, "mutex: session is expired");
const NOT_LEADER: Error = Error::new(UNKNOWN, "election: not leader");
const NO_LEADER: Error = Error::new(UNKNOWN, "election: no leader");
const NO_LEADER_KEY: Error = Error::new(UNKNOWN, "\"leader\" field must be provided");
/// Of the lease for a candidate that brings none. Nothing renews it.
const TTL_DEFAULT_S: i64 = 60;
/// Together they outlast several elections.
const PUT_ATTEMPTS_MAX: usize = 3;

/// Executes a request, and returns the response of the same kind.
macro_rules! execute {
    ($this:expr, $kind:ident($request:expr)) => {
        match Box::pin($this.execute(Request::$kind($request))).await? {
            Response::$kind(response) => response,
            _ => return Err(Error::CORRUPT),
        }
    };
}

/// Serves one call.
#[derive(Clone)]
pub struct ConcurrencyService {
    pub etcd: Arc<Etcd>,
    pub watches: Arc<Watches>,
    pub tenant: TenantId,
    /// Returns a new allowance for each of its requests.
    pub new_allowance: Arc<dyn Fn() -> MemoryAllowance + Send + Sync>,
    /// For its watch stream. It has one at a time.
    pub memory: Arc<dyn StreamMemory>,
}

type CampaignSender = oneshot::Sender<Result<CampaignResponse>>;
/// Ends with [`Error::COMPACTED`] if it has fallen that far behind.
type Events = BoxStream<'static, Result<Event>>;

impl ConcurrencyService {
    pub async fn lock(self, LockRequest { name, lease }: LockRequest) -> Result<LockResponse> {
        let won = self.campaign(CampaignRequest { name, lease, value: Bytes::new() }).await;
        let won = won.map_err(|error| if error == NOT_LEADER { SESSION_EXPIRED } else { error })?;
        Ok(LockResponse { header: won.header, key: won.leader.unwrap_or_default().key })
    }

    pub async fn unlock(self, request: UnlockRequest) -> Result<UnlockResponse> {
        Ok(UnlockResponse {
            header: execute!(self, DeleteRange(delete_request(request.key))).header,
        })
    }

    /// Fails as soon as the candidate's key is gone. Dropping the future removes the key.
    pub async fn campaign(self, request: CampaignRequest) -> Result<CampaignResponse> {
        let (mut caller, outcome) = oneshot::channel();
        // In a task, so that the removal cannot overtake a put that is in flight.
        self.etcd.host.runtime.clone().spawn(Box::pin(async move {
            let mut to_remove = None;
            let outcome = self.run_campaign(request, &mut caller, &mut to_remove).await;
            let has_won = outcome.is_ok();
            let is_owner = caller.send(outcome).is_ok() && has_won;
            if let Some((key, revision)) = to_remove.filter(|_| !is_owner) {
                let unchanged = (CompareTarget::Mod, TargetUnion::ModRevision(revision));
                let removal = Op::RequestDeleteRange(delete_request(key.clone()));
                // If this fails, the key ends with its lease.
                let _removed = self.execute_if(&key, unchanged, removal).await;
            }
        }));
        match outcome.await.unwrap_or(Err(Error::TIMEOUT)) {
            Err(error) if error == Error::LEASE_NOT_FOUND => Err(Error { code: UNKNOWN, ..error }),
            outcome => outcome,
        }
    }

    /// Sets `to_remove` to the key and its revision, unless an earlier call may have won with that key.
    async fn run_campaign(
        &self,
        CampaignRequest { name, mut lease, value }: CampaignRequest,
        caller: &mut CampaignSender,
        to_remove: &mut Option<(Bytes, i64)>,
    ) -> Result<CampaignResponse> {
        if lease == 0 {
            lease = execute!(self, LeaseGrant(LeaseGrantRequest { ttl: TTL_DEFAULT_S, id: 0 })).id;
        }
        let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let key = Bytes::from([&name, suffix.as_bytes()].concat());
        // A repeated call keeps its place. It writes too, so that the call it replaces can no longer remove the key.
        let put =
            PutRequest { key: key.clone(), value, lease, prev_kv: true, ..Default::default() };
        let put = self.put_candidate_key(put, caller).await?;
        let written = revision_of(put.header);
        let rev = put.prev_kv.map_or(written, |kv| kv.create_revision);
        *to_remove = (rev == written).then(|| (key.clone(), written));
        loop {
            let older = RangeRequest {
                max_create_revision: rev - 1,
                keys_only: true,
                ..first_candidate_request(&name, SortOrder::Descend)
            };
            let mut read =
                self.execute_if(&key, create_revision_equals(rev), Op::RequestRange(older)).await?;
            let Some(ResponseRange(mut older)) = read.responses.pop().and_then(|op| op.response)
            else {
                return Err(NOT_LEADER);
            };
            let Some(older) = older.kvs.pop() else {
                let leader = Some(LeaderKey { name, key, rev, lease });
                return Ok(CampaignResponse { header: read.header, leader });
            };
            *to_remove = Some((key.clone(), written));
            let keys = [older.key, key.clone()].map(|key| (key, Bytes::new()));
            let mut events = self.watch_events(keys.into(), revision_of(read.header));
            match select(events.try_next(), caller.cancellation()).await {
                Either::Left((Err(error), _)) if error != Error::COMPACTED => return Err(error),
                Either::Left(_) => {}
                Either::Right(_) => return Err(NOT_LEADER),
            }
        }
    }

    /// Repeats a put whose outcome is unknown, because its key would block all later candidates. Removing the key
    /// instead is not safe: another call with the same lease may have won with it.
    async fn put_candidate_key(
        &self,
        put: PutRequest,
        caller: &CampaignSender,
    ) -> Result<PutResponse> {
        for _ in 0..PUT_ATTEMPTS_MAX {
            match async { Ok(execute!(self, Put(put.clone()))) }.await {
                Err(error) if error == Error::TIMEOUT && !caller.is_canceled() => {}
                result => return result,
            }
        }
        Err(Error::TIMEOUT)
    }

    pub async fn proclaim(self, request: ProclaimRequest) -> Result<ProclaimResponse> {
        let LeaderKey { key, rev, lease, .. } = request.leader.ok_or(NO_LEADER_KEY)?;
        let value = request.value;
        let ignore_lease = lease == 0;
        let put = PutRequest { key: key.clone(), value, lease, ignore_lease, ..Default::default() };
        let done = self.execute_if(&key, create_revision_equals(rev), Op::RequestPut(put)).await?;
        done.succeeded.then_some(ProclaimResponse { header: done.header }).ok_or(NOT_LEADER)
    }

    pub async fn resign(self, request: ResignRequest) -> Result<ResignResponse> {
        let LeaderKey { key, rev, .. } = request.leader.ok_or(NO_LEADER_KEY)?;
        let removal = Op::RequestDeleteRange(delete_request(key.clone()));
        Ok(ResignResponse {
            header: self.execute_if(&key, create_revision_equals(rev), removal).await?.header,
        })
    }

    pub async fn leader(self, request: LeaderRequest) -> Result<LeaderResponse> {
        Some(self.leader_at(&request.name, 0).await?).filter(|it| it.kv.is_some()).ok_or(NO_LEADER)
    }

    /// Returns the present leader, and then each new leader and each proclamation.
    pub fn observe(self, request: LeaderRequest) -> BoxStream<'static, Result<LeaderResponse>> {
        // Starts like an observer that has fallen behind.
        let events = stream::iter([Err(Error::COMPACTED)]).boxed();
        let observer = LeaderObserver { service: self, name: request.name, events, last: None };
        Box::pin(stream::try_unfold(observer, |mut observer| async {
            Ok(Some((observer.next().await?, observer)))
        }))
    }

    async fn leader_at(&self, name: &Bytes, revision: i64) -> Result<LeaderResponse> {
        let oldest = RangeRequest { revision, ..first_candidate_request(name, SortOrder::Ascend) };
        let mut range = execute!(self, Range(oldest));
        Ok(LeaderResponse { header: range.header, kv: range.kvs.pop() })
    }

    async fn execute(&self, request: Request) -> Result<Response> {
        self.etcd.execute(self.tenant, request, (self.new_allowance)()).await
    }

    async fn execute_if(
        &self,
        key: &Bytes,
        (target, equals): (CompareTarget, TargetUnion),
        request: Op,
    ) -> Result<TxnResponse> {
        let key = key.clone();
        let target = target.into();
        let target_union = Some(equals);
        let compare = vec![Compare { key, target, target_union, ..Compare::default() }];
        let success = vec![RequestOp { request: Some(request) }];
        Ok(execute!(self, Txn(TxnRequest { compare, success, failure: Vec::new() })))
    }

    fn watch_events(&self, ranges: Vec<(Bytes, Bytes)>, after: i64) -> Events {
        let requests = stream::iter(ranges).map(move |(key, range_end)| {
            let start_revision = after + 1;
            let fragment = true;
            let create = WatchCreateRequest {
                key,
                range_end,
                start_revision,
                fragment,
                ..Default::default()
            };
            Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
        });
        let responses = self.watches.open(self.tenant, self.memory.clone(), requests.boxed());
        let events = responses.map(|response| match response? {
            WatchResponse { compact_revision: 1.., .. } => Err(Error::COMPACTED),
            WatchResponse { canceled: true, cancel_reason, .. } => {
                Err(Error { message: cancel_reason.into(), ..Error::TOO_MANY_REQUESTS })
            }
            WatchResponse { events, .. } => {
                Ok(stream::iter(events).map(|it| Event::decode(it).map_err(|_| Error::CORRUPT)))
            }
        });
        events.try_flatten().boxed()
    }
}

struct LeaderObserver {
    service: ConcurrencyService,
    name: Bytes,
    /// Of all candidates.
    events: Events,
    /// The leader's key, and the revision of its value.
    last: Option<(Bytes, i64)>,
}

impl LeaderObserver {
    async fn next(&mut self) -> Result<LeaderResponse> {
        loop {
            let leader = match self.after_next_event().await {
                Err(error) if error == Error::COMPACTED => {
                    let leader = self.service.leader_at(&self.name, 0).await?;
                    self.events = self.service.watch_events(
                        vec![candidate_range(&self.name)],
                        revision_of(leader.header),
                    );
                    leader
                }
                leader => leader?,
            };
            let now = leader.kv.as_ref().map(|kv| (kv.key.to_vec().into(), kv.mod_revision));
            if std::mem::replace(&mut self.last, now) != self.last && self.last.is_some() {
                return Ok(leader);
            }
        }
    }

    /// Waits for an event that concerns the leader. Returns the leader at that revision, so none is skipped.
    async fn after_next_event(&mut self) -> Result<LeaderResponse> {
        loop {
            let event = self.events.try_next().await?.ok_or(Error::COMPACTED)?;
            let is_put = event.r#type() == EventType::Put;
            let kv = event.kv.unwrap_or_default();
            if self.last.as_ref().map_or(is_put, |(key, _)| *key == kv.key) {
                return self.service.leader_at(&self.name, kv.mod_revision).await;
            }
        }
    }
}

fn candidate_range(name: &[u8]) -> (Bytes, Bytes) {
    ([name, b"/"].concat().into(), [name, b"0"].concat().into())
}

fn first_candidate_request(name: &[u8], order: SortOrder) -> RangeRequest {
    let (key, range_end) = candidate_range(name);
    let sort_order = order.into();
    let sort_target = SortTarget::Create.into();
    RangeRequest { key, range_end, limit: 1, sort_order, sort_target, ..RangeRequest::default() }
}

fn create_revision_equals(revision: i64) -> (CompareTarget, TargetUnion) {
    (CompareTarget::Create, TargetUnion::CreateRevision(revision))
}

fn delete_request(key: Bytes) -> DeleteRangeRequest {
    DeleteRangeRequest { key, ..DeleteRangeRequest::default() }
}

fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.unwrap_or_default().revision
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use skerry_proto::etcdserverpb::LeaseRevokeRequest;

    use super::*;
    use crate::tests::fixture::{Fixture, TENANT, put, unlimited};
    use crate::watch::UnlimitedMemory;

    /// Has the leases 10 to 13.
    fn start() -> (Fixture, ConcurrencyService) {
        let (fixture, watches) = Fixture::watched();
        fixture
            .execute_all((10..14).map(|id| Request::LeaseGrant(LeaseGrantRequest { id, ttl: 50 })));
        let etcd = fixture.etcd.clone();
        let new_allowance = Arc::new(unlimited);
        (
            fixture,
            ConcurrencyService {
                etcd,
                watches,
                tenant: TENANT,
                new_allowance,
                memory: Arc::new(UnlimitedMemory),
            },
        )
    }

    #[test]
    fn a_lock_passes_in_order_over_waiters_that_gave_up_or_lost_their_lease() {
        let (fixture, call) = start();
        let lock = |lease| call.clone().lock(LockRequest { name: "l".into(), lease }).boxed();
        let waiting = |lease| {
            let mut lock = lock(lease);
            assert_eq!(fixture.at_once(&mut lock), None);
            lock
        };
        let unlock = |key| fixture.run(call.clone().unlock(UnlockRequest { key })).unwrap();
        let held = fixture.run(lock(10)).unwrap().key;
        // The owner asks again and gives up, which must not release the lock.
        assert_eq!(lock(10).now_or_never(), None);
        let [gives_up, expires, replaced, mut last, mut repeated] =
            [11, 12, 13, 0, 13].map(waiting);
        drop((gives_up, replaced));
        fixture.execute(Request::LeaseRevoke(LeaseRevokeRequest { id: 12 })).unwrap();
        assert_eq!(
            (fixture.at_once(expires), fixture.at_once(&mut repeated)),
            (Some(Err(SESSION_EXPIRED)), None)
        );
        unlock(held);
        let held = fixture.at_once(repeated).unwrap().unwrap().key;
        assert!(held == "l/d" && fixture.at_once(&mut last).is_none());
        unlock(held);
        unlock(fixture.at_once(last).unwrap().unwrap().key);
        // This call wins after its caller has gone.
        assert_eq!(lock(10).now_or_never(), None);
        assert!(fixture.at_once(lock(11)).unwrap().is_ok());
    }

    #[test]
    fn a_put_with_an_unknown_outcome_is_repeated_while_its_caller_waits() {
        for (gives_up, puts) in [(false, PUT_ATTEMPTS_MAX), (true, 1)] {
            let (fixture, call) = start();
            let lock = || call.clone().lock(LockRequest { name: "l".into(), lease: 10 }).boxed();
            fixture.world().is_follower = true;
            fixture.world().forwards = vec![Err(Error::TIMEOUT); puts + 1].into();
            let mut first = lock();
            assert_eq!((&mut first).now_or_never(), None);
            let _first = (!gives_up).then_some(first);
            fixture.wait(std::time::Duration::ZERO);
            assert_eq!(fixture.world().forwards.len(), 1);

            let mut second = lock();
            assert_eq!(fixture.at_once(&mut second), None);
            fixture.world().is_follower = false;
            assert_eq!(fixture.run(second).unwrap().key, "l/a");
        }
    }

    #[test]
    fn an_observer_sees_each_leader_and_proclamation_and_outlives_a_compaction() {
        let (fixture, call) = start();
        let name = || LeaderRequest { name: "e".into() };
        let mut observer = call.clone().observe(name());
        let mut observed = || {
            let next = || Some(fixture.at_once(observer.next())??.unwrap().kv?.value);
            std::iter::from_fn(next).into_iter().collect::<Vec<_>>()
        };
        let campaign = |lease, value| {
            call.clone().campaign(CampaignRequest { name: "e".into(), lease, value }).boxed()
        };
        let proclaim = |leader, value| {
            fixture.run(call.clone().proclaim(ProclaimRequest { leader, value })).err()
        };
        assert_eq!(
            (observed().len(), fixture.run(call.clone().leader(name()))),
            (0, Err(NO_LEADER))
        );
        let first = fixture.run(campaign(11, "a".into())).unwrap().leader;
        let mut second = campaign(10, "c".into());
        assert_eq!(
            (fixture.at_once(&mut second), proclaim(first.clone(), "b".into())),
            (None, None)
        );
        fixture.run(call.clone().resign(ResignRequest { leader: first.clone() })).unwrap();
        let proclaimed =
            [None, first, fixture.run(second).unwrap().leader].map(|it| proclaim(it, "d".into()));
        assert_eq!(proclaimed, [Some(NO_LEADER_KEY), Some(NOT_LEADER), None]);
        assert_eq!(observed(), ["a", "b", "c", "d"]);

        fixture.execute_all(["e", "f"].map(|value| Request::Put(put("e/a", value))));
        fixture.compact(fixture.reader().state.revision, true);
        assert_eq!(observed(), ["f"]);
    }
}
