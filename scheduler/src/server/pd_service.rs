//! `pdpb.PD`: one short method per RPC. Each checks the header, calls the cluster and builds the response. `relay.rs`
//! serves the Tso and QueryRegion streams with functions from this file. All other methods return UNIMPLEMENTED.

use std::sync::Arc;

use skerry_proto::grpc::STORE_HEADER;
use skerry_proto::metapb;
use skerry_proto::pdpb::pd_server::Pd;
use skerry_proto::pdpb::*;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId, Ts};
use slog::info;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use super::gc;
use super::reply::{BatchResult, Reply, check_cluster_id, header, reply, to_status};
use super::streams::serve_heartbeats;
use crate::Error;
use crate::leader_state::loading::Lookup;
use crate::leader_state::{LeaderState, region_admin};
use crate::state::region_tree::{RegionRecord, RouteTable};
use crate::tso::LOGICAL_MAX;

pub(super) struct PdService {
    leader_state: Arc<LeaderState>,
    address: String,
}

impl PdService {
    /// `address` is this process's advertised address.
    pub(super) fn new(leader_state: Arc<LeaderState>, address: String) -> PdService {
        PdService { leader_state, address }
    }

    /// Serves a lookup of one region.
    fn region(
        &self,
        header: Option<&RequestHeader>,
        find: impl FnOnce(&RouteTable) -> Option<Arc<RegionRecord>>,
    ) -> Reply<GetRegionResponse> {
        check_cluster_id(&self.leader_state, header)?;
        let result = self.leader_state.with_routes(find);
        reply(&self.leader_state, result, |header, record| match record.flatten() {
            Some(record) => GetRegionResponse {
                header,
                region: Some(record.region.clone()),
                leader: record.likely_leader(),
                down_peers: record.down_peers.clone(),
                pending_peers: record.pending_peers.clone(),
            },
            None => GetRegionResponse { header, ..GetRegionResponse::default() },
        })
    }
}

#[tonic::async_trait]
impl Pd for PdService {
    // ---- The scheduler itself. The first two must not require a cluster id: clients learn it from them.

    async fn get_members(&self, _: Request<GetMembersRequest>) -> Reply<GetMembersResponse> {
        let members = self.leader_state.members(&self.address);
        Ok(Response::new(GetMembersResponse {
            header: header(&self.leader_state),
            members: members.into_iter().map(|status| status.member).collect(),
            leader: Some(self.leader_state.leader(&self.address)),
            etcd_leader: Some(self.leader_state.leader(&self.address)),
        }))
    }

    async fn get_cluster_info(
        &self,
        _: Request<GetClusterInfoRequest>,
    ) -> Reply<GetClusterInfoResponse> {
        Ok(Response::new(GetClusterInfoResponse {
            header: header(&self.leader_state),
            service_modes: vec![ServiceMode::PdSvcMode.into()],
            tso_urls: vec![],
        }))
    }

    async fn get_cluster_config(
        &self,
        request: Request<GetClusterConfigRequest>,
    ) -> Reply<GetClusterConfigResponse> {
        check_cluster_id(&self.leader_state, request.get_ref().header.as_ref())?;
        let settings = self.leader_state.cluster().placement.meta();
        reply(&self.leader_state, settings, |header, cluster| GetClusterConfigResponse {
            header,
            cluster,
        })
    }

