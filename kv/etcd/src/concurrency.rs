//! etcd's Lock and Election services, built from requests and watches. They use the same keys as the `concurrency`
//! package of etcd's Go client, so a lock taken through either excludes the other.
//!
//! 1. A candidate puts the key `NAME/LEASE`, attached to its lease.
//! 2. The oldest key under `NAME/` is the owner's. Every other candidate waits until the key before its own is deleted.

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
    Compare, DeleteRangeRequest, Event, KeyValue, LeaseGrantRequest, PutRequest, RangeRequest,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use skerry_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use skerry_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use crate::auth::{self, TRUSTED};
use crate::error::UNKNOWN;
use crate::host::MemoryAllowance;
use crate::watch::{StreamMemory, Watches};
use crate::{Credentials, Error, Etcd, Request, Response, Result, TenantId};

// etcd uses the gRPC status code UNKNOWN for all errors of these services.
const SESSION_EXPIRED: Error = Error::new(UNKNOWN, "mutex: session is expired");
const NOT_LEADER: Error = Error::new(UNKNOWN, "election: not leader");
const NO_LEADER: Error = Error::new(UNKNOWN, "election: no leader");
const NO_LEADER_KEY: Error = Error::new(UNKNOWN, "\"leader\" field must be provided");
/// The TTL of the lease that is granted to a candidate without one. Nothing renews that lease.
const TTL_DEFAULT_S: i64 = 60;
/// The number of attempts to put a candidate's key. Their timeouts together outlast several raft elections.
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

/// Serves one call of the Lock or the Election service.
#[derive(Clone)]
pub struct ConcurrencyService {
    pub etcd: Arc<Etcd>,
    pub watches: Arc<Watches>,
    pub tenant: TenantId,
    pub credentials: Credentials,
    /// Returns a new memory allowance for each request that the call makes.
    pub new_allowance: Arc<dyn Fn() -> MemoryAllowance + Send + Sync>,
    /// The memory budget of the call's watch stream. A call has one stream at a time.
    pub memory: Arc<dyn StreamMemory>,
}

/// The outcome of a successful campaign.
struct Victory {
    leader: LeaderKey,
    /// The header from the start of the wait, which etcd returns for a campaign.
    queued_header: Option<ResponseHeader>,
    /// The header from the end of the wait, which etcd returns for a lock.
    won_header: Option<ResponseHeader>,
}

type CampaignSender = oneshot::Sender<Result<Victory>>;
/// A stream of watch events. It ends with [`Error::COMPACTED`] if it falls behind a compaction.
type Events = BoxStream<'static, Result<Event>>;

impl ConcurrencyService {
    /// Waits until the caller holds the lock. A lock is an election without a value.
    pub async fn lock(self, LockRequest { name, lease }: LockRequest) -> Result<LockResponse> {
        match self.acquire(CampaignRequest { name, lease, value: Bytes::new() }).await {
            Ok(victory) => Ok(LockResponse { header: victory.won_header, key: victory.leader.key }),
            Err(error) if error == NOT_LEADER => Err(SESSION_EXPIRED),
            Err(error) => Err(error),
        }
    }

    /// Releases a lock by deleting its owner's key.
    pub async fn unlock(self, request: UnlockRequest) -> Result<UnlockResponse> {
        let response = execute!(self, DeleteRange(delete_request(request.key)));
        Ok(UnlockResponse { header: response.header })
    }

    /// Waits until the candidate is the leader. Fails as soon as its key is gone. A call that is dropped while it
    /// waits removes the key.
    pub async fn campaign(self, request: CampaignRequest) -> Result<CampaignResponse> {
        let victory = self.acquire(request).await?;
        Ok(CampaignResponse { header: victory.queued_header, leader: Some(victory.leader) })
    }

