//! Splits for the placement scripts. The parts share size and traffic equally. The last part keeps the id, and all
//! single-key traffic.

use skerry_proto::nodepb::RawBoundaries;

use super::world::{Traffic, World};
use super::*;

impl World {
    pub(super) fn set_raw_boundaries(&mut self, value: &str) -> String {
        for stats in self.stats.values_mut() {
            stats.set_raw_boundaries(
                RawBoundaries::from_str_name(value).expect("a value of the setting"),
            );
            stats.region_size_max = 144 << 20;
        }
        self.send_store_heartbeats();
        String::new()
    }

    /// Splits a region at these keys, or in the middle if there are none. All parts report.
    pub(super) fn split(&mut self, id: RegionId, mut keys: Vec<Bytes>) {
        let mut truth = self.regions[&id].clone();
        let mut rest = truth.report.region.clone().expect("it has one");
        let traffic = self.traffic.get(&id).copied();
        let one_key = traffic.and_then(|traffic| traffic.one_key);
        if one_key.is_some_and(|size_mib| truth.report.approximate_size <= size_mib << 20) {
            return;
        }

        if keys.is_empty() {
            keys.push(middle(rest.bounds()));
        }
        let decision = self.cluster.placement.ask_split(Some(rest.clone()), keys.len() as u32);
        let ids = self.take(decision).expect("the region is known");
        rest.region_epoch.as_mut().expect("it has one").version += keys.len() as u64;

        let mut parts = Vec::new();
        for (key, ids) in keys.into_iter().zip(ids) {
            let mut part = Region { id: ids.new_region_id, end_key: key.clone(), ..rest.clone() };
            for (peer, id) in part.peers.iter_mut().zip(ids.new_peer_ids) {
                peer.id = id;
            }
            parts.push(part);
            rest.start_key = key;
        }
        parts.push(rest);

        let count = parts.len() as u64;
        let leader = truth.report.leader.expect("it is led").store();
        let traffic = traffic.filter(|_| one_key.is_none()).map(|all| Traffic {
            written: all.written / count,
            keys_read: all.keys_read / count,
            ..all
        });
        truth.report.approximate_size = (truth.report.approximate_size / count).max(1);

        for part in parts.into_iter().rev() {
            let id = part.region_id();
            truth.report.leader = part.peer_on_store(leader).copied();
            truth.report.region = Some(part);
            self.regions.insert(id, truth.clone());
            self.traffic.extend(traffic.map(|traffic| (id, traffic)));
            if let Some(next) = self.report(id) {
                self.carry_out(next);
            }
        }
    }
}

/// The key in the middle of a range, by the first eight bytes.
fn middle(range: KeyBounds<'_>) -> Bytes {
    let number =
        |key: &[u8]| u64::from_be_bytes(std::array::from_fn(|at| *key.get(at).unwrap_or(&0)));
    let end = if range.end.is_empty() { u64::MAX } else { number(range.end) };
    number(range.start).midpoint(end).to_be_bytes().to_vec().into()
}
