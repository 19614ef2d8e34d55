//! Splits and merges the regions of the keys, and finds their leaders. Any request may fail, because of a fault.

use std::time::Duration;

use skerry_client::Dialer;
use skerry_client_core::blocking::block_on;
use skerry_client_core::grpc::SchedulerClient;
use skerry_client_core::grpc::scheduler_client::parse_addresses;
use skerry_proto::codec::encode_bytes;
use skerry_proto::metapb::Region;
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::{poll, until, until_ok};

use super::steps::{BOUNDARIES, KEYS};

/// How long to wait for a split or merge, before another one is tried.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Split,
    Merge,
}

/// The regions of a cluster, as its scheduler knows them.
pub(super) struct Regions<'a> {
    cluster: &'a Cluster,
    scheduler: SchedulerClient,
}

impl<'a> Regions<'a> {
    /// Splits the regions at all [`BOUNDARIES`].
    pub(super) fn create(cluster: &'a Cluster) -> Regions<'a> {
        let addresses = parse_addresses(&cluster.endpoints());
        let scheduler = until_ok("the scheduler is ready", || {
            block_on(SchedulerClient::connect_with(&addresses, Dialer::default()))
        });

        let regions = Regions { cluster, scheduler };
        for boundary in BOUNDARIES {
            until("the region is split", || {
                regions.split(boundary);
                regions.is_boundary(boundary)?.then_some(())
            });
        }
        regions
    }

    /// Merges the regions that meet at `key`, or else splits there. Returns the change if it has seen it happen.
    pub(super) fn split_or_merge(&self, key: char, merges_left: bool) -> Option<Change> {
        let was_boundary = self.is_boundary(key)?;
        if was_boundary {
            self.merge(key, merges_left)?;
        } else {
            self.split(key);
        }

        poll(CHANGE_TIMEOUT, || (self.is_boundary(key)? != was_boundary).then_some(()))?;
        Some(if was_boundary { Change::Merge } else { Change::Split })
    }

    /// Returns the id of the store that leads the region of `key`.
    pub(super) fn leader(&self, key: char) -> Option<u64> {
        let response = block_on(self.scheduler.region(&encode(key))).ok()?;
        Some(response.leader?.store_id).filter(|store_id| *store_id != 0)
    }

    /// Returns whether other stores than this one lead all keys.
    pub(super) fn are_led_without(&self, store_id: u64) -> bool {
        let mut first_keys = BOUNDARIES.into_iter().chain([KEYS.start]);
        first_keys.all(|key| self.leader(key).is_some_and(|leader| leader != store_id))
    }

    fn region(&self, key: char) -> Option<Region> {
        block_on(self.scheduler.region(&encode(key))).ok()?.region
    }

    fn is_boundary(&self, key: char) -> Option<bool> {
        Some(self.region(key)?.start_key == encode(key))
    }

    fn split(&self, key: char) {
        // The callers look at the regions to see whether it has worked.
        let _ = block_on(self.scheduler.split_regions(vec![encode(key).into()]));
    }

    /// Asks the scheduler for a merge. Returns `None` if it has not accepted.
    fn merge(&self, key: char, merges_left: bool) -> Option<()> {
        let left = self.region(char::from(key as u8 - 1))?.id;
        let right = self.region(key)?.id;
        let (source, target) = if merges_left { (right, left) } else { (left, right) };

        let ctl =
            self.cluster.env().launch("ctl").flag("--scheduler-addr", self.cluster.endpoints());
        let output = ctl.args(&format!("operator add merge-region {source} {target}")).run_to_end();
        output.status.success().then_some(())
    }
}

fn encode(key: char) -> Vec<u8> {
    encode_bytes(key.to_string().as_bytes())
}
