//! Removes the benchmark's keys from a shared cluster.
//!
//! Keys are found by scanning, so leftovers of earlier runs are removed too. Only keys of the form that [`super::keys`]
//! generates are touched.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::codec::next_prefix;

use super::cluster::Cluster;
use super::keys::{KEY_PREFIX, is_key};
use crate::error::{Error, Result};

/// Attempts to resolve blocking locks: enough to outlast their TTL.
const LOCK_ATTEMPTS_MAX: u32 = 50;
/// Delay between those attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// Removes all benchmark keys. Prints the count or, on failure, how to remove them by hand.
pub(super) async fn remove(cluster: &Cluster, interrupted: &AtomicBool) {
    match removed(cluster, interrupted).await {
        Ok(0) => {}
        Ok(count) => eprintln!("removed the {count} keys that were written"),
        Err(reason) => eprintln!(
            "keys that were written are left ({reason}); another run removes them, or, without those of transactions, \
             `skerry ctl raw delete --prefix {KEY_PREFIX}`"
        ),
    }
}

async fn removed(cluster: &Cluster, interrupted: &AtomicBool) -> Result<u64> {
    let pairs = remove_pairs(cluster, interrupted).await?;
    let versions = match cluster.has_transactions() {
        true => remove_versions(cluster, interrupted).await?,
        false => 0,
    };
    Ok(pairs + versions)
}

async fn remove_pairs(cluster: &Cluster, interrupted: &AtomicBool) -> Result<u64> {
    let first = cluster.request_key(KEY_PREFIX.as_bytes());
    let end = Bytes::from(next_prefix(&first));
    let of_keyspace = first.len() - KEY_PREFIX.len();
    let (mut count, mut next) = (0, Some(first));
    while let Some(start) = next {
        check(interrupted)?;
        let mut listed = cluster.pairs_from(&start, &end).await?;
        listed.keys.retain(|key| is_key(&key[of_keyspace..]));
        count += listed.keys.len() as u64;
        if !listed.keys.is_empty() {
            cluster.delete_many(listed.keys).await?;
        }
        next = listed.next;
    }
    Ok(count)
}

/// Deletes transactional keys, using transactions. Garbage collection drops their versions later.
async fn remove_versions(cluster: &Cluster, interrupted: &AtomicBool) -> Result<u64> {
    let first = Bytes::from_static(KEY_PREFIX.as_bytes());
    let end = Bytes::from(next_prefix(&first));
    let (mut count, mut looks, mut next) = (0, 0, Some(first));
    while let Some(start) = next {
        check(interrupted)?;
        let at = cluster.timestamp().await?;
        let mut listed = cluster.versions_from(&start, &end, at).await?;
        listed.keys.retain(|key| is_key(key));
        count += listed.keys.len() as u64;
        if !listed.keys.is_empty() {
            cluster.remove_in_one_phase(listed.keys).await?;
        }
        next = listed.next;
        // Locked keys may be missing from the listing: resolve the locks and scan this part again.
        if !listed.locks.is_empty() {
            looks += 1;
            if looks == LOCK_ATTEMPTS_MAX {
                return Err(Error("locks stay in the way".to_string()));
            }
            for lock in &listed.locks {
                cluster.pass(lock).await?;
            }
            tokio::time::sleep(PAUSE).await;
            next = Some(start);
        }
    }
    Ok(count)
}

fn check(interrupted: &AtomicBool) -> Result<()> {
    match interrupted.load(Ordering::Relaxed) {
        false => Ok(()),
        true => Err(Error("interrupted".to_string())),
    }
}
