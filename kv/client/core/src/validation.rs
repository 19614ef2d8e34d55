//! Makes a transaction serializable: repeats its reads at its commit timestamp, and fails unless they return the same
//! data. If they do, the whole transaction could have run at that instant.
//!
//! The [commit](crate::commit) does this between its two phases. These are ordinary reads, so they meet the locks of
//! commits in flight, and keep later commits above their timestamp. So any other writer, in any commit mode and with
//! any client, is either seen or ordered after this transaction.
//!
//! Data is compared, and not versions. That needs nothing new from the stores, and also notices a range deletion, which
//! leaves no newer version.
//!
//! **Invariant.** All reads of a serializable transaction that writes are still true just before its commit timestamp.
//! Checked by `every_change_to_what_was_read_is_a_conflict`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt as _};
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};

use crate::client::ClientExt as _;
use crate::error::{Error, ErrorDetails, ErrorKind, Result};
use crate::planted::planted_bug;
use crate::read_set::{Digest, RangeRead, ReadSet};
use crate::scan::{self, PAGE_SHRINK_FACTOR, Scan};
use crate::snapshot::Snapshot;

/// How many requests of one validation are in flight at the same time. Each may hold a response of the largest size.
pub const CONCURRENT_READS_MAX: usize = 8;
/// If a read was served this shortly before the client's deadline, then the cluster is not why time has run out.
const PROGRESS_WINDOW: Duration = Duration::from_secs(1);

/// Fails with a conflict unless all `reads` return the same data from `snapshot`.
// Boxed, so that it is compiled once, and takes no space in the commits that need no validation.
pub(crate) fn validate<'a>(
    reads: &'a ReadSet,
    snapshot: &'a Snapshot,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let client = &snapshot.client;
        let keys: Vec<Bytes> = reads.keys.keys().cloned().collect();

        let mut checks = Vec::new();
        for batch in client.split_into_batches(client.txn_codec(), &keys).await? {
            checks.push(validate_keys(reads, batch.items, snapshot).boxed());
        }
        for range in &reads.ranges {
            checks.push(validate_range(range, snapshot).boxed());
        }
        let result =
            stream::iter(checks).buffer_unordered(CONCURRENT_READS_MAX).try_collect().await;
        result.map_err(|error| explain_timeout(error, snapshot))
    })
}

/// Reads sorted wire keys and ranges from `snapshot`, and keeps only their digests.
pub(crate) async fn record(
    keys: &[Bytes],
    ranges: &[Scan],
    snapshot: &Snapshot,
) -> Result<ReadSet> {
    let mut reads = ReadSet::default();
    let explain = |error| explain_timeout(error, snapshot);

    let batches = snapshot.client.split_into_batches(snapshot.client.txn_codec(), keys).await?;
    let requests: Vec<_> = batches.iter().map(|batch| digest_keys(batch.items, snapshot)).collect();
    let digests: Vec<Digest> = stream::iter(requests)
        .buffered(CONCURRENT_READS_MAX)
        .try_concat()
        .await
        .map_err(explain)?;
    for (key, digest) in keys.iter().zip(digests) {
        reads.add_key(key.clone(), digest);
    }

    let ranges: Vec<Scan> = ranges.iter().map(|range| range.clone().with_limit(None)).collect();
    let requests: Vec<_> = ranges.iter().map(|range| digest_range(range, snapshot)).collect();
    let digests: Vec<Digest> = stream::iter(requests)
        .buffered(CONCURRENT_READS_MAX)
        .try_collect()
        .await
        .map_err(explain)?;
    for (covered, digest) in ranges.into_iter().zip(digests) {
        reads.add_range(RangeRead { requested: Arc::new(covered.clone()), covered, digest });
    }

    reads.check_complete()?;
    Ok(reads)
}

/// Blames the size of the transaction, and not the cluster, if many reads were served until the client's deadline.
fn explain_timeout(error: Error, snapshot: &Snapshot) -> Error {
    let (count, served_at) = *snapshot.served.lock();
    let was_progressing =
        count > CONCURRENT_READS_MAX && snapshot.client.deadline <= served_at + PROGRESS_WINDOW;
    if !(matches!(error, Error::Busy(_)) && was_progressing) {
        return error;
    }

    let message = "the transaction has read too much for its commit to check in time; allow it a longer timeout, read \
                   less, or use snapshot isolation";
    Error::Invalid(ErrorDetails::new(ErrorKind::TransactionTooLarge, message).with_source(error))
}

async fn validate_keys(reads: &ReadSet, keys: &[Bytes], snapshot: &Snapshot) -> Result<()> {
    for (key, digest) in keys.iter().zip(digest_keys(keys, snapshot).await?) {
        if digest != reads.keys[key] {
            return Err(Error::key_changed(snapshot.client.txn_codec().to_user(key)));
        }
    }
    Ok(())
}

async fn validate_range(range: &RangeRead, snapshot: &Snapshot) -> Result<()> {
    // One more pair is enough to show a change, however much the range has grown.
    let limit = range.digest.pairs() + 1;
    planted_bug!(ValidationStopsAtLastPair, let limit = limit - 1);

    let digest = digest_range(&range.covered.clone().with_limit(limit), snapshot).await?;
    if digest != range.digest {
        return Err(Error::range_changed(&range.requested.start, &range.requested.end));
    }
    Ok(())
}

/// Returns the digest of each of these sorted wire keys.
async fn digest_keys(mut keys: &[Bytes], snapshot: &Snapshot) -> Result<Vec<Digest>> {
    let mut digests = Vec::with_capacity(keys.len());
    let mut group_size = keys.len();
    while !keys.is_empty() {
        let (group, rest) = keys.split_at(group_size.min(keys.len()));
        match snapshot.get_many(group.to_vec()).await {
            // Values that the transaction has read one by one may not fit into one response.
            Err(error) if error.is_response_too_large() && group.len() > 1 => {
                group_size = group.len().div_ceil(PAGE_SHRINK_FACTOR);
            }
            values => {
                let values = values?;
                digests.extend(group.iter().map(|key| Digest::of_key(key, values.get(key))));
                keys = rest;
            }
        }
    }
    Ok(digests)
}

async fn digest_range(range: &Scan, snapshot: &Snapshot) -> Result<Digest> {
    // A limit must not shrink the pages, because the transaction's own locks take up room in them.
    let unlimited = range.clone().with_limit(None);
    let pairs = scan::stream(snapshot, snapshot.client.txn_codec(), &unlimited);
    let mut pairs = pairs.take(range.limit.unwrap_or(usize::MAX));

    let mut digest = Digest::default();
    while let Some((key, value)) = pairs.try_next().await? {
        digest.add(&key, &value);
    }
    Ok(digest)
}
