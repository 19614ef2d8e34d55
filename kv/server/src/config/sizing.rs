//! Derives the sizes of caches, buffers and pools from one memory budget and the cores (`docs/operate/sizing.md`).
//!
//! The derived sizes add up to at most 85 % of the budget, or seven eighths including the HTTP key-value API. The rest
//! covers etcd's API, regions, threads, compactions and the allocator. Queue sizes are capped at what keeps the cores
//! busy, because a longer queue only adds latency.
//!
//! **Invariant.** A key that the file sets is never changed, and the derived ones stay valid beside it. Checked by
//! `explicit_sizes_are_valid_and_kept_on_any_machine`.

use std::collections::BTreeSet;

use skerry_base::config::ByteSize;

use super::Config;
use super::load::LoadedConfig;

/// The smallest budget. Below it, single requests would not fit.
pub const BUDGET_MIN: ByteSize = ByteSize::mib(512);
/// Sizes stop growing at this budget.
const BUDGET_MAX: ByteSize = ByteSize::gib(2_048);
const MIB: u64 = 1 << 20;
/// The approximate memory of an etcd client connection whose buffers are full.
const ETCD_CONNECTION_BYTES: u64 = 32 << 10;

/// The memory that the log engine's index takes for one entry.
const LOG_INDEX_ENTRY_BYTES: u64 = 48;
/// A start reads all files of the raft log, so its purge threshold grows no further with the disk.
const PURGE_THRESHOLD_MAX: ByteSize = ByteSize::gib(4);

/// The budget that a store needs for each core that it uses.
const BUDGET_BYTES_PER_CORE: u64 = 128 * MIB;

/// The part of the budget of which the block cache gets no share.
const UNCACHED_BYTES: u64 = 320 * MIB;

impl LoadedConfig {
    /// Sizes a store that has `memory` bytes and `cores` to itself.
    pub fn size_for_machine(&mut self, memory: u64, cores: usize) {
        let limit = &mut self.config.storage.memory_usage_limit;
        if limit.bytes() == 0 {
            // The page cache needs the rest of the memory.
            *limit = ByteSize(memory / MIB * 75 / 100 * MIB).max(BUDGET_MIN);
        }

        let budget = limit.bytes().clamp(BUDGET_MIN.bytes(), BUDGET_MAX.bytes());
        // Each thread needs memory, so a small budget limits how many cores are used.
        let cores = (cores as u64).min(budget / BUDGET_BYTES_PER_CORE).clamp(2, 128);

        let sizing = Sizing { budget, cores, explicit_keys: &self.explicit_keys };
        sizing.size_threads(&mut self.config);
        sizing.size_engine(&mut self.config);
        sizing.size_queues(&mut self.config);
    }
}

impl Config {
    /// Returns the size of each of the three memory budgets of the HTTP key-value API. The minimum still holds all
    /// copies of the largest body. A playground without a memory limit gets the maximum.
    pub fn http_budget(&self) -> ByteSize {
        ByteSize::mib(match self.storage.memory_usage_limit.bytes() {
            0 => 128,
            budget => (budget / 128 / MIB).clamp(32, 128),
        })
    }
}

/// The inputs from which settings are derived.
struct Sizing<'a> {
    /// The store's memory budget in bytes.
    budget: u64,
    cores: u64,
    /// The keys that the file sets, which must not be changed.
    explicit_keys: &'a BTreeSet<String>,
}

