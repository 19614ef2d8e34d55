//! The rows of the table: the ways in which one node can half work, and how each is inflicted and lifted.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};
use skerry_raftstore::engine::disk::DiskStats;
use skerry_tests::cluster::Cluster;
use skerry_tests::link_shape::LinkShape;
use skerry_tests::preload;
use skerry_tests::slow_disk::{DiskCall, DiskFault};
use skerry_tests::wait::{Stopwatch, WAIT_TIMEOUT, sleep_for};
use skerry_tests::workload::numbered_value;

use self::Expectation::{CannotServe, MayServe, RespondsLate, Undetectable};
use super::certificates;
use super::setup::{HEALTHY, SICK, admin_request, key_in, put_all};
use super::threads::{Interference, has_stopped_thread};

const YEAR_HOURS: i64 = 365 * 24;
const YEAR: Duration = Duration::from_secs(YEAR_HOURS as u64 * 3_600);
/// Long enough for a node to load the certificate before it expires.
const SHORT_VALIDITY: Duration = Duration::from_secs(8);
/// A little longer than tokio keeps an idle thread for blocking work.
const IDLE_THREAD_LIFETIME: Duration = Duration::from_secs(12);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Expectation {
    /// Some requests to the node cannot succeed, so `health` must not say healthy.
    CannotServe,
    /// The node may cope. `health` may say healthy if clients are served.
    MayServe,
    /// The node responds to everything, but late. TiKV's Go client waits for that once for each of its old routes, and
    /// the other nodes keep replicating to it. Both are only reported.
    RespondsLate,
    /// No other node can notice the fault, so the service of clients is only reported.
    Undetectable,
}

#[derive(Clone, Copy)]
pub(super) enum Fault {
    Kill,
    /// The process dies, and its machine answers no packet.
    PowerLoss,
    Freeze,
    /// The node is down while many regions get a few writes, and one gets more than the logs may hold.
    Outage,
    Disk(DiskCall, DiskFault),
    FullDisk {
        free_percent: u64,
    },
    Network(Between, Direction, fn(LinkShape) -> LinkShape),
    /// Large packets between the nodes vanish, and certificates do not fit into a small one.
    MtuBlackHole,
    ExpiredCertificate,
    Clock {
        offset_hours: i64,
    },
    /// The process can get no more of this resource.
    Exhausted(Resource),
    NoNewThreads,
    /// The threads whose names have this prefix do not run.
    StoppedThreads(&'static str),
    Starved,
}

/// The other ends of the sick node's faulty links.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Between {
    Peers,
    Clients,
    All,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Inbound,
    Outbound,
    Both,
}

