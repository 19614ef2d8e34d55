//! How costs grow with the amount of data, the length of a list, and the length of a key's history.
//!
//! Each scenario grows one cluster in steps and measures after every step, so that its figures form curves.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use skerry_base::time::{Clock, SystemClock};
use skerry_cli::bench::dataset::load;
use skerry_cli::bench::resource_usage::counter_total;
use skerry_cli::bench::run::WorkloadRun;
use skerry_cli::bench::target::System;
use skerry_cli::bench::workload::{RunParams, Workload};
use skerry_cli::error::{Error, Result};
use skerry_client::{Client, Scan};
use skerry_raftstore::engine::disk::DiskStats;
use skerry_server::node::limits::memory_limit;

use super::recovery;
use super::scene::{Report, Scene};

const VALUE_BYTES: usize = 1 << 10;
/// A store needs room for this many copies of its data: compaction writes new files before it deletes old ones.
const DISK_COPIES: u64 = 2;
/// The default of `disk-free-min`, below which a store refuses writes.
const DISK_FREE_MIN_MIB: u64 = 5 << 10;
/// Entries of a list that one transaction writes.
const ENTRIES_IN_A_WRITE: usize = 1_000;
/// Entries on a page of a list.
const PAGE: usize = 100;
/// The size of the values in [`overwrite`].
const LARGE_VALUE_MIB: u64 = 4;
/// The pause after each of those values, in which a split check can run.
const OVERWRITE_PAUSE: Duration = Duration::from_millis(100);
/// Settings under which a region is checked for a split only after 2 GiB of writes.
const NO_SPLIT_CHECKS: &str =
    "[raftstore]\nregion-keys-max = 1000000000\nsplit-size = '32GiB'\nregion-size-max = '64GiB'\n";

/// Returns four sizes up to `last`, each `factor` times the one before.
fn steps(last: u64, factor: u64) -> impl Iterator<Item = u64> {
    (0..4).rev().map(move |power| last / factor.pow(power)).filter(|size| *size > 0)
}

/// Refuses an amount of data, summed over all replicas, that could fill the disk.
pub(super) fn check_disk_space(data_mib: u64, free_mib: u64) -> Result<()> {
    let needed_mib = DISK_COPIES * data_mib + DISK_FREE_MIN_MIB;
    if needed_mib > free_mib {
        return Err(Error(format!(
            "{data_mib} MiB of data need {needed_mib} MiB of disk space, and {free_mib} MiB are free"
        )));
    }
    Ok(())
}

/// Loads raw pairs, and measures random gets, scans and puts among them. Then measures [`recovery`] at the full size.
pub(super) async fn data(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let replicas = u64::from(scene.spec.stores.min(3));
    let disk = DiskStats::for_path(scene.servers.directory())?;
    check_disk_space(replicas * scene.arguments.data, disk.free >> 20)?;
    report.add("memory limit", (memory_limit() >> 20) as f64, "MiB");

    let never = Arc::new(AtomicBool::new(false));
    let mut loaded = 0;

    for mib in steps(scene.arguments.data, 4) {
        let params = RunParams {
            clients: scene.arguments.clients.into(),
            scan_length: PAGE as u32,
            ..scene.params(mib, VALUE_BYTES)
        };
        let began = SystemClock.monotonic();
        load(&params, loaded, &scene.target, &never).await?;
        let added = (params.keys - loaded) * params.pair_bytes();
        let seconds = (SystemClock.monotonic() - began).as_secs_f64();
        report.add(format!("{mib} MiB: loading"), added as f64 / 1_048_576.0 / seconds, "MiB/s");
        loaded = params.keys;

        for workload in [Workload::Get, Workload::Scan, Workload::Put] {
            let run = WorkloadRun::new(workload, &params, &scene.target, None, &never);
            let found = run.measure(Some(&mut scene.servers)).await.json();
            scene.servers.check_running()?;
            for (field, what, unit) in [
                ("per_second", "rate", "/s"),
                ("p99_ms", "p99", "ms"),
                ("servers_cpu_us_per_operation", "servers", "us"),
                ("failed", "failed", ""),
            ] {
                let value = found[field].as_f64().unwrap_or_default();
                report.add(format!("{mib} MiB: {}, {what}", workload.name()), value, unit);
            }
        }

        let resident = scene.servers.resource_usage().resident_bytes >> 20;
        report.add(format!("{mib} MiB: memory, all servers"), resident as f64, "MiB");
        let addresses = scene.servers.status_addresses();
        if let Some(regions) = counter_total(&addresses, "skerry_raft_leaders").await {
            report.add(format!("{mib} MiB: regions"), regions as f64, "");
        }
    }

    let params = scene.params(scene.arguments.data, VALUE_BYTES);
    recovery::play(scene, report, &params).await
}

