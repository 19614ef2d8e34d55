//! `pdpb.PD`: one short method per RPC. Each checks the header, calls the cluster and builds the response. `relay.rs`
//! serves the Tso and QueryRegion streams. All other methods return UNIMPLEMENTED.

use std::sync::Arc;

use skerry_proto::grpc::STORE_HEADER;
use skerry_proto::pdpb::pd_server::Pd;
use skerry_proto::pdpb::*;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId, Ts};
use slog::info;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Streaming};

use super::gc::{
    barrier_info, gc_state, global_barrier_info, global_barriers, may_see_barriers, scope_from_id,
    scope_from_wire,
};
use super::reply::{Reply, Service, header};
use super::streams::serve_heartbeats;
use crate::Error;
use crate::cluster::gc::SafePointAdvance;
use crate::gc::BarrierName;
use crate::leader_state::loading::Lookup;
use crate::leader_state::region_admin::{self, Caller};
use crate::state::region_tree::{RegionRecord, RouteTable};
use crate::state::stores::StoreRecord;

impl Service {
    /// Serves a lookup of one region.
    fn region(
        &self,
        header: Option<&RequestHeader>,
        find: impl FnOnce(&RouteTable) -> Option<Arc<RegionRecord>>,
    ) -> Reply<GetRegionResponse> {
        self.check_cluster_id(header)?;
        let result = self.leader_state.with_routes(find);
        self.reply(result, |header, record| match record.flatten() {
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
impl Pd for Service {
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
        self.check_cluster_id(request.get_ref().header.as_ref())?;
        let settings = self.leader_state.cluster().placement.meta();
        self.reply(settings, |header, cluster| GetClusterConfigResponse { header, cluster })
    }

    async fn put_cluster_config(
        &self,
        request: Request<PutClusterConfigRequest>,
    ) -> Reply<PutClusterConfigResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;
        let result = self
            .leader_state
            .decide(|cluster, _| cluster.placement.put_meta(request.cluster))
            .await;
        self.reply(result, |header, _| PutClusterConfigResponse { header })
    }

    // ---- Ids and timestamps.

    async fn alloc_id(&self, request: Request<AllocIdRequest>) -> Reply<AllocIdResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        self.leader_state.wait_for_stores().await;
        let result = self
            .leader_state
            .decide(|cluster, _| cluster.placement.allocate_ids(u64::from(request.count)))
            .await;
        // The protocol sets the count only if more than one id was requested.
        let count = if request.count > 1 { request.count } else { 0 };
        self.reply(result, |header, last_id| match last_id {
            Some(id) => AllocIdResponse { header, id, count },
            None => AllocIdResponse { header, ..AllocIdResponse::default() },
        })
    }

    async fn get_min_ts(&self, request: Request<GetMinTsRequest>) -> Reply<GetMinTsResponse> {
        self.check_cluster_id(request.get_ref().header.as_ref())?;
        let timestamps = self.leader_state.allocate_timestamps(&[1]).await?;
        let timestamp = timestamps.first().map(|ts| timestamp_to_wire(*ts));
        Ok(Response::new(GetMinTsResponse { header: header(&self.leader_state), timestamp }))
    }

    // ---- Stores.

    async fn is_bootstrapped(
        &self,
        request: Request<IsBootstrappedRequest>,
    ) -> Reply<IsBootstrappedResponse> {
        self.check_cluster_id(request.get_ref().header.as_ref())?;
        let bootstrapped = self.leader_state.cluster().is_bootstrapped();
        Ok(Response::new(IsBootstrappedResponse {
            header: header(&self.leader_state),
            bootstrapped,
        }))
    }

    async fn bootstrap(&self, request: Request<BootstrapRequest>) -> Reply<BootstrapResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let store_id = request.store.as_ref().map_or(0, |store| store.id);
        let result = self
            .leader_state
            .decide(|cluster, now| cluster.bootstrap(request.store, request.region, now))
            .await;
        if result.is_ok() {
            info!(self.leader_state.logger, "the cluster is bootstrapped"; "store" => store_id);
        }
        self.reply(result, |header, _| BootstrapResponse { header })
    }

