//! Self-clocked fair queueing: flows take turns by the cost of their items, however many each one has queued.
//!
//! Each item gets a virtual *finish time*: its cost plus the finish time of the previous item in its flow. If the flow
//! is empty, the finish time of the last item served is used instead. Items are served by finish time, so each flow
//! keeps its order, and a new flow does not wait for the backlog of others.

use std::collections::BTreeMap;

use crate::account::ResourceGroup;

/// Identifies a flow. Each resource group has one flow for each kind of work.
pub type Flow = (ResourceGroup, WorkKind);

/// Separates new work from long work, so that new work does not wait behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkKind {
    /// Work that has not run yet.
    New,
    /// The later slices of long work.
    Continued,
}

/// Identifies a queued item. Items are served in the order of their tickets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket {
    finish_time: u128,
    /// Breaks ties in order of arrival.
    sequence: u64,
}

/// A queue that divides its service fairly among flows.
pub struct FairQueue<T> {
    items: BTreeMap<Ticket, (Flow, T)>,
    /// The flows that have queued items.
    flows: BTreeMap<Flow, FlowState>,
    /// The finish time of the last item served.
    virtual_time: u128,
    push_count: u64,
}

struct FlowState {
    item_count: usize,
    /// The finish time of the item that was pushed last.
    finish_time: u128,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        FairQueue { items: BTreeMap::new(), flows: BTreeMap::new(), virtual_time: 0, push_count: 0 }
    }
}

impl<T> FairQueue<T> {
    pub fn len(&self) -> usize {
        self.items.len()
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Returns the number of items of `group`.
    pub fn group_len(&self, group: ResourceGroup) -> usize {
        self.flows
            .range((group, WorkKind::New)..=(group, WorkKind::Continued))
            .map(|(_, state)| state.item_count)
            .sum()
    }

    /// Appends `item` to `flow`. Returns the ticket with which it can be removed early.
    pub fn push(&mut self, flow: Flow, cost: usize, item: T) -> Ticket {
        // Background work gets one turn while each busy resource group gets four.
        let (group, _) = flow;
        let cost_factor = if group == ResourceGroup::Background { 4 } else { 1 };

        let empty_flow = FlowState { item_count: 0, finish_time: self.virtual_time };
        let state = self.flows.entry(flow).or_insert(empty_flow);
        state.item_count += 1;
        state.finish_time += cost as u128 * cost_factor;

        self.push_count += 1;
        let ticket = Ticket { finish_time: state.finish_time, sequence: self.push_count };
        self.items.insert(ticket, (flow, item));
        ticket
    }

    pub fn peek(&self) -> Option<&T> {
        self.items.first_key_value().map(|(_, (_, item))| item)
    }

    /// Removes and returns the item with the earliest finish time.
    pub fn pop(&mut self) -> Option<T> {
        let (&ticket, _) = self.items.first_key_value()?;
        self.virtual_time = ticket.finish_time;
        self.remove(ticket)
    }

    /// Removes and returns the item of `ticket`, if it is still queued.
    pub fn remove(&mut self, ticket: Ticket) -> Option<T> {
        let (flow, item) = self.items.remove(&ticket)?;
        let state = self.flows.get_mut(&flow).expect("the flow of a queued item is tracked");
        state.item_count -= 1;
        if state.item_count == 0 {
            self.flows.remove(&flow);
        }
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flows_take_turns_by_cost_and_background_work_keeps_a_share() {
        let mut queue = FairQueue::default();
        let mut serve = |group, cost, name, turns| {
            for _ in 0..100 {
                queue.push((group, WorkKind::New), cost, name);
            }
            (0..turns).filter_map(|_| queue.pop()).collect::<String>()
        };
        assert_eq!(serve(ResourceGroup::Keyspace(1), 1, 'a', 4), "aaaa");
        assert_eq!(serve(ResourceGroup::Background, 1, '-', 10), "aaaa-aaaa-");
        assert_eq!(serve(ResourceGroup::Keyspace(2), 2, 'b', 14), "aabaa-baabaa-b");
        while queue.pop().is_some() {}
        assert!(queue.flows.is_empty());
    }
}
