//! Loads the benchmark's pairs before a run, and removes them from a shared cluster afterwards.
//!
//! Removal scans for the keys, so it finds those of earlier runs too. Only keys of the form that [`super::keys`]
//! generates are touched.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt};
use skerry_base::time::{Clock, SystemClock};
use skerry_client::{Pair, Scan};
use tokio::task::{JoinError, JoinSet};

use super::keys::{KEY_PREFIX, Rng, is_bench_key, key_bytes, value_bytes};
use super::target::Target;
use super::workload::RunParams;
use crate::error::{Error, Result};
use crate::load_client::LoadClient;

/// The maximum number of keys deleted by one call.
const DELETE_BATCH_KEYS: usize = 1_024;
/// The number of concurrent requests while loading.
const LOAD_CONCURRENCY: usize = 8;
/// How often progress is printed while loading.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Removes all benchmark keys. Prints the count or, on failure, how to remove them by hand.
pub(super) async fn remove(cluster: &LoadClient, interrupted: &AtomicBool) {
    match try_remove(cluster, interrupted).await {
        Ok(0) => {}
        Ok(count) => eprintln!("removed the {count} keys that were written"),
        Err(reason) => eprintln!(
            "the written keys were not removed ({reason}); another run removes them, or, except for transactional \
             keys, `skerry ctl raw delete --prefix {KEY_PREFIX}`"
        ),
    }
}

/// Removes the raw benchmark keys, then the transactional ones. Returns how many were removed.
async fn try_remove(cluster: &LoadClient, interrupted: &AtomicBool) -> Result<usize> {
    let scan = Scan::prefix(KEY_PREFIX).with_keys_only(true);
    let delete_raw = async |keys| cluster.raw().delete_many(keys).await;
    let raw_count = delete_all(cluster.raw().stream(&scan), delete_raw, interrupted).await?;

    let snapshot = cluster.begin().await?;
    let delete_in_txn = async |keys: Vec<_>| {
        cluster.transaction(async |txn| keys.iter().try_for_each(|key| txn.delete(key))).await
    };
    let txn_count = delete_all(snapshot.stream(&scan), delete_in_txn, interrupted).await?;
    Ok(raw_count + txn_count)
}

/// Deletes the benchmark's keys among `pairs`. Returns how many there were.
async fn delete_all(
    pairs: BoxStream<'_, skerry_client::Result<Pair>>,
    delete: impl AsyncFn(Vec<Vec<u8>>) -> skerry_client::Result<()>,
    interrupted: &AtomicBool,
) -> Result<usize> {
    let mut chunks = pairs.chunks(DELETE_BATCH_KEYS);
    let mut count = 0;
    while !interrupted.load(Ordering::Relaxed) {
        let Some(chunk) = chunks.next().await else { return Ok(count) };
        let mut keys = Vec::new();
        for pair in chunk {
            let (key, _) = pair?;
            if is_bench_key(&key) {
                keys.push(key);
            }
        }

        count += keys.len();
        delete(keys).await?;
    }
    Err(Error("interrupted".to_string()))
}

/// Writes every key once, starting at key number `first`. Stops early when `interrupted` is set.
pub async fn load(
    params: &RunParams,
    first: u64,
    target: &Arc<Target>,
    interrupted: &Arc<AtomicBool>,
) -> Result<()> {
    let clock = SystemClock;
    let key_count = params.keys;
    let started_at = clock.monotonic();
    let mut printed_at = started_at;
    let mut tasks = JoinSet::new();
    let mut next = first;
    let batch_size = params.load_batch();

    while next < key_count && !interrupted.load(Ordering::Relaxed) {
        while tasks.len() < LOAD_CONCURRENCY && next < key_count {
            let end = key_count.min(next + batch_size);
            let target = target.clone();
            let mut rng = Rng::new(params.seed ^ next);
            let pairs: Vec<_> = (next..end)
                .map(|number| {
                    let value = value_bytes(&mut rng, params.value_size);
                    (key_bytes(number, params.key_size), Bytes::from(value))
                })
                .collect();
            tasks.spawn(async move { target.put_many(pairs).await });
            next = end;
        }
        if let Some(result) = tasks.join_next().await {
            check_load_result(result)?;
        }

        let now = clock.monotonic();
        if now - printed_at >= PROGRESS_INTERVAL {
            printed_at = now;
            let percent = next as f64 * 100.0 / key_count as f64;
            eprintln!("loading: {next} of {key_count} keys, {percent:.0}%");
        }
    }

    while let Some(result) = tasks.join_next().await {
        check_load_result(result)?;
    }
    let seconds = (clock.monotonic() - started_at).as_secs_f64();
    eprintln!("loaded {} keys in {seconds:.1} s", next - first);
    Ok(())
}

/// Fails if a loading task returned an error or did not finish.
fn check_load_result(task_result: Result<Result<()>, JoinError>) -> Result<()> {
    match task_result {
        Ok(result) => result.map_err(|error| Error(format!("loading keys: {error}"))),
        Err(error) => Err(Error(format!("a client failed: {error}"))),
    }
}
