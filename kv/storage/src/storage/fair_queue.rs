//! Self-clocked fair queueing: flows take turns by the cost of their items, however many each one has queued.
//!
//! An item's *finish time* is its cost, added to that of its flow's previous item or else to that of the last item
//! served. Items leave by finish time. So each flow keeps its order, and a new one waits for nobody's backlog.

use std::collections::BTreeMap;

use super::account::ResourceGroup;

/// Background work gets one turn for this many of each busy resource group.
const BACKGROUND_COST_FACTOR: u128 = 4;

/// A resource group, and whether the items are the later slices of long work.
pub type Flow = (ResourceGroup, bool);

/// An item's finish time, and its number.
pub type Ticket = (u128, u64);

/// See the module docs.
pub struct FairQueue<T> {
    items: BTreeMap<Ticket, (Flow, T)>,
    /// The flows with items: how many, and the latest finish time.
    flows: BTreeMap<Flow, (usize, u128)>,
    virtual_time: u128,
    push_count: u64,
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
        self.flows.range((group, false)..=(group, true)).map(|(_, (count, _))| count).sum()
    }

    pub fn push(&mut self, flow: Flow, cost: usize, item: T) -> Ticket {
        let (count, finish) = self.flows.entry(flow).or_insert((0, self.virtual_time));
        *count += 1;
        *finish += cost as u128
            * if flow.0 == ResourceGroup::Background { BACKGROUND_COST_FACTOR } else { 1 };
        self.push_count += 1;
        let ticket = (*finish, self.push_count);
        self.items.insert(ticket, (flow, item));
        ticket
    }

    pub fn peek(&self) -> Option<&T> {
        self.items.first_key_value().map(|(_, (_, item))| item)
    }

    pub fn pop(&mut self) -> Option<T> {
        let ticket = *self.items.first_key_value()?.0;
        self.virtual_time = ticket.0;
        self.remove(ticket)
    }

    /// Removes an item, unless it has left already.
    pub fn remove(&mut self, ticket: Ticket) -> Option<T> {
        let (flow, item) = self.items.remove(&ticket)?;
        let (count, _) = self.flows.get_mut(&flow).expect("it had an item");
        *count -= 1;
        if *count == 0 {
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
                queue.push((group, false), cost, name);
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
