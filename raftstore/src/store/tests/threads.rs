//! Behaviour of a threaded store that stepping it manually does not cover.

use std::time::Duration;

use skerry_base::time::spawn;

use super::*;
use crate::message::external::{ReportSink, Transport};

/// A stub for the network and the scheduler.
struct NoNetwork;

impl Transport for NoNetwork {
    fn send(&self, _: Vec<RaftMessage>) {}
}

impl ReportSink for NoNetwork {
    fn report(&self, _: Vec<RegionReport>) {}
    fn request_splits(&self, _: Vec<AskSplit>) {}
}

/// Regression: a rate-limited snapshot transfer delayed shutdown, and outlived the runtime it waited on.
#[test]
fn a_rate_limited_transfer_stops_waiting_when_the_store_stops() {
    let mut cluster = Cluster::new(1, 1);
    let running = cluster.machines.remove(&1).expect("it is there").store;
    let running = running.run(Arc::new(NoNetwork), Arc::new(NoNetwork));
    let handle = running.handle();
    let short = Duration::from_millis(1);
    assert!(
        handle.sleep_unless_stopped(Duration::ZERO) && handle.sleep_unless_stopped(short),
        "it does not stop"
    );
    let paused = spawn("paused", move || handle.sleep_unless_stopped(Duration::from_secs(3_600)));
    running.stop();
    assert!(!paused.join().expect("it does not panic"));
}

#[test]
fn a_client_that_waits_for_a_replica_is_answered_when_the_store_stops() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let responses = cluster.begin_put(1, "a", "1");
    let mut store = cluster.machines.remove(&leader).expect("it is there").store;
    turn_all(&mut store).expect("nothing fails");
    assert!(responses.try_recv().is_err(), "no follower has it");
    store.run(Arc::new(NoNetwork), Arc::new(NoNetwork)).stop();
    assert!(matches!(responses.try_recv(), Ok(Outcome::Unknown(_))));
    assert_eq!(cluster.replies.dropped(), 0);
}

/// A reply that blocks stands for a disk that hangs: it runs in the apply worker's round.
#[test]
fn a_raft_worker_goes_on_while_one_of_its_threads_hangs_in_an_inline_turn() {
    let mut cluster = Cluster::with_leader(1, 1);
    let context = cluster.context(1);
    let store = cluster.machines.remove(&1).expect("it is there").store;
    let running = store.run(Arc::new(NoNetwork), Arc::new(NoNetwork));
    let timeout = Duration::from_secs(10);

    // Whether a round is an inline turn depends on whether the apply worker is idle yet.
    let release = (0..1_000).find_map(|_| {
        let (began, begun) = sync_channel(1);
        let (release, released) = sync_channel::<()>(0);
        let reply = cluster.replies.reply(move |_: Outcome<WriteReceipt>| {
            let name = std::thread::current().name().map(String::from);
            began.send(name.unwrap_or_default()).expect("the test waits");
            let _ = released.recv();
        });

        let mut batch = WriteBatch::new();
        batch.put(RAW, data_key(b"a"), "1");
        running
            .handle()
            .send_command(Command { context, kind: CommandKind::Write { batch, reply } });

        let thread: String = begun.recv_timeout(timeout).expect("it is applied");
        thread.starts_with("raft-").then_some(release)
    });
    let release = release.expect("an idle store runs inline turns");

    let (reply, answers) = cluster.reply::<RegionView>();
    let context = RequestContext { peer_id: PeerId::new(99), ..context };
    let kind = CommandKind::Read { consistency: Consistency::Leader, reply };
    running.handle().send_command(Command { context, kind });
    let response = answers.recv_timeout(timeout);
    assert!(matches!(response, Ok(Outcome::Refused(Refusal::PeerMismatch { .. }))), "{response:?}");

    drop(release);
    running.stop();
}

#[test]
fn workers_that_share_a_round_write_all_their_regions_before_they_reply() {
    let mut cluster = Cluster::with_leader(1, 1);
    cluster.reopen_all(&RaftConfig { workers: 4, apply_workers: 4, ..config() });
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    cluster.split_at(1, keys.map(|key| format!("{key}z").into()).to_vec(), 2);

    // The writes are queued before the threads start, so they are taken together.
    let replies: Vec<_> = (2..)
        .zip(keys)
        .map(|(region_id, key)| (region_id, key, cluster.begin_put(region_id, key, "1")))
        .collect();
    let machine = cluster.machines.remove(&1).expect("it is there");
    let context = machine.store.store_context().clone();
    let running = machine.store.run(Arc::new(NoNetwork), Arc::new(NoNetwork));

    for (region_id, key, reply) in replies {
        let receipt = done(reply.recv_timeout(Duration::from_secs(10)).expect("a reply"));
        let value = context.engine.get(RAW, &data_key(key.as_bytes())).expect("a get");
        assert_eq!(value.as_deref(), Some(&b"1"[..]), "{key}");

        let applied = crate::store::recover::stored_apply_state(&context, RegionId::new(region_id))
            .expect("an apply state");
        assert!(applied.state.applied_index >= receipt.index, "{key}");
    }
    running.stop();
}
