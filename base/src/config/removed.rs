//! The settings that release 0.2.0 had and this one has not. Where one is left in a file or among the saved online
//! settings, it is ignored with a warning, so that an upgrade does not stop a process from starting.

use std::fmt;

/// The section of each removed setting, its names, and the setting that now determines its value. The last name is its
/// wire name.
#[rustfmt::skip]
const REMOVED: &[(&str, &[&str], Option<&str>)] = &[
    ("server", &["keepalive-interval", "keepalive-interval-seconds"], None),
    ("server", &["keepalive-timeout", "keepalive-timeout-seconds"], None),
    ("server", &["region-heartbeat-interval", "region-heartbeat-interval-ms"], Some("server.store-heartbeat-interval")),
    ("server", &["streams-per-connection-max"], None),
    ("security", &["reload-interval", "reload-interval-ms"], None),
    ("storage", &["pending-reads-max"], None),
    ("storage", &["pending-writes-size-max"], Some("storage.memory-usage-limit")),
    ("storage", &["read-threads"], None),
    ("rocksdb", &["background-jobs-max"], None),
    ("rocksdb", &["block-size"], None),
    ("rocksdb", &["bloom-filter-bits"], None),
    ("rocksdb", &["bytes-per-sync"], None),
    ("rocksdb", &["compression-per-level"], Some("rocksdb.bottommost-compression")),
    ("rocksdb", &["level-base-size"], Some("rocksdb.write-buffer-size")),
    ("rocksdb", &["level0-slowdown-files"], None),
    ("rocksdb", &["level0-stop-files"], None),
    ("rocksdb", &["open-files-max"], None),
    ("rocksdb", &["pending-compaction-slowdown-size"], None),
    ("rocksdb", &["pending-compaction-stop-size"], None),
    ("rocksdb", &["target-file-size"], Some("rocksdb.write-buffer-size")),
    ("rocksdb", &["wal-bytes-per-sync"], None),
    ("rocksdb", &["wal-total-size-max"], Some("rocksdb.write-buffer-size")),
    ("rocksdb", &["write-buffers-max"], None),
    ("rocksdb", &["write-buffers-total-size"], Some("rocksdb.write-buffer-size")),
    ("raft-engine", &["batch-compression-threshold"], None),
    ("raft-engine", &["recovery-threads"], None),
    ("raft-engine", &["target-file-size"], Some("raft-engine.purge-threshold")),
    ("raftstore", &["apply-size-max"], None),
    ("raftstore", &["apply-waiting-size-max"], Some("storage.memory-usage-limit")),
    ("raftstore", &["apply-workers"], Some("raftstore.workers")),
    ("raftstore", &["batch-messages-max"], None),
    ("raftstore", &["catch-up-size-max"], None),
    ("raftstore", &["entry-cache-size"], None),
    ("raftstore", &["entry-caches-size-max"], Some("storage.memory-usage-limit")),
    ("raftstore", &["heartbeat-ticks"], None),
    ("raftstore", &["inflight-messages-max"], None),
    ("raftstore", &["log-gc-interval", "log-gc-ticks"], Some("raftstore.log-gc-count-max")),
    ("raftstore", &["log-gc-threshold"], Some("raftstore.log-gc-count-max")),
    ("raftstore", &["log-purge-interval", "log-purge-ticks"], None),
    ("raftstore", &["log-waiting-size-max"], Some("storage.memory-usage-limit")),
    ("raftstore", &["measure-bytes-per-second"], None),
    ("raftstore", &["message-size-max"], None),
    ("raftstore", &["messages-waiting-size-max"], Some("storage.memory-usage-limit")),
    ("raftstore", &["read-wait-timeout", "read-wait-ticks"], None),
    ("raftstore", &["right-derive"], None),
    ("raftstore", &["snapshot-applying-max"], None),
    ("raftstore", &["snapshot-gc-interval", "snapshot-collect-ticks"], None),
    ("raftstore", &["snapshot-generating-max"], None),
    ("raftstore", &["snapshot-receiving-max"], None),
    ("raftstore", &["snapshot-retention", "snapshot-keep-ticks"], None),
    ("raftstore", &["snapshot-sending-max"], None),
    ("raftstore", &["split-check-size"], Some("raftstore.split-size")),
    ("raftstore", &["split-keys"], Some("raftstore.region-keys-max")),
    ("raftstore", &["stale-peer-timeout", "stale-peer-ticks"], None),
    ("raftstore", &["undecided-write-timeout", "unknown-after-ticks"], None),
    ("scheduler", &["balance-tolerance-percent"], None),
    ("scheduler", &["high-space-percent"], Some("scheduler.high-space-ratio")),
    ("scheduler", &["id-batch"], None),
    ("scheduler", &["keepalive-interval", "keepalive-interval-ms"], None),
    ("scheduler", &["low-space-percent"], Some("scheduler.low-space-ratio")),
    ("scheduler", &["region-save-interval", "region-save-ms"], None),
    ("scheduler", &["request-size-max"], None),
    ("scheduler", &["requests-per-connection-max"], None),
    ("scheduler", &["schedule-interval", "schedule-interval-ms"], None),
    ("scheduler", &["split-size-mib"], Some("raftstore.split-size")),
    ("scheduler", &["tso-window", "tso-window-ms"], None),
];

/// A setting that no longer exists. It prints as a sentence that says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovedSetting {
    pub section: &'static str,
    /// The name by which it was found.
    name: &'static str,
    wire_name: &'static str,
    /// The key of the setting to use instead.
    replacement: Option<&'static str>,
}

impl RemovedSetting {
    /// Finds a removed setting by `section.name`, or by its name alone.
    pub fn find(key: &str) -> Option<RemovedSetting> {
        let (wanted_section, wanted_name) = key.split_once('.').unwrap_or(("", key));
        REMOVED.iter().find_map(|&(section, names, replacement)| {
            let name = names.iter().find(|name| **name == wanted_name)?;
            let is_in_section = wanted_section.is_empty() || wanted_section == section;
            is_in_section.then_some(RemovedSetting {
                section,
                name,
                wire_name: names.last()?,
                replacement,
            })
        })
    }

    /// Returns the key under which an online change of a store's setting was saved.
    pub fn wire_key(&self) -> String {
        format!("{}.{}", self.section, self.wire_name)
    }
}

impl fmt::Display for RemovedSetting {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{} was removed and has no effect", self.section, self.name)?;
        match self.replacement {
            Some(replacement) => write!(formatter, "; use {replacement} instead"),
            None => Ok(()),
        }
    }
}