    /// Runs a campaign, and removes the key of a waiting candidate unless the caller learns that it has won.
    async fn acquire(self, request: CampaignRequest) -> Result<Victory> {
        let (mut caller, outcome) = oneshot::channel();

        // The campaign runs in its own task, so that the removal of the key cannot overtake a put that is in flight.
        self.etcd.host.runtime.clone().spawn(Box::pin(async move {
            let mut to_remove = None;
            let outcome = self.run_campaign(request, &mut caller, &mut to_remove).await;
            let has_won = outcome.is_ok();
            let is_owner = caller.send(outcome).is_ok() && has_won;

            if !is_owner && let Some((key, revision)) = to_remove {
                let unchanged = (CompareTarget::Mod, TargetUnion::ModRevision(revision));
                let removal = Op::RequestDeleteRange(delete_request(key.clone()));

                // The caller may have lost its permission, and its key would block all later candidates. If this fails,
                // the key is deleted when its lease expires.
                let store = ConcurrencyService { credentials: TRUSTED.clone(), ..self };
                let _ = store.execute_if(&key, unchanged, removal).await;
            }
        }));

        match outcome.await.unwrap_or(Err(Error::TIMEOUT)) {
            Err(error) if error == Error::LEASE_NOT_FOUND => Err(Error { code: UNKNOWN, ..error }),
            outcome => outcome,
        }
    }

    /// Puts the candidate's key, and waits until it is the oldest.
    ///
    /// Sets `to_remove` to the key and its revision, for cleanup after a failure, once the key is known to have a
    /// predecessor. Until then, another call with the same lease may have won with it.
    async fn run_campaign(
        &self,
        CampaignRequest { name, mut lease, value }: CampaignRequest,
        caller: &mut CampaignSender,
        to_remove: &mut Option<(Bytes, i64)>,
    ) -> Result<Victory> {
        if lease == 0 {
            lease = execute!(self, LeaseGrant(LeaseGrantRequest { ttl: TTL_DEFAULT_S, id: 0 })).id;
        }

        let suffix = format!("/{}{:x}", if lease < 0 { "-" } else { "" }, lease.unsigned_abs());
        let key = Bytes::from([&name, suffix.as_bytes()].concat());

        // As in etcd, one transaction creates the key unless it exists, and finds the owner.
        let put = PutRequest { key: key.clone(), value, lease, ..Default::default() };
        let mut queued = self.create_candidate_key(&name, &put, caller).await?;
        let owner = last_pair_read(&mut queued).filter(|owner| owner.key == key);
        if let Some(owner) = owner
            && (queued.succeeded
                || owner.value == put.value && self.has_never_waited(&name, &owner).await)
        {
            let leader = LeaderKey { name, key, rev: owner.create_revision, lease };
            return Ok(Victory { leader, queued_header: queued.header, won_header: queued.header });
        }

        let mut queued_header = queued.header;
        let mut create_revision = revision_of(queued_header);
        if queued.succeeded {
            *to_remove = Some((key.clone(), create_revision));
        } else {
            // A repeated call keeps its position in the queue. It writes the key, so that a call that has waited with
            // it can no longer remove it, and so pass on a lock that this call has won.
            let rewritten = execute!(self, Put(PutRequest { prev_kv: true, ..put }));
            queued_header = rewritten.header;
            create_revision =
                rewritten.prev_kv.map_or(revision_of(queued_header), |kv| kv.create_revision);
        }

        loop {
            // One transaction checks that the candidate's key still exists, and finds its predecessor.
            let request = RangeRequest {
                max_create_revision: create_revision - 1,
                keys_only: true,
                ..first_candidate_request(&name, SortOrder::Descend)
            };
            let mut response = self
                .execute_if(
                    &key,
                    create_revision_equals(create_revision),
                    Op::RequestRange(request),
                )
                .await?;
            if !response.succeeded {
                return Err(NOT_LEADER);
            }
            let Some(predecessor) = last_pair_read(&mut response) else {
                let leader = LeaderKey { name, key, rev: create_revision, lease };
                return Ok(Victory { leader, queued_header, won_header: response.header });
            };

            // The key has a predecessor, so no earlier call has won with it. Check again when either key changes.
            *to_remove = Some((key.clone(), revision_of(queued_header)));
            let keys = [predecessor.key, key.clone()].map(|key| (key, Bytes::new()));
            let write_key = Request::Put(PutRequest { key: key.clone(), ..Default::default() });
            let mut events =
                self.watch_events(keys.into(), revision_of(response.header), write_key);
            match select(events.try_next(), caller.cancellation()).await {
                Either::Left((Err(error), _)) if error != Error::COMPACTED => return Err(error),
                Either::Left(_) => {}
                Either::Right(_) => return Err(NOT_LEADER),
            }
        }
    }

