//! Fuzzes raft messages: a store must survive anything that arrives over the wire.
//!
//! One replica in a running cluster is isolated from its peers and receives messages from a seeded generator instead:
//! real ones that are replayed, truncated, bit-flipped or misaddressed, and arbitrary invented ones. They take the same
//! path as network messages. A second region on the same three stores shows that they still serve.
//!
//! **Invariant.** Nothing panics. The generator avoids the documented fatal cases: a heartbeat from the current
//! leader that commits beyond the replica's log, and a leader that contradicts a committed entry.
//!
//! Entry contents are trusted, since a leader has validated them and every replica applies them alike. The generator
//! therefore copies them from real messages.

use std::sync::atomic::Ordering;

use protobuf::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use skerry_base::random::Rng;
use skerry_proto::raft_serverpb::{ExtraMessage, ExtraMessageType};

use super::*;
use crate::engine::log::LogEngine;

/// The fuzzed region, and the one that must be unaffected.
const FUZZED: u64 = 1;
const SERVING: u64 = 2;
const SEEDS: u64 = 200;
const MESSAGES: u64 = 400;

/// Returns a value near `number`, or an extreme one.
fn near(rng: &mut Rng, number: u64) -> u64 {
    match rng.below(40) {
        0 => 0,
        1 => u64::MAX - rng.below(3),
        2 => rng.next_u64() >> rng.below(64),
        step => number.saturating_add(step % 8).saturating_sub(4),
    }
}

/// Real messages and their entries.
struct Recorded {
    messages: Vec<RaftMessage>,
    entries: Vec<Entry>,
}

impl Recorded {
    fn of(cluster: &Cluster) -> Recorded {
        let of_region = cluster.sent_messages.iter().filter(|message| message.region_id == FUZZED);
        let messages: Vec<RaftMessage> = of_region.cloned().collect();
        let parsed = messages
            .iter()
            .filter_map(|envelope| Message::parse_from_bytes(&envelope.message).ok());
        let mut entries: Vec<Entry> = parsed.flat_map(|message| message.entries).collect();
        entries.push(Entry::default());
        Recorded { messages, entries }
    }

    /// The same message with entries that a leader could have made.
    fn with_true_content(&self, rng: &mut Rng, mut message: Message) -> Message {
        for entry in &mut message.entries {
            let known = rng.choose(&self.entries).unwrap();
            let index = entry.index;
            let term = entry.term;
            // A read context is not entry content.
            let data = std::mem::take(&mut entry.data);
            *entry = Entry { index, term, ..known };
            if matches!(message.msg_type, MessageType::MsgReadIndex | MessageType::MsgReadIndexResp)
            {
                entry.data = data;
            }
        }
        message
    }
}

/// A message of any kind, with numbers near the receiving replica's.
fn invent(rng: &mut Rng, recorded: &Recorded, from: u64, replica: &PeerStatus) -> Message {
    let kind = (0..64).find_map(|_| {
        let number = i32::try_from(rng.below(24)).expect("small");
        protobuf::ProtobufEnum::from_i32(number)
    });
    let mut message = Message { from, to: replica.peer.id, ..Default::default() };
    message.set_msg_type(kind.unwrap_or(MessageType::MsgAppend));
    message.term = near(rng, replica.term);
    message.index = near(rng, replica.last_index);
    message.log_term = near(rng, replica.term);
    message.commit = near(rng, replica.commit);
    message.commit_term = near(rng, replica.term);
    message.reject_hint = near(rng, replica.last_index);
    message.reject = rng.one_in(2);
    if rng.one_in(8) {
        message.request_snapshot = near(rng, replica.last_index);
    }
    let first =
        if rng.one_in(4) { near(rng, replica.last_index) } else { message.index.wrapping_add(1) };
    for number in 0..rng.below(4) {
        let index = first.wrapping_add(number);
        let data = if rng.one_in(2) {
            vec![7; usize::try_from(rng.below(40)).expect("small")]
        } else {
            Vec::new()
        };
        message.entries.push(Entry {
            index,
            term: message.term,
            data: data.into(),
            ..Entry::default()
        });
    }
    if rng.one_in(3) {
        let snapshots = recorded.messages.iter().filter_map(|envelope| {
            Message::parse_from_bytes(&envelope.message).ok().filter(Message::has_snapshot)
        });
        let mut snapshot =
            snapshots.last().map(|mut message| message.take_snapshot()).unwrap_or_default();
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (near(rng, replica.last_index), near(rng, replica.term));
        message.set_snapshot(snapshot);
    }
    message.context = vec![3; usize::try_from(rng.below(40)).expect("small")].into();
    recorded.with_true_content(rng, message)
}

/// Corrupts an encoded real message. If it still decodes, its entries are ones a leader could have made.
fn corrupt(rng: &mut Rng, recorded: &Recorded, encoded: &[u8]) -> Vec<u8> {
    let mut bytes = encoded.to_vec();
    if rng.one_in(2) && !bytes.is_empty() {
        bytes.truncate(rng.below(bytes.len() as u64) as usize);
    }
    for _ in 0..rng.below(4) {
        if !bytes.is_empty() {
            let place = rng.below(bytes.len() as u64) as usize;
            bytes[place] ^= 1 << rng.below(8);
        }
    }
    match Message::parse_from_bytes(&bytes) {
        Ok(message) if !message.entries.is_empty() => {
            let message = recorded.with_true_content(rng, message);
            message.write_to_bytes().expect("no required fields")
        }
        _ => bytes,
    }
}

