//! `pdpb.PD`: one short method per RPC. Each checks the header, calls the cluster and builds the response. The other
//! methods of the service return UNIMPLEMENTED.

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
use crate::cluster::Cluster;
use crate::leader_state::{LeaderState, region_admin};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::StoreRecord;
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
        find: impl FnOnce(&Cluster) -> crate::Result<Option<Arc<RegionRecord>>>,
    ) -> Reply<GetRegionResponse> {
        check_cluster_id(&self.leader_state, header)?;
        let found = find(&self.leader_state.cluster());
        reply(&self.leader_state, found, |header, record| match record.flatten() {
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
        Ok(Response::new(GetMembersResponse {
            header: header(&self.leader_state),
            members: self
                .leader_state
                .members(&self.address)
                .into_iter()
                .map(|listed| listed.member)
                .collect(),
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
        let settings = self.leader_state.cluster().meta();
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
        let done = self.leader_state.decide(|cluster, _| cluster.put_meta(request.cluster)).await;
        reply(&self.leader_state, done, |header, _| PutClusterConfigResponse { header })
    }

    // ---- Ids and timestamps.

    async fn alloc_id(&self, request: Request<AllocIdRequest>) -> Reply<AllocIdResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        self.leader_state.wait_for_stores().await;
        let wanted = u64::from(request.count);
        let last = self.leader_state.decide(|cluster, _| cluster.allocate_ids(wanted)).await;
        let count = if request.count > 1 { request.count } else { 0 };
        reply(&self.leader_state, last, |header, last| match last {
            Some(id) => AllocIdResponse { header, id, count },
            None => AllocIdResponse { header, ..AllocIdResponse::default() },
        })
    }

    async fn get_min_ts(&self, request: Request<GetMinTsRequest>) -> Reply<GetMinTsResponse> {
        check_cluster_id(&self.leader_state, request.get_ref().header.as_ref())?;
        let granted =
            self.leader_state.allocate_timestamps(&[1]).await.map_err(|error| to_status(&error))?;
        let timestamp = granted.first().map(|ts| to_wire(*ts));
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
        let store = request.store.as_ref().map_or(0, |store| store.id);
        let event =
            |cluster: &mut Cluster, now| cluster.bootstrap(request.store, request.region, now);
        let done = self.leader_state.decide(event).await;
        if done.is_ok() {
            info!(self.leader_state.logger, "the cluster is bootstrapped"; "store" => store);
        }
        reply(&self.leader_state, done, |header, _| BootstrapResponse { header })
    }

    async fn put_store(&self, request: Request<PutStoreRequest>) -> Reply<PutStoreResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let (id, address) =
            request.store.as_ref().map_or((0, String::new()), |it| (it.id, it.address.clone()));
        // A store registers again whenever its metadata changes. Log only a new store or address.
        let is_known = |record: &StoreRecord| record.store.address == address;
        let is_known = self.leader_state.cluster().store(StoreId::new(id)).is_ok_and(is_known);
        let done =
            self.leader_state.decide(|cluster, now| cluster.put_store(request.store, now)).await;
        match &done {
            Ok(()) if is_known => {}
            Ok(()) => {
                info!(self.leader_state.logger, "store registered"; "store" => id, "at" => address)
            }
            Err(error) => {
                info!(self.leader_state.logger, "store refused: {}", error; "store" => id)
            }
        }
        let standby_writer = self.leader_state.cluster().standby_writer();
        let is_replaced = self.leader_state.cluster().is_replaced();
        reply(&self.leader_state, done, |header, _| PutStoreResponse {
            header,
            standby_writer,
            is_replaced,
        })
    }

    async fn get_store(&self, request: Request<GetStoreRequest>) -> Reply<GetStoreResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let id = StoreId::new(request.store_id);
        let found = self.leader_state.cluster().store(id).cloned();
        reply(&self.leader_state, found, |header, record| GetStoreResponse {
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
        let all = self.leader_state.cluster().stores().map(|stores| -> Vec<metapb::Store> {
            let wanted = |store: &metapb::Store| {
                !request.exclude_tombstone_stores || store.state() != metapb::StoreState::Tombstone
            };
            stores.map(|record| record.to_wire()).filter(wanted).collect()
        });
        reply(&self.leader_state, all, |header, stores| GetAllStoresResponse {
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
        let missing =
            || to_status(&Error::Malformed("a store heartbeat without stats".to_string()));
        let mut stats = request.stats.ok_or_else(missing)?;
        let now = self.leader_state.now();
        // The activity has users' keys, and any client can read the rest of a store's statistics.
        let activity = stats.activity.take();
        if let Some(report) = &stats.report {
            let examined =
                self.leader_state.check_store_report(StoreId::new(stats.store_id), report).await;
            examined.map_err(|error| to_status(&error))?;
        }
        let news = self.leader_state.cluster().store_heartbeat(stats.clone(), now);
        if let Some(activity) = activity.filter(|_| news.is_ok()) {
            self.leader_state.activity().record(&stats, activity, now);
        }
        if news.as_ref().is_ok_and(|news| news.has_come_up) {
            self.leader_state.tick_now();
        }
        let now_ms = self
            .leader_state
            .wait_for_time()
            .await
            .filter(|_| self.leader_state.clock_conflict().is_none())
            // Read again, because another heartbeat may just have ended the dispute and moved the time.
            .map(|_| self.leader_state.now().wall_ms)
            .or(Some(0));
        let quotas = self.leader_state.cluster().quotas_for_stores(now);
        let values = self.leader_state.cluster().overrides().for_store(stats.store_id);
        let standby_writer = self.leader_state.cluster().standby_writer();
        let is_replaced = self.leader_state.cluster().is_replaced();
        let watermark = Some(self.leader_state.cluster().watermark());
        reply(&self.leader_state, news, |header, news| match news {
            Some(news) => StoreHeartbeatResponse {
                header,
                cluster_version: news.cluster_version,
                state: news.state.into(),
                format: news.format,
                now_ms,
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
        let noted = self.leader_state.cluster().report_resolved_ts(store, request.min_resolved_ts);
        reply(&self.leader_state, noted, |header, _| ReportMinResolvedTsResponse { header })
    }

    // ---- Regions: looking up.

    async fn get_region(&self, request: Request<GetRegionRequest>) -> Reply<GetRegionResponse> {
        let request = request.into_inner();
        self.region(request.header.as_ref(), |cluster| cluster.region_by_key(&request.region_key))
    }

    async fn get_prev_region(
        &self,
        request: Request<GetRegionRequest>,
    ) -> Reply<GetRegionResponse> {
        let request = request.into_inner();
        self.region(request.header.as_ref(), |cluster| {
            cluster.region_before_key(&request.region_key)
        })
    }

    async fn get_region_by_id(
        &self,
        request: Request<GetRegionByIdRequest>,
    ) -> Reply<GetRegionResponse> {
        let request = request.into_inner();
        let id = RegionId::new(request.region_id);
        self.region(request.header.as_ref(), |cluster| cluster.region_by_id(id))
    }

    async fn scan_regions(
        &self,
        request: Request<ScanRegionsRequest>,
    ) -> Reply<ScanRegionsResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let range = KeyBounds::new(&request.start_key, &request.end_key);
        let found = self.leader_state.regions_in(range, limit_from_wire(request.limit));
        reply(&self.leader_state, found, |header, records| {
            let regions = regions_to_wire(records.unwrap_or_default());
            let leader = |region: &Region| region.leader.unwrap_or_default();
            ScanRegionsResponse {
                header,
                region_metas: regions.iter().filter_map(|region| region.region.clone()).collect(),
                leaders: regions.iter().map(leader).collect(),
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
        let whole = request.contain_all_key_range;
        let found =
            self.leader_state.cluster().batch_scan(&ranges, limit_from_wire(request.limit), whole);
        reply(&self.leader_state, found, |header, records| BatchScanRegionsResponse {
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
        let ids =
            self.leader_state.decide(|cluster, _| cluster.ask_split(request.region, count)).await;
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
        let done =
            self.leader_state.cluster().report_split(request.regions, self.leader_state.now());
        reply(&self.leader_state, done, |header, _| ReportBatchSplitResponse { header })
    }

    // ---- Regions: splitting and scattering on request.

    async fn split_regions(
        &self,
        request: Request<SplitRegionsRequest>,
    ) -> Reply<SplitRegionsResponse> {
        let request = request.into_inner();
        check_cluster_id(&self.leader_state, request.header.as_ref())?;
        let done = region_admin::split(
            &self.leader_state,
            &request.split_keys,
            request.retry_limit,
            region_admin::Caller::Client,
        )
        .await;
        reply(&self.leader_state, done, |header, several| {
            let several = several.unwrap_or_default();
            let finished_percentage = several.percentage();
            let regions_id = ids(several.succeeded);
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
        let named = if request.regions_id.is_empty() {
            vec![request.region_id]
        } else {
            request.regions_id
        };
        let named: Vec<RegionId> = named.into_iter().map(RegionId::new).collect();
        let done = region_admin::scatter(&self.leader_state, &request.group, &named).await;
        // Clients check only the header, and retry on error. A new region may not have been reported yet.
        let is_known =
            |id: &RegionId| matches!(self.leader_state.cluster().region_by_id(*id), Ok(Some(_)));
        let done = done.and_then(|several| {
            if named.iter().any(is_known) {
                Ok(several)
            } else {
                Err(Error::UnknownRegion(named[0].get()))
            }
        });
        reply(&self.leader_state, done, |header, several| {
            let several = several.unwrap_or_default();
            ScatterRegionResponse {
                header,
                finished_percentage: several.percentage(),
                failed_regions_id: ids(several.failed.into_keys()),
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
        let done = async {
            // A group that is refused must not leave the regions split.
            region_admin::scatter(&self.leader_state, &request.group, &[]).await?;
            let cut = region_admin::split(
                &self.leader_state,
                keys,
                request.retry_limit,
                region_admin::Caller::Client,
            )
            .await?;
            let spread =
                region_admin::scatter(&self.leader_state, &request.group, &cut.succeeded).await?;
            Ok((cut, spread))
        };
        reply(&self.leader_state, done.await, |header, several| {
            let (cut, spread) = several.unwrap_or_default();
            SplitAndScatterRegionsResponse {
                header,
                split_finished_percentage: cut.percentage(),
                scatter_finished_percentage: spread.percentage(),
                regions_id: ids(cut.succeeded),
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
        let found = region_admin::operator_status(
            &self.leader_state.cluster(),
            region,
            header(&self.leader_state),
        );
        reply(&self.leader_state, found, |header, found| match found {
            Some(found) => found,
            None => GetOperatorResponse { header, ..GetOperatorResponse::default() },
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
    let good = requests.iter().take_while(|request| check(request).is_ok());
    let counts: Vec<u32> = good.map(|request| request.count).collect();
    if !leader_state.is_time_settled() {
        leader_state.wait_for_time().await;
    }
    let granted =
        leader_state.allocate_timestamps(&counts).await.map_err(|error| to_status(&error))?;
    let answer = |(count, largest): (&u32, Ts)| {
        let header = header(&leader_state);
        let timestamp = Some(to_wire(largest));
        Ok(TsoResponse { header, count: *count, timestamp })
    };
    let mut answers: Vec<_> = counts.iter().zip(granted).map(answer).collect();
    let refused = requests.get(counts.len()).and_then(|request| check(request).err());
    answers.extend(refused.map(Err));
    Ok(answers)
}

fn to_wire(ts: Ts) -> Timestamp {
    Timestamp {
        physical: i64::try_from(ts.physical_ms()).expect("46 bits fit"),
        logical: i64::try_from(ts.logical()).expect("18 bits fit"),
        suffix_bits: 0,
    }
}

/// Answers one request of the QueryRegion stream.
pub(super) fn query_regions(
    leader_state: &LeaderState,
    request: &QueryRegionRequest,
) -> Result<QueryRegionResponse, Status> {
    check_cluster_id(leader_state, request.header.as_ref())?;
    let found = find_regions(&leader_state.cluster(), request);
    let answer = reply(leader_state, found, |header, found| match found {
        Some(answer) => QueryRegionResponse { header, ..answer },
        None => QueryRegionResponse { header, ..QueryRegionResponse::default() },
    });
    answer.map(Response::into_inner)
}

/// Runs all lookups of a QueryRegion request. Region id 0 means not found.
fn find_regions(
    cluster: &Cluster,
    request: &QueryRegionRequest,
) -> crate::Result<QueryRegionResponse> {
    cluster.meta()?;
    let mut answer = QueryRegionResponse::default();
    let mut note = |record: Option<Arc<RegionRecord>>| -> u64 {
        let Some(record) = record else { return 0 };
        let id = record.region.id;
        answer.regions_by_id.entry(id).or_insert_with(|| RegionResponse {
            region: Some(record.region.clone()),
            leader: record.likely_leader(),
            down_peers: record.down_peers.clone(),
            pending_peers: record.pending_peers.clone(),
        });
        id
    };
    let mut key_ids = Vec::with_capacity(request.keys.len());
    for key in &request.keys {
        key_ids.push(note(cluster.region_by_key(key)?));
    }
    let mut previous_ids = Vec::with_capacity(request.prev_keys.len());
    for key in &request.prev_keys {
        previous_ids.push(note(cluster.region_before_key(key)?));
    }
    for id in &request.ids {
        note(cluster.region_by_id(RegionId::new(*id))?);
    }
    Ok(QueryRegionResponse { key_id_map: key_ids, prev_key_id_map: previous_ids, ..answer })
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

/// A limit on the wire: 0 and negative numbers mean that there is none.
fn limit_from_wire(wire: i32) -> usize {
    usize::try_from(wire).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX)
}
