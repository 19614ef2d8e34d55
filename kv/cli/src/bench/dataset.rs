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
use tokio::task::JoinSet;

use super::keys::{KEY_PREFIX, Rng, is_bench_key, key_bytes, value_bytes};
use super::target::Target;
use super::workload::RunParams;
use crate::error::{Error, Result};
use crate::load_client::LoadClient;

/// Keys that are deleted together.
const DELETE_BATCH_KEYS: usize = 1_024;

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

async fn try_remove(cluster: &LoadClient, interrupted: &AtomicBool) -> Result<usize> {
    let scan = Scan::prefix(KEY_PREFIX).with_keys_only(true);
    let delete = async |keys| cluster.delete_many(keys).await;
    let raw = delete_all(cluster.stream(&scan), delete, interrupted).await?;
    let snapshot = cluster.begin().await?;
    let delete = async |keys: Vec<_>| {
        cluster.transaction(async |txn| keys.iter().try_for_each(|key| txn.delete(key))).await
    };
    Ok(raw + delete_all(snapshot.stream(&scan), delete, interrupted).await?)
}

/// Deletes the benchmark's keys among `dataset`. Returns how many there were.
async fn delete_all(
    pairs: BoxStream<'_, skerry_client::Result<Pair>>,
    delete: impl AsyncFn(Vec<Vec<u8>>) -> skerry_client::Result<()>,
    interrupted: &AtomicBool,
) -> Result<usize> {
    let mut chunks = pairs.chunks(DELETE_BATCH_KEYS);
    let mut count = 0;
    while !interrupted.load(Ordering::Relaxed) {
        let Some(chunk) = chunks.next().await else { return Ok(count) };
        let mut keys = chunk.into_iter().map(|pair| Ok(pair?.0)).collect::<Result<Vec<_>>>()?;
        keys.retain(|key| is_bench_key(key));
        count += keys.len();
        delete(keys).await?;
    }
    Err(Error("interrupted".to_string()))
}

/// Concurrent requests while loading.
const LOAD_CONCURRENCY: usize = 8;
/// Writes every key once, from number `first` on.
pub async fn load(
    params: &RunParams,
    first: u64,
    target: &Arc<Target>,
    interrupted: &Arc<AtomicBool>,
) -> Result<()> {
    let clock = SystemClock;
    let keys = params.keys;
    let began = clock.monotonic();
    let mut printed_at = began;
    let mut tasks = JoinSet::new();
    let mut next = first;
    let batch = params.load_batch();
    while next < keys && !interrupted.load(Ordering::Relaxed) {
        while tasks.len() < LOAD_CONCURRENCY && next < keys {
            let end = keys.min(next + batch);
            let target = target.clone();
            let params = params.clone();
            let numbers = next..end;
            let mut rng = Rng::new(params.seed ^ next);
            let mut pair = move |number| {
                let value = value_bytes(&mut rng, params.value_size);
                (key_bytes(number, params.key_size), Bytes::from(value))
            };
            let pairs: Vec<_> = numbers.map(&mut pair).collect();
            tasks.spawn(async move { target.put_many(pairs).await });
            next = end;
        }
        check_join_result(tasks.join_next().await)?;
        let now = clock.monotonic();
        if now - printed_at >= Duration::from_secs(1) {
            printed_at = now;
            eprintln!("loading: {next} of {keys} keys, {:.0}%", next as f64 * 100.0 / keys as f64);
        }
    }
    while let Some(done) = tasks.join_next().await {
        check_join_result(Some(done))?;
    }
    let took = (clock.monotonic() - began).as_secs_f64();
    eprintln!("loaded {} keys in {took:.1} s", next - first);
    Ok(())
}

pub(super) fn check_join_result(
    done: Option<std::result::Result<Result<()>, tokio::task::JoinError>>,
) -> Result<()> {
    match done {
        None => Ok(()),
        Some(Ok(done)) => done.map_err(|error| Error(format!("loading keys: {error}"))),
        Some(Err(error)) => Err(Error(format!("a client failed: {error}"))),
    }
}
