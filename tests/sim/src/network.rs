//! The network between stores: it drops, duplicates and delays messages, and can be partitioned.
//!
//! A link is a pair of stores and a direction. Each has its own quality, and a partition closes some of them. A
//! message's fate is decided when it is sent, so closing a link does not affect messages in flight. Some links may have
//! little bandwidth for a while (`super::connection`).
//!
//! In a partition the scheduler either shares the connectivity of one store or still reaches all of them.

use std::collections::BTreeMap;

use skerry_base::random::Rng;

use super::connection::Connection;
use super::trace::{MILLISECOND, Moment, SECOND};

/// How a link treats messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct LinkQuality {
    delay_min: Moment,
    delay_max: Moment,
    loss_percent: u64,
    duplicate_percent: u64,
    /// The percentage of messages that are delayed by up to two seconds.
    straggler_percent: u64,
}

const HEALTHY: LinkQuality = LinkQuality {
    delay_min: 100,
    delay_max: 2 * MILLISECOND,
    loss_percent: 0,
    duplicate_percent: 0,
    straggler_percent: 0,
};
/// With a constant delay no message overtakes another, as on a TCP connection.
const ORDERED: LinkQuality =
    LinkQuality { delay_min: MILLISECOND, delay_max: MILLISECOND, ..HEALTHY };
const DEGRADED: LinkQuality = LinkQuality {
    delay_min: 100,
    delay_max: 60 * MILLISECOND,
    loss_percent: 5,
    duplicate_percent: 5,
    straggler_percent: 2,
};
/// TinyKV's "unreliable" network drops one message in ten. This one also duplicates, delays and reorders.
const UNRELIABLE: LinkQuality = LinkQuality {
    delay_min: 100,
    delay_max: 20 * MILLISECOND,
    loss_percent: 10,
    duplicate_percent: 5,
    straggler_percent: 2,
};
const SEVERELY_DEGRADED: LinkQuality = LinkQuality {
    delay_min: MILLISECOND,
    delay_max: 300 * MILLISECOND,
    loss_percent: 30,
    duplicate_percent: 10,
    straggler_percent: 5,
};

const LAGGING: LinkQuality = LinkQuality {
    delay_min: 300 * MILLISECOND,
    delay_max: 3 * SECOND,
    loss_percent: 0,
    duplicate_percent: 0,
    straggler_percent: 0,
};

/// The percentage of partitions that also affect the scheduler.
const SCHEDULER_PARTITION_PERCENT: u64 = 60;

/// The maximum delay of a straggler, a message that takes much longer than is usual on its link.
const STRAGGLER_DELAY_MAX: Moment = 2 * SECOND;

/// The shape of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionKind {
    /// One store is cut off from all others.
    Isolated,
    /// The stores form two groups that cannot reach each other.
    Halves,
    /// The stores form two groups, except for one store that reaches both.
    Bridge,
    /// One store can receive but not send.
    ReceiveOnly,
    /// One store can send but not receive.
    SendOnly,
    /// Each store reaches only its two neighbours.
    Ring,
    /// Any link may be closed.
    Random,
}

impl PartitionKind {
    pub const ALL: [PartitionKind; 7] = [
        PartitionKind::Isolated,
        PartitionKind::Halves,
        PartitionKind::Bridge,
        PartitionKind::ReceiveOnly,
        PartitionKind::SendOnly,
        PartitionKind::Ring,
        PartitionKind::Random,
    ];
}

/// The links between all stores, which are numbered from 0.
#[derive(Debug)]
pub struct Network {
    stores: usize,
    rng: Rng,
    /// Whether each link is closed. Like `quality` and `throttle`, this is indexed by `Network::link`.
    closed: Vec<bool>,
    quality: Vec<LinkQuality>,
    /// The low-bandwidth links.
    throttle: BTreeMap<usize, Connection>,
    /// The store whose connectivity the scheduler shares, if any.
    scheduler_host: Option<usize>,
}

impl Network {
    /// Creates a network in which all links are open and healthy.
    pub fn new(stores: usize, seed: u64) -> Network {
        let links = stores * stores;
        Network {
            stores,
            rng: Rng::for_purpose(seed, "network"),
            closed: vec![false; links],
            quality: vec![HEALTHY; links],
            throttle: BTreeMap::new(),
            scheduler_host: None,
        }
    }

    /// Adds a store, with healthy links to and from all others.
    pub fn add_store(&mut self) {
        let old_stores = self.stores;
        self.stores += 1;
        let links = self.stores * self.stores;
        self.throttle.clear();

        // The index of a link depends on the number of stores, so the existing links move.
        let closed = std::mem::replace(&mut self.closed, vec![false; links]);
        let quality = std::mem::replace(&mut self.quality, vec![HEALTHY; links]);
        for from in 0..old_stores {
            for to in 0..old_stores {
                let old = from * old_stores + to;
                let new = self.link(from, to);
                self.closed[new] = closed[old];
                self.quality[new] = quality[old];
            }
        }
    }

