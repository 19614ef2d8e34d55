//! Garbage collection RPCs: the safe point and barrier calls of `pdpb.PD`, delegated by [`super::pd_service`], and the
//! stores' service (`gcpb.Gc`).
//!
//! A call that names a keyspace applies to that keyspace's safe points and barriers ([`crate::gc`]).

use std::sync::Arc;

use skerry_base::key_scope::KeyScopes;
use skerry_base::time::entropy;
use skerry_net::{Peer, Routine};
use skerry_proto::codec::{decode_bytes, encode_bytes};
use skerry_proto::gcpb::gc_server::Gc;
use skerry_proto::gcpb::{
    CheckTimelineRequest, CheckTimelineResponse, ListRangeDeletionsRequest,
    ListRangeDeletionsResponse, RangeDeletion, RecordRangeDeletionRequest,
    RecordRangeDeletionResponse, ReportRequest, ReportResponse, SetWatchBarrierRequest,
    SetWatchBarrierResponse,
};
use skerry_proto::pdpb::*;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::StoreId;
use tonic::Request;

use super::reply::{Reply, check_cluster_id, reply};
use crate::cluster::Cluster;
use crate::cluster::gc::SafePointAdvance;
use crate::gc::{Barrier, BarrierName, GcReport, GcScope, SafePoints};
use crate::leader_state::LeaderState;
use crate::state::backup::SCHEDULED_BARRIER_PREFIX;

/// The id sent by clients without a keyspace.
const NO_KEYSPACE: u32 = u32::MAX;

/// Converts a keyspace id to a scope. Clients built on the older protobuf definition omit the id when it is 0.
fn scope_from_id(keyspace_id: Option<u32>) -> GcScope {
    match keyspace_id.unwrap_or_default() {
        NO_KEYSPACE => None,
        id => Some(id),
    }
}

fn scope_from_wire(scope: Option<KeyspaceScope>) -> GcScope {
    scope_from_id(scope?.keyspace_id)
}

pub(super) async fn get_safe_point(
    leader_state: &Arc<LeaderState>,
    scope: GcScope,
    request: GetGcSafePointRequest,
) -> Reply<GetGcSafePointResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;
    let safe_point =
        leader_state.cluster().safe_points_for(scope).map(|safe_points| safe_points.gc());
    reply(leader_state, safe_point, |header, safe_point| GetGcSafePointResponse {
        header,
        safe_point: safe_point.unwrap_or_default(),
    })
}

pub(super) async fn update_safe_point(
    leader_state: &Arc<LeaderState>,
    scope: GcScope,
    request: UpdateGcSafePointRequest,
) -> Reply<UpdateGcSafePointResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;
    let target = request.safe_point;
    let result =
        leader_state.decide(|cluster, now| cluster.raise_safe_point(scope, target, now)).await;
    reply(leader_state, result, |header, safe_point| UpdateGcSafePointResponse {
        header,
        new_safe_point: safe_point.unwrap_or_default(),
    })
}

/// Updates the safe point of one service, and responds with the lowest safe point of any service.
pub(super) async fn update_service(
    leader_state: &Arc<LeaderState>,
    scope: GcScope,
    request: UpdateServiceGcSafePointRequest,
) -> Reply<UpdateServiceGcSafePointResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;
    let UpdateServiceGcSafePointRequest { service_id, ttl, safe_point, .. } = request;
    let name = String::from_utf8_lossy(&service_id).into_owned();

    let result = leader_state
        .decide(|cluster, now| {
            cluster.update_service_safe_point(scope, &name, ttl, safe_point, now)
        })
        .await;
    let is_set = ttl > 0 && result.as_ref().is_ok_and(|lowest| lowest.ts <= safe_point);

    let mut response = reply(leader_state, result, |header, lowest| {
        let lowest = lowest.unwrap_or_default();
        UpdateServiceGcSafePointResponse {
            header,
            service_id: lowest.name.into(),
            ttl: lowest.ttl_seconds,
            min_safe_point: lowest.ts,
        }
    })?;
    if is_set && name.starts_with(SCHEDULED_BARRIER_PREFIX) {
        response.extensions_mut().insert(Routine);
    }
    Ok(response)
}

