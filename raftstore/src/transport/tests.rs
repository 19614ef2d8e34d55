//! Tests the queue's order and limits, and the window on a model of a link.

use std::collections::VecDeque;
use std::time::Duration;

use protobuf::Message as _;
use raft::eraftpb::{Entry, Message};
use skerry_base::random::Rng;

use super::*;

const START: Duration = Duration::ZERO;
const LIMIT: BatchLimit = BatchLimit { bytes: 32 << 10, allows_fragments: true };

fn message(region_id: u64, bytes: usize) -> RaftMessage {
    RaftMessage { region_id, message: vec![0; bytes].into(), ..RaftMessage::default() }
}

/// Returns an append with `count` large entries that follow `index`. Each entry's term equals its index.
fn append(term: u64, index: u64, count: u64) -> RaftMessage {
    let entry =
        |index| Entry { index, term: index, data: vec![7; 50_000].into(), ..Entry::default() };
    let append = Message {
        msg_type: MessageType::MsgAppend,
        to: 2,
        term,
        index,
        log_term: index,
        entries: (index + 1..=index + count).map(entry).collect(),
        ..Message::default()
    };
    RaftMessage { message: append.write_to_bytes().unwrap().into(), ..message(1, 0) }
}

/// Queues `messages`, and returns how many were accepted.
fn push_all(queue: &mut FairQueue, messages: &[RaftMessage], now: Duration) -> usize {
    messages.len() - messages.iter().filter_map(|message| queue.push(message.clone(), now)).count()
}

/// Empties the queue, and returns what the receiver gets.
fn drain(queue: &mut FairQueue, now: Duration) -> Vec<RaftMessage> {
    let mut reassembler = Reassembler::new(QUEUE_BYTES_MAX);
    let mut received = Vec::new();
    while !queue.is_empty() {
        let mut batch = queue.take_batch(LIMIT, now);
        assert!(batch.iter().map(|message| message.message.len()).sum::<usize>() <= LIMIT.bytes);
        reassembler.reassemble(&mut batch).unwrap();
        received.extend(batch);
    }
    received
}

#[test]
fn messages_arrive_whole_and_in_order_within_each_region() {
    let mut rng = Rng::for_purpose(1, "messages");
    let mut sent = Vec::new();
    for _ in 0..300 {
        let bytes_max = 1 << rng.below(18);
        let payload = (0..rng.below(bytes_max)).map(|offset| (offset % 251) as u8).collect();
        sent.push(RaftMessage { message: payload, ..message(rng.below(20), 0) });
    }
    let mut queue = FairQueue::default();
    push_all(&mut queue, &sent, START);

    let mut received = drain(&mut queue, START);
    sent.sort_by_key(|message| message.region_id);
    received.sort_by_key(|message| message.region_id);
    assert!(received == sent);
}

#[test]
fn a_small_message_is_neither_dropped_nor_delayed_by_other_regions() {
    let mut queue = FairQueue::default();
    assert_eq!(push_all(&mut queue, &vec![message(1, 1 << 20); 100], START), 57);
    assert_eq!(push_all(&mut queue, &vec![message(2, 8 << 20); 100], START), 1);
    queue.take_batch(LIMIT, START);

    assert!(!queue.may_bypass(&[message(1, 100)], LIMIT));
    assert_eq!(queue.push(message(3, 100), START), None);
    assert!(queue.take_batch(LIMIT, START).contains(&message(3, 100)));
}

#[test]
fn store_liveness_goes_first_even_if_the_queue_is_full() {
    let mut queue = FairQueue::default();
    let votes: Vec<_> = (1..20_000).map(|region_id| message(region_id, 10)).collect();
    assert_eq!(push_all(&mut queue, &votes, START), QUEUE_MESSAGES_MAX);

    assert_eq!(queue.push(message(0, 0), START), None);
    let batch = queue.take_batch(BatchLimit::WHOLE_MESSAGES, START);
    assert_eq!((batch[0].region_id, batch.len()), (0, 1_024));
}