    /// Returns the delay of each copy of a message that arrives: none, one or two.
    pub fn send(&mut self, from: usize, to: usize, bytes: u64, now: Moment) -> [Option<Moment>; 2] {
        let link = self.link(from, to);
        let quality = self.quality[link];
        if self.closed[link] || self.rng.percent(quality.loss_percent) {
            return [None, None];
        }
        if let Some(connection) = self.throttle.get_mut(&link) {
            return [connection.transmit(bytes, now, &mut self.rng), None];
        }

        let first = self.random_delay(quality);
        if self.rng.percent(quality.duplicate_percent) {
            [Some(first), Some(self.random_delay(quality))]
        } else {
            [Some(first), None]
        }
    }

    /// Makes all links deliver every message, in order.
    pub fn make_ordered(&mut self) {
        self.quality.fill(ORDERED);
    }

    /// Whether the link is open, regardless of its quality.
    pub fn is_open(&self, from: usize, to: usize) -> bool {
        !self.closed[self.link(from, to)]
    }

    /// Whether the scheduler and a store reach each other.
    pub fn reaches_scheduler(&self, store: usize) -> bool {
        self.scheduler_host
            .is_none_or(|host| self.is_open(store, host) && self.is_open(host, store))
    }

    /// Partitions the network, usually including the scheduler. Replaces the previous partition.
    pub fn partition(&mut self, kind: PartitionKind) {
        let host = self.rng.index(self.stores);
        self.scheduler_host = self.rng.percent(SCHEDULER_PARTITION_PERCENT).then_some(host);

        // Shapes are defined on a random ranking of the stores, so that any store can play any role.
        let mut order: Vec<usize> = (0..self.stores).collect();
        self.rng.shuffle(&mut order);
        let rank: BTreeMap<usize, usize> =
            order.iter().enumerate().map(|(rank, store)| (*store, rank)).collect();
        let group_size = self.rng.between(1, self.stores as u64 / 2) as usize;

        for from in 0..self.stores {
            for to in 0..self.stores {
                let from_rank = rank[&from];
                let to_rank = rank[&to];
                let is_closed = match kind {
                    PartitionKind::Isolated => from_rank == 0 || to_rank == 0,
                    PartitionKind::Halves => (from_rank < group_size) != (to_rank < group_size),
                    PartitionKind::Bridge => {
                        let bridge = self.stores - 1;
                        from_rank != bridge
                            && to_rank != bridge
                            && (from_rank < group_size) != (to_rank < group_size)
                    }
                    PartitionKind::ReceiveOnly => from_rank == 0,
                    PartitionKind::SendOnly => to_rank == 0,
                    PartitionKind::Ring => {
                        ![1, self.stores - 1].contains(&from_rank.abs_diff(to_rank))
                    }
                    PartitionKind::Random => self.rng.percent(40),
                };
                let link = self.link(from, to);
                self.closed[link] = is_closed && from != to;
            }
        }
    }

    /// Partitions the network in two; `is_left` gives each store's side. Replaces the previous partition.
    pub fn partition_in_two(&mut self, is_left: &[bool]) {
        for from in 0..self.stores {
            for to in 0..self.stores {
                let link = self.link(from, to);
                self.closed[link] = is_left[from] != is_left[to];
            }
        }
    }

    /// Closes the link from one store to another, in this direction only. A store always reaches itself.
    pub fn close(&mut self, from: usize, to: usize) {
        let link = self.link(from, to);
        self.closed[link] = from != to;
    }

    /// Opens all links.
    pub fn heal_partition(&mut self) {
        self.closed.fill(false);
        self.scheduler_host = None;
    }

    /// Delays all messages from one store to another by up to three seconds.
    pub fn lag(&mut self, from: usize, to: usize) {
        let link = self.link(from, to);
        self.quality[link] = LAGGING;
    }

    /// Gives all links to and from a store this delay.
    pub fn delay_links_of(&mut self, store: usize, delay: Moment) {
        for other in 0..self.stores {
            for link in [self.link(store, other), self.link(other, store)] {
                self.quality[link] = LinkQuality { delay_min: delay, delay_max: delay, ..HEALTHY };
            }
        }
    }

    /// Whether [`Network::lag`] is in effect on a link.
    pub fn is_lagging(&self, from: usize, to: usize) -> bool {
        self.quality[self.link(from, to)] == LAGGING
    }

    /// Degrades random links.
    pub fn degrade(&mut self) {
        for link in 0..self.quality.len() {
            self.quality[link] = match self.rng.below(4) {
                0 => SEVERELY_DEGRADED,
                1 | 2 => DEGRADED,
                _ => HEALTHY,
            };
        }
    }

    /// Limits the bandwidth of about half of the links.
    pub fn throttle(&mut self, now: Moment) {
        for link in 0..self.quality.len() {
            if self.rng.percent(50) {
                self.throttle.insert(link, Connection::new(now, &mut self.rng));
            }
        }
    }