    async fn put_cluster_config(
        &self,
        request: Request<PutClusterConfigRequest>,
    ) -> Reply<PutClusterConfigResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let result = self
            .leader_state
            .decide(|cluster, _| cluster.placement.put_meta(request.cluster))
            .await;
        reply(&self.leader_state, result, |header, _| PutClusterConfigResponse { header })
    }

    // ---- Ids and timestamps.

    async fn alloc_id(&self, request: Request<AllocIdRequest>) -> Reply<AllocIdResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        self.leader_state.wait_for_stores().await;
        let result = self
            .leader_state
            .decide(|cluster, _| cluster.placement.allocate_ids(u64::from(request.count)))
            .await;
        // The protocol sets the count only if more than one id was requested.
        let count = if request.count > 1 { request.count } else { 0 };
        reply(&self.leader_state, result, |header, last_id| match last_id {
            Some(id) => AllocIdResponse { header, id, count },
            None => AllocIdResponse { header, ..AllocIdResponse::default() },
        })
    }

    async fn get_min_ts(&self, request: Request<GetMinTsRequest>) -> Reply<GetMinTsResponse> {
        check_cluster_id(&self.leader_state, request.get_ref().header.as_ref())?;
        let timestamps =
            self.leader_state.allocate_timestamps(&[1]).await.map_err(|error| to_status(&error))?;
        let timestamp = timestamps.first().map(|ts| timestamp_to_wire(*ts));
        Ok(Response::new(GetMinTsResponse { header: header(&self.leader_state), timestamp }))
    }

    // ---- Stores.

    async fn is_bootstrapped(
        &self,
        request: Request<IsBootstrappedRequest>,
    ) -> Reply<IsBootstrappedResponse> {
        check_cluster_id(&self.leader_state, request.get_ref().header.as_ref())?;
        let bootstrapped = self.leader_state.cluster().is_bootstrapped();
        Ok(Response::new(IsBootstrappedResponse {
            header: header(&self.leader_state),
            bootstrapped,
        }))
    }

    async fn bootstrap(&self, request: Request<BootstrapRequest>) -> Reply<BootstrapResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        let store_id = request.store.as_ref().map_or(0, |store| store.id);
        let result = self
            .leader_state
            .decide(|cluster, now| cluster.bootstrap(request.store, request.region, now))
            .await;
        if result.is_ok() {
            info!(self.leader_state.logger, "the cluster is bootstrapped"; "store" => store_id);
        }
        reply(&self.leader_state, result, |header, _| BootstrapResponse { header })
    }

    async fn put_store(&self, request: Request<PutStoreRequest>) -> Reply<PutStoreResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        let id = request.store.as_ref().map_or(0, |store| store.id);
        let address = request.store.as_ref().map(|store| store.address.clone()).unwrap_or_default();
        // A store registers again whenever its metadata changes. Log only a new store or address.
        let is_known = self
            .leader_state
            .cluster()
            .placement
            .store(StoreId::new(id))
            .is_ok_and(|record| record.store.address == address);
        if !is_known {
            // Whether a store may take over the address of another depends on the other's regions.
            self.leader_state.wait_for_regions().await.map_err(|error| to_status(&error))?;
        }

        let result =
            self.leader_state.decide(|cluster, now| cluster.put_store(request.store, now)).await;
        match &result {
            Ok(()) if is_known => {}
            Ok(()) => {
                info!(self.leader_state.logger, "store registered"; "store" => id, "at" => address)
            }
            Err(error) => {
                info!(self.leader_state.logger, "store refused: {}", error; "store" => id)
            }
        }

        let standby_writer = self.leader_state.cluster().backups().standby_writer();
        let is_replaced = self.leader_state.cluster().backups().is_replaced();
        reply(&self.leader_state, result, |header, _| PutStoreResponse {
            header,
            standby_writer,
            is_replaced,
        })
    }

    async fn get_store(&self, request: Request<GetStoreRequest>) -> Reply<GetStoreResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let id = StoreId::new(request.store_id);
        let result = self.leader_state.cluster().placement.store(id).cloned();
        reply(&self.leader_state, result, |header, record| GetStoreResponse {
            header,
            store: record.as_ref().map(|record| record.to_wire()),
            stats: record.and_then(|record| record.heartbeat).map(|heartbeat| heartbeat.stats),
        })
    }

    async fn get_all_stores(
        &self,
        request: Request<GetAllStoresRequest>,
    ) -> Reply<GetAllStoresResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        let result =
            self.leader_state.cluster().placement.stores().map(|stores| -> Vec<metapb::Store> {
                let is_included = |store: &metapb::Store| {
                    !request.exclude_tombstone_stores
                        || store.state() != metapb::StoreState::Tombstone
                };
                stores.map(|record| record.to_wire()).filter(is_included).collect()
            });
        reply(&self.leader_state, result, |header, stores| GetAllStoresResponse {
            header,
            stores: stores.unwrap_or_default(),
        })
    }

    async fn store_heartbeat(
        &self,
        request: Request<StoreHeartbeatRequest>,
    ) -> Reply<StoreHeartbeatResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let Some(mut stats) = request.stats else {
            return Err(to_status(&Error::Malformed(
                "a store heartbeat without stats".to_string(),
            )));
        };
        let now = self.leader_state.now();

        // Separate the activity, because it contains users' keys and any client can read a store's statistics.
        let activity = stats.activity.take();
        if let Some(report) = &stats.report {
            self.leader_state
                .check_store_report(StoreId::new(stats.store_id), report)
                .await
                .map_err(|error| to_status(&error))?;
        }

        let result = self.leader_state.cluster().store_heartbeat(stats.clone(), now);
        if result.is_ok()
            && let Some(activity) = activity
        {
            self.leader_state.activity().record(&stats, activity, now);
        }
        if result.as_ref().is_ok_and(|outcome| outcome.has_come_up) {
            self.leader_state.tick_now();
        }

        // Stores adopt this time, so send 0 unless it is reliable. Read the clock after the checks, because another
        // heartbeat may just have resolved a conflict and moved the time.
        let is_time_reliable = self.leader_state.wait_for_time().await.is_some()
            && self.leader_state.clock_conflict().is_none();
        let now_ms = if is_time_reliable { self.leader_state.now().wall_ms } else { 0 };

        let quotas = self.leader_state.cluster().quotas_for_stores(now);
        let values = self.leader_state.cluster().overrides().for_store(stats.store_id);
        let standby_writer = self.leader_state.cluster().backups().standby_writer();
        let is_replaced = self.leader_state.cluster().backups().is_replaced();
        let watermark = Some(self.leader_state.cluster().watermark());
        reply(&self.leader_state, result, |header, outcome| match outcome {
            Some(outcome) => StoreHeartbeatResponse {
                header,
                cluster_version: outcome.cluster_version,
                state: outcome.state.into(),
                format: outcome.format,
                now_ms: Some(now_ms),
                watermark,
                quotas,
                standby_writer,
                is_replaced,
                overrides: Some(skerry_proto::nodepb::Overrides { values }),
            },
            None => StoreHeartbeatResponse { header, ..StoreHeartbeatResponse::default() },
        })
    }

    async fn report_min_resolved_ts(
        &self,
        request: Request<ReportMinResolvedTsRequest>,
    ) -> Reply<ReportMinResolvedTsResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let store = StoreId::new(request.store_id);
        let result = self
            .leader_state
            .cluster()
            .placement
            .report_resolved_ts(store, request.min_resolved_ts);
        reply(&self.leader_state, result, |header, _| ReportMinResolvedTsResponse { header })
    }

    // ---- Regions: looking up.

    async fn get_region(&self, request: Request<GetRegionRequest>) -> Reply<GetRegionResponse> {
        let request = request.into_inner();
        prepare_lookups(&self.leader_state, || vec![Lookup::Key(request.region_key.clone())])
            .await?;
        self.region(request.header.as_ref(), |routes| routes.by_key(&request.region_key).cloned())
    }

    async fn get_prev_region(
        &self,
        request: Request<GetRegionRequest>,
    ) -> Reply<GetRegionResponse> {
        let request = request.into_inner();
        let lookups = || vec![Lookup::PreviousOf(request.region_key.clone())];
        prepare_lookups(&self.leader_state, lookups).await?;
        self.region(request.header.as_ref(), |routes| routes.previous(&request.region_key).cloned())
    }

    async fn get_region_by_id(
        &self,
        request: Request<GetRegionByIdRequest>,
    ) -> Reply<GetRegionResponse> {
        let request = request.into_inner();
        let id = RegionId::new(request.region_id);
        prepare_lookups(&self.leader_state, || vec![Lookup::Id(id)]).await?;
        self.region(request.header.as_ref(), |routes| routes.get(id).cloned())
    }

    async fn scan_regions(
        &self,
        request: Request<ScanRegionsRequest>,
    ) -> Reply<ScanRegionsResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        let range = KeyBounds::new(&request.start_key, &request.end_key);
        let limit = limit_from_wire(request.limit);
        prepare_lookups(&self.leader_state, || vec![Lookup::range(range, limit)]).await?;

        let result = self.leader_state.regions_in(range, limit);
        reply(&self.leader_state, result, |header, records| {
            let regions = regions_to_wire(records.unwrap_or_default());
            ScanRegionsResponse {
                header,
                region_metas: regions.iter().filter_map(|region| region.region.clone()).collect(),
                leaders: regions.iter().map(|region| region.leader.unwrap_or_default()).collect(),
                regions,
            }
        })
    }

    async fn batch_scan_regions(
        &self,
        request: Request<BatchScanRegionsRequest>,
    ) -> Reply<BatchScanRegionsResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        let ranges: Vec<_> = request.ranges.iter().map(bounds).collect();
        let limit = limit_from_wire(request.limit);
        let lookups = || ranges.iter().map(|range| Lookup::range(*range, limit)).collect();
        prepare_lookups(&self.leader_state, lookups).await?;

        let result = self
            .leader_state
            .with_routes(|routes| routes.batch_scan(&ranges, limit, request.contain_all_key_range))
            .flatten();
        reply(&self.leader_state, result, |header, records| BatchScanRegionsResponse {
            header,
            regions: regions_to_wire(records.unwrap_or_default()),
        })
    }

    // ---- Regions: reporting and splitting.

    async fn region_heartbeat(
        &self,
        request: Request<Streaming<RegionHeartbeatRequest>>,
    ) -> Reply<BoxStream<RegionHeartbeatResponse>> {
        let store =
            request.metadata().get(STORE_HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
        let stream = serve_heartbeats(
            Arc::clone(&self.leader_state),
            store.map(StoreId::new),
            request.into_inner(),
        );
        Ok(Response::new(Box::pin(stream)))
    }

    async fn ask_batch_split(
        &self,
        request: Request<AskBatchSplitRequest>,
    ) -> Reply<AskBatchSplitResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        self.leader_state.wait_for_stores().await;
        let count = request.split_count;
        let ids = self
            .leader_state
            .decide(|cluster, _| cluster.placement.ask_split(request.region, count))
            .await;
        reply(&self.leader_state, ids, |header, ids| AskBatchSplitResponse {
            header,
            ids: ids.unwrap_or_default(),
        })
    }

    async fn report_batch_split(
        &self,
        request: Request<ReportBatchSplitRequest>,
    ) -> Reply<ReportBatchSplitResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let result = self
            .leader_state
            .cluster()
            .placement
            .report_split(request.regions, self.leader_state.now());
        reply(&self.leader_state, result, |header, _| ReportBatchSplitResponse { header })
    }

    // ---- Regions: splitting and scattering on request.

    async fn split_regions(
        &self,
        request: Request<SplitRegionsRequest>,
    ) -> Reply<SplitRegionsResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        let result = region_admin::split(
            &self.leader_state,
            &request.split_keys,
            request.retry_limit,
            region_admin::Caller::Client,
        )
        .await;
        reply(&self.leader_state, result, |header, outcome| {
            let outcome = outcome.unwrap_or_default();
            let finished_percentage = outcome.percentage();
            let regions_id = ids(outcome.succeeded);
            SplitRegionsResponse { header, finished_percentage, regions_id }
        })
    }

    async fn scatter_region(
        &self,
        request: Request<ScatterRegionRequest>,
    ) -> Reply<ScatterRegionResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        // The legacy form names a single region.
        let region_ids = if request.regions_id.is_empty() {
            vec![request.region_id]
        } else {
            request.regions_id
        };
        let region_ids: Vec<RegionId> = region_ids.into_iter().map(RegionId::new).collect();
        let result = region_admin::scatter(&self.leader_state, &request.group, &region_ids).await;

        // Clients check only the header, and retry on error. A new region may not have been reported yet.
        let is_known = |id: &RegionId| {
            matches!(self.leader_state.cluster().placement.region_by_id(*id), Ok(Some(_)))
        };
        let result = result.and_then(|outcome| {
            if region_ids.iter().any(is_known) {
                Ok(outcome)
            } else {
                Err(Error::UnknownRegion(region_ids[0].get()))
            }
        });

        reply(&self.leader_state, result, |header, outcome| {
            let outcome = outcome.unwrap_or_default();
            ScatterRegionResponse {
                header,
                finished_percentage: outcome.percentage(),
                failed_regions_id: ids(outcome.failed.into_keys()),
            }
        })
    }

    async fn split_and_scatter_regions(
        &self,
        request: Request<SplitAndScatterRegionsRequest>,
    ) -> Reply<SplitAndScatterRegionsResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;

        let keys = &request.split_keys;
        let split_and_scatter = async {
            // Validate the group first by scattering nothing, so that a rejected request splits no region.
            region_admin::scatter(&self.leader_state, &request.group, &[]).await?;
            let split = region_admin::split(
                &self.leader_state,
                keys,
                request.retry_limit,
                region_admin::Caller::Client,
            )
            .await?;
            let scatter =
                region_admin::scatter(&self.leader_state, &request.group, &split.succeeded).await?;
            Ok((split, scatter))
        };
        reply(&self.leader_state, split_and_scatter.await, |header, outcomes| {
            let (split, scatter) = outcomes.unwrap_or_default();
            SplitAndScatterRegionsResponse {
                header,
                split_finished_percentage: split.percentage(),
                scatter_finished_percentage: scatter.percentage(),
                regions_id: ids(split.succeeded),
            }
        })
    }

    async fn get_operator(
        &self,
        request: Request<GetOperatorRequest>,
    ) -> Reply<GetOperatorResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let region = RegionId::new(request.region_id);
        let result = region_admin::operator_status(
            &self.leader_state.cluster(),
            region,
            header(&self.leader_state),
        );
        reply(&self.leader_state, result, |header, response| {
            response.unwrap_or(GetOperatorResponse { header, ..GetOperatorResponse::default() })
        })
    }

    // ---- Garbage collection.

    async fn get_gc_safe_point(
        &self,
        request: Request<GetGcSafePointRequest>,
    ) -> Reply<GetGcSafePointResponse> {
        gc::get_safe_point(&self.leader_state, None, request.into_inner()).await
    }

    async fn update_gc_safe_point(
        &self,
        request: Request<UpdateGcSafePointRequest>,
    ) -> Reply<UpdateGcSafePointResponse> {
        gc::update_safe_point(&self.leader_state, None, request.into_inner()).await
    }

    async fn update_service_gc_safe_point(
        &self,
        request: Request<UpdateServiceGcSafePointRequest>,
    ) -> Reply<UpdateServiceGcSafePointResponse> {
        gc::update_service(&self.leader_state, None, request.into_inner()).await
    }

    async fn get_gc_safe_point_v2(
        &self,
        request: Request<GetGcSafePointV2Request>,
    ) -> Reply<GetGcSafePointV2Response> {
        gc::get_safe_point_v2(&self.leader_state, request.into_inner()).await
    }

    async fn get_all_gc_safe_point_v2(
        &self,
        request: Request<GetAllGcSafePointV2Request>,
    ) -> Reply<GetAllGcSafePointV2Response> {
        gc::get_all_safe_points_v2(&self.leader_state, request.into_inner()).await
    }

    async fn update_gc_safe_point_v2(
        &self,
        request: Request<UpdateGcSafePointV2Request>,
    ) -> Reply<UpdateGcSafePointV2Response> {
        gc::update_safe_point_v2(&self.leader_state, request.into_inner()).await
    }

    async fn update_service_safe_point_v2(
        &self,
        request: Request<UpdateServiceSafePointV2Request>,
    ) -> Reply<UpdateServiceSafePointV2Response> {
        gc::update_service_v2(&self.leader_state, request.into_inner()).await
    }

    async fn get_gc_state(&self, request: Request<GetGcStateRequest>) -> Reply<GetGcStateResponse> {
        gc::get_state(&self.leader_state, request.into_inner()).await
    }

    async fn get_all_keyspaces_gc_states(
        &self,
        request: Request<GetAllKeyspacesGcStatesRequest>,
    ) -> Reply<GetAllKeyspacesGcStatesResponse> {
        gc::get_all_states(&self.leader_state, request.into_inner()).await
    }

    async fn advance_txn_safe_point(
        &self,
        request: Request<AdvanceTxnSafePointRequest>,
    ) -> Reply<AdvanceTxnSafePointResponse> {
        gc::advance_txn_safe_point(&self.leader_state, request.into_inner()).await
    }

    async fn advance_gc_safe_point(
        &self,
        request: Request<AdvanceGcSafePointRequest>,
    ) -> Reply<AdvanceGcSafePointResponse> {
        gc::advance_gc_safe_point(&self.leader_state, request.into_inner()).await
    }

    async fn set_gc_barrier(
        &self,
        request: Request<SetGcBarrierRequest>,
    ) -> Reply<SetGcBarrierResponse> {
        gc::set_barrier(&self.leader_state, request.into_inner()).await
    }

    async fn delete_gc_barrier(
        &self,
        request: Request<DeleteGcBarrierRequest>,
    ) -> Reply<DeleteGcBarrierResponse> {
        gc::delete_barrier(&self.leader_state, request.into_inner()).await
    }

    async fn set_global_gc_barrier(
        &self,
        request: Request<SetGlobalGcBarrierRequest>,
    ) -> Reply<SetGlobalGcBarrierResponse> {
        gc::set_global_barrier(&self.leader_state, request.into_inner()).await
    }

    async fn delete_global_gc_barrier(
        &self,
        request: Request<DeleteGlobalGcBarrierRequest>,
    ) -> Reply<DeleteGlobalGcBarrierResponse> {
        gc::delete_global_barrier(&self.leader_state, request.into_inner()).await
    }
}

