//! The read and write traffic that a leader reports.

use std::time::Duration;

use super::*;
use crate::region::size::DataAmount;

/// The total (written, read) that a store has reported since the last call.
fn reported(cluster: &mut Cluster, store: u64) -> (DataAmount, DataAmount) {
    // Wait for the next report. A sleeping leader with nothing new takes longer.
    let ticks = usize::try_from(config().report_ticks).expect("a small number");
    let mut reports = Vec::new();
    for _ in 0..6 {
        cluster.run(ticks);
        reports = cluster.machine(store).store.take_reports();
        if !reports.is_empty() {
            break;
        }
    }
    assert!(!reports.is_empty(), "the leader reports");
    let sum = |of: fn(&RegionReport) -> DataAmount| {
        reports.iter().map(of).fold(DataAmount::default(), |sum, region_size| sum + region_size)
    };
    (sum(|report| report.written), sum(|report| report.read))
}

#[test]
fn a_leader_reports_what_was_written_and_read_since_its_last_report() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    reported(&mut cluster, leader);
    done(cluster.put(1, "a", "value"));
    let context = cluster.context(1);
    let key = data_key(b"a");
    let reader = cluster.machines[&leader].store.handle().reader();
    let value = reader.get(&context, RAW, &key).expect("it has a lease").expect("it leads");
    assert_eq!(value.expect("memory is read").as_deref(), Some(&b"value"[..]));
    // Only the reader knows how much it read from a view.
    let view = reader.read(&context).expect("it has a lease").expect("it leads");
    view.reads.record(2, 100);

    let (written, read) = reported(&mut cluster, leader);
    assert_eq!(written.keys, 1);
    assert_eq!((read.keys, read.bytes), (3, 100 + (key.len() + "value".len()) as u64));
    assert_eq!(reported(&mut cluster, leader), (DataAmount::default(), DataAmount::default()));
}

#[test]
fn a_report_states_its_interval_and_leaves_no_gap_to_the_previous_one() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    cluster.run(12 * usize::try_from(config().report_ticks).expect("a small number"));
    let reports = cluster.machine(leader).store.take_reports();
    assert!(reports.len() >= 3, "at its election, and twice since");
    let is_next = |pair: &[RegionReport]| pair[0].interval.end == pair[1].interval.start;
    assert!(reports.windows(2).all(is_next), "{reports:?}");
    // Its first report counts from its election, not from when it became a follower.
    let first = &reports[0].interval;
    assert!(first.is_empty() && first.start > Duration::ZERO, "{first:?}");
}

/// Regression: follower reads went unreported, so a store that served only those looked idle.
#[test]
fn follower_reads_count_for_their_store_and_not_for_the_region() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let transferee = leader % 3 + 1;
    reported(&mut cluster, leader);
    let read_at_follower = |cluster: &mut Cluster| {
        let context = cluster.context(1);
        let (reply, answers) = cluster.reply::<RegionView>();
        let kind = CommandKind::Read { consistency: Consistency::Replica, reply };
        cluster.send(transferee, context, kind);
        done(cluster.wait(&answers)).reads.record(2, 100);
    };
    let of_followers = |cluster: &mut Cluster| {
        let read = cluster.machine(transferee).store.store_context().follower_reads.take();
        (read.keys, read.bytes)
    };
    read_at_follower(&mut cluster);
    read_at_follower(&mut cluster);
    cluster.run(10);
    assert_eq!(of_followers(&mut cluster), (4, 200));
    assert_eq!(of_followers(&mut cluster), (0, 0), "each is reported once");
    assert_eq!(reported(&mut cluster, leader).1, DataAmount::default());

    // Reads served before the election count as follower reads.
    read_at_follower(&mut cluster);
    cluster.hand_over(1, transferee);
    assert_eq!(of_followers(&mut cluster), (2, 100));
    assert_eq!(reported(&mut cluster, transferee).1, DataAmount::default());
}

/// Regression: a follower accumulated everything it ever applied, so a new leader looked like the busiest of all.
#[test]
fn a_new_leader_does_not_report_what_was_written_while_it_followed() {
    let mut cluster = Cluster::with_leader(3, 3);
    let leader = cluster.leader(1).0;
    let transferee = leader % 3 + 1;
    done(cluster.put(1, "a", "value"));
    cluster.run(4);
    cluster.machine(transferee).store.take_reports();
    cluster.hand_over(1, transferee);
    assert_eq!(reported(&mut cluster, transferee), (DataAmount::default(), DataAmount::default()));
    done(cluster.put(1, "b", "value"));
    assert_eq!(reported(&mut cluster, transferee).0.keys, 1);
}

#[test]
fn a_leader_that_has_just_hibernated_still_sends_its_periodic_report() {
    let mut cluster = Cluster::with_leader(3, 3);
    cluster.reopen_all(&RaftConfig::default());
    done(cluster.put(1, "a", "value"));
    cluster.run(8);
    let (leader, status) = cluster.leader(1);
    assert!(status.is_hibernating);

    cluster.machine(leader).store.take_reports();
    cluster.machine(leader).store.handle().report_regions(false);
    cluster.settle();
    assert_eq!(cluster.machine(leader).store.take_reports().len(), 1);
}