// ---- The V2 calls add a keyspace id to the calls above.

pub(super) async fn get_safe_point_v2(
    leader_state: &Arc<LeaderState>,
    request: GetGcSafePointV2Request,
) -> Reply<GetGcSafePointV2Response> {
    let v1_request = GetGcSafePointRequest { header: request.header };
    let response =
        get_safe_point(leader_state, scope_from_id(request.keyspace_id), v1_request).await?;
    Ok(response.map(|GetGcSafePointResponse { header, safe_point }| GetGcSafePointV2Response {
        header,
        safe_point,
    }))
}

pub(super) async fn get_all_safe_points_v2(
    leader_state: &Arc<LeaderState>,
    request: GetAllGcSafePointV2Request,
) -> Reply<GetAllGcSafePointV2Response> {
    check_cluster_id(leader_state, request.header.as_ref())?;
    let scopes = leader_state.cluster().all_safe_points();
    reply(leader_state, scopes, |header, scopes| {
        let keyspaces = scopes.into_iter().flatten().filter(|(scope, _)| scope.is_some());
        let points = keyspaces.map(|(id, safe_points)| GcSafePointV2 {
            keyspace_id: id,
            gc_safe_point: safe_points.gc(),
        });
        GetAllGcSafePointV2Response { header, gc_safe_points: points.collect() }
    })
}

pub(super) async fn update_safe_point_v2(
    leader_state: &Arc<LeaderState>,
    request: UpdateGcSafePointV2Request,
) -> Reply<UpdateGcSafePointV2Response> {
    let UpdateGcSafePointV2Request { header, safe_point, .. } = request;
    let v1_request = UpdateGcSafePointRequest { header, safe_point };
    let response =
        update_safe_point(leader_state, scope_from_id(request.keyspace_id), v1_request).await?;
    Ok(response.map(|UpdateGcSafePointResponse { header, new_safe_point }| {
        UpdateGcSafePointV2Response { header, new_safe_point }
    }))
}

pub(super) async fn update_service_v2(
    leader_state: &Arc<LeaderState>,
    request: UpdateServiceSafePointV2Request,
) -> Reply<UpdateServiceSafePointV2Response> {
    let UpdateServiceSafePointV2Request { header, service_id, safe_point, ttl, .. } = request;
    let v1_request = UpdateServiceGcSafePointRequest { header, service_id, ttl, safe_point };
    let response =
        update_service(leader_state, scope_from_id(request.keyspace_id), v1_request).await?;
    Ok(response.map(|response| UpdateServiceSafePointV2Response {
        header: response.header,
        service_id: response.service_id,
        ttl: response.ttl,
        min_safe_point: response.min_safe_point,
    }))
}

// ---- The GC state API, with separate transaction and GC safe points, and barriers.

pub(super) async fn get_state(
    leader_state: &Arc<LeaderState>,
    request: GetGcStateRequest,
) -> Reply<GetGcStateResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;

    let scope = scope_from_wire(request.keyspace_scope);
    let wall_ms = leader_state.now().wall_ms;
    let safe_points = leader_state.cluster().safe_points_for(scope);
    reply(leader_state, safe_points, |header, safe_points| {
        let safe_points = safe_points.unwrap_or_default();
        let state = gc_state(&safe_points, scope, request.exclude_gc_barriers, wall_ms);
        let globals = GlobalGcBarriersInfo { barriers: global_barriers(&safe_points, wall_ms) };
        GetGcStateResponse {
            header,
            gc_state: Some(state),
            global_gc_barriers: request.include_global_gc_barriers.then_some(globals),
        }
    })
}

