//! The record of attempted and acknowledged writes, and the check that a cluster has kept them.
//!
//! Each key must hold its last acknowledged write or a later attempt. An attempt on several keys must be kept for all
//! of them or for none. Only one writer at a time may write a key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use skerry_base::time::splitmix64;
use skerry_client_core::blocking::block_on;

use crate::client::{RawClient, RequestResult, Router};
use crate::cluster::Cluster;
use crate::wait::until_ok;

/// The timeout of one attempt of a request that the ledger repeats.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// Keys are read back in batches of about this size, so that responses stay within the servers' limits.
const BATCH_BYTES: usize = 512 << 10;

/// A record of attempted and acknowledged writes. Clones share it.
#[derive(Clone, Default)]
pub struct Ledger(Arc<Mutex<LedgerState>>);

#[derive(Default)]
struct LedgerState {
    last_sequence: u64,
    /// The versions that each key may hold, oldest first.
    versions: BTreeMap<Bytes, Vec<Version>>,
    /// The keys of each unacknowledged write, by sequence number.
    unacknowledged: BTreeMap<u64, Vec<Bytes>>,
}

/// One state that a key may be in. The default is its state before the first write.
#[derive(Default)]
struct Version {
    sequence: u64,
    value: Option<Bytes>,
}

/// A write that the ledger knows as attempted.
pub struct AttemptedWrite {
    sequence: u64,
    pub(super) keys: Vec<Bytes>,
    /// `None` for a delete, which has one key.
    pub(super) value: Option<Bytes>,
}

#[derive(Debug, PartialEq, Eq)]
enum Violation {
    /// The key holds neither its last acknowledged write nor a later attempt.
    Lost(Bytes),
    /// One write to these keys was kept for only some of them.
    Torn(Vec<Bytes>),
}

impl AttemptedWrite {
    /// Sends the write once, as one request. Its keys must be in one region.
    pub fn send(&self, router: &mut Router) -> RequestResult<()> {
        router.call(&self.keys[0], async |client| match (&self.keys[..], &self.value) {
            (keys, None) => client.delete(&keys[0]).await,
            ([key], Some(value)) => client.put(key, value.clone()).await,
            (keys, Some(value)) => {
                client.batch_put(keys.iter().map(|key| (key.clone(), value.clone()))).await
            }
        })
    }
}

impl Ledger {
    /// Records an attempt to set all `keys` to a value that no other write has.
    pub fn begin_put(&self, keys: Vec<Bytes>, value_size: usize) -> AttemptedWrite {
        self.begin(keys, Some(value_size))
    }

    pub fn begin_delete(&self, key: Bytes) -> AttemptedWrite {
        self.begin(vec![key], None)
    }

    fn begin(&self, keys: Vec<Bytes>, value_size: Option<usize>) -> AttemptedWrite {
        let mut record = self.state();
        record.last_sequence += 1;
        let sequence = record.last_sequence;
        let value = value_size.map(|size| numbered_value(sequence, size));

        for key in &keys {
            let versions = record.versions.entry(key.clone());
            let versions = versions.or_insert_with(|| vec![Version::default()]);
            versions.push(Version { sequence, value: value.clone() });
        }
        record.unacknowledged.insert(sequence, keys.clone());
        AttemptedWrite { sequence, keys, value }
    }

    /// Records that the cluster has acknowledged a write, so that older versions of its keys are no longer accepted.
    pub fn acknowledge(&self, write: &AttemptedWrite) {
        let mut record = self.state();
        record.unacknowledged.remove(&write.sequence);
        for key in &write.keys {
            let versions = record.versions.get_mut(key).expect("the write was begun here");
            versions.retain(|version| version.sequence >= write.sequence);
        }
    }

    /// Returns the keys whose last acknowledged write is a put, in order.
    pub fn acknowledged_keys(&self) -> Vec<Bytes> {
        let record = self.state();
        let present = record.versions.iter().filter(|(_, versions)| versions[0].value.is_some());
        present.map(|(key, _)| key.clone()).collect()
    }

    /// Puts the raw keys with these numbers, such as `key 000042`, each until it is acknowledged.
    pub fn write(&self, scheduler: SocketAddr, numbers: Range<usize>, value_size: usize) {
        let mut router = Router::new(scheduler, ATTEMPT_TIMEOUT);
        for number in numbers {
            let write = self.begin_put(vec![format!("key {number:06}").into()], value_size);
            until_ok("a put is acknowledged", || write.send(&mut router));
            self.acknowledge(&write);
        }
    }

    /// Reads all raw keys from their leaders, and checks them. Only a failed read is repeated, never a wrong one.
    #[track_caller]
    pub fn assert_no_lost_writes(&self, scheduler: SocketAddr) {
        self.assert_no_lost_writes_via(&mut Router::new(scheduler, ATTEMPT_TIMEOUT));
    }

    #[track_caller]
    pub(super) fn assert_no_lost_writes_via(&self, router: &mut Router) {
        let mut found = BTreeMap::new();
        for mut unread in self.batches() {
            while !unread.is_empty() {
                found.extend(until_ok("a read is served", || {
                    read_first_region(router, &mut unread)
                }));
            }
        }
        self.assert_matches(&found);
    }

