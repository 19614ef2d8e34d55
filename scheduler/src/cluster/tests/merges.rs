//! Merges, measurements and corrupted replicas for the placement scripts.

use super::world::World;
use super::*;
use crate::cluster::corruption::{CorruptedReplica, ReleaseRequest};

impl World {
    /// Gives the range of `source` to `target`, which reports.
    pub(super) fn merge(&mut self, source: RegionId, target: RegionId) {
        let source = self.regions.remove(&source).expect("it exists").report;
        let report = &mut self.regions.get_mut(&target).expect("it exists").report;
        report.approximate_size += source.approximate_size;
        let (source, merged) = source.region.zip(report.region.as_mut()).expect("both have one");
        let version = source.epoch().version.max(merged.epoch().version) + 2;
        merged.region_epoch.as_mut().expect("it has one").version = version;
        if !source.end_key.is_empty() && source.end_key == merged.start_key {
            merged.start_key = source.start_key;
        } else {
            merged.end_key = source.end_key;
        }
        self.report(target);
    }

    /// Starts these stores and has all leaders measure their regions, which makes small ones candidates for a merge.
    pub(super) fn measure(&mut self, stores: &[u64]) -> Outcome {
        for id in stores {
            self.register(new_store(*id, None, None))?;
        }
        for truth in self.regions.values_mut() {
            truth.report.is_size_bound = true;
        }
        self.all_report();
        self.cluster.placement.speed_up_patrol();
        Ok(String::new())
    }

    /// Asks to release `store` from its replica of `region`, or from all.
    pub(super) fn release(&mut self, store: u64, region: Option<u64>) -> Outcome {
        let address = new_store(store, None, None).address;
        let store = StoreId::new(store);
        let replica = |id| {
            let known =
                self.regions.get(&RegionId::new(id)).and_then(|truth| truth.report.region.clone());
            // Any other id stands for the child of a split that has not been reported yet.
            let child = || parse_region(&format!("r{id} c9v9 [,) p9@{store:?}"));
            vec![CorruptedReplica::new(&known.unwrap_or_else(child), store)]
        };
        let cluster_id = self.cluster.id.get();
        let what = "a table".to_string();
        let request =
            ReleaseRequest { cluster_id, address, what, kind: None, replicas: region.map(replica) };
        let decision = self.cluster.release_corrupted_replicas(store, &request, self.now());
        let response = self.take(decision)?;
        let lines =
            self.cluster.corruptions(self.now()).map(|report| format!("health: {report}\n"));
        Ok(format!("{response:?}\n{}", lines.collect::<String>()))
    }
}
