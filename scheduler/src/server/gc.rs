//! Garbage collection RPCs: the stores' service (`gcpb.Gc`), and the parts that the safe point and barrier calls of
//! [`super::pd_service`] share.
//!
//! A call that names a keyspace applies to that keyspace's safe points and barriers ([`crate::gc`]).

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

use super::reply::{Reply, Service};
use crate::cluster::Cluster;
use crate::gc::{Barrier, BarrierName, GcScope, SafePoints};
use crate::state::backup::SCHEDULED_BARRIER_PREFIX;

/// The id sent by clients without a keyspace.
const NO_KEYSPACE: u32 = u32::MAX;

/// Converts a keyspace id to a scope. Clients built on the older protobuf definition omit the id when it is 0.
pub(super) fn scope_from_id(keyspace_id: Option<u32>) -> GcScope {
    match keyspace_id.unwrap_or_default() {
        NO_KEYSPACE => None,
        id => Some(id),
    }
}

pub(super) fn scope_from_wire(scope: Option<KeyspaceScope>) -> GcScope {
    scope_from_id(scope?.keyspace_id)
}

/// The parts that several of PD's calls share: those of both API versions, or of both kinds of barrier.
impl Service {
    pub(super) async fn get_safe_point(
        &self,
        scope: GcScope,
        request: GetGcSafePointRequest,
    ) -> Reply<GetGcSafePointResponse> {
        self.check_cluster_id(request.header.as_ref())?;
        let safe_point =
            self.leader_state.cluster().safe_points_for(scope).map(|safe_points| safe_points.gc());
        self.reply(safe_point, |header, safe_point| GetGcSafePointResponse {
            header,
            safe_point: safe_point.unwrap_or_default(),
        })
    }

    pub(super) async fn update_safe_point(
        &self,
        scope: GcScope,
        request: UpdateGcSafePointRequest,
    ) -> Reply<UpdateGcSafePointResponse> {
        self.check_cluster_id(request.header.as_ref())?;
        let target = request.safe_point;
        let result = self
            .leader_state
            .decide(|cluster, now| cluster.raise_safe_point(scope, target, now))
            .await;
        self.reply(result, |header, safe_point| UpdateGcSafePointResponse {
            header,
            new_safe_point: safe_point.unwrap_or_default(),
        })
    }

