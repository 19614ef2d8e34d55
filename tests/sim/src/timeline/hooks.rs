//! The functions through which the simulator reports to the recorder. Without one, they do nothing.

use std::fmt::Display;

use bytes::Bytes;
use protobuf::Message as _;
use raft::eraftpb::Message;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_raftstore::peer::PeerStatus;

use super::{Category, Event, RECORDER, Timeline, first_region_id, shorten};
use crate::checker::isolation::Transaction;
use crate::checker::{Operation, OperationResult};
use crate::network::Network;
use crate::node::Node;
use crate::trace::Moment;

/// The lane of faults.
const FAULTS: &str = "!";

/// Whether a machine can take part in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Down,
    Paused,
    /// Has the numbers of the nodes that this one cannot send to.
    Running(Vec<usize>),
}

pub(crate) fn is_recording() -> bool {
    RECORDER.with_borrow(Option::is_some)
}

fn with_recorder(action: impl FnOnce(&mut Timeline)) {
    RECORDER.with_borrow_mut(|recorder| {
        if let Some(timeline) = recorder {
            action(timeline);
        }
    });
}

/// Sets the time for the hooks that take none.
pub(crate) fn set_time(now: Moment) {
    with_recorder(|timeline| timeline.now = now);
}

/// Declares that the run's clients use transactional keys.
pub(crate) fn use_encoded_keys() {
    with_recorder(|timeline| timeline.has_encoded_keys = true);
}

/// Records an instant. It belongs to the first region that its text names.
pub(crate) fn instant(
    at: Moment,
    category: Category,
    lane: impl Display,
    text: impl FnOnce() -> String,
) {
    with_recorder(|timeline| {
        let lane = lane.to_string();
        let text = text();
        // As in a run's summary, the name of a fault begins with this word.
        let is_fault = lane == FAULTS || text.starts_with("fault");
        let category = if is_fault { Category::Fault } else { category };
        let region = first_region_id(&text).and_then(|id| timeline.regions.get(&id).cloned());
        timeline.add(Event { at, category, lane, text, region, ..Event::default() });
    });
}

/// Records which machines are down, paused or partitioned. `name` returns the lane for a node number.
pub(crate) fn machines<'a>(
    at: Moment,
    nodes: impl ExactSizeIterator<Item = &'a Node>,
    network: &Network,
    name: impl Fn(usize) -> String,
) {
    with_recorder(|timeline| {
        let count = nodes.len();
        for node in nodes {
            let condition = if node.store.is_none() {
                Condition::Down
            } else if node.paused_until > at {
                Condition::Paused
            } else {
                Condition::Running(
                    (0..count).filter(|to| !network.is_open(node.number, *to)).collect(),
                )
            };
            // A machine that has not yet started is not at fault.
            if node.incarnation == 0 || timeline.conditions.get(&node.number) == Some(&condition) {
                continue;
            }
            timeline.conditions.insert(node.number, condition.clone());

            let lane = name(node.number);
            timeline.end_states(at, &lane, |region| region == 0 || condition == Condition::Down);
            let text = match condition {
                Condition::Down => "down".to_string(),
                Condition::Paused => "paused".to_string(),
                Condition::Running(unreachable) if unreachable.is_empty() => continue,
                Condition::Running(unreachable) => {
                    let names: Vec<String> = unreachable.into_iter().map(&name).collect();
                    format!("cannot reach {}", names.join(", "))
                }
            };
            timeline.set_state(Event {
                at,
                category: Category::Fault,
                lane,
                text,
                ..Event::default()
            });
        }
    });
}

/// Records a replica's role, term and key range.
pub(crate) fn replica(at: Moment, lane: impl Display, status: &PeerStatus) {
    with_recorder(|timeline| {
        let newest =
            timeline.regions.entry(status.region.id).or_insert_with(|| status.region.clone());
        if newest.epoch().version < status.region.epoch().version {
            *newest = status.region.clone();
        }
        let region = Some(newest.clone());

        let role = if status.is_leader {
            "leads"
        } else if status.leader == 0 {
            "knows no leader"
        } else {
            "follows"
        };
        timeline.set_state(Event {
            at,
            category: Category::Leader,
            lane: lane.to_string(),
            text: format!("{role} in term {}", status.term),
            region,
            ..Event::default()
        });
    });
}

pub(crate) fn replica_destroyed(at: Moment, lane: impl Display, region_id: u64) {
    with_recorder(|timeline| timeline.end_states(at, &lane.to_string(), |id| id == region_id));
}

