//! The options that a swarm run draws from: features, raft settings, faults and workloads.

use skerry_base::config::ByteSize;
use skerry_raftstore::config::RaftConfig;

use crate::Settings;
use crate::faults::Fault;

/// A switch in [`Settings`]. It may depend only on features that are listed before it.
pub(super) struct Feature {
    pub(super) name: &'static str,
    /// How often it is on, among the runs in which it is possible.
    pub(super) percent: u64,
    pub(super) switch: fn(&mut Settings) -> &mut bool,
    pub(super) required: Option<&'static str>,
    pub(super) excluded: &'static [&'static str],
}

impl Feature {
    const fn new(
        name: &'static str,
        percent: u64,
        switch: fn(&mut Settings) -> &mut bool,
    ) -> Feature {
        Feature { name, percent, switch, required: None, excluded: &[] }
    }

    const fn requires(self, name: &'static str) -> Feature {
        Feature { required: Some(name), ..self }
    }

    const fn excludes(self, names: &'static [&'static str]) -> Feature {
        Feature { excluded: names, ..self }
    }
}

/// The features with phases and checks of their own, which assume single keys and the random operator.
const SCENARIOS: &[&str] = &["long fault", "idle regions", "lost majority"];

pub(super) const FEATURES: &[Feature] = &[
    Feature::new("long fault", 4, |settings| &mut settings.long_fault),
    Feature::new("idle regions", 15, |settings| &mut settings.leases).excludes(&["long fault"]),
    Feature::new("lost majority", 12, |settings| &mut settings.majority_loss)
        .excludes(&["long fault", "idle regions"]),
    Feature::new("scheduling", 40, |settings| &mut settings.scheduler_driven).excludes(SCENARIOS),
    Feature::new("zones", 35, |settings| &mut settings.zones).requires("scheduling"),
    Feature::new("store replacement", 50, |settings| &mut settings.store_replacement)
        .requires("scheduling"),
    Feature::new("shuffling", 35, |settings| &mut settings.shuffling).requires("scheduling"),
    Feature::new("transactions", 55, |settings| &mut settings.transactions).excludes(SCENARIOS),
    Feature::new("extended transactions", 50, |settings| &mut settings.extended_transactions)
        .requires("transactions"),
    Feature::new("empty key", 50, |settings| &mut settings.empty_key).requires("transactions"),
    // The models of backups and watches each need to know all writers of their keys.
    Feature::new("backups", 25, |settings| &mut settings.backups).requires("transactions"),
    Feature::new("backup log", 50, |settings| &mut settings.backup_log).requires("backups"),
    Feature::new("watches", 33, |settings| &mut settings.watches)
        .requires("transactions")
        .excludes(&["backups"]),
    Feature::new("hostile client", 50, |settings| &mut settings.hostile)
        .requires("transactions")
        .excludes(&["backups", "watches"]),
    Feature::new("serializable", 50, |settings| &mut settings.serializable)
        .requires("transactions")
        .excludes(&["backups", "watches"]),
    Feature::new("etcd", 20, |settings| &mut settings.etcd).excludes(SCENARIOS),
    Feature::new("full disks", 30, |settings| &mut settings.full_disks),
    // These bring faults of their own, and a long fault must be the only one.
    Feature::new("merges", 50, |settings| &mut settings.merges).excludes(&["long fault"]),
    Feature::new("merges by snapshot", 50, |settings| &mut settings.merges_by_snapshot)
        .requires("merges")
        .excludes(&["lost majority"]),
    Feature::new("upgrade", 25, |settings| &mut settings.unknown_messages)
        .excludes(&["long fault"]),
    Feature::new("disrupted changes", 35, |settings| &mut settings.disrupted_changes)
        .excludes(&["long fault", "idle regions"]),
];

/// Raft settings beyond the ranges from which every run draws.
pub(super) struct ConfigChange {
    pub(super) name: &'static str,
    pub(super) apply: fn(&mut RaftConfig),
    /// The features whose checks assume the usual values.
    pub(super) excluded: &'static [&'static str],
}