    /// Executes `put` unless its key exists, and then reads the oldest candidate.
    ///
    /// An attempt with an unknown outcome is repeated, because its key would block all later candidates. Removing the
    /// key instead is not safe: another call with the same lease may have won with it.
    async fn create_candidate_key(
        &self,
        name: &[u8],
        put: &PutRequest,
        caller: &CampaignSender,
    ) -> Result<TxnResponse> {
        let oldest = Op::RequestRange(first_candidate_request(name, SortOrder::Ascend));
        let oldest = RequestOp { request: Some(oldest) };
        let txn = TxnRequest {
            compare: vec![comparison(&put.key, create_revision_equals(0))],
            success: vec![RequestOp { request: Some(Op::RequestPut(put.clone())) }, oldest.clone()],
            failure: vec![oldest],
        };

        for _ in 0..PUT_ATTEMPTS_MAX {
            match async { Ok(execute!(self, Txn(txn.clone()))) }.await {
                Err(error) if error == Error::TIMEOUT && !caller.is_canceled() => {}
                result => return result,
            }
        }
        Err(Error::TIMEOUT)
    }

    /// Whether `owner` is known to have been the oldest candidate from its creation on. No call removes such a key.
    async fn has_never_waited(&self, name: &Bytes, owner: &KeyValue) -> bool {
        let first = self.leader_at(name, owner.create_revision).await;
        first.is_ok_and(|first| first.kv.is_some_and(|kv| kv.key == owner.key))
    }

    /// Changes the leader's value, if the caller is still the leader.
    pub async fn proclaim(self, request: ProclaimRequest) -> Result<ProclaimResponse> {
        let LeaderKey { key, rev, lease, .. } = request.leader.ok_or(NO_LEADER_KEY)?;
        let put = PutRequest {
            key: key.clone(),
            value: request.value,
            lease,
            ignore_lease: lease == 0,
            ..Default::default()
        };

        let response =
            self.execute_if(&key, create_revision_equals(rev), Op::RequestPut(put)).await?;
        if !response.succeeded {
            return Err(NOT_LEADER);
        }
        Ok(ProclaimResponse { header: response.header })
    }

    /// Gives up leadership. Has no effect if the caller has already lost it.
    pub async fn resign(self, request: ResignRequest) -> Result<ResignResponse> {
        let LeaderKey { key, rev, .. } = request.leader.ok_or(NO_LEADER_KEY)?;
        let removal = Op::RequestDeleteRange(delete_request(key.clone()));
        let response = self.execute_if(&key, create_revision_equals(rev), removal).await?;
        Ok(ResignResponse { header: response.header })
    }

    /// Returns the current leader of an election.
    pub async fn leader(self, request: LeaderRequest) -> Result<LeaderResponse> {
        let response = self.leader_at(&request.name, 0).await?;
        if response.kv.is_some() { Ok(response) } else { Err(NO_LEADER) }
    }