    /// Checks all raw keys by replica reads at one store. Returns `None` if it does not serve them, and panics if it
    /// serves wrong data.
    #[track_caller]
    pub fn verify_at_store(&self, cluster: &Cluster, store: usize) -> Option<()> {
        let store_id = cluster.try_store_id(store)?;
        let address = cluster.store(store).addresses().store;
        let keys = self.batches().concat();

        let mut found = BTreeMap::new();
        for region in cluster.regions().ok()?.into_iter().filter_map(|found| found.region) {
            let peer = *region.peers.iter().find(|peer| peer.store_id == store_id)?;
            let within = keys.iter().filter(|key| region.contains_key(key));
            let read =
                async { RawClient::for_replica(address, &region, peer).batch_get(within).await };
            found.extend(block_on(read).ok()?);
        }
        self.assert_matches(&found);
        Some(())
    }

    /// Returns all keys in order, in batches whose values fit into one response.
    pub(super) fn batches(&self) -> Vec<Vec<Bytes>> {
        let mut batches = Vec::new();
        let mut batch = Vec::new();
        let mut bytes = 0;

        for (key, versions) in &self.state().versions {
            let values = versions.iter().filter_map(|version| version.value.as_ref());
            bytes += key.len() + values.map(Bytes::len).max().unwrap_or(0);
            batch.push(key.clone());
            if bytes >= BATCH_BYTES {
                batches.push(std::mem::take(&mut batch));
                bytes = 0;
            }
        }

        batches.push(batch);
        batches
    }

    #[track_caller]
    pub(super) fn assert_matches(&self, found: &BTreeMap<Bytes, Bytes>) {
        let violations = self.violations(found);
        assert!(violations.is_empty(), "the data does not match the ledger: {violations:?}");
    }

    fn violations(&self, found: &BTreeMap<Bytes, Bytes>) -> Vec<Violation> {
        let record = self.state();
        let mut violations = Vec::new();

        // Values are unique, so the value of a key identifies the write that it holds.
        let mut held = BTreeMap::new();
        for (key, versions) in &record.versions {
            let value = found.get(key);
            if let Some(version) = versions.iter().rfind(|version| version.value.as_ref() == value)
            {
                held.insert(key, version.sequence);
            } else {
                violations.push(Violation::Lost(key.clone()));
            }
        }

        // If one key holds a write, each of the write's other keys must hold it too, or a later one.
        for (sequence, keys) in &record.unacknowledged {
            let was_applied = keys.iter().any(|key| held.get(key) == Some(sequence));
            if was_applied && keys.iter().any(|key| held.get(key) < Some(sequence)) {
                violations.push(Violation::Torn(keys.clone()));
            }
        }
        violations
    }

    fn state(&self) -> MutexGuard<'_, LedgerState> {
        self.0.lock()
    }
}

/// Reads those of the sorted `keys` that are in the region of the first, and removes them from the list.
fn read_first_region(
    router: &mut Router,
    keys: &mut Vec<Bytes>,
) -> RequestResult<Vec<(Bytes, Bytes)>> {
    let region = &router.route(&keys[0])?.region;
    let count = keys.partition_point(|key| region.contains_key(key));
    let pairs = router.call(&keys[0], async |client| client.batch_get(&keys[..count]).await)?;
    keys.drain(..count);
    Ok(pairs)
}

/// Returns `number` followed by incompressible bytes, at least 8 bytes in all.
pub fn numbered_value(number: u64, size: usize) -> Bytes {
    let mut value = number.to_le_bytes().to_vec();
    let mut word = number;
    while value.len() < size {
        word = splitmix64(word);
        value.extend_from_slice(&word.to_le_bytes());
    }
    value.truncate(size.max(8));
    value.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data_after(writes: &[&AttemptedWrite]) -> BTreeMap<Bytes, Bytes> {
        let mut data = BTreeMap::new();
        for write in writes {
            data.extend(write.keys.iter().map(|key| (key.clone(), write.value.clone().unwrap())));
        }
        data
    }

    #[test]
    fn a_key_must_hold_its_last_acknowledged_write_or_a_later_attempt() {
        let ledger = Ledger::default();
        let [old, acknowledged, attempted] =
            [(); 3].map(|()| ledger.begin_put(vec!["a".into()], 20));
        ledger.acknowledge(&acknowledged);
        assert_eq!(ledger.violations(&data_after(&[&acknowledged])), []);
        assert_eq!(ledger.violations(&data_after(&[&attempted])), []);

        let lost = [Violation::Lost("a".into())];
        let truncated = BTreeMap::from([("a".into(), acknowledged.value.unwrap().slice(..19))]);
        for wrong in [data_after(&[]), data_after(&[&old]), truncated] {
            assert_eq!(ledger.violations(&wrong), lost);
        }

        ledger.acknowledge(&ledger.begin_delete("a".into()));
        assert_eq!(ledger.violations(&data_after(&[])), []);
        assert_eq!(ledger.violations(&data_after(&[&attempted])), lost);
    }

    #[test]
    fn an_unacknowledged_batch_must_be_kept_entirely_or_not_at_all() {
        let ledger = Ledger::default();
        let batch = ledger.begin_put(vec!["a".into(), "b".into()], 8);
        let later = ledger.begin_put(vec!["b".into()], 8);
        for writes in [&[][..], &[&batch], &[&later], &[&batch, &later]] {
            assert_eq!(ledger.violations(&data_after(writes)), []);
        }

        let mut half = data_after(&[&batch]);
        half.pop_last();
        assert_eq!(ledger.violations(&half), [Violation::Torn(batch.keys)]);
    }
}
