//! Unit tests of `transfers`.

use skerry_cli::bench::keys::key_at;

use super::loads::Popularity::{Skewed, Uniform};
use super::*;

/// Returns a window of two seconds in which each client has made this many commits, of 1 ms and with two retries each.
fn window(commits: &[u64], cpu_seconds: f64, raft: Option<RaftCounts>) -> Window {
    let tally = |count: &u64| Tally {
        latencies_us: vec![1_000; *count as usize],
        in_time: *count,
        retries: 2 * count,
        failed: 0,
    };
    let tallies = commits.iter().map(tally).collect();
    Window { length: Duration::from_secs(2), tallies, cpu_seconds, raft }
}

#[test]
fn a_wrong_total_or_a_missing_account_fails_the_audit() {
    assert!(check_total("skerry", &[2_500, -500], 2).is_ok());
    assert!(check_total("skerry", &[1_000, 999], 2).is_err());
    assert!(check_total("skerry", &[2_000], 2).is_err());
}

#[test]
fn costs_are_divided_by_the_commits_and_compared_window_by_window() {
    let raft = Some(RaftCounts { entries: 16, messages: 80 });
    let ours = [window(&[1, 3], 4.0, raft), window(&[0, 4], 8.0, raft)];
    let etcd = [window(&[4, 4], 4.0, None), window(&[4, 4], 2.0, None)];

    let costs = costs::summarize("load".to_string(), Some(8), &ours, &etcd).expect("it committed");
    assert_eq!(costs.servers_cpu_us, 1.5e6);
    assert_eq!(costs.cpu_over_etcd, [2.0, 8.0]);
    assert_eq!((costs.per_second, costs.rate_over_etcd), (2.0, Some(0.5)));
    assert_eq!((costs.raft_entries, costs.raft_messages), (Some(4.0), Some(20.0)));
    assert_eq!((costs.p99_ms, costs.retries, costs.least_share), (1.0, 2.0, 0.25));
}

#[test]
fn a_load_without_commits_cpu_time_or_entries_is_not_reported() {
    let raft = |entries| Some(RaftCounts { entries, messages: 1 });
    for broken in
        [window(&[0], 1.0, raft(1)), window(&[1], 0.0, raft(1)), window(&[1], 1.0, raft(0))]
    {
        assert!(costs::summarize("load".to_string(), Some(8), &[broken], &[]).is_err());
    }
}

#[test]
fn each_shape_keeps_to_its_regions() {
    let regions = 7;
    let accounts = Accounts::new(20, regions);
    let region = |account| {
        let key = accounts.key(account).0;
        (1..regions).filter(|number| key_at(*number as f64 / regions as f64) <= key).count()
    };
    let mut rng = Rng::new(1);

    for (shape, is_within) in [
        (Shape::Within(Uniform), true),
        (Shape::Within(Skewed), true),
        (Shape::Across(Uniform), false),
        (Shape::Across(Skewed), false),
        (Shape::Hot, false),
    ] {
        for _ in 0..500 {
            let (from, to) = accounts.choose_pair(shape, &mut rng).expect("a transfer");
            assert!(from != to && from.max(to) < 21, "{shape:?}: {from} and {to}");
            assert_eq!(region(from) == region(to), is_within, "{shape:?}: {from} and {to}");
        }
    }
}

#[test]
fn a_skewed_load_prefers_few_accounts() {
    let accounts = Accounts::new(50_000, 1_000);
    let mut rng = Rng::new(1);
    let pairs = (0..10_000).filter_map(|_| accounts.choose_pair(Shape::Within(Skewed), &mut rng));

    // The first of 50,000 ranks has a share of ln 2 / ln 50,001, which is 6.4 %.
    let from_the_first = pairs.filter(|(from, _)| *from == 0).count();
    assert!((550..750).contains(&from_the_first), "{from_the_first}");
}