/// One message for a replica.
fn make(rng: &mut Rng, recorded: &Recorded, replica: &PeerStatus) -> RaftMessage {
    let mut envelope = rng.choose(&recorded.messages).unwrap();
    envelope.to_peer = Some(replica.peer);
    let from = rng.choose(&replica.region.peers).unwrap();
    envelope.from_peer = Some(from);
    envelope.message = match rng.below(4) {
        0 => envelope.message,
        1 => corrupt(rng, recorded, &envelope.message).into(),
        _ => {
            let message = invent(rng, recorded, from.id, replica);
            message.write_to_bytes().expect("no required fields").into()
        }
    };
    match rng.below(24) {
        0 => envelope.region_id = 90 + rng.below(9),
        1 => envelope.to_peer = Some(peer(rng.below(replica.peer.id), replica.peer.store_id)),
        2 => envelope.to_peer = Some(peer(replica.peer.id, rng.below(9))),
        3 => envelope.from_peer = Some(peer(rng.below(200), rng.below(9))),
        4 => envelope.from_peer = None,
        5 => envelope.to_peer = None,
        6 => {
            let conf_ver = near(rng, 1);
            let version = near(rng, 1);
            envelope.region_epoch = Some(metapb::RegionEpoch { conf_ver, version });
        }
        7 => envelope.region_epoch = None,
        8 => envelope.end_key = vec![b'z'; 3].into(),
        9 => {
            let mut extra = ExtraMessage::default();
            extra.set_type(ExtraMessageType::MsgCheckStalePeer);
            envelope.extra_msg = Some(extra);
        }
        _ => {}
    }
    // Both rightly destroy the replica, so the remaining messages go to a removed one.
    envelope.is_tombstone = rng.one_in(600);
    if rng.one_in(600) {
        envelope.to_peer = Some(peer(replica.peer.id + 100, replica.peer.store_id));
    }
    envelope
}

/// Whether the message may stop the process.
fn stops(envelope: &RaftMessage, replica: &PeerStatus, log: &MemoryLog) -> bool {
    let Ok(message) = Message::parse_from_bytes(&envelope.message) else { return false };
    let snapshot = message.get_snapshot().get_metadata();
    let mut named = match message.get_msg_type() {
        MessageType::MsgAppend => vec![(message.index, message.log_term)],
        MessageType::MsgSnapshot => vec![(snapshot.index, snapshot.term)],
        _ => Vec::new(),
    };
    if !named.is_empty() && message.term >= replica.term {
        named.extend(message.entries.iter().map(|entry| (entry.index, entry.term)));
        let own = |index| {
            log.entry(replica.region.id, index).expect("memory is read").map(|entry| entry.term)
        };
        return named
            .into_iter()
            .any(|(index, term)| index <= replica.commit && Some(term) != own(index));
    }
    // A replica that knows no leader takes any member that sends heartbeats in its term for one.
    let is_member = replica.region.peers.iter().any(|peer| peer.id == message.from);
    message.get_msg_type() == MessageType::MsgHeartbeat
        && message.commit > replica.last_index
        && message.term == replica.term
        && (message.from == replica.leader || replica.leader == raft::INVALID_ID && is_member)
}

/// Fuzzes a store. Returns how many messages it refused and how many would have been fatal.
fn run(seed: u64) -> (u64, u64) {
    let mut rng = Rng::new(seed);
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.split(FUZZED, "m", SERVING);
    for number in 0..20 {
        let _ = cluster.put(FUZZED, &format!("x{number}"), "v");
    }
    cluster.run(20);
    let recorded = Recorded::of(&cluster);
    let target = 1 + rng.below(3);
    cluster.muted = Some(FUZZED);
    let mut last_seen = None;
    let mut stops_seen = 0;
    for number in 0..MESSAGES {
        let machine = cluster.machine(target);
        let all = machine.store.peer_statuses();
        let present =
            all.iter().find(|status| status.region.id == FUZZED && status.last_index > 0).cloned();
        let replica = present.or(last_seen.take()).expect("it began with one");
        let envelope = make(&mut rng, &recorded, &replica);
        last_seen = Some(replica);
        if all.iter().any(|status| {
            status.region.id == envelope.region_id && stops(&envelope, status, &machine.log)
        }) {
            stops_seen += 1;
            continue;
        }
        machine.store.receive(envelope);
        // Whether the next message is fatal depends on the state after this one.
        while let Some(actor) =
            (0..machine.store.actor_count()).find(|actor| machine.store.has_work(*actor))
        {
            machine.store.run_actor(actor).expect("nothing fails");
        }
        if number % 8 == 0 {
            cluster.run(1);
        }
    }
    cluster.run(40);
    done(cluster.put(SERVING, "a", "1"));
    cluster.run(ELECTION_TICKS);
    assert_eq!(cluster.value_on(target, "a").as_deref(), Some("1"), "seed {seed}");
    let counters = cluster.machines[&target].store.handle().counters();
    (counters.messages_refused.load(Ordering::Relaxed), stops_seen)
}

mod slow {
    use super::*;

    #[test]
    #[ignore = "slow"]
    fn arbitrary_raft_messages_do_not_break_a_store() {
        let mut refused = 0;
        let mut stops = 0;

        for seed in 0..SEEDS {
            let counts = run(seed);
            assert!(counts.0 > 0, "seed {seed}: nothing was refused");
            (refused, stops) = (refused + counts.0, stops + counts.1);
        }

        println!("{} messages: {refused} refused, {stops} would stop a store", SEEDS * MESSAGES);
        let all = SEEDS * MESSAGES;
        assert!(
            (all / 10..all * 9 / 10).contains(&refused),
            "{refused} of {all}: both ways must be tried"
        );
    }
}
