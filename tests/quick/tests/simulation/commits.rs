//! Scripted tests of what a commit waits for, and of what closing a client leaves behind.

use std::time::Duration;

use bytes::Bytes;
use skerry_client::{Client, CommitMode, Isolation, Options, Transaction};
use skerry_client_core::LocksExt as _;
use skerry_sim::lab::{self, Lab, Setup};
use skerry_sim::trace::{MILLISECOND, Moment, SECOND};

/// One key on each side of the split key "m".
const KEYS: [&str; 2] = ["a", "z"];
/// The delay between stores. It makes a replicated write take much longer than anything else.
const LINK_DELAY: Moment = 15 * MILLISECOND;

/// Runs a script on two regions, whose routes the client knows.
fn run(script: impl AsyncFn(&Lab, Client)) {
    lab::run(&Setup { has_client: true, ..Setup::new(3) }, async |lab| {
        let client = lab.client();
        lab.must_split("m").await;
        for key in KEYS {
            client.put(key, "first").await.expect("no faults are injected");
        }

        lab.make_ordered();
        for store in lab.stores() {
            lab.delay_links_of(store, LINK_DELAY);
        }
        script(&lab, client).await;
    });
}

async fn write_both_keys(client: &Client, value: &str) {
    let write = async |txn: &mut Transaction| txn.put_many(KEYS.map(|key| (key, value)));
    client.transaction(write).await.expect("a majority is up");
}

async fn assert_both_keys_are(client: &Client, value: &str) {
    let txn = client.begin().await.expect("the scheduler is up");
    let values = txn.get_many(KEYS).await.expect("a majority is up");
    assert_eq!(values.into_values().collect::<Vec<_>>(), [value.as_bytes(); 2]);
}

async fn count_locks(client: &Client) -> usize {
    let mut count = 0;
    let mut next_page = Some(Bytes::new());
    while let Some(start) = next_page {
        let (locks, next) = client.scan_locks(start, "zz".into()).await.expect("a majority is up");
        count += locks.len();
        next_page = next;
    }
    count
}

/// Returns how many replicated writes in a row a commit waits for, by comparing its time with that of a raw put.
async fn awaited_writes(lab: &Lab, client: &Client, read: &[&str], written: &[&str]) -> u64 {
    let repeating = client.with_options(Options::default().with_repeat_raw_writes(true));
    let mut write_time = Moment::MAX;
    let mut commit_time = Moment::MAX;

    // The simulator loses a few responses, so only the shortest times count.
    for _ in 0..3 {
        // Let the previous commit finish.
        lab.sleep(SECOND / 2).await;
        let started_at = lab.now();
        repeating.raw().put("raw", "v").await.expect("no faults are injected");
        write_time = write_time.min(lab.now() - started_at);

        let mut txn = client.begin().await.expect("no faults are injected");
        txn.get_many(read).await.expect("no faults are injected");
        txn.put_many(written.iter().map(|key| (key, "v"))).expect("the transaction may write");

        let started_at = lab.now();
        txn.commit().await.expect("no faults are injected");
        commit_time = commit_time.min(lab.now() - started_at);
    }
    (commit_time + write_time / 2) / write_time
}

#[test]
fn a_commit_waits_for_one_replicated_write_unless_it_validates_or_is_large() {
    run(async |lab, client| {
        assert_eq!(awaited_writes(lab, &client, &["b"], &["a"]).await, 1, "one region");
        assert_eq!(awaited_writes(lab, &client, &[], &KEYS).await, 1, "blind writes");
        assert_eq!(awaited_writes(lab, &client, &KEYS, &KEYS).await, 1, "a transfer");
        assert_eq!(awaited_writes(lab, &client, &["b"], &KEYS).await, 2, "a read to validate");

        let snapshot = client.with_options(Options::default().with_isolation(Isolation::Snapshot));
        assert_eq!(awaited_writes(lab, &snapshot, &["b"], &KEYS).await, 1, "snapshot isolation");

        let many_keys: Vec<String> = (0..256).map(|number| format!("a{number}")).collect();
        let many_keys: Vec<&str> = many_keys.iter().map(String::as_str).chain(["z"]).collect();
        assert_eq!(awaited_writes(lab, &client, &[], &many_keys).await, 3, "257 keys");

        let two_phase = client.with_options(Options::default().with_commit(CommitMode::TwoPhase));
        assert_eq!(awaited_writes(lab, &two_phase, &[], &KEYS).await, 3, "two phases");

        client.close().await;
        assert_eq!(awaited_writes(lab, &client, &[], &KEYS).await, 2, "a closed client");
    });
}

#[test]
fn the_next_transaction_reads_and_overwrites_a_commit_without_a_retry() {
    run(async |_, client| {
        write_both_keys(&client, "second").await;
        let retries = client.retries();

        assert_both_keys_are(&client, "second").await;
        write_both_keys(&client, "third").await;
        write_both_keys(&client, "fourth").await;
        assert_both_keys_are(&client, "fourth").await;
        assert_eq!(client.retries(), retries);
    });
}

#[test]
fn a_closed_client_leaves_no_lock_although_a_leader_is_lost() {
    run(async |lab, client| {
        let (leader, _) = lab.leader_of(lab.region_of(b"z").await.id).expect("it has a leader");
        write_both_keys(&client, "second").await;

        lab.power_off(leader);
        client.close().await;
        assert_eq!(count_locks(&client).await, 0);
        lab.power_on(leader);
    });
}

#[test]
fn a_closed_client_leaves_no_lock_although_regions_split_and_merge() {
    run(async |lab, client| {
        let changes = lab.spawn({
            let lab = lab.clone();
            async move {
                lab.must_split("t").await;
                lab.must_merge("n", "a").await;
            }
        });

        // Each key is written once, so no transaction resolves the locks of another.
        for number in 0..20 {
            let pairs = ["a", "n", "y"].map(|prefix| (format!("{prefix}{number}"), "v"));
            let write = async |txn: &mut Transaction| txn.put_many(pairs);
            client.transaction(write).await.expect("no faults are injected");
        }

        client.close().await;
        assert_eq!(count_locks(&client).await, 0);
        lab.join(changes).await;
    });
}

#[test]
fn a_dead_cluster_delays_a_close_by_three_seconds_and_loses_no_commit() {
    run(async |lab, client| {
        // With this timeout the background gives up before the stores return, so a reader has to finish the commit.
        let impatient = Options::default().with_timeout(Duration::from_secs(5));
        write_both_keys(&client.with_options(impatient), "second").await;
        for store in lab.stores() {
            lab.power_off(store);
        }

        let started_at = lab.now();
        client.close().await;
        assert!((3 * SECOND..4 * SECOND).contains(&(lab.now() - started_at)));

        lab.sleep(3 * SECOND).await;
        for store in lab.stores() {
            lab.power_on(store);
        }
        // Garbage collection soon passes a snapshot that waits for an election.
        while client.get("z").await.is_err() {}
        assert_both_keys_are(&client, "second").await;
    });
}