/// Records a message between stores that is sent now. It is lost if it has no time of arrival.
pub(crate) fn store_message(sent: &RaftMessage, arrives_at: Option<Moment>) {
    let from = sent.from_peer.unwrap_or_default().store();
    let to = sent.to_peer.unwrap_or_default().store();
    message(from, to, sent, arrives_at);
}

/// Like [`store_message`], between any two lanes.
pub(crate) fn message(
    from: impl Display,
    to: impl Display,
    sent: &RaftMessage,
    arrives_at: Option<Moment>,
) {
    with_recorder(|timeline| {
        let fate = if arrives_at.is_some() { "" } else { " (lost)" };
        let event = Event {
            at: timeline.now,
            end: arrives_at,
            category: Category::Message,
            lane: from.to_string(),
            receiver: to.to_string(),
            text: describe_message(sent) + fate,
            region: timeline.regions.get(&sent.region_id).cloned(),
            ..Event::default()
        };
        timeline.add(event);
    });
}

fn describe_message(sent: &RaftMessage) -> String {
    if sent.region_id == 0 {
        return "StoreLiveness".to_string();
    }
    if sent.is_tombstone {
        return "Tombstone".to_string();
    }
    if let Some(extra) = &sent.extra_msg {
        return format!("{:?}", extra.r#type());
    }
    let mut message = Message::default();
    if message.merge_from_bytes(&sent.message).is_err() {
        return "Unreadable".to_string();
    }

    let mut text = format!("{:?}", message.get_msg_type());
    let fields = [
        ("term", message.term),
        ("index", message.index),
        ("entries", message.entries.len() as u64),
        ("commit", message.commit),
    ];
    for (name, value) in fields {
        if value > 0 {
            text += &format!(" {name} {value}");
        }
    }
    if message.reject {
        text += " rejected";
    }
    text
}

/// Records the start of an operation on one key or, if it has a result, its end.
pub(crate) fn operation(key: &Bytes, operation: &Operation) {
    with_recorder(|timeline| {
        let lane = match operation.client {
            usize::MAX => "final read".to_string(),
            client => format!("c{client}"),
        };
        let description = operation.to_string();
        let (reference, text) = description.split_once(": ").expect("it begins with its client");
        let event = Event {
            lane,
            text: text.trim_end_matches(" -> unknown").to_string(),
            keys: vec![key.clone()],
            reference: reference.to_string(),
            ..Event::default()
        };
        timeline.update_operation(
            operation.began,
            event,
            operation.result != OperationResult::Unknown,
        );
    });
}

/// Records the start or the end of a transaction.
pub(crate) fn transaction(transaction: &Transaction, outcome: Option<&str>) {
    with_recorder(|timeline| {
        let written = transaction.writes.iter().map(|write| write.key.clone());
        let read = transaction.reads.iter().map(|read| read.key.clone());
        let mut keys: Vec<Bytes> = written.chain(read).collect();
        keys.sort();
        keys.dedup();

        let start_ts = transaction.start_ts;
        let event = Event {
            lane: format!("t{}", transaction.client),
            text: format!("transaction {start_ts} {}", outcome.unwrap_or("begins")),
            keys,
            reference: start_ts.to_string(),
            ..Event::default()
        };
        timeline.update_operation(start_ts.get(), event, outcome.is_some());
    });
}

/// Records one attempt of a request for a key, or the response to it.
pub(crate) fn request(lane: impl Display, key: &[u8], text: impl FnOnce() -> String) {
    with_recorder(|timeline| {
        let event = Event {
            at: timeline.now,
            category: Category::Client,
            lane: lane.to_string(),
            text: text(),
            region: timeline.region_of(key),
            keys: vec![Bytes::copy_from_slice(key)],
            ..Event::default()
        };
        timeline.add(event);
    });
}

impl Timeline {
    /// Adds an operation, or completes the one that began with the same `id` in the same lane.
    fn update_operation(&mut self, id: u64, mut event: Event, has_ended: bool) {
        event.at = self.now;
        event.category = Category::Client;
        event.region = event.keys.first().and_then(|key| self.region_of(key));

        let subject = (event.lane.clone(), id);
        if !has_ended {
            self.operations.insert(subject, self.events.len());
            self.add(event);
        } else if let Some(index) = self.operations.remove(&subject) {
            self.print(&Event { text: format!("{} (done)", event.text), ..event.clone() });
            shorten(&mut event.text);
            self.events[index] = Event { at: self.events[index].at, end: Some(self.now), ..event };
        }
    }
}