/// Lists transactional keys under one prefix, as a file system lists a directory. Then empties it like a queue.
pub(super) async fn lists(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let client = scene.target.as_skerry()?;
    let trials = scene.arguments.trials;
    for length in steps(scene.arguments.length, 10) {
        let prefix = format!("list of {length}/");
        let keys: Vec<String> = (0..length).map(|number| format!("{prefix}{number:012}")).collect();
        let first = |limit: usize| Scan::prefix(&prefix).with_limit(limit);
        let mut add =
            |what, value, unit| report.add(format!("{length} entries: {what}"), value, unit);

        write_all(client, &keys, Some(b"an entry")).await?;
        let whole =
            median_us(trials, || expect_pairs(client, Scan::prefix(&prefix), keys.len())).await?;
        add("the whole list, each entry", whole / length as f64, "us");
        let page =
            median_us(trials, || expect_pairs(client, first(PAGE), PAGE.min(keys.len()))).await?;
        add("the first page", page / 1e3, "ms");

        write_all(client, &keys[..keys.len() - 1], None).await?;
        let last = median_us(trials, || expect_pairs(client, first(1), 1)).await?;
        add("the last one, when all others are deleted", last / 1e3, "ms");
    }
    Ok(())
}

/// Overwrites one transactional key again and again, faster than garbage collection removes its versions.
pub(super) async fn histories(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let client = scene.target.as_skerry()?;
    let trials = scene.arguments.trials;
    let keys = ["history/1", "history/2", "history/3"].map(String::from);

    write_all(client, &keys, Some(b"first")).await?;
    let oldest = client.begin().await?;

    let mut written = 0;
    for length in steps(scene.arguments.length, 10) {
        let mut add = |what, us| report.add(format!("{length} versions: {what}"), us, "us");
        let count = u32::try_from(length - written).expect("--length has a limit");
        add("a write", median_us(count, || write_all(client, &keys[1..2], Some(b"later"))).await?);
        written = length;

        let newest = client.begin().await?;
        for (what, snapshot) in
            [("a read of the newest", &newest), ("a read of the oldest", &oldest)]
        {
            add(what, median_us(trials, || async { Ok(snapshot.get(&keys[1]).await?) }).await?);
        }
        let across = || async { Ok(newest.scan(&keys[0].., keys.len()).await?) };
        add("a scan across the key", median_us(trials, across).await?);
    }
    Ok(())
}

/// Overwrites one transactional key with large values, so that its region grows but cannot be split.
pub(super) async fn overwrite(scene: &Scene<'_>, report: &mut Report) -> Result<()> {
    let with_checks = read_amplification(scene).await?;
    report.add("bytes read per byte written", with_checks, "");

    let baseline = scene.start_another(System::Skerry, NO_SPLIT_CHECKS).await?;
    report.add("the same without split checks", read_amplification(&baseline).await?, "");
    Ok(())
}

/// Returns how many bytes the servers read for each byte that is written to one key.
async fn read_amplification(scene: &Scene<'_>) -> Result<f64> {
    let client = scene.target.as_skerry()?;
    let keys = ["overwritten".to_string()];
    let versions = scene.arguments.data.div_ceil(LARGE_VALUE_MIB);
    let value_bytes = LARGE_VALUE_MIB << 20;

    let usage_before = scene.servers.resource_usage();
    for version in 0..versions {
        let value = crate::value(version, value_bytes as usize);
        write_all(client, &keys, Some(value.as_slice())).await?;
        tokio::time::sleep(OVERWRITE_PAUSE).await;
    }

    // Checks that are still queued count too.
    tokio::time::sleep(scene.watched()).await;
    let usage = scene.servers.resource_usage().since(&usage_before);
    Ok(usage.read_bytes as f64 / (versions * value_bytes) as f64)
}

/// Sets all `keys` to `value`, or deletes them.
async fn write_all(client: &Client, keys: &[String], value: Option<&[u8]>) -> Result<()> {
    for keys in keys.chunks(ENTRIES_IN_A_WRITE) {
        let mut transaction = client.begin().await?;
        keys.iter().try_for_each(|key| match value {
            Some(value) => transaction.put(key, value),
            None => transaction.delete(key),
        })?;
        transaction.commit().await?;
    }
    Ok(())
}

/// Scans in a new transaction, and checks the number of pairs.
async fn expect_pairs(client: &Client, scan: Scan, expected: usize) -> Result<()> {
    let transaction = client.begin().await?;
    let found = transaction.stream(&scan).try_fold(0, async |count, _| Ok(count + 1)).await?;
    if found == expected {
        Ok(())
    } else {
        Err(Error(format!("a scan has returned {found} keys instead of {expected}")))
    }
}

/// Runs `operation` `count` times, and returns its median time.
async fn median_us<T, F>(count: u32, operation: impl Fn() -> F) -> Result<f64>
where
    F: Future<Output = Result<T>>,
{
    let mut times = Vec::new();
    for _ in 0..count {
        let began = SystemClock.monotonic();
        operation().await?;
        times.push(SystemClock.monotonic() - began);
    }
    times.sort();
    Ok(times[times.len() / 2].as_secs_f64() * 1e6)
}
