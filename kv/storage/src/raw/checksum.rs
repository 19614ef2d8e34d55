//! RawChecksum: a checksum of the data that does not depend on the order in which regions are visited.
//!
//! It is the XOR, over all pairs, of the CRC-64/XZ of the client's key followed by the value. Results from different
//! regions combine the same way, so a client can compare whole clusters or backups without fetching them.

use std::collections::VecDeque;
use std::ops::ControlFlow;

use skerry_proto::kvrpcpb::{ChecksumAlgorithm, KeyRange};

use super::RawStore;
use super::range_scanner::RangeScanner;
use crate::error::{Error, Result};
use crate::storage::RequestContext;

/// The checksum of some ranges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The XOR of the pairs' CRCs.
    pub checksum: u64,
    /// The number of pairs that have not expired.
    pub total_pairs: u64,
    /// The total size of the keys and values of those pairs.
    pub total_bytes: u64,
}

impl RawStore {
    /// Returns the checksum of the parts of `ranges` inside the region.
    pub async fn checksum(
        &self,
        context: &RequestContext,
        algorithm: i32,
        ranges: Vec<KeyRange>,
    ) -> Result<Checksum> {
        let codec = self.check_request(context, "")?;
        if ChecksumAlgorithm::try_from(algorithm) != Ok(ChecksumAlgorithm::Crc64Xor) {
            return Err(Error::UnknownAlgorithm(algorithm));
        }

        let now_seconds = self.now_seconds();
        let view = self.storage.async_snapshot(context).await?;
        let reverse = false;
        let mut scanners = VecDeque::with_capacity(ranges.len());
        for KeyRange { start_key, end_key } in &ranges {
            scanners.extend(RangeScanner::new(&view, codec, start_key, end_key, reverse)?);
        }

        let mut sum = Checksum::default();
        let run_slice = move || -> Result<Option<Checksum>> {
            let Some(scanner) = scanners.front_mut() else { return Ok(Some(sum)) };
            let is_finished = scanner.scan_slice(&view, now_seconds, |key, value| {
                sum.add(&codec.decode_key(key)?, value);
                Ok(ControlFlow::Continue(()))
            })?;

            if is_finished {
                scanners.pop_front();
            }
            Ok(scanners.is_empty().then_some(sum))
        };
        self.read_pool.run(run_slice).await
    }
}

impl Checksum {
    fn add(&mut self, key: &[u8], value: &[u8]) {
        let mut digest = crc64fast::Digest::new();
        digest.write(key);
        digest.write(value);

        self.checksum ^= digest.sum64();
        self.total_pairs += 1;
        self.total_bytes += (key.len() + value.len()) as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_raw_checksum_matches_that_of_other_implementations() {
        // The published check value of CRC-64/XZ, for "123456789".
        let mut sum = Checksum::default();
        sum.add(b"1234", b"56789");
        assert_eq!(
            sum,
            Checksum { checksum: 0x995D_C9BB_DF19_39FA, total_pairs: 1, total_bytes: 9 }
        );
        // Adding the same pair again cancels its CRC, but still counts.
        sum.add(b"1234", b"56789");
        assert_eq!(sum, Checksum { checksum: 0, total_pairs: 2, total_bytes: 18 });
    }
}