pub(super) async fn get_all_states(
    leader_state: &Arc<LeaderState>,
    request: GetAllKeyspacesGcStatesRequest,
) -> Reply<GetAllKeyspacesGcStatesResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;

    let wall_ms = leader_state.now().wall_ms;
    let scopes = leader_state.cluster().all_safe_points();
    reply(leader_state, scopes, |header, scopes| {
        let scopes = scopes.unwrap_or_default();
        let gc_states = scopes
            .iter()
            .map(|(scope, safe_points)| {
                gc_state(safe_points, *scope, request.exclude_gc_barriers, wall_ms)
            })
            .collect();
        // The first scope is the cluster's.
        let global_gc_barriers = match scopes.first() {
            Some((_, safe_points)) if !request.exclude_global_gc_barriers => {
                global_barriers(safe_points, wall_ms)
            }
            _ => Vec::new(),
        };
        GetAllKeyspacesGcStatesResponse { header, gc_states, global_gc_barriers }
    })
}

pub(super) async fn advance_txn_safe_point(
    leader_state: &Arc<LeaderState>,
    request: AdvanceTxnSafePointRequest,
) -> Reply<AdvanceTxnSafePointResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;

    let scope = scope_from_wire(request.keyspace_scope);
    let target = request.target;
    let result = leader_state
        .decide(|cluster, now| cluster.advance_txn_safe_point(scope, target, now))
        .await;
    reply(leader_state, result, |header, advance| {
        let SafePointAdvance { old, new, blocker } = advance.unwrap_or_default();
        let describe = |(name, ts): (BarrierName, u64)| format!("barrier \"{name}\" at {ts}");
        AdvanceTxnSafePointResponse {
            header,
            old_txn_safe_point: old,
            new_txn_safe_point: new,
            blocker_description: blocker.map(describe).unwrap_or_default(),
        }
    })
}

pub(super) async fn advance_gc_safe_point(
    leader_state: &Arc<LeaderState>,
    request: AdvanceGcSafePointRequest,
) -> Reply<AdvanceGcSafePointResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;

    let scope = scope_from_wire(request.keyspace_scope);
    let target = request.target;
    let result =
        leader_state.decide(|cluster, _| cluster.advance_gc_safe_point(scope, target)).await;
    reply(leader_state, result, |header, advance| {
        let SafePointAdvance { old, new, .. } = advance.unwrap_or_default();
        AdvanceGcSafePointResponse { header, old_gc_safe_point: old, new_gc_safe_point: new }
    })
}

pub(super) async fn set_barrier(
    leader_state: &Arc<LeaderState>,
    request: SetGcBarrierRequest,
) -> Reply<SetGcBarrierResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;

    let name = BarrierName::scoped(scope_from_wire(request.keyspace_scope), &request.barrier_id);
    let result = save_barrier(leader_state, &name, request.barrier_ts, request.ttl_seconds).await;
    let wall_ms = leader_state.now().wall_ms;
    reply(leader_state, result, |header, barrier| SetGcBarrierResponse {
        header,
        new_barrier_info: barrier.map(|barrier| barrier_info(&name, &barrier, wall_ms)),
    })
}

pub(super) async fn set_global_barrier(
    leader_state: &Arc<LeaderState>,
    request: SetGlobalGcBarrierRequest,
) -> Reply<SetGlobalGcBarrierResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;

    let name = BarrierName::global(&request.barrier_id);
    let result = save_barrier(leader_state, &name, request.barrier_ts, request.ttl_seconds).await;
    let wall_ms = leader_state.now().wall_ms;
    reply(leader_state, result, |header, barrier| SetGlobalGcBarrierResponse {
        header,
        new_barrier_info: barrier.map(|barrier| global_barrier_info(&name, &barrier, wall_ms)),
    })
}

async fn save_barrier(
    leader_state: &Arc<LeaderState>,
    name: &BarrierName,
    ts: u64,
    ttl_seconds: i64,
) -> crate::Result<Barrier> {
    let name = name.clone();
    leader_state.decide(|cluster, now| cluster.set_barrier(name, ts, ttl_seconds, now)).await
}