#[test]
fn entries_are_sent_again_only_when_they_are_no_longer_on_their_way() {
    let mut queue = FairQueue::default();
    push_all(&mut queue, &[append(9, 1, 2), append(9, 1, 2), append(9, 1, 3)], START);
    let sent_at = Duration::from_secs(3);
    assert!(drain(&mut queue, sent_at) == [append(9, 1, 2), append(9, 3, 0), append(9, 3, 1)]);

    for (now, expected) in [(sent_at, append(9, 4, 0)), (2 * sent_at, append(9, 3, 1))] {
        push_all(&mut queue, &[append(9, 3, 1)], now);
        assert!(drain(&mut queue, now) == [expected], "at {now:?}");
    }
}

#[test]
fn appends_that_start_earlier_or_have_another_term_are_unchanged() {
    let mut queue = FairQueue::default();
    let appends = [append(8, 2, 2), append(8, 1, 3), append(9, 1, 3)];
    push_all(&mut queue, &appends, START);
    assert!(drain(&mut queue, START) == appends);
}

#[test]
fn incomplete_messages_are_limited_even_if_they_are_empty() {
    let fragment =
        |region_id, bytes| RaftMessage { is_fragment: true, ..message(region_id, bytes) };
    let many = (0..100).map(|region_id| fragment(region_id, 0)).collect();
    for mut batch in [vec![fragment(1, 600); 2], many] {
        assert!(Reassembler::new(1_000).reassemble(&mut batch).is_err());
    }
}

/// A sender that always has data, on a link with an unlimited buffer.
#[derive(Default)]
struct SaturatedLink {
    window: SendWindow,
    now: Duration,
    busy_until: Duration,
    receipts: VecDeque<Duration>,
}

impl SaturatedLink {
    /// Sends for 20 seconds. Returns the share of the bandwidth that was used, and the longest queueing delay.
    fn run(&mut self, bytes_per_second: f64, round_trip: Duration) -> (f64, Duration) {
        let duration = Duration::from_secs(20);
        let end = self.now + duration;
        let mut busy_time = Duration::ZERO;
        let mut delay_max = Duration::ZERO;
        while self.now < end {
            while let Some(limit) = self.window.batch_limit(self.now) {
                let transmission = Duration::from_secs_f64(limit.bytes as f64 / bytes_per_second);
                busy_time += transmission;
                self.busy_until = self.busy_until.max(self.now) + transmission;
                delay_max = delay_max.max(self.busy_until - self.now);
                if self.window.on_sent(limit.bytes, self.now) {
                    self.receipts.push_back(self.busy_until + round_trip);
                }
            }
            self.now = self.now.max(self.receipts.pop_front().unwrap());
            self.window.on_receipt(self.now);
        }
        (busy_time.div_duration_f64(duration), delay_max)
    }
}

#[test]
fn the_window_fills_a_changing_link_and_keeps_its_queue_short() {
    let mut link = SaturatedLink::default();
    for (bytes_per_second, round_trip_ms, delay_ms_max) in
        [(1e9, 1, 100), (60e6, 200, 500), (2.5e6, 30, 150), (250e3, 30, 250), (12.5e6, 100, 300)]
    {
        let round_trip = Duration::from_millis(round_trip_ms);
        // The first run adapts to the change.
        link.run(bytes_per_second, round_trip);
        let (utilization, delay) = link.run(bytes_per_second, round_trip);
        assert!(utilization > 0.85, "{utilization} of {bytes_per_second} B/s");
        assert!(delay.as_millis() < delay_ms_max, "{delay:?} at {bytes_per_second} B/s");
    }
}

#[test]
fn the_window_opens_quickly_on_a_long_link() {
    let (utilization, delay) = SaturatedLink::default().run(60e6, Duration::from_millis(400));
    assert!(utilization > 0.62, "{utilization}");
    assert!(delay < Duration::from_secs(1), "{delay:?}");
}

#[test]
fn small_batches_rarely_request_a_receipt() {
    let mut window = SendWindow::default();
    let mut receipts = 0;
    for _ in 0..1_000 {
        if window.on_sent(200, START) {
            window.on_receipt(START);
            receipts += 1;
        }
    }
    assert_eq!(receipts, 4);
}