pub(super) type Row = (&'static str, Expectation, Fault);

/// The first row is the control.
pub(super) const ROWS: &[Row] = {
    use Between::{All, Clients, Peers};
    use Direction::{Both, Inbound, Outbound};
    use DiskCall::{Sync, TableRead, Write};
    use DiskFault::{Delay, Fail, Hang};
    use Fault::*;

    &[
        ("kill", CannotServe, Kill),
        ("power-loss", CannotServe, PowerLoss),
        ("frozen", CannotServe, Freeze),
        ("outage", CannotServe, Outage),
        ("hung-reads", CannotServe, Disk(TableRead, Hang)),
        ("slow-reads", CannotServe, Disk(TableRead, Delay(Duration::from_secs(2)))),
        ("failed-reads", CannotServe, Disk(TableRead, Fail(Errno::IO))),
        ("hung-syncs", CannotServe, Disk(Sync, Hang)),
        ("slow-syncs", MayServe, Disk(Sync, Delay(Duration::from_secs(1)))),
        ("failed-syncs", CannotServe, Disk(Sync, Fail(Errno::IO))),
        ("hung-writes", CannotServe, Disk(Write, Hang)),
        ("read-only", CannotServe, Disk(Write, Fail(Errno::ROFS))),
        ("full-disk", CannotServe, FullDisk { free_percent: 10 }),
        ("no-free-byte", CannotServe, FullDisk { free_percent: 0 }),
        ("isolated", CannotServe, Network(Peers, Both, drop_all)),
        ("inbound-loss", CannotServe, Network(All, Inbound, drop_all)),
        ("outbound-loss", CannotServe, Network(All, Outbound, drop_all)),
        ("heavy-loss", RespondsLate, Network(All, Both, |link| link.loss_percent(30))),
        ("no-new-inbound", CannotServe, Network(All, Inbound, LinkShape::drop_new_connections)),
        ("no-new-outbound", MayServe, Network(Peers, Outbound, LinkShape::drop_new_connections)),
        ("clients-cut-off", Undetectable, Network(Clients, Both, drop_all)),
        ("mtu", CannotServe, MtuBlackHole),
        ("expired-certificate", CannotServe, ExpiredCertificate),
        ("clock-ahead", CannotServe, Clock { offset_hours: 2 * YEAR_HOURS }),
        ("clock-behind", CannotServe, Clock { offset_hours: -2 * YEAR_HOURS }),
        ("no-memory", MayServe, Exhausted(Resource::Data)),
        ("no-descriptors", CannotServe, Exhausted(Resource::Nofile)),
        ("no-threads", MayServe, NoNewThreads),
        ("stopped-read-pool", CannotServe, StoppedThreads("read-")),
        ("stopped-grpc", CannotServe, StoppedThreads("skerry-edge")),
        ("stopped-apply", MayServe, StoppedThreads("apply-")),
        ("stopped-raft", CannotServe, StoppedThreads("raft-")),
        ("stopped-scheduling", MayServe, StoppedThreads("skerry-schedule")),
        ("starved", RespondsLate, Starved),
    ]
};

fn drop_all(link: LinkShape) -> LinkShape {
    link.loss_percent(100)
}

/// A fault that is in force.
pub(super) struct Inflicted<'a> {
    pub(super) began: Stopwatch,
    /// Looks for evidence of the fault, so that no row passes because nothing has happened.
    pub(super) is_in_effect: Box<dyn Fn() -> bool + 'a>,
    /// Removes the cause. The caller starts the node if it is down.
    pub(super) lift: Box<dyn FnOnce() + 'a>,
}

impl<'a> Inflicted<'a> {
    fn new(is_in_effect: impl Fn() -> bool + 'a, lift: impl FnOnce() + 'a) -> Inflicted<'a> {
        Inflicted {
            began: Stopwatch::start(),
            is_in_effect: Box::new(is_in_effect),
            lift: Box::new(lift),
        }
    }
}

impl Fault {
    /// Returns whether the fault would also afflict a new process. A supervisor then restarts the node if it exits.
    pub(super) fn outlasts_process(self) -> bool {
        matches!(self, Fault::Disk(..) | Fault::FullDisk { .. } | Fault::NoNewThreads)
    }

