//! Faults that hit only one class of messages.
//!
//! Store liveness has its own connection, so it can fail while the regions' messages arrive, and the other way round.
//! Filters apply in addition to the faults of [`super::network`].

use skerry_proto::raft_serverpb::RaftMessage;

use super::trace::Moment;

/// A class of messages between stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    Liveness,
    Regions,
    /// The messages of the region with this id.
    Region(u64),
}

impl Traffic {
    pub(super) fn of(message: &RaftMessage) -> Traffic {
        if message.region_id == 0 { Traffic::Liveness } else { Traffic::Region(message.region_id) }
    }

    fn includes(self, other: Traffic) -> bool {
        self == other || matches!((self, other), (Traffic::Regions, Traffic::Region(_)))
    }
}

/// The direction of a message, as seen from a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Incoming,
    Outgoing,
    Both,
}

impl Direction {
    pub(super) const ALL: [Direction; 3] =
        [Direction::Incoming, Direction::Outgoing, Direction::Both];
}

/// Drops or delays some messages of one store for a while.
#[derive(Clone, Copy, Debug)]
pub(super) struct MessageFilter {
    pub(super) node: usize,
    /// The store at the other end, or `None` for all.
    pub(super) other: Option<usize>,
    pub(super) direction: Direction,
    pub(super) traffic: Traffic,
    /// The additional delay, or `None` if messages are dropped.
    pub(super) delay: Option<Moment>,
    pub(super) starts_at: Moment,
    pub(super) ends_at: Moment,
}

impl MessageFilter {
    /// Returns a filter that drops this traffic between `node` and all other stores until `ends_at`.
    pub(super) fn isolate(node: usize, traffic: Traffic, ends_at: Moment) -> MessageFilter {
        MessageFilter {
            node,
            other: None,
            direction: Direction::Both,
            traffic,
            delay: None,
            starts_at: 0,
            ends_at,
        }
    }

    fn covers_link(&self, from: usize, to: usize) -> bool {
        let is_incoming = to == self.node && self.other.is_none_or(|other| other == from);
        let is_outgoing = from == self.node && self.other.is_none_or(|other| other == to);
        match self.direction {
            Direction::Incoming => is_incoming,
            Direction::Outgoing => is_outgoing,
            Direction::Both => is_incoming || is_outgoing,
        }
    }
}

/// The filters that have not ended.
#[derive(Debug, Default)]
pub(super) struct MessageFilters {
    filters: Vec<MessageFilter>,
}

impl MessageFilters {
    pub(super) fn add(&mut self, filter: MessageFilter) {
        self.filters.push(filter);
    }

    pub(super) fn clear(&mut self) {
        self.filters.clear();
    }

    /// Returns the additional delay of a message that is sent now, or `None` if it is dropped.
    pub(super) fn apply(
        &mut self,
        from: usize,
        to: usize,
        traffic: Traffic,
        now: Moment,
    ) -> Option<Moment> {
        self.filters.retain(|filter| now < filter.ends_at);

        let mut delay = 0;
        for filter in &self.filters {
            if filter.starts_at <= now
                && filter.traffic.includes(traffic)
                && filter.covers_link(from, to)
            {
                delay = delay.max(filter.delay?);
            }
        }
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_hits_only_its_traffic_direction_and_time() {
        let mut filters = MessageFilters::default();
        let isolation = MessageFilter::isolate(0, Traffic::Liveness, 20);
        filters.add(MessageFilter { direction: Direction::Incoming, starts_at: 10, ..isolation });
        filters.add(MessageFilter { other: Some(2), delay: Some(7), ..isolation });

        assert_eq!(filters.apply(1, 0, Traffic::Liveness, 9), Some(0));
        assert_eq!(filters.apply(1, 0, Traffic::Liveness, 10), None);
        assert_eq!(filters.apply(1, 0, Traffic::Regions, 10), Some(0));
        assert_eq!(filters.apply(0, 1, Traffic::Liveness, 10), Some(0));
        assert_eq!(filters.apply(0, 2, Traffic::Liveness, 10), Some(7));
        assert_eq!(filters.apply(1, 0, Traffic::Liveness, 20), Some(0));
    }
}
