//! The simulator's event queue, ordered by time and then by order of insertion.

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use skerry_proto::raft_serverpb::RaftMessage;
use skerry_raftstore::message::effects::{RegionReport, SplitAsk};

use super::clients::{Answer, Request};
use super::etcd::EtcdEvent;
use super::faults::Fault;
use super::scheduler::Step;
use super::script::{ScriptRequest, Ticket};
use super::trace::Moment;
use super::transactions::TxnEvent;

/// A future event. Stores are identified by number; an event that a restart cancels also names the store's life.
#[derive(Debug)]
pub(super) enum Event {
    /// A tick of a store.
    Tick {
        node: usize,
        life: u64,
    },
    /// An actor of a store takes a batch.
    Turn {
        node: usize,
        life: u64,
        actor: usize,
    },
    /// A message reaches a store.
    Deliver {
        node: usize,
        message: Box<RaftMessage>,
    },
    /// A snapshot, with its files, reaches a store.
    DeliverSnapshot {
        from: usize,
        life: u64,
        node: usize,
        message: Box<RaftMessage>,
    },
    /// A request reaches a store.
    Request(Box<Request>),
    /// An answer reaches a client.
    Answer {
        client: usize,
        attempt: u64,
        region: u64,
        answer: Box<Answer>,
    },
    /// A client sends a request.
    Ask {
        client: usize,
    },
    /// A client's attempt times out.
    GiveUp {
        client: usize,
        attempt: u64,
    },
    /// A report reaches the scheduler.
    Report(Box<RegionReport>),
    /// A split request reaches the scheduler.
    SplitAsk(Box<SplitAsk>),
    /// Some stores send a heartbeat.
    Beat,
    /// The scheduler judges the cluster's health.
    Judge,
    /// The scheduler ticks.
    Govern,
    /// The operator picks its next step.
    Operate,
    /// A step of the operator reaches a store.
    Step(Box<Step>),
    /// A script's request reaches a store.
    ScriptRequest(Box<ScriptRequest>, Ticket),
    /// The next fault begins.
    Fault,
    /// The periodic check during a long-lasting fault.
    Last,
    /// A disk fills up or is emptied.
    DiskUsage,
    /// A fault ends.
    Over(Fault),
    /// A store starts.
    Start {
        node: usize,
    },
    /// A leader is isolated, and a voter that was following it goes down until `back`.
    Betray {
        leader: usize,
        voter: usize,
        back: Moment,
    },
    /// The links from some stores to others close.
    Silence {
        speakers: Vec<usize>,
        listeners: Vec<usize>,
    },
    /// A region is split, whatever its range is by then.
    Cut {
        region: u64,
    },
    /// All links open.
    Reunite,
    Transactions(Box<TxnEvent>),
    Etcd(Box<EtcdEvent>),
}

#[derive(Debug, Default)]
pub(super) struct Queue {
    events: BinaryHeap<Reverse<Planned>>,
    planned: u64,
}

#[derive(Debug)]
struct Planned {
    at: Moment,
    number: u64,
    event: Event,
}

impl Queue {
    pub(super) fn plan(&mut self, at: Moment, event: Event) {
        self.planned += 1;
        self.events.push(Reverse(Planned { at, number: self.planned, event }));
    }

    /// The next event before `end`.
    pub(super) fn next(&mut self, end: Moment) -> Option<(Moment, Event)> {
        let Reverse(next) = self.events.peek()?;
        if next.at >= end {
            return None;
        }
        let Reverse(Planned { at, event, .. }) = self.events.pop()?;
        Some((at, event))
    }
}

impl Planned {
    fn order(&self) -> (Moment, u64) {
        (self.at, self.number)
    }
}

impl PartialEq for Planned {
    fn eq(&self, other: &Planned) -> bool {
        self.order() == other.order()
    }
}

impl Eq for Planned {}

impl PartialOrd for Planned {
    fn partial_cmp(&self, other: &Planned) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Planned {
    fn cmp(&self, other: &Planned) -> Ordering {
        self.order().cmp(&other.order())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_then_in_the_order_of_planning() {
        let mut queue = Queue::default();
        for (at, client) in [(5, 0), (3, 1), (5, 2), (3, 3), (9, 4)] {
            queue.plan(at, Event::Ask { client });
        }
        let mut seen = Vec::new();
        while let Some((at, Event::Ask { client })) = queue.next(9) {
            seen.push((at, client));
        }
        assert_eq!(seen, [(3, 1), (3, 3), (5, 0), (5, 2)]);
    }
}
