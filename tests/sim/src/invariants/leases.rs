//! No replica would serve a lease read once another leader may have written to its range.
//!
//! A lease that rests on store liveness can return without any change in its replica. So this check asks the store's
//! own reader, after every event at any store, for as long as a former leader believes that it leads.

use super::*;

/// A replica that believes that it leads, although it has a successor for at least a part of its range.
#[derive(Debug)]
pub(crate) struct FormerLeader {
    pub(crate) node: usize,
    pub(crate) region: Arc<Region>,
    term: u64,
}

impl Invariants {
    pub(crate) fn former_leaders(&self) -> &[FormerLeader] {
        &self.former_leaders
    }

    /// Updates the list of former leaders after a change of a role, a term or a range.
    pub(super) fn find_former_leaders(&mut self) {
        let mut leaders = Vec::new();
        for (node, statuses) in self.statuses.iter().enumerate() {
            let active =
                statuses.values().filter(|status| status.is_leader && !status.is_destroying);
            leaders.extend(active.map(|status| (node, status)));
        }

        self.former_leaders.clear();
        for (node, status) in &leaders {
            let region = &status.region;
            let later_terms = (region.id, status.term + 1)..=(region.id, u64::MAX);
            let has_successor = self.leaders.range(later_terms).next().is_some();

            // A split or a merge gives a range to another region, with a higher version.
            let has_lost_keys = leaders.iter().any(|(_, other)| {
                other.region.id != region.id
                    && other.region.epoch().version > region.epoch().version
                    && other.region.bounds().overlaps(&region.bounds())
            });

            if has_successor || has_lost_keys {
                self.former_leaders.push(FormerLeader {
                    node: *node,
                    region: region.clone(),
                    term: status.term,
                });
            }
        }
    }

    /// Checks that no former leader would serve a read now. A paused store counts, because it may resume at any time.
    pub(crate) fn check_former_leaders(
        &self,
        nodes: &mut [Node],
        now: Moment,
    ) -> Result<(), InvariantViolation> {
        for former in &self.former_leaders {
            let node = &mut nodes[former.node];
            let would_serve = node.would_serve_lease_read(&former.region, former.term, now);
            ensure(!would_serve, NO_STALE_LEASE, || {
                format!("{} has a lease for {} in term {}", node.id, former.region, former.term)
            })?;
        }
        Ok(())
    }
}
