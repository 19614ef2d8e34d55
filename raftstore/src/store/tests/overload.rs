//! What a store does when others are too slow, too fast or gone.

use skerry_base::config::ByteSize;

use super::*;
use crate::engine::log::LogOperation;

impl Cluster {
    /// Submits a write without waiting for the outcome.
    pub(super) fn begin_put(
        &mut self,
        region_id: u64,
        key: &str,
        value: &str,
    ) -> Receiver<Outcome<WriteReceipt>> {
        let context = self.context(region_id);
        let store = self.leader(region_id).0;
        let mut batch = WriteBatch::new();
        batch.put(RAW, data_key(key.as_bytes()), value.to_string());
        let (reply, answers) = self.reply();
        self.send(store, context, CommandKind::Write { batch, reply });
        answers
    }
}

/// Regression: such writes held their permits until the region had a leader again, stalling the whole store.
#[test]
fn a_write_that_no_leader_decides_is_reported_once_as_unknown_after_a_timeout() {
    let mut cluster = Cluster::with_leader(3, 3);
    let (leader, _) = cluster.leader(1);
    cluster.machine(leader).is_cut_off = true;
    let responses = cluster.begin_put(1, "a", "1");
    cluster.run(1);
    let early = config().unknown_after_ticks as usize - 10;
    cluster.run(early);
    assert!(!cluster.machine(leader).store.peer_statuses()[0].is_leader, "it has lost its quorum");
    assert!(responses.try_recv().is_err(), "a new leader may decide yet");
    cluster.run(20);
    let outcome = responses.try_recv();
    assert!(matches!(outcome, Ok(Outcome::Unknown(_))), "{outcome:?}");

    // Whatever happens to the entry now, there is no second reply, and the region keeps serving.
    cluster.machine(leader).is_cut_off = false;
    cluster.run(60);
    done(cluster.put(1, "b", "2"));
    assert!(responses.try_recv().is_err());
    assert_eq!(cluster.replies.dropped(), 0);
}

#[test]
fn a_write_that_its_leader_still_works_on_is_waited_for() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let responses = cluster.begin_put(1, "a", "1");

    // Its followers answer heartbeats, but persist nothing.
    for _ in 0..2 * config().unknown_after_ticks {
        cluster.clock.advance_ms(100);
        let machine = cluster.machine(leader);
        machine.store.tick();
        for actor in 0..machine.store.actor_count() {
            machine.store.run_actor(actor).expect("it works");
        }

        // Otherwise check-quorum would end its leadership.
        let beats = machine.store.take_sent();
        let responses = beats.iter().filter_map(heartbeat_response).collect::<Vec<_>>();
        for response in responses {
            cluster.machine(leader).store.receive(response);
        }
    }

    assert!(cluster.machine(leader).store.peer_statuses()[0].is_leader);
    assert!(responses.try_recv().is_err(), "its leader can still decide");
}

/// Builds a follower's response to a heartbeat.
pub(super) fn heartbeat_response(received: &RaftMessage) -> Option<RaftMessage> {
    use protobuf::Message as _;
    use raft::eraftpb::{Message, MessageType};

    let beat = Message::parse_from_bytes(&received.message).expect("raft has made it");
    if beat.get_msg_type() != MessageType::MsgHeartbeat {
        return None;
    }
    let mut response =
        Message { from: beat.to, to: beat.from, term: beat.term, ..Default::default() };
    response.set_msg_type(MessageType::MsgHeartbeatResponse);
    Some(RaftMessage {
        from_peer: received.to_peer,
        to_peer: received.from_peer,
        message: response.write_to_bytes().expect("no required fields").into(),
        start_key: Default::default(),
        end_key: Default::default(),
        ..received.clone()
    })
}

const LIMIT: ByteSize = ByteSize::kib(256);
const VALUE: ByteSize = ByteSize::kib(64);
/// The approximate size of one entry with such a value.
const ENTRY: u64 = VALUE.0 + 1_024;

/// The region and size of each entry queued for the log writer, in order.
pub(super) fn about_to_append(store: &Store) -> Vec<(u64, u64)> {
    store.handle.router.log.inspect(|tasks| {
        let appends = tasks.flat_map(|task| &task.operations).filter_map(|operation| {
            let LogOperation::Append(region_id, entries) = operation else { return None };
            Some(entries.iter().map(|entry| (*region_id, entry.data.len() as u64)))
        });
        appends.flatten().collect()
    })
}

/// Stalls one actor of a single store, writes far beyond the limits, then resumes it. Returns the peak bytes queued for
/// it.
fn peak_queued_bytes(
    is_slow: impl Fn(&Store, usize) -> bool,
    waiting: impl Fn(&Store) -> u64,
) -> u64 {
    let mut cluster = Cluster::new(1, 1);
    let small = RaftConfig {
        log_waiting_size_max: LIMIT,
        apply_waiting_size_max: LIMIT,
        apply_size_max: VALUE,
        ..config()
    };
    cluster.reopen(1, small);
    cluster.run(2);
    let mut most = 0;
    let mut responses = Vec::new();
    for number in 0..64 {
        let value = "v".repeat(VALUE.as_usize());
        responses.push(cluster.begin_put(1, &format!("k{number}"), &value));
        let store = &mut cluster.machine(1).store;
        // While the log is slow a write does not wake the worker, but a tick does.
        store.tick();
        let turning: Vec<_> =
            (0..store.actor_count()).filter(|actor| !is_slow(store, *actor)).collect();
        while let Some(actor) = turning.iter().find(|actor| store.has_work(**actor)) {
            store.run_actor(*actor).expect("it works");
        }
        most = most.max(waiting(store));
    }
    assert!(responses.iter().all(|response| response.try_recv().is_err()), "its work is not done");
    cluster.settle();
    for response in responses {
        done(response.try_recv().expect("what had to wait goes on by itself"));
    }
    most
}

#[test]
fn a_slow_log_holds_no_more_in_memory_than_the_credit_of_a_worker() {
    let is_log_writer = |store: &Store, actor| matches!(store.actor_at(actor), Actor::LogWriter);
    let most = peak_queued_bytes(is_log_writer, |store| {
        about_to_append(store).into_iter().map(|(_, bytes)| bytes).sum()
    });
    assert!((LIMIT.0..LIMIT.0 + ENTRY).contains(&most), "{most} of 4 MiB");
}

#[test]
fn a_slow_data_engine_holds_no_more_in_memory_than_the_credit_of_a_worker() {
    let is_applier = |store: &Store, actor| matches!(store.actor_at(actor), Actor::Applier(_));
    let most = peak_queued_bytes(is_applier, |store| {
        let bytes_of = |message: &ApplyMessage| match message {
            ApplyMessage::Apply(task) => {
                task.entries.iter().map(|entry| entry.data.len() as u64).sum()
            }
            _ => 0,
        };
        let appliers = store.handle.router.appliers.iter();
        appliers.map(|queue| queue.inspect(|waiting| waiting.map(bytes_of).sum::<u64>())).sum()
    });
    assert!((LIMIT.0..LIMIT.0 + ENTRY).contains(&most), "{most} of 4 MiB");
}