    /// Returns the settings that the fault needs, in TOML.
    pub(super) fn configuration(self) -> &'static str {
        if matches!(self, Fault::Outage) { "raft-engine.purge-threshold = '32MiB'" } else { "" }
    }

    /// Does what the fault needs before the cluster starts.
    pub(super) fn prepare(self, cluster: &Cluster) {
        match self {
            Fault::MtuBlackHole => {
                for node in cluster.stores() {
                    certificates::reissue(cluster, node, YEAR, 100);
                }
            }
            Fault::NoNewThreads => {
                let library = preload::compile("no-threads", include_str!("no_threads.c"))
                    .expect("it compiles");
                let variables =
                    [("LD_PRELOAD", library), ("SKERRY_NO_THREADS", refusals_file(cluster))];
                cluster.store(SICK).set_launch(cluster.store(SICK).launch().environment(variables));
            }
            _ => {}
        }
    }

    /// Uses what the fault has broken, if the clients' requests would not.
    pub(super) fn provoke(self, cluster: &Cluster) {
        match self {
            // A raft worker applies small writes itself.
            Fault::Exhausted(Resource::Data) | Fault::StoppedThreads("apply-") => {
                write_large_values(cluster)
            }
            Fault::Network(Between::Peers, Direction::Outbound, _) => {
                try_to_connect_from_sick_node(cluster)
            }
            Fault::NoNewThreads => {
                sleep_for(IDLE_THREAD_LIFETIME);
                list_regions_concurrently(cluster);
            }
            _ => {}
        }
    }

    pub(super) fn inflict(self, cluster: &Cluster) -> Inflicted<'_> {
        let node = cluster.store(SICK);
        let process =
            node.pid().and_then(|id| Pid::from_raw(id.try_into().ok()?)).expect("it runs");
        let refuses_callers =
            move || admin_request(cluster, node.addresses().status, "GET /status", "").is_none();

        match self {
            Fault::Kill => {
                node.kill();
                Inflicted::new(refuses_callers, || ())
            }
            Fault::PowerLoss => {
                let inflicted = shape_links(cluster, Between::All, Direction::Both, drop_all);
                node.kill();
                inflicted
            }
            Fault::Freeze => {
                node.freeze();
                Inflicted::new(refuses_callers, || node.thaw())
            }
            Fault::Outage => {
                node.kill();
                Inflicted::new(refuses_callers, || write_during_outage(cluster))
            }
            Fault::Disk(call, fault) => {
                node.slow_disk().inject(call, fault);
                Inflicted::new(
                    || node.slow_disk().affected_calls() > 0,
                    || node.slow_disk().repair(),
                )
            }
            Fault::FullDisk { free_percent } => fill_disk(cluster, free_percent),
            Fault::Network(between, direction, spoil) => {
                shape_links(cluster, between, direction, spoil)
            }
            Fault::MtuBlackHole => shape_links(cluster, Between::Peers, Direction::Both, |link| {
                link.packet_bytes_max(1_400)
            }),
            Fault::ExpiredCertificate => {
                certificates::reissue(cluster, node, SHORT_VALIDITY, 0);
                sleep_for(SHORT_VALIDITY);
                Inflicted::new(refuses_callers, || certificates::reissue(cluster, node, YEAR, 0))
            }
            Fault::Clock { offset_hours } => {
                // All certificates are invalid at that time.
                node.clock().set_offset_hours(offset_hours);
                Inflicted::new(refuses_callers, || node.clock().set_offset_hours(0))
            }
            Fault::Exhausted(resource) => {
                Inflicted::new(refuses_callers, exhaust(process, resource))
            }
            Fault::NoNewThreads => refuse_threads(cluster),
            Fault::StoppedThreads(prefix) => {
                let interference = Interference::stop_threads(process, prefix);
                Inflicted::new(move || has_stopped_thread(process, prefix), || drop(interference))
            }
            Fault::Starved => {
                let interference = Interference::starve(process);
                Inflicted::new(move || has_stopped_thread(process, ""), || drop(interference))
            }
        }
    }
}

/// Makes a node use what it does not need for small requests. Any of these writes may fail.
fn write_large_values(cluster: &Cluster) {
    let pairs = (0..6).map(|region| (key_in(region, "large"), numbered_value(0, 4 << 20)));
    let _may_fail = put_all(cluster, pairs, Duration::from_secs(5));
}

/// Makes the sick node's scheduler build several large responses at a time, for which it wants more threads.
fn list_regions_concurrently(cluster: &Cluster) {
    let address = cluster.store(SICK).scheduler_address();
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                for _ in 0..10 {
                    let _may_fail = admin_request(cluster, address, "GET /pd/api/v1/regions", "");
                }
            });
        }
    });
}

/// Opens a connection from the sick node's machine to another node, and gives up after a second.
fn try_to_connect_from_sick_node(cluster: &Cluster) {
    let process = cluster.store(SICK).pid().expect("it runs");
    let peer = cluster.store(HEALTHY[0]).store_address();
    let words = format!("--net --target {process} timeout 1 openssl s_client -connect {peer}");
    Command::new("nsenter").args(words.split(' ')).output().expect("nsenter is installed");
}