    /// Gives all links this bandwidth.
    pub fn limit_bandwidth(&mut self, bytes_per_second: u64) {
        let links = 0..self.quality.len();
        self.throttle = links.map(|link| (link, Connection::stable(bytes_per_second))).collect();
    }

    /// Whether a link has limited bandwidth.
    pub fn is_throttled(&self, from: usize, to: usize) -> bool {
        self.throttle.contains_key(&self.link(from, to))
    }

    /// Makes every link drop, duplicate and delay some messages.
    pub fn make_unreliable(&mut self) {
        self.quality.fill(UNRELIABLE);
    }

    /// Restores the quality of all links. Closed links stay closed.
    pub fn restore_quality(&mut self) {
        self.throttle.clear();
        self.quality.fill(HEALTHY);
    }

    /// Returns the index of the link from one store to another.
    fn link(&self, from: usize, to: usize) -> usize {
        from * self.stores + to
    }

    fn random_delay(&mut self, quality: LinkQuality) -> Moment {
        if self.rng.percent(quality.straggler_percent) {
            self.rng.between(quality.delay_max, STRAGGLER_DELAY_MAX)
        } else {
            self.rng.between(quality.delay_min, quality.delay_max)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open_links(network: &Network) -> usize {
        let pairs = (0..5).flat_map(|from| (0..5).map(move |to| (from, to)));
        pairs.filter(|(from, to)| from != to && network.is_open(*from, *to)).count()
    }

    #[test]
    fn every_shape_closes_the_links_that_its_name_says() {
        let expected = [
            (PartitionKind::Isolated, 12..=12),
            (PartitionKind::Halves, 8..=12),
            (PartitionKind::Bridge, 12..=14),
            (PartitionKind::ReceiveOnly, 16..=16),
            (PartitionKind::SendOnly, 16..=16),
            (PartitionKind::Ring, 10..=10),
            (PartitionKind::Random, 2..=19),
        ];
        assert_eq!(expected.len(), PartitionKind::ALL.len());
        for (shape, open) in expected {
            let mut network = Network::new(5, 1);
            assert_eq!(open_links(&network), 20);
            for _ in 0..20 {
                network.partition(shape);
                let links = open_links(&network);
                assert!(open.contains(&links), "{shape:?} leaves {links} links open");
            }
            network.heal_partition();
            assert_eq!(open_links(&network), 20);
        }
    }

    #[test]
    fn the_scheduler_reaches_those_on_its_side() {
        let mut network = Network::new(5, 1);
        assert!((0..5).all(|store| network.reaches_scheduler(store)));
        let mut reached = [0; 6];
        for _ in 0..100 {
            network.partition(PartitionKind::Isolated);
            reached[(0..5).filter(|store| network.reaches_scheduler(*store)).count()] += 1;
        }
        assert!(reached[1] > 0 && reached[4] > 0 && reached[5] > 0, "{reached:?}");
        assert_eq!(reached.iter().sum::<i32>(), reached[1] + reached[4] + reached[5]);
        network.heal_partition();
        assert!((0..5).all(|store| network.reaches_scheduler(store)));
    }

    #[test]
    fn one_link_is_closed_in_one_direction_besides_others() {
        let mut network = Network::new(5, 1);
        network.close(0, 1);
        network.close(0, 2);
        network.close(0, 0);
        assert_eq!(open_links(&network), 18);
        assert!(!network.is_open(0, 1) && network.is_open(1, 0) && network.is_open(0, 0));
    }

    #[test]
    fn a_new_node_is_connected_to_all_and_changes_nothing_between_others() {
        let mut network = Network::new(5, 1);
        network.close(0, 1);
        network.close(4, 2);
        network.add_store();
        assert_eq!(open_links(&network), 18);
        assert!(!network.is_open(0, 1) && !network.is_open(4, 2));
        assert!((0..5).all(|other| network.is_open(5, other) && network.is_open(other, 5)));
    }

    #[test]
    fn a_calm_network_loses_nothing_and_a_spoiled_one_does_everything() {
        let mut network = Network::new(5, 2);
        assert!((0..1_000).all(|_| matches!(network.send(0, 1, 100, 0), [Some(_), None])));
        network.degrade();
        let mut seen = [0; 3];
        for link in 0..20_000 {
            let arrivals = network.send(link % 5, (link + 1) % 5, 100, 0);
            seen[arrivals.iter().flatten().count()] += 1;
        }
        assert!(seen.iter().all(|count| *count > 100), "{seen:?}");
        network.restore_quality();
        assert!((0..1_000).all(|_| matches!(network.send(0, 1, 100, 0), [Some(_), None])));
    }

    #[test]
    fn the_same_seed_draws_the_same_luck() {
        let draws = |seed| {
            let mut network = Network::new(3, seed);
            network.degrade();
            (0..100).map(|_| network.send(0, 1, 100, 0)).collect::<Vec<_>>()
        };
        assert_eq!(draws(7), draws(7));
        assert_ne!(draws(7), draws(8));
    }
}
