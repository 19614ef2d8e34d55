//! The simulator's event queue, ordered by time and then by order of insertion.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use skerry_proto::raft_serverpb::RaftMessage;
use skerry_raftstore::message::effects::{AskSplit, RegionReport};

use super::clients::{Request, StoreResponse};
use super::etcd::EtcdEvent;
use super::faults::Fault;
use super::scheduler::Step;
use super::script::{ScriptRequest, ScriptRequestId};
use super::trace::Moment;
use super::transactions::TxnEvent;

/// A future event. Stores are identified by node number. An event with an `incarnation` is tied to that run of a store.
#[derive(Debug)]
pub(super) enum Event {
    /// A tick of a store.
    Tick { node: usize, incarnation: u64 },
    /// An actor of a store gets a turn, in which it handles one batch of messages.
    RunActor { node: usize, incarnation: u64, actor: usize },
    /// A message reaches a store.
    Deliver { node: usize, message: Box<RaftMessage> },
    /// A snapshot, with its files, reaches `node`. The incarnation is that of the sender.
    DeliverSnapshot { from: usize, incarnation: u64, node: usize, message: Box<RaftMessage> },
    /// The receipt for a batch returns to `from`, on the data connection with this id.
    Receipt { from: usize, to: usize, connection_id: u64 },
    /// A request reaches a store.
    Request(Box<Request>),
    /// A response reaches a client.
    Response { client: usize, attempt: u64, region: u64, response: Box<StoreResponse> },
    /// A client sends a request.
    ClientSend { client: usize },
    /// A client's attempt times out.
    ClientTimeout { client: usize, attempt: u64 },
    /// A report reaches the scheduler.
    Report(Box<RegionReport>),
    /// A split request reaches the scheduler.
    SplitRequest(Box<AskSplit>),
    /// Some stores send a heartbeat.
    StoreHeartbeats,
    /// The scheduler evaluates the cluster's health.
    HealthCheck,
    /// The scheduler ticks.
    SchedulerTick,
    /// The operator picks its next step.
    OperatorTick,
    /// A step of the operator reaches a store.
    Step(Box<Step>),
    /// A script's request reaches a store.
    ScriptRequest(Box<ScriptRequest>, ScriptRequestId),
    /// The next fault begins.
    Fault,
    /// The periodic check during a long-lasting fault.
    LongFaultTick,
    /// A disk fills up or is emptied.
    DiskUsage,
    /// A fault ends.
    FaultEnd(Fault),
    /// A store starts.
    Start { node: usize },
    /// A leader is isolated, and a voter that was following it goes down until `restart_at`.
    IsolateLeader { leader: usize, voter: usize, restart_at: Moment },
    /// The links from some stores to others close.
    CloseLinks { senders: Vec<usize>, receivers: Vec<usize> },
    /// A region is split, whatever its range is by then.
    Split { region: u64 },
    /// All links open.
    HealPartition,
    /// An event of the transactional workload.
    Transactions(Box<TxnEvent>),
    /// An event of the etcd workload.
    Etcd(Box<EtcdEvent>),
}

/// All future events, earliest first.
#[derive(Debug, Default)]
pub(super) struct EventQueue {
    /// When each event is due. Events are large, so the heap does not move them.
    heap: BinaryHeap<Reverse<Due>>,
    slots: Vec<Option<Event>>,
    free_slots: Vec<usize>,
    last_sequence: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Due {
    at: Moment,
    /// Breaks ties, so that simultaneous events run in the order in which they were scheduled.
    sequence: u64,
    /// The index of the event in `slots`.
    slot: usize,
}

impl EventQueue {
    pub(super) fn schedule(&mut self, at: Moment, event: Event) {
        let slot = self.free_slots.pop().unwrap_or(self.slots.len());
        if slot == self.slots.len() {
            self.slots.push(None);
        }
        self.slots[slot] = Some(event);

        self.last_sequence += 1;
        self.heap.push(Reverse(Due { at, sequence: self.last_sequence, slot }));
    }

    /// Removes and returns the earliest event, if it is due before `end`.
    pub(super) fn pop_before(&mut self, end: Moment) -> Option<(Moment, Event)> {
        let Reverse(Due { at, slot, .. }) = *self.heap.peek()?;
        if at >= end {
            return None;
        }

        self.heap.pop();
        self.free_slots.push(slot);
        Some((at, self.slots[slot].take().expect("the heap names only occupied slots")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_come_by_time_and_then_in_the_order_of_planning() {
        let mut queue = EventQueue::default();
        for (at, client) in [(5, 0), (3, 1), (5, 2), (3, 3), (9, 4)] {
            queue.schedule(at, Event::ClientSend { client });
        }
        let mut seen = Vec::new();
        while let Some((at, Event::ClientSend { client })) = queue.pop_before(9) {
            seen.push((at, client));
        }
        assert_eq!(seen, [(3, 1), (3, 3), (5, 0), (5, 2)]);
    }
}
