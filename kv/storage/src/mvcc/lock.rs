//! Creates and encodes [`Lock`]s.
//!
//! A key has one entry in the `lock` family. If its locks are shared, the entry is that of one holder, and lists the
//! others. The encoding, after format and kind (see [`super::fields`]):
//!
//! | part | bytes | when |
//! | --- | --- | --- |
//! | start timestamp, time to live, size of the transaction | 8 each | always |
//! | primary key | string | always |
//! | `a` use async commit: number of secondaries (8), each a string | | async commit |
//! | `c` lower bound of the commit timestamp | 8 | not 0 |
//! | `f` for-update timestamp | 8 | pessimistic transaction |
//! | `g` generation | 8 | pipelined transaction |
//! | `s` number of other holders (8), each one's lock a string | | a shared lock |
//! | `v` short value | string | a put with a short value |

use bytes::{BufMut as _, Bytes};
use skerry_proto::types::Ts;

use super::fields::{self, FieldDecoder};
use super::{Lock, LockKind};
use crate::error::Result;

impl LockKind {
    const fn to_tag(self) -> u8 {
        match self {
            LockKind::Put => b'P',
            LockKind::Delete => b'D',
            LockKind::Lock => b'L',
            LockKind::Pessimistic => b'S',
        }
    }

    fn from_tag(tag: u8) -> Option<LockKind> {
        let kinds = [LockKind::Put, LockKind::Delete, LockKind::Lock, LockKind::Pessimistic];
        kinds.into_iter().find(|kind| kind.to_tag() == tag)
    }
}

impl Lock {
    /// Creates a lock with all optional fields unset.
    pub fn new(kind: LockKind, primary: Bytes, start_ts: Ts, ttl_ms: u64) -> Lock {
        Lock {
            kind,
            primary,
            start_ts,
            ttl_ms,
            txn_size: 0,
            for_update_ts: Ts::ZERO,
            min_commit_ts: Ts::ZERO,
            short_value: None,
            use_async_commit: false,
            secondaries: Vec::new(),
            generation: 0,
            is_shared: false,
            one_phase: false,
        }
    }

    /// The size limit for all holders of a shared lock together, and for the secondary keys that
    /// [`Lock::without_large_secondaries`] keeps. Scans and garbage collection have hundreds of locks in memory.
    pub const BYTES_MAX: usize = 256 << 10;

    /// The size limit for the secondary keys of a stored lock. The Rust client lists all keys of a transaction, however
    /// many there are. They are returned in one response, and gRPC clients accept 4 MiB by default.
    pub const SECONDARIES_BYTES_MAX: usize = 4_000_000;

    /// Drops a long list of secondary keys, for a lock that is reported but not written back. Clients take the list
    /// from CheckTxnStatus, because the lock that they have met is rarely the primary one.
    #[must_use]
    pub fn without_large_secondaries(mut self) -> Lock {
        if Lock::secondaries_bytes(&self.secondaries) > Lock::BYTES_MAX {
            self.secondaries = Vec::new();
        }
        self
    }

    /// Returns the memory that a list of secondary keys takes.
    pub fn secondaries_bytes(keys: &[Bytes]) -> usize {
        keys.iter().map(|key| size_of::<Bytes>() + key.len()).sum()
    }

    /// Returns the memory that the primary and secondary keys take.
    pub fn key_bytes(&self) -> usize {
        self.primary.len() + Lock::secondaries_bytes(&self.secondaries)
    }

    /// Whether the TTL has run out at `now`. [`Ts::MAX`] forces expiry.
    pub fn is_expired(&self, now: Ts) -> bool {
        now == Ts::MAX
            || self.start_ts.physical_ms().saturating_add(self.ttl_ms) < now.physical_ms()
    }

    /// Encodes the entry of a key that has only this lock.
    pub fn encode(&self) -> Bytes {
        self.encode_with_holders(&[])
    }