impl Sizing<'_> {
    fn size_threads(&self, config: &mut Config) {
        let Config { storage, rocksdb, raft_engine, gc, .. } = config;
        let Sizing { budget, cores, .. } = *self;

        storage.read_threads = (cores / 2).max(2) as usize;
        rocksdb.background_jobs_max = (cores / 2).max(2) as u32;
        raft_engine.recovery_threads = cores.min(16) as u32;
        // Four open files for each MiB of the budget.
        rocksdb.open_files_max = (budget / MIB * 4).min(1_000_000) as u32;
        self.set_size(
            "gc.io-bytes-per-second",
            &mut gc.io_bytes_per_second,
            32 * MIB * cores.min(8),
        );
    }

    fn size_engine(&self, config: &mut Config) {
        let rocksdb = &mut config.rocksdb;
        let Sizing { budget, cores, .. } = *self;

        self.set_size(
            "rocksdb.block-cache-size",
            &mut rocksdb.block_cache_size,
            budget.saturating_sub(UNCACHED_BYTES) / 8 * 3,
        );
        self.set_size(
            "rocksdb.write-buffer-size",
            &mut rocksdb.write_buffer_size,
            (budget / 32).min(8 * MIB * cores.clamp(4, 16)),
        );
        rocksdb.derive_values();

        config.raftstore.kept_entries_max = budget / 64 / LOG_INDEX_ENTRY_BYTES;
        if !self.explicit_keys.contains("raft-engine.purge-threshold") {
            config.raft_engine.purge_threshold_max = PURGE_THRESHOLD_MAX;
        }
    }

    fn size_queues(&self, config: &mut Config) {
        let Config { server, security, storage, raftstore, .. } = config;
        let Sizing { budget, cores, .. } = *self;
        let entry_size = storage.entry_size_max.bytes();

        let in_flight_size = (budget / 16).min(64 * MIB * cores.max(4));
        let request_size = self.set_size(
            "server.request-size-max",
            &mut server.request_size_max,
            in_flight_size.max(entry_size.saturating_mul(2)).min(64 * MIB),
        );
        self.set_size(
            "server.requests-in-flight-size-max",
            &mut server.requests_in_flight_size_max,
            in_flight_size.max(request_size),
        );
        // Two responses of the largest size fit into the memory for responses in flight.
        self.set_size(
            "storage.response-size-max",
            &mut storage.response_size_max,
            (in_flight_size / 2).min(64 * MIB),
        );

        storage.pending_writes_size_max = whole_mib((budget / 32).min(16 * MIB * cores.max(4)));
        if !self.explicit_keys.contains("security.etcd-connections-max") {
            let connections = budget / 16 / ETCD_CONNECTION_BYTES;
            security.etcd_connections_max = connections.min(65_536) as u32;
        }

        // Each worker has its own queues, so the number of workers must be known first.
        *raftstore = raftstore.clone().for_cores(cores as usize);
        let queue_size = (budget / 64 / raftstore.workers as u64)
            .min(64 * MIB)
            .max(raftstore.message_size_max.bytes());
        raftstore.messages_waiting_size_max =
            whole_mib(queue_size.max(entry_size.saturating_mul(2)));
        raftstore.log_waiting_size_max = whole_mib(queue_size);
        raftstore.apply_waiting_size_max = whole_mib(queue_size);
        raftstore.entry_caches_size_max = whole_mib((budget / 32).min(16 * MIB * cores.max(4)));
    }

    /// Sets a size, rounded up to whole MiB, unless the file sets `key`. Returns the size in effect.
    fn set_size(&self, key: &str, setting: &mut ByteSize, bytes: u64) -> u64 {
        if !self.explicit_keys.contains(key) {
            *setting = whole_mib(bytes);
        }
        setting.bytes()
    }
}

/// Rounds up to whole MiB.
fn whole_mib(bytes: u64) -> ByteSize {
    ByteSize(bytes.div_ceil(MIB).saturating_mul(MIB))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fitted(text: &str, memory_mib: u64, cores: usize) -> Config {
        let mut loaded = crate::config::load::parse("test", text).unwrap();
        loaded.size_for_machine(memory_mib * MIB, cores);
        assert_eq!(loaded.config.problems(), [""; 0], "{text}, {memory_mib} MiB, {cores} cores");
        loaded.config
    }

    #[test]
    fn the_shares_fit_into_the_budget_on_any_machine() {
        for memory_mib in (6..24).map(|power| 1 << power) {
            for cores in [1, 2, 4, 16, 64, 512] {
                let config = fitted("", memory_mib, cores);
                let Config { server, storage, rocksdb, raftstore: raft, .. } = &config;
                let queues = raft.messages_waiting_size_max.0
                    + raft.log_waiting_size_max.0
                    + raft.apply_waiting_size_max.0;
                // Encoded requests, decoded requests and responses each have a whole in-flight budget. Connections add
                // a half, and watches a quarter.
                let sum = rocksdb.block_cache_size.0
                    + rocksdb.write_buffers_total_size.0
                    + server.requests_in_flight_size_max.0 * 15 / 4
                    + storage.pending_writes_size_max.0
                    + raft.entry_caches_size_max.0
                    + queues * raft.workers as u64;
                let budget = storage.memory_usage_limit.0;
                let of_node = sum + config.http_budget().0 * 13 / 4;
                // Each of etcd's three caches has a quarter of the in-flight budget.
                let of_etcd = server.requests_in_flight_size_max.0 / 4 * 3
                    + u64::from(config.security.etcd_connections_max) * ETCD_CONNECTION_BYTES;
                assert!(
                    of_etcd < budget / 8 && sum < budget / 100 * 85 && of_node <= budget / 8 * 7,
                    "{memory_mib} MiB, {cores} cores"
                );
            }
        }
    }

    #[test]
    fn explicit_sizes_are_valid_and_kept_on_any_machine() {
        for text in [
            "rocksdb.write-buffer-size = '128MiB'",
            "storage.entry-size-max = '60MiB'",
            "server.request-size-max = '256MiB'",
        ] {
            fitted(text, 512, 1);
            fitted(text, 1 << 20, 64);
        }
        let cache = |text| fitted(text, 64 << 10, 8).rocksdb.block_cache_size;
        assert_eq!(cache("rocksdb.block-cache-size = '3MiB'"), ByteSize::mib(3));
        assert_eq!(cache("storage.memory-usage-limit = '1GiB'"), ByteSize::mib(264));

        let purge_max = |text| fitted(text, 512, 1).raft_engine.purge_threshold_max;
        assert_eq!(purge_max("raft-engine.purge-threshold = '512MiB'"), ByteSize(0));
        assert_eq!(purge_max(""), PURGE_THRESHOLD_MAX);
    }
}