fn shape_links(
    cluster: &Cluster,
    between: Between,
    direction: Direction,
    spoil: fn(LinkShape) -> LinkShape,
) -> Inflicted<'_> {
    let mut ends = Vec::new();
    if between != Between::Clients {
        ends.extend(HEALTHY.map(Some));
    }
    if between != Between::Peers {
        ends.push(None);
    }

    // Both directions go through the relay, because a kernel may reject packets that arrive by another route.
    let shape_all = move |inbound, outbound| {
        for end in &ends {
            cluster.shape_direction(*end, Some(SICK), inbound);
            cluster.shape_direction(Some(SICK), *end, outbound);
        }
    };
    let good = LinkShape::default();
    shape_all(good, good);
    match direction {
        Direction::Inbound => shape_all(spoil(good), good),
        Direction::Outbound => shape_all(good, spoil(good)),
        Direction::Both => shape_all(spoil(good), spoil(good)),
    }

    Inflicted::new(|| cluster.dropped_packets() > 0, move || shape_all(good, good))
}

/// Does in seconds what a busy cluster does in minutes, and makes snapshots as slow as those of full-size regions.
fn write_during_outage(cluster: &Cluster) {
    const REGIONS: usize = 60;
    /// More than the log engine moves to a new file when it purges an old one.
    const WRITES_PER_REGION: usize = 40;
    /// Together, these exceed the purge threshold.
    const LARGE_WRITES: u64 = 300;
    const LARGE_VALUE_BYTES: usize = 128 << 10;
    /// A store checks the size of its logs at least once in this time.
    const PURGE_INTERVAL: Duration = Duration::from_secs(12);

    for node in HEALTHY {
        let store = cluster.store(node).store_address();
        cluster.ctl_ok(&format!("config set snapshot-bytes-per-second 64KiB --store {store}"));
    }

    let small = (0..REGIONS * WRITES_PER_REGION)
        .map(|number| (key_in(number % REGIONS, "small"), numbered_value(0, 100)));
    put_all(cluster, small, WAIT_TIMEOUT).expect("two nodes serve");

    // The first purge may drop only the entries that all replicas have.
    for _ in 0..2 {
        let large = (0..LARGE_WRITES)
            .map(|number| (key_in(0, "large"), numbered_value(number, LARGE_VALUE_BYTES)));
        put_all(cluster, large, WAIT_TIMEOUT).expect("two nodes serve");
        sleep_for(PURGE_INTERVAL);
    }
}

fn fill_disk(cluster: &Cluster, free_percent: u64) -> Inflicted<'_> {
    let disk = cluster.store(SICK).small_disk();
    let filler = if free_percent == 0 { disk.fill() } else { disk.fill_leaving(free_percent) };

    // A store keeps a fifth of a small disk free.
    let is_full =
        || DiskStats::for_path(disk.path()).is_ok_and(|stats| stats.free < stats.capacity / 5);
    Inflicted::new(is_full, || fs::remove_file(filler).expect("it was created"))
}

/// Lowers a limit below what the process already uses. Returns the function that restores it.
fn exhaust(process: Pid, resource: Resource) -> impl FnOnce() {
    // Linux ignores a limit of zero for memory.
    let lowered = Rlimit { current: Some(1), maximum: getrlimit(resource).maximum };
    let former = prlimit(Some(process), resource, lowered).expect("a child's limit can be lowered");
    move || {
        let _fails_after_exit = prlimit(Some(process), resource, former);
    }
}

fn refusals_file(cluster: &Cluster) -> PathBuf {
    cluster.env().path("refused-threads")
}

fn refuse_threads(cluster: &Cluster) -> Inflicted<'_> {
    fs::write(refusals_file(cluster), "").expect("the test's directory is writable");
    Inflicted::new(
        || fs::metadata(refusals_file(cluster)).is_ok_and(|refusals| refusals.len() > 0),
        || fs::remove_file(refusals_file(cluster)).expect("it was created"),
    )
}