    /// Encodes the entry of a key that has this lock and `others`.
    pub(super) fn encode_with_holders(&self, others: &[Lock]) -> Bytes {
        assert!(self.is_shared || others.is_empty(), "only a shared lock has other holders");
        assert!(!self.one_phase, "a lock of a one-phase commit is never written");

        let mut bytes = Vec::with_capacity(64 + self.primary.len());
        bytes.extend_from_slice(&[fields::FORMAT_VERSION, self.kind.to_tag()]);
        bytes.put_u64(self.start_ts.get());
        bytes.put_u64(self.ttl_ms);
        bytes.put_u64(self.txn_size);
        fields::put_bytes(&mut bytes, &self.primary);

        if self.use_async_commit {
            bytes.push(b'a');
            bytes.put_u64(self.secondaries.len() as u64);
            for key in &self.secondaries {
                fields::put_bytes(&mut bytes, key);
            }
        }
        if self.min_commit_ts != Ts::ZERO {
            bytes.push(b'c');
            bytes.put_u64(self.min_commit_ts.get());
        }
        if self.for_update_ts != Ts::ZERO {
            bytes.push(b'f');
            bytes.put_u64(self.for_update_ts.get());
        }
        if self.generation != 0 {
            bytes.push(b'g');
            bytes.put_u64(self.generation);
        }
        if self.is_shared {
            bytes.push(b's');
            bytes.put_u64(others.len() as u64);
            for other in others {
                // The outer lock's tag marks all holders as shared.
                let other = Lock { is_shared: false, ..other.clone() };
                fields::put_bytes(&mut bytes, &other.encode());
            }
        }
        if let Some(value) = &self.short_value {
            bytes.push(b'v');
            fields::put_bytes(&mut bytes, value);
        }

        bytes.into()
    }

    /// Decodes an entry's only lock, or one of its shared locks. That is enough for a read, which shared locks never
    /// block. Omits the secondary keys if they exceed [`Lock::BYTES_MAX`].
    pub fn decode(bytes: &[u8]) -> Result<Lock> {
        Lock::decode_with(bytes, Lock::BYTES_MAX, Some(&mut Vec::new()))
    }

    /// Decodes all locks of an entry, the oldest transaction first.
    pub fn decode_all(bytes: &[u8]) -> Result<Vec<Lock>> {
        Lock::decode_entry(bytes, usize::MAX)
    }

    /// Like [`Lock::decode_all`], but omits the secondary keys if they exceed [`Lock::BYTES_MAX`].
    pub fn decode_all_without_large_secondaries(bytes: &[u8]) -> Result<Vec<Lock>> {
        Lock::decode_entry(bytes, Lock::BYTES_MAX)
    }

    pub(super) fn decode_entry(bytes: &[u8], secondaries_bytes_max: usize) -> Result<Vec<Lock>> {
        let mut locks = Vec::with_capacity(1);
        let first = Lock::decode_with(bytes, secondaries_bytes_max, Some(&mut locks))?;
        locks.push(first);
        locks.sort_by_key(|lock| lock.start_ts);
        Ok(locks)
    }