pub(super) async fn delete_barrier(
    leader_state: &Arc<LeaderState>,
    request: DeleteGcBarrierRequest,
) -> Reply<DeleteGcBarrierResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;

    let name = BarrierName::scoped(scope_from_wire(request.keyspace_scope), &request.barrier_id);
    let result =
        leader_state.decide(|cluster, now| cluster.delete_barrier(name.clone(), now)).await;
    let wall_ms = leader_state.now().wall_ms;
    reply(leader_state, result, |header, barrier| DeleteGcBarrierResponse {
        header,
        deleted_barrier_info: barrier
            .flatten()
            .map(|barrier| barrier_info(&name, &barrier, wall_ms)),
    })
}

pub(super) async fn delete_global_barrier(
    leader_state: &Arc<LeaderState>,
    request: DeleteGlobalGcBarrierRequest,
) -> Reply<DeleteGlobalGcBarrierResponse> {
    check_cluster_id(leader_state, request.header.as_ref())?;

    let name = BarrierName::global(&request.barrier_id);
    let result =
        leader_state.decide(|cluster, now| cluster.delete_barrier(name.clone(), now)).await;
    let wall_ms = leader_state.now().wall_ms;
    reply(leader_state, result, |header, barrier| DeleteGlobalGcBarrierResponse {
        header,
        deleted_barrier_info: barrier
            .flatten()
            .map(|barrier| global_barrier_info(&name, &barrier, wall_ms)),
    })
}

/// Converts the safe points of `scope` and its own barriers to their wire form. Global barriers are listed separately.
fn gc_state(
    safe_points: &SafePoints,
    scope: GcScope,
    exclude_barriers: bool,
    wall_ms: u64,
) -> GcState {
    let barriers = safe_points
        .barriers(wall_ms)
        .filter(|(name, _)| name.scope == scope && !name.is_global && !exclude_barriers);
    GcState {
        keyspace_scope: Some(KeyspaceScope { keyspace_id: scope.or(Some(NO_KEYSPACE)) }),
        is_keyspace_level_gc: scope.is_some(),
        txn_safe_point: safe_points.txn(),
        gc_safe_point: safe_points.gc(),
        gc_barriers: barriers.map(|(name, barrier)| barrier_info(name, barrier, wall_ms)).collect(),
    }
}

fn global_barriers(safe_points: &SafePoints, wall_ms: u64) -> Vec<GlobalGcBarrierInfo> {
    let globals = safe_points.barriers(wall_ms).filter(|(name, _)| name.is_global);
    globals.map(|(name, barrier)| global_barrier_info(name, barrier, wall_ms)).collect()
}

fn barrier_info(name: &BarrierName, barrier: &Barrier, wall_ms: u64) -> GcBarrierInfo {
    GcBarrierInfo {
        barrier_id: name.name.clone(),
        barrier_ts: barrier.ts,
        ttl_seconds: barrier.seconds_left(wall_ms),
    }
}

fn global_barrier_info(name: &BarrierName, barrier: &Barrier, wall_ms: u64) -> GlobalGcBarrierInfo {
    GlobalGcBarrierInfo {
        barrier_id: name.name.clone(),
        barrier_ts: barrier.ts,
        ttl_seconds: barrier.seconds_left(wall_ms),
    }
}

/// Implements `gcpb.Gc`: the stores' GC reports, range deletions, watch barriers and
/// [timelines](crate::state::history).
pub(super) struct GcService {
    leader_state: Arc<LeaderState>,
    /// The key ranges to which clients are limited. Records of range deletions are never merged across their bounds.
    scopes: KeyScopes,
}

impl GcService {
    pub(super) fn new(leader_state: Arc<LeaderState>, scopes: &KeyScopes) -> GcService {
        GcService { leader_state, scopes: scopes.clone() }
    }
}