    /// Returns the present leader, and then each new leader and each proclamation.
    pub fn observe(self, request: LeaderRequest) -> BoxStream<'static, Result<LeaderResponse>> {
        // Start like an observer that has fallen behind, which reads the current leader and opens a new watch.
        let events = stream::iter([Err(Error::COMPACTED)]).boxed();
        let observer = LeaderObserver { service: self, name: request.name, events, last: None };
        Box::pin(stream::try_unfold(observer, |mut observer| async {
            Ok(Some((observer.next().await?, observer)))
        }))
    }

    /// Returns the oldest candidate at `revision`, or at the current revision for 0.
    async fn leader_at(&self, name: &Bytes, revision: i64) -> Result<LeaderResponse> {
        let oldest = RangeRequest { revision, ..first_candidate_request(name, SortOrder::Ascend) };
        let mut range = execute!(self, Range(oldest));
        Ok(LeaderResponse { header: range.header, kv: range.kvs.pop() })
    }

    async fn execute(&self, request: Request) -> Result<Response> {
        let allowance = (self.new_allowance)();
        self.etcd
            .execute(self.tenant, &self.credentials, request, allowance)
            .await
            .map_err(with_etcd_code)
    }

    /// Executes `request` in a transaction, provided that `key` meets `condition`.
    async fn execute_if(
        &self,
        key: &Bytes,
        condition: (CompareTarget, TargetUnion),
        request: Op,
    ) -> Result<TxnResponse> {
        let compare = vec![comparison(key, condition)];
        let success = vec![RequestOp { request: Some(request) }];
        Ok(execute!(self, Txn(TxnRequest { compare, success, failure: Vec::new() })))
    }

    /// Returns the events after the revision `after` in `ranges`, each of which is etcd's `key` and `range_end`. They
    /// end with an error once the caller may not read them, or may not make the `required` request.
    fn watch_events(&self, ranges: Vec<(Bytes, Bytes)>, after: i64, required: Request) -> Events {
        let requests = stream::iter(ranges).map(move |(key, range_end)| {
            let create = WatchCreateRequest {
                key,
                range_end,
                start_revision: after + 1,
                fragment: true,
                ..Default::default()
            };
            Ok(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
        });

        let responses = self.watches.open_requiring(
            self.tenant,
            &self.credentials,
            required,
            self.memory.clone(),
            requests.boxed(),
        );
        let events = responses.map(|response| match response.map_err(with_etcd_code)? {
            WatchResponse { compact_revision: 1.., .. } => Err(Error::COMPACTED),
            WatchResponse { canceled: true, cancel_reason, .. } => {
                Err(Error { message: cancel_reason.into(), ..Error::TOO_MANY_REQUESTS })
            }
            WatchResponse { events, .. } => Ok(stream::iter(events)
                .map(|encoded| Event::decode(encoded).map_err(|_| Error::CORRUPT))),
        });
        events.try_flatten().boxed()
    }
}

/// The state of an Observe call.
struct LeaderObserver {
    service: ConcurrencyService,
    name: Bytes,
    /// The events of all candidates' keys.
    events: Events,
    /// The leader's key, and the revision of its value.
    last: Option<(Bytes, i64)>,
}

impl LeaderObserver {
    /// Waits until there is a new leader, or the leader has a new value.
    async fn next(&mut self) -> Result<LeaderResponse> {
        loop {
            let leader = match self.after_next_event().await {
                Err(error) if error == Error::COMPACTED => {
                    let leader = self.service.leader_at(&self.name, 0).await?;
                    self.events = self.service.watch_events(
                        vec![candidate_range(&self.name)],
                        revision_of(leader.header),
                        auth::check_user(),
                    );
                    leader
                }
                leader => leader?,
            };

            let current =
                leader.kv.as_ref().map(|kv| (Bytes::from(kv.key.to_vec()), kv.mod_revision));
            let is_new = current.is_some() && current != self.last;
            self.last = current;
            if is_new {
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
            let concerns_leader = match &self.last {
                Some((leader_key, _)) => *leader_key == kv.key,
                None => is_put,
            };
            if concerns_leader {
                return self.service.leader_at(&self.name, kv.mod_revision).await;
            }
        }
    }
}

/// Gives a refusal the code that it has in etcd's Lock and Election services.
fn with_etcd_code(error: Error) -> Error {
    if error.is_access_denied() || error == Error::EMPTY_KEY {
        Error { code: UNKNOWN, ..error }
    } else {
        error
    }
}

/// Returns the range of the keys under `NAME/`. The character `0` follows `/` in ASCII.
fn candidate_range(name: &[u8]) -> (Bytes, Bytes) {
    ([name, b"/"].concat().into(), [name, b"0"].concat().into())
}

/// Returns a request for the oldest candidate, or with a descending `order` for the newest.
fn first_candidate_request(name: &[u8], order: SortOrder) -> RangeRequest {
    let (key, range_end) = candidate_range(name);
    RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: order.into(),
        sort_target: SortTarget::Create.into(),
        ..RangeRequest::default()
    }
}

/// Returns the comparison that the field `target` of `key` equals `operand`.
fn comparison(key: &Bytes, (target, operand): (CompareTarget, TargetUnion)) -> Compare {
    Compare {
        key: key.clone(),
        target: target.into(),
        target_union: Some(operand),
        ..Compare::default()
    }
}