    /// Updates the safe point of one service, and responds with the lowest safe point of any service.
    pub(super) async fn update_service(
        &self,
        scope: GcScope,
        request: UpdateServiceGcSafePointRequest,
    ) -> Reply<UpdateServiceGcSafePointResponse> {
        self.check_cluster_id(request.header.as_ref())?;
        let UpdateServiceGcSafePointRequest { service_id, ttl, safe_point, .. } = request;
        let name = String::from_utf8_lossy(&service_id).into_owned();

        let result = self
            .leader_state
            .decide(|cluster, now| {
                cluster.update_service_safe_point(scope, &name, ttl, safe_point, now)
            })
            .await;
        let is_set = ttl > 0 && result.as_ref().is_ok_and(|lowest| lowest.ts <= safe_point);

        let mut response = self.reply(result, |header, lowest| {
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

    pub(super) async fn save_barrier(
        &self,
        name: &BarrierName,
        ts: u64,
        ttl_seconds: i64,
    ) -> crate::Result<Barrier> {
        let name = name.clone();
        self.leader_state
            .decide(|cluster, now| cluster.set_barrier(name, ts, ttl_seconds, now))
            .await
    }
}

/// Converts the safe points of `scope` and its own barriers to their wire form. Global barriers are listed separately.
pub(super) fn gc_state(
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

/// Whether the caller may see GC barriers. They show the progress of backups, and a limited client needs only the safe
/// points.
pub(super) fn may_see_barriers<T>(request: &Request<T>) -> bool {
    request.extensions().get::<Peer>().and_then(Peer::scope).is_none()
}

pub(super) fn global_barriers(safe_points: &SafePoints, wall_ms: u64) -> Vec<GlobalGcBarrierInfo> {
    let globals = safe_points.barriers(wall_ms).filter(|(name, _)| name.is_global);
    globals.map(|(name, barrier)| global_barrier_info(name, barrier, wall_ms)).collect()
}

pub(super) fn barrier_info(name: &BarrierName, barrier: &Barrier, wall_ms: u64) -> GcBarrierInfo {
    GcBarrierInfo {
        barrier_id: name.name.clone(),
        barrier_ts: barrier.ts,
        ttl_seconds: barrier.seconds_left(wall_ms),
    }
}

pub(super) fn global_barrier_info(
    name: &BarrierName,
    barrier: &Barrier,
    wall_ms: u64,
) -> GlobalGcBarrierInfo {
    GlobalGcBarrierInfo {
        barrier_id: name.name.clone(),
        barrier_ts: barrier.ts,
        ttl_seconds: barrier.seconds_left(wall_ms),
    }
}

/// The stores' GC reports, range deletions, watch barriers and [timelines](crate::state::history).
#[tonic::async_trait]
impl Gc for Service {
    async fn record_range_deletion(
        &self,
        request: Request<RecordRangeDeletionRequest>,
    ) -> Reply<RecordRangeDeletionResponse> {
        let RecordRangeDeletionRequest { header, start_key, end_key } = request.into_inner();
        self.check_cluster_id(header.as_ref())?;

        let record = async {
            let ts = self.leader_state.allocate_timestamps(&[1]).await?[0].get();
            let deletion = RangeDeletion { start_key, end_key, ts };
            let bounds: Vec<_> = self.scopes.bounds().iter().map(|key| encode_bytes(key)).collect();
            self.leader_state
                .decide(|cluster, _| cluster.record_range_deletion(deletion, &bounds))
                .await
                .map(|()| ts)
        };
        self.reply(record.await, |header, ts| RecordRangeDeletionResponse {
            header,
            ts: ts.unwrap_or(0),
        })
    }

    async fn list_range_deletions(
        &self,
        request: Request<ListRangeDeletionsRequest>,
    ) -> Reply<ListRangeDeletionsResponse> {
        let ListRangeDeletionsRequest { header, start_key, end_key, after_ts } = request.get_ref();
        self.check_cluster_id(header.as_ref())?;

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
        self.reply(result, |header, listing| {
            let (deletions, safe_point) = listing.unwrap_or_default();
            ListRangeDeletionsResponse { header, deletions, safe_point }
        })
    }

    async fn set_watch_barrier(
        &self,
        request: Request<SetWatchBarrierRequest>,
    ) -> Reply<SetWatchBarrierResponse> {
        let SetWatchBarrierRequest { header, name, checkpoint } = request.into_inner();
        self.check_cluster_id(header.as_ref())?;

        let checkpoint = checkpoint.map(Into::into);
        let decision = self
            .leader_state
            .decide(|cluster, now| cluster.set_watch_barrier(&name, checkpoint, now));
        self.reply(decision.await, |header, _| SetWatchBarrierResponse { header })
    }

    async fn check_timeline(
        &self,
        request: Request<CheckTimelineRequest>,
    ) -> Reply<CheckTimelineResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let check = async {
            let response = self
                .leader_state
                .decide(|cluster, _| Ok(cluster.check_timeline(&request, entropy())))
                .await?;
            // A deposed leader would mistake the timeline of its successor for a foreign one.
            self.leader_state.confirm_leadership().await.map(|()| response)
        };
        self.reply(check.await, |header, response| CheckTimelineResponse {
            header,
            ..response.unwrap_or_default()
        })
    }

    async fn report(&self, request: Request<ReportRequest>) -> Reply<ReportResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;
        let store = StoreId::new(request.store_id);

        // Read the instruction under the same write permit. With another decision in between, the store could get an
        // instruction that it already has, and stay silent.
        let event = |cluster: &mut Cluster, now| cluster.record_gc_report(store, request, now);
        let result = self.leader_state.decide_and_read(event, Cluster::gc_instruction).await;
        let instruction = result.and_then(|((), instruction)| instruction);
        self.reply(instruction, |header, instruction| ReportResponse {
            header,
            ..instruction.unwrap_or_default()
        })
    }
}