    /// Decodes one lock, and appends the other holders of a shared lock to `others`.
    ///
    /// Those holders are decoded with `None`, which rejects further nesting, so corrupted bytes cannot exhaust the
    /// stack.
    fn decode_with(
        bytes: &[u8],
        secondaries_bytes_max: usize,
        mut others: Option<&mut Vec<Lock>>,
    ) -> Result<Lock> {
        let mut fields = FieldDecoder::new("a lock", bytes)?;
        let tag = fields.read_u8()?;
        let kind = LockKind::from_tag(tag).ok_or_else(|| fields.unknown_tag_error("kind", tag))?;
        let start_ts = fields.read_ts()?;
        let ttl_ms = fields.read_u64()?;
        let txn_size = fields.read_u64()?;
        let mut lock = Lock::new(kind, fields.read_owned_bytes()?, start_ts, ttl_ms);
        lock.txn_size = txn_size;

        while !fields.is_empty() {
            match fields.read_u8()? {
                b'a' => {
                    lock.use_async_commit = true;
                    let mut secondaries_bytes = 0;
                    // An oversized list is dropped, but must still be read to reach the next field.
                    for _ in 0..fields.read_u64()? {
                        let key = fields.read_bytes()?;
                        secondaries_bytes += size_of::<Bytes>() + key.len();
                        if secondaries_bytes <= secondaries_bytes_max {
                            lock.secondaries.push(Bytes::copy_from_slice(key));
                        } else {
                            lock.secondaries = Vec::new();
                        }
                    }
                }
                b'c' => lock.min_commit_ts = fields.read_ts()?,
                b'f' => lock.for_update_ts = fields.read_ts()?,
                b'g' => lock.generation = fields.read_u64()?,
                b's' => {
                    lock.is_shared = true;
                    for _ in 0..fields.read_u64()? {
                        let Some(others) = &mut others else {
                            return Err(fields.unknown_tag_error("field", b's'));
                        };
                        let holder =
                            Lock::decode_with(fields.read_bytes()?, secondaries_bytes_max, None)?;
                        others.push(Lock { is_shared: true, ..holder });
                    }
                }
                b'v' => lock.short_value = Some(fields.read_owned_bytes()?),
                other => return Err(fields.unknown_tag_error("field", other)),
            }
        }

        Ok(lock)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn any_bytes() -> impl Strategy<Value = Bytes> {
        vec(any::<u8>(), 0..20).prop_map(Bytes::from)
    }

    fn any_lock() -> impl Strategy<Value = Lock> {
        let kind = prop_oneof![
            Just(LockKind::Put),
            Just(LockKind::Delete),
            Just(LockKind::Lock),
            Just(LockKind::Pessimistic)
        ];
        let numbers = prop::array::uniform6(prop_oneof![Just(0), any::<u64>()]);
        let strings =
            (any_bytes(), prop::option::of(any_bytes()), prop::option::of(vec(any_bytes(), 0..4)));
        (kind, numbers, strings).prop_map(|(kind, numbers, (primary, short_value, secondaries))| {
            let [start_ts, ttl_ms, txn_size, for_update_ts, min_commit_ts, generation] = numbers;
            Lock {
                generation,
                txn_size,
                for_update_ts: Ts::from(for_update_ts),
                min_commit_ts: Ts::from(min_commit_ts),
                short_value,
                use_async_commit: secondaries.is_some(),
                secondaries: secondaries.unwrap_or_default(),
                ..Lock::new(kind, primary, Ts::from(start_ts), ttl_ms)
            }
        })
    }

    #[test]
    fn the_holders_of_a_shared_lock_have_no_holders_of_their_own() {
        let plain = Lock::new(LockKind::Lock, "p".into(), Ts::from(1), 1).encode();
        let holding = |inner: &[u8]| {
            let mut bytes = [&plain[..], b"s", &1_u64.to_be_bytes()].concat();
            fields::put_bytes(&mut bytes, inner);
            bytes
        };
        assert_eq!(Lock::decode_all(&holding(&plain)).unwrap().len(), 2);
        assert!(Lock::decode(&holding(&holding(&plain))).is_err());
    }

    proptest! {
        #[test]
        fn a_lock_survives_a_round_trip(lock in any_lock()) {
            prop_assert_eq!(Lock::decode(&lock.encode()).unwrap(), lock);
        }

        #[test]
        fn a_truncated_lock_is_refused_or_decodes_differently(lock in any_lock(), cut in 1..60_usize) {
            let bytes = lock.encode();
            let shorter = bytes.len().saturating_sub(cut);
            if let Ok(decoded) = Lock::decode(&bytes[..shorter]) {
                prop_assert_ne!(decoded, lock);
            }
        }

        #[test]
        fn decoding_garbage_as_a_lock_never_panics(garbage in vec(any::<u8>(), 0..80)) {
            let _ = Lock::decode(&garbage);
        }
    }

    /// The bytes are spelled out, because disks hold them. The holders may be stored in any order.
    #[test]
    fn a_shared_lock_is_decoded_with_its_oldest_holder_first() {
        let holder = |ts: u64| Lock {
            is_shared: true,
            ..Lock::new(LockKind::Lock, Bytes::from_static(b"k"), Ts::from(ts), 3)
        };
        let number = u64::to_be_bytes;
        let stored =
            |ts| [&b"\x01L"[..], &number(ts), &number(3), &number(0), b"\0\0\0\x01k"].concat();
        let other = |ts| [vec![0, 0, 0, 31], stored(ts)].concat();
        let bytes = [stored(7), vec![b's'], number(2).to_vec(), other(9), other(5)].concat();
        assert_eq!(Lock::decode_all(&bytes).unwrap(), [5, 7, 9].map(holder));
        assert_eq!(holder(7).encode_with_holders(&[holder(9), holder(5)]), bytes);
    }

    #[test]
    fn a_lock_written_by_a_newer_version_is_refused() {
        let lock = Lock::new(LockKind::Put, Bytes::from_static(b"k"), Ts::from(5), 3);
        let mut bytes = lock.encode().to_vec();
        bytes.push(b'z');
        assert!(Lock::decode(&bytes).unwrap_err().to_string().contains("[corruption=record]"));
        bytes[1] = b'H';
        assert!(Lock::decode(&bytes).unwrap_err().to_string().contains("[corruption=record]"));
        bytes[0] = 2;
        assert!(Lock::decode(&bytes).unwrap_err().to_string().contains("[corruption=record]"));
    }

    #[test]
    fn a_lock_expires_after_its_ttl() {
        let lock = Lock::new(LockKind::Put, Bytes::new(), Ts::compose(1_000, 7), 500);
        assert!(!lock.is_expired(Ts::compose(1_500, 0)));
        assert!(lock.is_expired(Ts::compose(1_501, 0)));
        let forever = Lock { ttl_ms: u64::MAX, ..lock };
        assert!(!forever.is_expired(Ts::MAX.previous()));
        assert!(forever.is_expired(Ts::MAX), "every lock has expired at Ts::MAX");
    }
}