/// Takes the pair that the last operation of a transaction has read.
fn last_pair_read(response: &mut TxnResponse) -> Option<KeyValue> {
    let ResponseRange(mut range) = response.responses.pop()?.response? else { return None };
    range.kvs.pop()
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
    use crate::tests::fixture::{Fixture, TENANT, UnlimitedMemory, put, unlimited};

    /// Starts a tenant that has the leases 10 to 13.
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
                credentials: Credentials::default(),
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
        let held = fixture.at_once(last).unwrap().unwrap().key;

        // This call gives up as its turn comes.
        drop(waiting(10));
        unlock(held);
        assert!(fixture.at_once(lock(11)).unwrap().is_ok());
    }

    #[test]
    fn an_owner_that_asks_again_writes_only_a_new_value() {
        let (fixture, call) = start();
        let lock = || fixture.run(call.clone().lock(LockRequest { name: "l".into(), lease: 10 }));
        let campaign = |value: &'static str| {
            let request = CampaignRequest { name: "e".into(), lease: 10, value: value.into() };
            fixture.run(call.clone().campaign(request)).unwrap()
        };

        let first = lock().unwrap();
        assert_eq!(lock().unwrap(), first);
        assert_eq!(fixture.reader().state.revision, revision_of(first.header));

        let first = campaign("a");
        assert_eq!(campaign("a"), first);
        let changed = campaign("b");
        assert_eq!(changed.leader, first.leader);
        assert_eq!(revision_of(changed.header), revision_of(first.header) + 1);
    }

    #[test]
    fn the_late_cleanup_of_a_waiting_call_cannot_release_the_lock_of_a_repeated_one() {
        let (fixture, call) = start();
        let request = |lease| CampaignRequest { name: "l".into(), lease, value: Bytes::new() };
        fixture.run(call.clone().campaign(request(10))).unwrap();

        // This call waits and wins, but its caller never learns that.
        let (mut caller, _outcome) = oneshot::channel();
        let mut to_remove = None;
        let mut earlier = call.run_campaign(request(11), &mut caller, &mut to_remove).boxed();
        assert!(fixture.at_once(&mut earlier).is_none());
        fixture.execute(Request::LeaseRevoke(LeaseRevokeRequest { id: 10 })).unwrap();
        assert!(fixture.run(earlier).is_ok());

        fixture.run(call.clone().campaign(request(11))).unwrap();

        let (key, removable_revision) = to_remove.unwrap();
        let owner = fixture.run(call.leader_at(&"l".into(), 0)).unwrap().kv.unwrap();
        assert_eq!(owner.key, key);
        assert!(owner.mod_revision > removable_revision);
    }

    #[test]
    fn a_campaign_returns_the_revision_before_its_wait_and_a_lock_the_revision_after_it() {
        let (fixture, call) = start();
        let lock = |lease| call.clone().lock(LockRequest { name: "l".into(), lease }).boxed();
        let revoke = |id| fixture.execute(Request::LeaseRevoke(LeaseRevokeRequest { id })).unwrap();
        let first = revision_of(fixture.run(lock(10)).unwrap().header);

        let request = CampaignRequest { name: "l".into(), lease: 11, value: Bytes::new() };
        let mut campaign = call.clone().campaign(request).boxed();
        assert_eq!(fixture.at_once(&mut campaign), None);
        let mut waiter = lock(12);
        assert_eq!(fixture.at_once(&mut waiter), None);

        revoke(10);
        assert_eq!(revision_of(fixture.run(campaign).unwrap().header), first + 1);
        revoke(11);
        assert_eq!(revision_of(fixture.run(waiter).unwrap().header), first + 4);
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
            std::iter::from_fn(next).collect::<Vec<_>>()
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
        let proclaimed = [None, first, fixture.run(second).unwrap().leader]
            .map(|leader| proclaim(leader, "d".into()));
        assert_eq!(proclaimed, [Some(NO_LEADER_KEY), Some(NOT_LEADER), None]);
        assert_eq!(observed(), ["a", "b", "c", "d"]);

        fixture.execute_all(["e", "f"].map(|value| Request::Put(put("e/a", value))));
        fixture.compact(fixture.reader().state.revision, true);
        assert_eq!(observed(), ["f"]);
    }
}
