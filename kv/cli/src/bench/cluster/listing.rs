//! Lists keys region by region, for the removal of what a benchmark has written.

use bytes::Bytes;
use skerry_proto::codec::{decode_bytes, encode_bytes};
use skerry_proto::kvrpcpb::{LockInfo, RawScanRequest, ScanRequest};
use skerry_proto::types::Ts;

use super::{Cluster, Line, checked, lost};
use crate::error::Result;

/// Keys that are listed together.
const KEYS_MAX: u32 = 256;

/// Some keys of one region.
pub(in crate::bench) struct Listed {
    /// As requests carry them.
    pub(in crate::bench) keys: Vec<Bytes>,
    /// What stood in the way of some more.
    pub(in crate::bench) locks: Vec<LockInfo>,
    /// Where to go on; nothing if that was all.
    pub(in crate::bench) next: Option<Bytes>,
}

impl Cluster {
    /// Keys of raw pairs from `start` on, before `end`.
    pub(in crate::bench) async fn pairs_from(&self, start: &Bytes, end: &Bytes) -> Result<Listed> {
        let place = self.space.region_key(start);
        let scan = |mut line: Line, context| {
            let request = RawScanRequest {
                context,
                start_key: start.clone(),
                end_key: end.clone(),
                limit: KEYS_MAX,
                key_only: true,
                ..Default::default()
            };
            async move {
                let answer = line.raw_scan(request).await.map_err(lost)?;
                checked(answer.region_error, "")?;
                Ok(answer.kvs)
            }
        };
        let found = self.attempt(&place, scan).await?;
        let keys: Vec<Bytes> = found.into_iter().map(|pair| pair.key).collect();
        let next = self.behind(&place, keys.last(), keys.len(), |end| self.space.key_at(end));
        let next = next.filter(|next| next < end);
        Ok(Listed { keys, locks: Vec::new(), next })
    }

    /// Keys that transactions have written and not removed by `at`, in the same way.
    pub(in crate::bench) async fn versions_from(
        &self,
        start: &Bytes,
        end: &Bytes,
        at: Ts,
    ) -> Result<Listed> {
        let place = encode_bytes(start);
        let scan = |mut line: Line, context| {
            let request = ScanRequest {
                context,
                start_key: start.clone(),
                end_key: end.clone(),
                limit: KEYS_MAX,
                version: at.get(),
                key_only: true,
                ..Default::default()
            };
            async move {
                let answer = line.scan_versions(request).await.map_err(lost)?;
                let error = answer.error.map_or_else(String::new, |error| format!("{error:?}"));
                checked(answer.region_error, &error)?;
                Ok(answer.pairs)
            }
        };
        let (mut keys, mut locks, mut last, mut count) = (Vec::new(), Vec::new(), None, 0);
        for pair in self.attempt(&place, scan).await? {
            count += 1;
            let lock = pair.error.and_then(|error| error.locked);
            last = Some(lock.as_ref().map_or(&pair.key, |lock| &lock.key).clone());
            match lock {
                Some(lock) => locks.push(lock),
                None => keys.push(pair.key),
            }
        }
        let decoded = |end: &[u8]| -> Bytes {
            decode_bytes(end).map(|(key, _)| key.into()).unwrap_or_default()
        };
        let next = self.behind(&place, last.as_ref(), count, decoded).filter(|next| next < end);
        Ok(Listed { keys, locks, next })
    }

    /// Where to go on behind `count` keys of the region at a place.
    fn behind(
        &self,
        place: &[u8],
        last: Option<&Bytes>,
        count: usize,
        decoded: impl Fn(&[u8]) -> Bytes,
    ) -> Option<Bytes> {
        match last {
            // The first key behind the last.
            Some(last) if count >= KEYS_MAX as usize => Some([&last[..], b"\0"].concat().into()),
            // The region that has answered is the one that is known now.
            _ => self.route_of(place).map(|(end, _)| decoded(&end)).filter(|end| !end.is_empty()),
        }
    }
}
