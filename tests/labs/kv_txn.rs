//! The course's unit tests of latches and of the encoding of versioned keys.

use std::pin::pin;

use bytes::Bytes;
use futures_util::FutureExt;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::Key;
use skerry_storage::mvcc::key::split_version;
use skerry_storage::storage::Latches;

/// The course releases a subset of keys. Here a guard releases all its keys, so each subset has a guard.
#[test]
fn test_acquire_latches() {
    let latches = Latches::new();
    let acquire =
        |keys: &'static [&'static str]| latches.acquire(keys.iter().map(|key| Bytes::from(*key)));

    let first = acquire(&["", "a"]).now_or_never().expect("both are free");
    let second = acquire(&["ab"]).now_or_never().expect("a prefix is another key");
    let mut both = pin!(acquire(&["a", "ab"]));
    assert!(acquire(&[""]).now_or_never().is_none() && both.as_mut().now_or_never().is_none());

    drop(first);
    assert!(acquire(&[""]).now_or_never().is_some());
    assert!(both.as_mut().now_or_never().is_none(), "all keys or none");

    drop(second);
    assert!(both.now_or_never().is_some());
    assert_eq!(latches.key_count(), 0);
}

fn encoded(key: &[u8], ts: u64) -> Bytes {
    Key::from_user_key(key).with_ts(Ts::from(ts))
}

#[test]
fn test_encode_key() {
    // The data prefix, the key padded to eight bytes, 0xFF minus the padding, and the inverted timestamp.
    assert_eq!(encoded(b"", 0), b"z\0\0\0\0\0\0\0\0\xF7\xFF\xFF\xFF\xFF\xFF\xFF\xFF\xFF"[..]);
    assert_eq!(
        encoded(b"a\0c", 0x0102),
        b"za\0c\0\0\0\0\0\xFA\xFF\xFF\xFF\xFF\xFF\xFF\xFE\xFD"[..]
    );
    let ascending =
        [encoded(b"a", 9), encoded(b"a", 0), encoded(b"a\0", u64::MAX), encoded(b"b", 9)];
    assert!(ascending.is_sorted_by(|one, next| one < next), "by key, then newest first");
}

#[test]
fn test_decode_key() {
    for key in [&b""[..], b"a", b"a\0c", b"12345678", b"123456789"] {
        for ts in [0, 70_000, u64::MAX] {
            let version = encoded(key, ts);
            let (found, at) = split_version(&version).unwrap();
            assert_eq!((&Key::from_encoded(found).user_key().unwrap()[..], at.get()), (key, ts));
        }
    }
}
