//! Limits on the splits that clients request, at a store or through the scheduler. Each split key, however short,
//! permanently costs a replica of 16 KiB on several stores. Splits by size and by operators have no such limits.

use prost::bytes::Bytes;

/// The most split keys in one request, which becomes a single log entry.
const KEYS_MAX: usize = 4_096;
/// The maximum total size of the split keys in one request.
const BYTES_MAX: usize = 1 << 20;
/// The number of replicas on one store beyond which clients may not split.
const REPLICAS_MAX: usize = 30_000;
/// A boundary is stored many times, so a long key counts as one more replica for each multiple of this length.
const KEY_BYTES: usize = 512;

/// The limit that a requested split would exceed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SplitLimitError {
    #[error(
        "{count} keys of {bytes} bytes are too many to split at: {KEYS_MAX} keys of {BYTES_MAX} bytes are allowed \
         at a time"
    )]
    TooManyKeys { count: usize, bytes: usize },

    #[error(
        "a store would have over {limit} replicas, the limit for clients that split at such keys"
    )]
    TooManyReplicas { limit: usize },
}

/// Refuses a request with too many keys.
pub fn check_keys(keys: &[Bytes]) -> Result<(), SplitLimitError> {
    let count = keys.len();
    let bytes = keys.iter().map(Bytes::len).sum::<usize>();
    if count > KEYS_MAX || bytes > BYTES_MAX {
        return Err(SplitLimitError::TooManyKeys { count, bytes });
    }
    Ok(())
}

/// Refuses a split at `keys` if it would exceed the limit of a store that already has `replicas` replicas.
pub fn check_replicas(keys: &[Bytes], replicas: usize) -> Result<(), SplitLimitError> {
    let Some(longest) = keys.iter().map(Bytes::len).max() else { return Ok(()) };
    let limit = REPLICAS_MAX / (1 + longest / KEY_BYTES);
    if replicas + keys.len() > limit {
        return Err(SplitLimitError::TooManyReplicas { limit });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_split_limit_applies_independently() {
        let keys = |count, bytes| vec![Bytes::from(vec![0; bytes]); count];
        let sizes = [(4_096, 256), (4_097, 1), (4_096, 257)];
        assert_eq!(
            sizes.map(|(count, bytes)| check_keys(&keys(count, bytes)).is_ok()),
            [true, false, false]
        );
        let fits = |(count, bytes)| check_replicas(&keys(count, bytes), 29_990).is_ok();
        assert_eq!([(10, 511), (11, 1), (1, 512)].map(fits), [true, false, false]);
    }
}