/// Serves a batch of timestamp requests. The first invalid one ends the stream.
pub(super) async fn serve_tso_batch(
    leader_state: Arc<LeaderState>,
    requests: Vec<TsoRequest>,
) -> BatchResult<TsoResponse> {
    let check = |request: &TsoRequest| {
        check_cluster_id(&leader_state, request.header.as_ref())?;
        if !(1..=LOGICAL_MAX).contains(&request.count) {
            let reason = format!("count is {}; it must be from 1 to {LOGICAL_MAX}", request.count);
            return Err(to_status(&Error::Malformed(reason)));
        }
        Ok(())
    };

    let valid_requests = requests.iter().take_while(|request| check(request).is_ok());
    let counts: Vec<u32> = valid_requests.map(|request| request.count).collect();

    if !leader_state.is_time_settled() {
        leader_state.wait_for_time().await;
    }
    let timestamps =
        leader_state.allocate_timestamps(&counts).await.map_err(|error| to_status(&error))?;

    let mut responses = Vec::with_capacity(requests.len());
    for (&count, largest) in counts.iter().zip(timestamps) {
        let timestamp = Some(timestamp_to_wire(largest));
        responses.push(Ok(TsoResponse { header: header(&leader_state), count, timestamp }));
    }
    if let Some(invalid_request) = requests.get(counts.len())
        && let Err(status) = check(invalid_request)
    {
        responses.push(Err(status));
    }
    Ok(responses)
}

