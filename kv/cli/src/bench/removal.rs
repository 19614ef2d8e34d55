//! Removes the benchmark's keys from a shared cluster.
//!
//! Keys are found by scanning, so leftovers of earlier runs are removed too. Only keys of the form that [`super::keys`]
//! generates are touched.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::stream::{BoxStream, StreamExt};
use skerry_client::{Pair, Scan};

use super::keys::{KEY_PREFIX, is_key};
use crate::cluster::Cluster;
use crate::error::{Error, Result};

/// Keys that are deleted together.
const CHUNK: usize = 1_024;

/// Removes all benchmark keys. Prints the count or, on failure, how to remove them by hand.
pub(super) async fn remove(cluster: &Cluster, interrupted: &AtomicBool) {
    match removed(cluster, interrupted).await {
        Ok(0) => {}
        Ok(count) => eprintln!("removed the {count} keys that were written"),
        Err(reason) => eprintln!(
            "the written keys were not removed ({reason}); another run removes them, or, except for transactional \
             keys, `skerry ctl raw delete --prefix {KEY_PREFIX}`"
        ),
    }
}

async fn removed(cluster: &Cluster, interrupted: &AtomicBool) -> Result<usize> {
    let scan = Scan { keys_only: true, ..Scan::prefix(KEY_PREFIX) };
    let delete = async |keys| cluster.delete_many(keys).await;
    let raw = delete_all(cluster.stream(&scan), delete, interrupted).await?;
    let snapshot = cluster.begin().await?;
    let delete = async |keys: Vec<_>| {
        cluster.transaction(async |txn| keys.iter().try_for_each(|key| txn.delete(key))).await
    };
    Ok(raw + delete_all(snapshot.stream(&scan), delete, interrupted).await?)
}

/// Deletes the benchmark's keys among `pairs`. Returns how many there were.
async fn delete_all(
    pairs: BoxStream<'_, skerry_client::Result<Pair>>,
    delete: impl AsyncFn(Vec<Vec<u8>>) -> skerry_client::Result<()>,
    interrupted: &AtomicBool,
) -> Result<usize> {
    let (mut chunks, mut count) = (pairs.chunks(CHUNK), 0);
    while !interrupted.load(Ordering::Relaxed) {
        let Some(chunk) = chunks.next().await else { return Ok(count) };
        let mut keys = chunk.into_iter().map(|pair| Ok(pair?.0)).collect::<Result<Vec<_>>>()?;
        keys.retain(|key| is_key(key));
        count += keys.len();
        delete(keys).await?;
    }
    Err(Error("interrupted".to_string()))
}
