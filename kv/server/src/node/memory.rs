//! Reports the memory of a store by component, in `/status` and `/metrics`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use skerry_base::metrics::process::resident_bytes;
use skerry_net::admission::Admission;
use skerry_raftstore::engine::rocks::RocksEngine;
use skerry_raftstore::store::threads::StoreHandle;

use crate::metrics::MetricSample;
use crate::server::etcd::EtcdService;

/// The components of a store that account for their memory.
#[derive(Clone)]
pub(super) struct MemorySources {
    pub(super) engine: Arc<RocksEngine>,
    pub(super) store: StoreHandle,
    pub(super) admission: Arc<Admission>,
    pub(super) etcd: Arc<EtcdService>,
}

impl MemorySources {
    fn bytes_by_component(&self) -> BTreeMap<&'static str, u64> {
        let reserved = self.admission.memory_usage().into_iter().chain(self.etcd.memory_usage());
        let mut components: BTreeMap<_, _> =
            reserved.map(|(name, bytes)| (name, bytes as u64)).collect();

        components
            .insert("raft_entry_cache", self.store.counters().cached_bytes.load(Ordering::Relaxed));
        // If the engine cannot be queried, the other components are still worth showing.
        if let Ok(statistics) = self.engine.statistics() {
            components.insert("block_cache", statistics.block_cache_bytes);
            components.insert("memtables", statistics.write_buffers_bytes);
        }
        components
    }

    pub(super) fn metrics(&self) -> Vec<MetricSample> {
        let samples = self.bytes_by_component().into_iter().map(|(component, bytes)| {
            MetricSample::new(
                "skerry_memory_bytes",
                "Memory that a component uses or has reserved.",
                bytes,
            )
            .with_label("component", component)
        });
        samples.collect()
    }

    pub(super) fn status(&self) -> Value {
        json!({ "resident_bytes": resident_bytes(), "components": self.bytes_by_component() })
    }
}