fn timestamp_to_wire(ts: Ts) -> Timestamp {
    Timestamp {
        physical: i64::try_from(ts.physical_ms()).expect("the physical part has 46 bits"),
        logical: i64::try_from(ts.logical()).expect("the logical part has 18 bits"),
        suffix_bits: 0,
    }
}

/// Like [`LeaderState::prepare_lookups`], but fails with a gRPC status.
pub(super) async fn prepare_lookups(
    leader_state: &LeaderState,
    lookups: impl FnOnce() -> Vec<Lookup>,
) -> Result<(), Status> {
    leader_state.prepare_lookups(lookups).await.map_err(|error| to_status(&error))
}

/// Lists the lookups of a QueryRegion request.
pub(super) fn query_lookups(request: &QueryRegionRequest) -> Vec<Lookup> {
    let keys = request.keys.iter().cloned().map(Lookup::Key);
    let previous = request.prev_keys.iter().cloned().map(Lookup::PreviousOf);
    let ids = request.ids.iter().map(|id| Lookup::Id(RegionId::new(*id)));
    keys.chain(previous).chain(ids).collect()
}

/// Serves one request of the QueryRegion stream.
pub(super) fn query_regions(
    leader_state: &LeaderState,
    request: &QueryRegionRequest,
) -> Result<QueryRegionResponse, Status> {
    check_cluster_id(leader_state, request.header.as_ref())?;
    let result = leader_state.with_routes(|routes| find_regions(routes, request));
    let response = reply(leader_state, result, |header, response| QueryRegionResponse {
        header,
        ..response.unwrap_or_default()
    });
    response.map(Response::into_inner)
}

