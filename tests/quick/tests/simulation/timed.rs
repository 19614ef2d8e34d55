//! Runs new seeds for a given time: `make nightly PART=seeds MINUTES=120`.

use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::{Clock as _, SystemClock};
use skerry_tests::{number_from_environment, text_from_environment};

use crate::kind::{SeedKind, Speedometer, on_all_cores};
use crate::{
    BACKUP, DISASTER, ETCD, GOVERNED, LASTING, LEASE, MEMBER, RAFT, RECOVERY, SERIALIZABLE, SWARM,
    TRANSACTIONAL, WATCH,
};

/// The kinds, each with its share of the time.
const SHARES: [(SeedKind, u32); 13] = [
    (SWARM, 24),
    (RAFT, 1),
    (LEASE, 1),
    (GOVERNED, 1),
    (TRANSACTIONAL, 1),
    (SERIALIZABLE, 1),
    (BACKUP, 1),
    (DISASTER, 1),
    (WATCH, 1),
    (ETCD, 1),
    (RECOVERY, 1),
    (MEMBER, 1),
    (LASTING, 1),
];

/// What has been run of one kind.
struct Progress {
    kind: SeedKind,
    share: u32,
    seeds: u64,
    time_used: Duration,
    simulated_time: u64,
    failed_seeds: Vec<u64>,
}

/// Runs the next seed of the kind that is furthest behind its share. A failure is printed at once.
fn run_next_seed(kinds: &Mutex<Vec<Progress>>, first_seed: u64) {
    let mut guard = kinds.lock();
    let (index, next) = guard
        .iter_mut()
        .enumerate()
        .min_by_key(|(_, progress)| progress.time_used / progress.share)
        .expect("KIND names no kind of run");
    let kind = next.kind;
    let seed = first_seed + next.seeds;
    next.seeds += 1;
    drop(guard);

    let started_at = SystemClock.monotonic();
    let outcome = kind.run_seed(seed);

    let progress = &mut kinds.lock()[index];
    progress.time_used += SystemClock.monotonic() - started_at;
    match outcome {
        Ok(summary) => progress.simulated_time += summary.simulated_time,
        Err(failure) => {
            println!("{failure}\n");
            progress.failed_seeds.push(seed);
        }
    }
}

#[test]
#[ignore = "nightly"]
fn new_seeds_pass_until_the_time_is_up() {
    let first_seed = number_from_environment("FIRST_SEED").unwrap_or(1);
    let minutes = number_from_environment("MINUTES").unwrap_or(1);
    let only_kind = text_from_environment("KIND");
    let kinds: Vec<Progress> = SHARES
        .into_iter()
        .filter(|(kind, _)| only_kind.as_deref().is_none_or(|name| name == kind.name))
        .map(|(kind, share)| Progress {
            kind,
            share,
            seeds: 0,
            time_used: Duration::ZERO,
            simulated_time: 0,
            failed_seeds: Vec::new(),
        })
        .collect();
    let kinds = Mutex::new(kinds);

    let speedometer = Speedometer::start();
    let deadline = SystemClock.monotonic() + Duration::from_secs(60 * minutes);
    on_all_cores(|| {
        while SystemClock.monotonic() < deadline {
            run_next_seed(&kinds, first_seed);
        }
    });

    let kinds = kinds.into_inner();
    let mut replays = Vec::new();
    for Progress { kind, seeds, failed_seeds, .. } in &kinds {
        println!("{seeds:7} {} seeds from {first_seed}, {} failed", kind.name, failed_seeds.len());
        replays.extend(failed_seeds.iter().map(|seed| kind.replay_command(*seed)));
    }
    println!("{}", speedometer.report(kinds.iter().map(|progress| progress.simulated_time).sum()));
    assert!(replays.is_empty(), "{} seeds failed:\n{}", replays.len(), replays.join("\n"));
}