    async fn put_store(&self, request: Request<PutStoreRequest>) -> Reply<PutStoreResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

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
            self.leader_state.wait_for_regions().await?;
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
        self.reply(result, |header, _| PutStoreResponse { header, standby_writer, is_replaced })
    }

    async fn get_store(&self, request: Request<GetStoreRequest>) -> Reply<GetStoreResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;
        let id = StoreId::new(request.store_id);
        let result = self.leader_state.cluster().placement.store(id).cloned();
        self.reply(result, |header, record| GetStoreResponse {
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
        self.check_cluster_id(request.header.as_ref())?;

        let is_included =
            |record: &&StoreRecord| !request.exclude_tombstone_stores || !record.is_tombstone();
        let cluster = self.leader_state.cluster();
        let stores = cluster.placement.stores();
        let result =
            stores.map(|stores| stores.filter(is_included).map(StoreRecord::to_wire).collect());
        self.reply(result, |header, stores| GetAllStoresResponse {
            header,
            stores: stores.unwrap_or_default(),
        })
    }

    async fn store_heartbeat(
        &self,
        request: Request<StoreHeartbeatRequest>,
    ) -> Reply<StoreHeartbeatResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;
        let Some(mut stats) = request.stats else {
            return Err(Error::Malformed("a store heartbeat without stats".to_string()).into());
        };
        let now = self.leader_state.now();

        // Separate the activity, because it contains users' keys and any client can read a store's statistics.
        let activity = stats.activity.take();
        if let Some(report) = &stats.report {
            self.leader_state.check_store_report(StoreId::new(stats.store_id), report).await?;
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
        self.reply(result, |header, outcome| match outcome {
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
        self.check_cluster_id(request.header.as_ref())?;
        let store = StoreId::new(request.store_id);
        let result = self
            .leader_state
            .cluster()
            .placement
            .report_resolved_ts(store, request.min_resolved_ts);
        self.reply(result, |header, _| ReportMinResolvedTsResponse { header })
    }

    // ---- Regions: looking up.

    async fn get_region(&self, request: Request<GetRegionRequest>) -> Reply<GetRegionResponse> {
        let request = request.into_inner();
        self.leader_state.prepare_lookups(|| vec![Lookup::Key(request.region_key.clone())]).await?;
        self.region(request.header.as_ref(), |routes| routes.by_key(&request.region_key).cloned())
    }

    async fn get_prev_region(
        &self,
        request: Request<GetRegionRequest>,
    ) -> Reply<GetRegionResponse> {
        let request = request.into_inner();
        let lookups = || vec![Lookup::PreviousOf(request.region_key.clone())];
        self.leader_state.prepare_lookups(lookups).await?;
        self.region(request.header.as_ref(), |routes| routes.previous(&request.region_key).cloned())
    }

    async fn get_region_by_id(
        &self,
        request: Request<GetRegionByIdRequest>,
    ) -> Reply<GetRegionResponse> {
        let request = request.into_inner();
        let id = RegionId::new(request.region_id);
        self.leader_state.prepare_lookups(|| vec![Lookup::Id(id)]).await?;
        self.region(request.header.as_ref(), |routes| routes.get(id).cloned())
    }

    async fn scan_regions(
        &self,
        request: Request<ScanRegionsRequest>,
    ) -> Reply<ScanRegionsResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let range = KeyBounds::new(&request.start_key, &request.end_key);
        let limit = limit_from_wire(request.limit);
        self.leader_state.prepare_lookups(|| vec![Lookup::range(range, limit)]).await?;

        let result = self.leader_state.regions_in(range, limit);
        self.reply(result, |header, records| {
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
        self.check_cluster_id(request.header.as_ref())?;

        let ranges: Vec<_> = request.ranges.iter().map(bounds).collect();
        let limit = limit_from_wire(request.limit);
        let lookups = || ranges.iter().map(|range| Lookup::range(*range, limit)).collect();
        self.leader_state.prepare_lookups(lookups).await?;

        let result = self
            .leader_state
            .with_routes(|routes| routes.batch_scan(&ranges, limit, request.contain_all_key_range))
            .flatten();
        self.reply(result, |header, records| BatchScanRegionsResponse {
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
        self.check_cluster_id(request.header.as_ref())?;

        self.leader_state.wait_for_stores().await;
        let count = request.split_count;
        let ids = self
            .leader_state
            .decide(|cluster, _| cluster.placement.ask_split(request.region, count))
            .await;
        self.reply(ids, |header, ids| AskBatchSplitResponse {
            header,
            ids: ids.unwrap_or_default(),
        })
    }

    async fn report_batch_split(
        &self,
        request: Request<ReportBatchSplitRequest>,
    ) -> Reply<ReportBatchSplitResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;
        let result = self
            .leader_state
            .cluster()
            .placement
            .report_split(request.regions, self.leader_state.now());
        self.reply(result, |header, _| ReportBatchSplitResponse { header })
    }

    // ---- Regions: splitting and scattering on request.

    async fn split_regions(
        &self,
        request: Request<SplitRegionsRequest>,
    ) -> Reply<SplitRegionsResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let result = region_admin::split(
            &self.leader_state,
            &request.split_keys,
            request.retry_limit,
            Caller::Client,
        )
        .await;
        self.reply(result, |header, outcome| {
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
        self.check_cluster_id(request.header.as_ref())?;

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

        self.reply(result, |header, outcome| {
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
        self.check_cluster_id(request.header.as_ref())?;

        let keys = &request.split_keys;
        let split_and_scatter = async {
            // Validate the group first by scattering nothing, so that a rejected request splits no region.
            region_admin::scatter(&self.leader_state, &request.group, &[]).await?;
            let split =
                region_admin::split(&self.leader_state, keys, request.retry_limit, Caller::Client)
                    .await?;
            let scatter =
                region_admin::scatter(&self.leader_state, &request.group, &split.succeeded).await?;
            Ok((split, scatter))
        };
        self.reply(split_and_scatter.await, |header, outcomes| {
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
        self.check_cluster_id(request.header.as_ref())?;
        let region = RegionId::new(request.region_id);
        let result = region_admin::operator_status(&self.leader_state.cluster(), region);
        self.reply(result, |header, response| GetOperatorResponse {
            header,
            ..response.unwrap_or_default()
        })
    }

    // ---- Garbage collection.

    async fn get_gc_safe_point(
        &self,
        request: Request<GetGcSafePointRequest>,
    ) -> Reply<GetGcSafePointResponse> {
        self.get_safe_point(None, request.into_inner()).await
    }

    async fn update_gc_safe_point(
        &self,
        request: Request<UpdateGcSafePointRequest>,
    ) -> Reply<UpdateGcSafePointResponse> {
        self.update_safe_point(None, request.into_inner()).await
    }

    async fn update_service_gc_safe_point(
        &self,
        request: Request<UpdateServiceGcSafePointRequest>,
    ) -> Reply<UpdateServiceGcSafePointResponse> {
        self.update_service(None, request.into_inner()).await
    }

    async fn get_gc_safe_point_v2(
        &self,
        request: Request<GetGcSafePointV2Request>,
    ) -> Reply<GetGcSafePointV2Response> {
        let request = request.into_inner();
        let v1_request = GetGcSafePointRequest { header: request.header };
        let response = self.get_safe_point(scope_from_id(request.keyspace_id), v1_request).await?;
        Ok(response.map(|GetGcSafePointResponse { header, safe_point }| GetGcSafePointV2Response {
            header,
            safe_point,
        }))
    }

    async fn get_all_gc_safe_point_v2(
        &self,
        request: Request<GetAllGcSafePointV2Request>,
    ) -> Reply<GetAllGcSafePointV2Response> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;
        let scopes = self.leader_state.cluster().all_safe_points();
        self.reply(scopes, |header, scopes| {
            let keyspaces = scopes.into_iter().flatten().filter(|(scope, _)| scope.is_some());
            let points = keyspaces.map(|(id, safe_points)| GcSafePointV2 {
                keyspace_id: id,
                gc_safe_point: safe_points.gc(),
            });
            GetAllGcSafePointV2Response { header, gc_safe_points: points.collect() }
        })
    }

    async fn update_gc_safe_point_v2(
        &self,
        request: Request<UpdateGcSafePointV2Request>,
    ) -> Reply<UpdateGcSafePointV2Response> {
        let request = request.into_inner();
        let UpdateGcSafePointV2Request { header, safe_point, .. } = request;
        let v1_request = UpdateGcSafePointRequest { header, safe_point };
        let response =
            self.update_safe_point(scope_from_id(request.keyspace_id), v1_request).await?;
        Ok(response.map(|UpdateGcSafePointResponse { header, new_safe_point }| {
            UpdateGcSafePointV2Response { header, new_safe_point }
        }))
    }

    async fn update_service_safe_point_v2(
        &self,
        request: Request<UpdateServiceSafePointV2Request>,
    ) -> Reply<UpdateServiceSafePointV2Response> {
        let request = request.into_inner();
        let UpdateServiceSafePointV2Request { header, service_id, safe_point, ttl, .. } = request;
        let v1_request = UpdateServiceGcSafePointRequest { header, service_id, ttl, safe_point };
        let response = self.update_service(scope_from_id(request.keyspace_id), v1_request).await?;
        Ok(response.map(|response| UpdateServiceSafePointV2Response {
            header: response.header,
            service_id: response.service_id,
            ttl: response.ttl,
            min_safe_point: response.min_safe_point,
        }))
    }

    async fn get_gc_state(&self, request: Request<GetGcStateRequest>) -> Reply<GetGcStateResponse> {
        let shows_barriers = may_see_barriers(&request);
        let mut request = request.into_inner();
        request.exclude_gc_barriers |= !shows_barriers;
        request.include_global_gc_barriers &= shows_barriers;
        self.check_cluster_id(request.header.as_ref())?;

        let scope = scope_from_wire(request.keyspace_scope);
        let wall_ms = self.leader_state.now().wall_ms;
        let safe_points = self.leader_state.cluster().safe_points_for(scope);
        self.reply(safe_points, |header, safe_points| {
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

    async fn get_all_keyspaces_gc_states(
        &self,
        request: Request<GetAllKeyspacesGcStatesRequest>,
    ) -> Reply<GetAllKeyspacesGcStatesResponse> {
        let shows_barriers = may_see_barriers(&request);
        let mut request = request.into_inner();
        request.exclude_gc_barriers |= !shows_barriers;
        request.exclude_global_gc_barriers |= !shows_barriers;
        self.check_cluster_id(request.header.as_ref())?;

        let wall_ms = self.leader_state.now().wall_ms;
        let scopes = self.leader_state.cluster().all_safe_points();
        self.reply(scopes, |header, scopes| {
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

    async fn advance_txn_safe_point(
        &self,
        request: Request<AdvanceTxnSafePointRequest>,
    ) -> Reply<AdvanceTxnSafePointResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let scope = scope_from_wire(request.keyspace_scope);
        let target = request.target;
        let result = self
            .leader_state
            .decide(|cluster, now| cluster.advance_txn_safe_point(scope, target, now))
            .await;
        self.reply(result, |header, advance| {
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

    async fn advance_gc_safe_point(
        &self,
        request: Request<AdvanceGcSafePointRequest>,
    ) -> Reply<AdvanceGcSafePointResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let scope = scope_from_wire(request.keyspace_scope);
        let target = request.target;
        let result = self
            .leader_state
            .decide(|cluster, _| cluster.advance_gc_safe_point(scope, target))
            .await;
        self.reply(result, |header, advance| {
            let SafePointAdvance { old, new, .. } = advance.unwrap_or_default();
            AdvanceGcSafePointResponse { header, old_gc_safe_point: old, new_gc_safe_point: new }
        })
    }

    async fn set_gc_barrier(
        &self,
        request: Request<SetGcBarrierRequest>,
    ) -> Reply<SetGcBarrierResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let name =
            BarrierName::scoped(scope_from_wire(request.keyspace_scope), &request.barrier_id);
        let result = self.save_barrier(&name, request.barrier_ts, request.ttl_seconds).await;
        let wall_ms = self.leader_state.now().wall_ms;
        self.reply(result, |header, barrier| SetGcBarrierResponse {
            header,
            new_barrier_info: barrier.map(|barrier| barrier_info(&name, &barrier, wall_ms)),
        })
    }

    async fn delete_gc_barrier(
        &self,
        request: Request<DeleteGcBarrierRequest>,
    ) -> Reply<DeleteGcBarrierResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let name =
            BarrierName::scoped(scope_from_wire(request.keyspace_scope), &request.barrier_id);
        let result = self
            .leader_state
            .decide(|cluster, now| cluster.delete_barrier(name.clone(), now))
            .await;
        let wall_ms = self.leader_state.now().wall_ms;
        self.reply(result, |header, barrier| DeleteGcBarrierResponse {
            header,
            deleted_barrier_info: barrier
                .flatten()
                .map(|barrier| barrier_info(&name, &barrier, wall_ms)),
        })
    }

    async fn set_global_gc_barrier(
        &self,
        request: Request<SetGlobalGcBarrierRequest>,
    ) -> Reply<SetGlobalGcBarrierResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let name = BarrierName::global(&request.barrier_id);
        let result = self.save_barrier(&name, request.barrier_ts, request.ttl_seconds).await;
        let wall_ms = self.leader_state.now().wall_ms;
        self.reply(result, |header, barrier| SetGlobalGcBarrierResponse {
            header,
            new_barrier_info: barrier.map(|barrier| global_barrier_info(&name, &barrier, wall_ms)),
        })
    }

    async fn delete_global_gc_barrier(
        &self,
        request: Request<DeleteGlobalGcBarrierRequest>,
    ) -> Reply<DeleteGlobalGcBarrierResponse> {
        let request = request.into_inner();
        self.check_cluster_id(request.header.as_ref())?;

        let name = BarrierName::global(&request.barrier_id);
        let result = self
            .leader_state
            .decide(|cluster, now| cluster.delete_barrier(name.clone(), now))
            .await;
        let wall_ms = self.leader_state.now().wall_ms;
        self.reply(result, |header, barrier| DeleteGlobalGcBarrierResponse {
            header,
            deleted_barrier_info: barrier
                .flatten()
                .map(|barrier| global_barrier_info(&name, &barrier, wall_ms)),
        })
    }
}

pub(super) fn timestamp_to_wire(ts: Ts) -> Timestamp {
    Timestamp {
        physical: i64::try_from(ts.physical_ms()).expect("the physical part has 46 bits"),
        logical: i64::try_from(ts.logical()).expect("the logical part has 18 bits"),
        suffix_bits: 0,
    }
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
