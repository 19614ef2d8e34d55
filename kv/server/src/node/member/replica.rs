//! The raftstore that replicates a scheduler's state. It uses the same transport as a store, on the scheduler's port.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::config::ByteSize;
use skerry_base::time::{Clock, MonotonicTime, SystemClock, entropy, splitmix64};
use skerry_proto::memberpb::MemberIdentity;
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

use super::SchedulerMember;
use crate::error::Result;
use crate::transport::RaftTransport;
use crate::transport::check::ServingThreads;
use crate::transport::receiver::RaftReceiver;
use crate::transport::resolver::AddressResolver;

/// How long a member that gave up leadership because of its disk does not get it back by priority.
const SLOW_DISK_COOLDOWN: Duration = Duration::from_secs(300);

/// A member's running replica of the scheduler group, and its connections to the other members.
pub(super) struct MemberReplica {
    pub(super) group: SchedulerGroup,
    pub(super) resolver: Arc<AddressResolver>,
    pub(super) receiver: RaftReceiver,
    transport: Arc<RaftTransport>,
    counters: Arc<StoreCounters>,
    evictions: Mutex<Evictions>,
    /// `None` once the replica has stopped.
    running: Mutex<Option<RunningStore>>,
}

/// Tracks when a member has given up leadership because of its disk.
#[derive(Default)]
struct Evictions {
    /// The last observed value of the raftstore's eviction counter.
    count: u64,
    /// The monotonic time until which the member counts as slow.
    slow_until: MonotonicTime,
}

/// Opens the raft log. Creates it first if the directory has none, like that of a single scheduler.
pub(super) fn open_log(directory: &DataDirectory) -> Result<Arc<dyn LogEngine>> {
    let config = RaftEngineConfig {
        purge_threshold: ByteSize::mib(8),
        target_file_size: ByteSize::mib(2),
        ..RaftEngineConfig::default()
    };
    if directory.manifest().log == LogEngineKind::None {
        directory.add_log(&config, &RocksConfig::small())?;
    }
    Ok(directory.open_log(&config, &RocksConfig::small())?)
}

/// Opens a member's raftstore without starting its threads. The member id serves as the store id.
pub(super) fn open_store(
    directory: &DataDirectory,
    engine: Arc<dyn Engine>,
    identity: MemberIdentity,
    strict_timestamps: bool,
    logger: Logger,
) -> Result<Store> {
    Ok(Store::open(StoreOptions {
        store_id: StoreId::new(identity.member_id),
        engine,
        log: open_log(directory)?,
        snapshots: directory.path().join("snapshots"),
        clock: Arc::new(SystemClock),
        config: raft_config(strict_timestamps),
        policies: RegionPolicies::default(),
        seed: entropy(),
        logger,
    })?)
}

impl MemberReplica {
    /// Opens the member's raftstore, connects it to the transport and starts its threads.
    pub(super) fn start(
        member: &SchedulerMember,
        identity: MemberIdentity,
    ) -> Result<MemberReplica> {
        let SchedulerMember { config, directory, engine, gateway, group_changed, .. } = member;
        let store_id = StoreId::new(identity.member_id);
        let logger = member.logger.new(o!("group" => "schedulers"));
        let store = open_store(
            directory,
            engine.clone(),
            identity,
            config.strict_timestamps,
            logger.clone(),
        )?;

        // This differs from the cluster id, so that messages from stores, or from members from before a recovery, are
        // refused.
        let group_id = splitmix64(identity.cluster_id).wrapping_add(identity.generation);
        let resolver = Arc::new(AddressResolver::persistent(None, engine.clone())?);
        let transport = RaftTransport::new(
            group_id,
            store_id,
            config.advertised_address(),
            resolver.clone(),
            member.security.dialer(),
            DiskSpace::new(store_id),
            logger,
        );

        let last_report = LastReport::default();
        let sink = GroupReportSink {
            last_report: last_report.clone(),
            group_changed: group_changed.clone(),
        };
        let running = store.run(transport.clone(), Arc::new(sink));
        transport.attach_store(&running.handle());

        let mut receiver = RaftReceiver::new(&transport, running.handle(), gateway.stopping());
        receiver.set_serving_threads(ServingThreads::Scheduler);

        Ok(MemberReplica {
            group: SchedulerGroup::new(identity.member_id, running.handle(), last_report),
            receiver,
            resolver,
            transport,
            counters: running.handle().counters(),
            evictions: Mutex::default(),
            running: Mutex::new(Some(running)),
        })
    }

    /// Whether this member has given up leadership because of its disk within the last [`SLOW_DISK_COOLDOWN`].
    pub(super) fn is_slow(&self) -> bool {
        let count = self.counters.leaders_evicted.load(Ordering::Relaxed);
        let now = SystemClock.monotonic();

        let mut evictions = self.evictions.lock();
        if count > evictions.count {
            *evictions = Evictions { count, slow_until: now + SLOW_DISK_COOLDOWN };
        }
        now < evictions.slow_until
    }

    /// Notifies the transport that lost connections are expected from now on.
    pub(super) fn expect_shutdown(&self) {
        self.transport.expect_shutdown();
    }

    /// Stops the raftstore, and blocks until all its threads have exited.
    pub(super) fn stop(&self) {
        if let Some(running) = self.running.lock().take() {
            running.stop();
        }
    }
}

/// Receives the reports that a store would send to the scheduler.
struct GroupReportSink {
    last_report: LastReport,
    group_changed: Arc<Notify>,
}

impl ReportSink for GroupReportSink {
    fn report(&self, mut reports: Vec<RegionReport>) {
        if let Some(report) = reports.pop() {
            *self.last_report.lock() = Some(report);
            self.group_changed.notify_one();
        }
    }

    fn request_splits(&self, _: Vec<AskSplit>) {}
}