/// Runs all lookups of a QueryRegion request. Region id 0 means not found.
fn find_regions(routes: &RouteTable, request: &QueryRegionRequest) -> QueryRegionResponse {
    let mut response = QueryRegionResponse::default();
    let mut add_region = |record: Option<&Arc<RegionRecord>>| -> u64 {
        let Some(record) = record else { return 0 };
        let id = record.region.id;
        response.regions_by_id.entry(id).or_insert_with(|| RegionResponse {
            region: Some(record.region.clone()),
            leader: record.likely_leader(),
            down_peers: record.down_peers.clone(),
            pending_peers: record.pending_peers.clone(),
        });
        id
    };

    let mut key_ids = Vec::with_capacity(request.keys.len());
    for key in &request.keys {
        key_ids.push(add_region(routes.by_key(key)));
    }
    let mut previous_ids = Vec::with_capacity(request.prev_keys.len());
    for key in &request.prev_keys {
        previous_ids.push(add_region(routes.previous(key)));
    }
    for id in &request.ids {
        add_region(routes.get(RegionId::new(*id)));
    }

    QueryRegionResponse { key_id_map: key_ids, prev_key_id_map: previous_ids, ..response }
}

/// Converts records for a scan response. An unknown leader is `None` here, but an empty peer in the legacy field.
fn regions_to_wire(records: Vec<Arc<RegionRecord>>) -> Vec<Region> {
    let region = |record: Arc<RegionRecord>| Region {
        region: Some(record.region.clone()),
        leader: record.likely_leader(),
        down_peers: record.down_peers.clone(),
        pending_peers: record.pending_peers.clone(),
    };
    records.into_iter().map(region).collect()
}

fn bounds(range: &KeyRange) -> KeyBounds<'_> {
    KeyBounds::new(&range.start_key, &range.end_key)
}

fn ids(regions: impl IntoIterator<Item = RegionId>) -> Vec<u64> {
    regions.into_iter().map(RegionId::get).collect()
}

/// Converts the limit of a scan request, in which 0 and negative numbers mean no limit.
fn limit_from_wire(wire: i32) -> usize {
    usize::try_from(wire).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}
