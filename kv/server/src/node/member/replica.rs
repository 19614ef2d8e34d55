//! A member's raftstore on its threads. It uses the same transport as a store, on the scheduler's port.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::config::ByteSize;
use skerry_base::time::{Clock, SystemClock, entropy, splitmix64};
use skerry_proto::memberpb::MemberIdentity;
use skerry_proto::raft_serverpb::{Done, SnapshotChunk};
use skerry_proto::tikvpb::tikv_server::Tikv;
use skerry_proto::types::StoreId;
use skerry_raftstore::config::{RaftEngineConfig, RocksConfig};
use skerry_raftstore::engine::Engine;
use skerry_raftstore::engine::directory::{DataDirectory, LogEngineKind};
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::message::effects::{AskSplit, RegionReport};
use skerry_raftstore::message::external::ReportSink;
use skerry_raftstore::region::policy::RegionPolicies;
use skerry_raftstore::shared::store_context::StoreCounters;
use skerry_raftstore::store::threads::RunningStore;
use skerry_raftstore::store::{Store, StoreOptions};
use skerry_scheduler::members::group::{LastReport, SchedulerGroup, raft_config};
use skerry_storage::storage::DiskSpace;
use slog::{Logger, o};
use tokio::sync::Notify;
use tonic::{Request, Response, Status, Streaming};

use super::SchedulerMember;
use crate::error::Result;
use crate::transport::RaftTransport;
use crate::transport::receiver::RaftReceiver;
use crate::transport::resolver::AddressResolver;

/// How long a member that gave up leadership because of its disk does not get it back by priority.
const SLOW_DISK_COOLDOWN: Duration = Duration::from_secs(300);

pub(super) struct MemberReplica {
    pub(super) group: SchedulerGroup,
    pub(super) resolver: Arc<AddressResolver>,
    pub(super) receiver: RaftReceiver,
    transport: Arc<RaftTransport>,
    counters: Arc<StoreCounters>,
    /// How often it has given up leadership because of its disk, and until when it counts as slow.
    evictions: Mutex<(u64, Duration)>,
    running: Mutex<Option<RunningStore>>,
}

/// Opens the raft log, first adding one to the directory of a single scheduler.
pub(super) fn open_log(directory: &DataDirectory) -> Result<Arc<dyn LogEngine>> {
    let small = RaftEngineConfig {
        purge_threshold: ByteSize::mib(8),
        target_file_size: ByteSize::mib(2),
        ..RaftEngineConfig::default()
    };
    if directory.manifest().log == LogEngineKind::None {
        directory.add_log(&small, &RocksConfig::small())?;
    }
    Ok(directory.open_log(&small, &RocksConfig::small())?)
}

pub(super) fn open_store(
    directory: &DataDirectory,
    engine: Arc<dyn Engine>,
    identity: MemberIdentity,
    is_strict: bool,
    logger: Logger,
) -> Result<Store> {
    Ok(Store::open(StoreOptions {
        store_id: StoreId::new(identity.member_id),
        engine,
        log: open_log(directory)?,
        snapshots: directory.path().join("snapshots"),
        clock: Arc::new(SystemClock),
        config: raft_config(is_strict),
        policies: RegionPolicies::default(),
        seed: entropy(),
        logger,
    })?)
}

impl MemberReplica {
    pub(super) fn start(
        member: &SchedulerMember,
        identity: MemberIdentity,
    ) -> Result<MemberReplica> {
        let SchedulerMember { config, directory, engine, gateway, group_changed, .. } = member;
        let id = StoreId::new(identity.member_id);
        let logger = member.logger.new(o!("group" => "schedulers"));
        let store = open_store(
            directory,
            engine.clone(),
            identity,
            config.strict_timestamps,
            logger.clone(),
        )?;
        // Not the cluster id: messages of stores, or of members from before a recovery, must be refused.
        let group_id = splitmix64(identity.cluster_id).wrapping_add(identity.generation);
        let resolver = Arc::new(AddressResolver::persistent(None, engine.clone())?);
        let space = DiskSpace::new(id);
        let transport = RaftTransport::new(
            group_id,
            (id, config.advertised_address()),
            resolver.clone(),
            member.security.dialer(),
            space.clone(),
            logger.clone(),
        );
        let last = LastReport::default();
        let running = store.run(
            transport.clone(),
            Arc::new(GroupReportSink { last: last.clone(), group_changed: group_changed.clone() }),
        );
        transport.attach_store(&running.handle());
        Ok(MemberReplica {
            group: SchedulerGroup::new(identity.member_id, running.handle(), last),
            receiver: RaftReceiver::new(
                group_id,
                id,
                running.handle(),
                resolver.clone(),
                space,
                gateway.stopping(),
                logger,
            ),
            resolver,
            transport,
            counters: running.handle().counters(),
            evictions: Mutex::default(),
            running: Mutex::new(Some(running)),
        })
    }

    pub(super) fn is_slow(&self) -> bool {
        let count = self.counters.leaders_evicted.load(Ordering::Relaxed);
        let now = SystemClock.monotonic();
        let mut evicted = self.evictions.lock();
        if count > evicted.0 {
            *evicted = (count, now + SLOW_DISK_COOLDOWN);
        }
        now < evicted.1
    }

    pub(super) fn expect_shutdown(&self) {
        self.transport.expect_shutdown();
    }

    /// Blocks until all threads have exited.
    pub(super) fn stop(&self) {
        self.running.lock().take().into_iter().for_each(RunningStore::stop);
    }
}

/// Receives the reports that a store would send to the scheduler.
struct GroupReportSink {
    last: LastReport,
    group_changed: Arc<Notify>,
}

impl ReportSink for GroupReportSink {
    fn report(&self, mut reports: Vec<RegionReport>) {
        if let Some(report) = reports.pop() {
            *self.last.lock() = Some(report);
            self.group_changed.notify_one();
        }
    }

    fn request_splits(&self, _: Vec<AskSplit>) {}
}

#[tonic::async_trait]
impl Tikv for SchedulerMember {
    async fn snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> tonic::Result<Response<Done>> {
        self.replica.get().ok_or_else(not_a_member_error)?.receiver.snapshot(request).await
    }
}

fn not_a_member_error() -> Status {
    Status::unavailable("this scheduler is not a member of a group")
}