pub(super) const CONFIG_CHANGES: &[ConfigChange] = &[
    ConfigChange {
        name: "no lease reads",
        apply: |config| config.lease_reads = false,
        excluded: &["idle regions"],
    },
    ConfigChange {
        name: "no hibernation",
        apply: |config| config.hibernate_after_ticks = 0,
        excluded: &["idle regions"],
    },
    ConfigChange {
        name: "frequent heartbeats",
        apply: |config| config.heartbeat_ticks = 1,
        excluded: &[],
    },
    ConfigChange {
        name: "no entry cache",
        apply: |config| config.entry_caches_size_max = ByteSize(0),
        excluded: &["long fault"],
    },
    ConfigChange {
        name: "small budgets",
        apply: |config| {
            config.log_waiting_size_max = ByteSize::kib(1);
            config.apply_waiting_size_max = ByteSize::kib(1);
            config.catch_up_size_max = ByteSize::kib(1);
        },
        excluded: &["long fault"],
    },
    ConfigChange {
        name: "small inboxes",
        apply: |config| {
            config.messages_waiting_size_max = ByteSize::kib(8);
            config.message_size_max = config.message_size_max.min(ByteSize::kib(2));
        },
        excluded: &["long fault"],
    },
    ConfigChange {
        name: "one snapshot at a time",
        apply: |config| {
            config.snapshot_generating_max = 1;
            config.snapshot_applying_max = 1;
        },
        excluded: &[],
    },
    ConfigChange {
        name: "long logs",
        apply: |config| config.log_gc_count_max = 100_000,
        excluded: &["merges by snapshot"],
    },
    ConfigChange {
        name: "short timeouts",
        apply: |config| {
            config.read_wait_ticks = 3;
            config.unknown_after_ticks = 3;
            config.hang_ticks = 5;
        },
        excluded: &["long fault"],
    },
];

/// The counters of the faults that are injected where they matter, and not by [`crate::faults`].
const TARGETED_FAULTS: &[&str] = &[
    "fault: corrupted replica",
    "fault: disrupted change",
    "fault: disrupted merge",
    "fault: disrupted transfer",
    "fault: executor hangs",
    "fault: leader with the lowest max_ts",
    "fault: interrupted start",
    "fault: leaders deposed unawares",
    "fault: old copy of the scheduler",
    "fault: partitioned voter swap",
    "fault: scheduler crash",
    "fault: scheduler deposed",
    "fault: store loss",
    "fault: tenant's leader stalls",
    "fault: wrong scheduler clock",
    "fault: zone loss",
    "etcd: range destroyed around tenants",
    "etcd: read-only batch hangs",
    "etcd: split tried",
    "snapshot torn by a loss of power",
    "txn: client died",
    "txn: client stalled",
    "txn: one-phase response lost",
    "txn: prewrite straggles",
    "txn: request late",
    "txn: request outlives its connection",
];

/// The counters of what clients and the random operator may do without.
pub(super) const WORKLOADS: &[&str] = &[
    "follower read",
    "lease read",
    "split requested by a store",
    "workload: append",
    "workload: async commit",
    "workload: audit",
    "workload: blind write",
    "workload: deadlock",
    "workload: delete",
    "workload: drain",
    "workload: future read",
    "workload: garbage collection",
    "workload: index",
    "workload: leader transfer",
    "workload: one-phase commit",
    "workload: pessimistic locking",
    "workload: removal",
    "workload: replica move",
    "workload: scan",
    "workload: shared lock",
    "workload: split",
    "workload: transfer",
    "workload: write skew",
];

/// Returns the counters of all faults that can be disabled.
pub(super) fn faults() -> impl Iterator<Item = &'static str> {
    Fault::NAMES.iter().chain(TARGETED_FAULTS).copied()
}