#[tonic::async_trait]
impl Gc for GcService {
    async fn record_range_deletion(
        &self,
        request: Request<RecordRangeDeletionRequest>,
    ) -> Reply<RecordRangeDeletionResponse> {
        let RecordRangeDeletionRequest { header, start_key, end_key } = request.into_inner();
        check_cluster_id(&self.leader_state, header.as_ref())?;

        let record = async {
            let ts = self.leader_state.allocate_timestamps(&[1]).await?[0].get();
            let deletion = RangeDeletion { start_key, end_key, ts };
            let bounds: Vec<_> = self.scopes.bounds().iter().map(|key| encode_bytes(key)).collect();
            self.leader_state
                .decide(|cluster, _| cluster.record_range_deletion(deletion, &bounds))
                .await
                .map(|()| ts)
        };
        reply(&self.leader_state, record.await, |header, ts| RecordRangeDeletionResponse {
            header,
            ts: ts.unwrap_or(0),
        })
    }

    async fn list_range_deletions(
        &self,
        request: Request<ListRangeDeletionsRequest>,
    ) -> Reply<ListRangeDeletionsResponse> {
        let ListRangeDeletionsRequest { header, start_key, end_key, after_ts } = request.get_ref();
        check_cluster_id(&self.leader_state, header.as_ref())?;

        // A boundary that is not a valid encoded key counts as unbounded.
        let decode = |boundary| decode_bytes(boundary).map(|(key, _)| key).unwrap_or_default();
        if let Some(peer) = request.extensions().get::<Peer>()
            && let Some(scope) = peer.scope()
            && !scope.contains_range(&decode(start_key), &decode(end_key))
        {
            return Err(peer.refuse_keys());
        }

        let result = {
            let cluster = self.leader_state.cluster();
            let deletions = cluster.range_deletions(KeyBounds::new(start_key, end_key), *after_ts);
            deletions.and_then(|deletions| Ok((deletions, cluster.gc_safe_point()?)))
        };
        reply(&self.leader_state, result, |header, listing| {
            let (deletions, safe_point) = listing.unwrap_or_default();
            ListRangeDeletionsResponse { header, deletions, safe_point }
        })
    }

    async fn set_watch_barrier(
        &self,
        request: Request<SetWatchBarrierRequest>,
    ) -> Reply<SetWatchBarrierResponse> {
        let SetWatchBarrierRequest { header, name, checkpoint } = request.into_inner();
        check_cluster_id(&self.leader_state, header.as_ref())?;

        let checkpoint = checkpoint.map(Into::into);
        let decision = self
            .leader_state
            .decide(|cluster, now| cluster.set_watch_barrier(&name, checkpoint, now));
        reply(&self.leader_state, decision.await, |header, _| SetWatchBarrierResponse { header })
    }

    async fn check_timeline(
        &self,
        request: Request<CheckTimelineRequest>,
    ) -> Reply<CheckTimelineResponse> {
        let leader_state = &self.leader_state;
        let request = request.into_inner();
        check_cluster_id(leader_state, request.header.as_ref())?;

        let check = async {
            let response = leader_state
                .decide(|cluster, _| Ok(cluster.check_timeline(&request, entropy())))
                .await?;
            // A deposed leader would mistake the timeline of its successor for a foreign one.
            leader_state.confirm_leadership().await.map(|()| response)
        };
        reply(leader_state, check.await, |header, response| CheckTimelineResponse {
            header,
            ..response.unwrap_or_default()
        })
    }

    async fn report(&self, request: Request<ReportRequest>) -> Reply<ReportResponse> {
        let leader_state = &self.leader_state;
        let request = request.into_inner();
        check_cluster_id(leader_state, request.header.as_ref())?;
        let store = StoreId::new(request.store_id);
        let report = GcReport::from(request);

        // Read the instruction under the same write permit. With another decision in between, the store could get an
        // instruction that it already has, and stay silent.
        let event = |cluster: &mut Cluster, now| cluster.record_gc_report(store, report, now);
        let result = leader_state.decide_and_read(event, Cluster::gc_instruction).await;
        let instruction = result.and_then(|((), instruction)| instruction);
        reply(leader_state, instruction, |header, instruction| match instruction {
            Some(instruction) => ReportResponse { header, ..instruction.into() },
            None => ReportResponse { header, ..ReportResponse::default() },
        })
    }
}
