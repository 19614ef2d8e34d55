//! Raw writes that run concurrently with [backups](super::backups), and the checks of the raw pairs in those backups.
//!
//! **Invariant.** For each backup there is a point in time after its start, such that the backup has every write that
//! was acknowledged before that point, and no write that began after it.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_client_core::message::Response;
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::RawPutRequest;

use super::client::App;
use super::server::{Message, request_context};

/// The raw keys. They are sent encoded like transactional keys, because a region may split at one.
const KEYS: [&str; 6] = ["a/raw1", "a/raw2", "a/raw3", "m/raw", "z/raw1", "z/raw2"];
/// The maximum number of writes in a row.
const WRITES_MAX: u64 = 8;

/// A raw put, with its simulated times. The value that it writes is its index among all raw writes.
pub(super) struct RawWrite {
    key: Bytes,
    started_at: u64,
    /// `u64::MAX` if the write was not acknowledged.
    acknowledged_at: u64,
}

/// Sends a few puts without retrying, and stops at the first that fails.
pub(super) async fn write(app: &mut App) {
    let shared = app.link.shared.clone();
    for _ in 0..app.rng.between(1, WRITES_MAX) {
        let key = encode_bytes(app.rng.choose(&KEYS).expect("the list is not empty").as_bytes());
        let route = app.link.outbox.look_up_region(key.clone()).await;
        let Some((region, Some(leader))) = route else { return };

        let key = Bytes::from(key);
        let index = shared.raw_writes.borrow().len();
        shared.raw_writes.borrow_mut().push(RawWrite {
            key: key.clone(),
            started_at: shared.time.get(),
            acknowledged_at: u64::MAX,
        });

        let request = RawPutRequest {
            context: Some(request_context(&region, leader)),
            key,
            value: index.to_string().into(),
            ..Default::default()
        };
        let response = app.link.outbox.send(Message::Plain(request.into())).await;
        if !matches!(response, Ok(Response::RawPut(response)) if *response == Default::default()) {
            return;
        }
        shared.raw_writes.borrow_mut()[index].acknowledged_at = shared.time.get();
    }
}

/// Returns only the raw pairs among restored pairs.
pub(super) fn filter_raw(mut pairs: BTreeMap<Bytes, Bytes>) -> BTreeMap<Bytes, Bytes> {
    pairs.retain(|key, _| is_raw_key(key));
    pairs
}

pub(super) fn is_raw_key(key: &[u8]) -> bool {
    KEYS.iter().any(|raw_key| encode_bytes(raw_key.as_bytes()) == key)
}

/// Checks the invariant for the raw pairs of a backup that began at the simulated time `started_at`.
pub(super) fn check(app: &App, started_at: u64, pairs: &BTreeMap<Bytes, Bytes>) {
    let writes = app.link.shared.raw_writes.borrow();
    // The backup's point in time cannot be before the start of any write that it contains.
    let earliest = pairs
        .values()
        .map(|value| writes[write_index(value)].started_at)
        .fold(started_at, u64::max);
    check_acknowledged(app, earliest, pairs);
}

fn write_index(value: &Bytes) -> usize {
    String::from_utf8_lossy(value).parse().expect("a raw value is the index of its write")
}

/// Checks that the pairs lack no write that was acknowledged before `earliest`.
pub(super) fn check_acknowledged(app: &App, earliest: u64, pairs: &BTreeMap<Bytes, Bytes>) {
    let writes = app.link.shared.raw_writes.borrow();
    // A write is missing if its key is absent, or has the value of a write that certainly came before it.
    let is_missing = |write: &RawWrite| {
        pairs
            .get(&write.key)
            .is_none_or(|value| writes[write_index(value)].acknowledged_at < write.started_at)
    };

    if let Some(index) =
        writes.iter().position(|write| write.acknowledged_at < earliest && is_missing(write))
    {
        app.link.report_violation(format!("a backup lacks raw write {index}, and has {pairs:?}"));
    }
}
