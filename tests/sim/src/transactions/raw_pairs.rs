//! Raw writes beside [backups](super::backups), and the model against which their raw pairs are checked.
//!
//! **Invariant.** A backup has a moment, after its start, such that it lacks no write that was acknowledged before and
//! has none that began after.

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_client_core::message::Response;
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::RawPutRequest;

use super::client::App;
use super::mailbox::{Effect, Slot};
use super::server::{Message, request_context};

/// They are encoded like transactional keys, because a region may split at one.
const KEYS: [&str; 6] = ["a/raw1", "a/raw2", "a/raw3", "m/raw", "z/raw1", "z/raw2"];
/// The most writes in a row.
const WRITES_MAX: u64 = 8;

/// Its value is its place among all writes.
pub(super) struct RawWrite {
    key: Bytes,
    started_at: u64,
    /// `u64::MAX` for never.
    acknowledged_at: u64,
}

/// Sends a few puts, each once.
pub(super) async fn write(app: &mut App) {
    let shared = app.link.shared.clone();
    for _ in 0..app.rng.between(1, WRITES_MAX) {
        let key = encode_bytes(app.rng.choose(&KEYS).expect("there are several").as_bytes());
        let slot = Slot::new();
        app.link.outbox.push(Effect::LookUpRegion(key.clone(), slot.clone()));
        let Some((region, Some(leader))) = slot.take().await else { return };
        let key = Bytes::from(key);
        let place = shared.raw_writes.borrow().len();
        shared.raw_writes.borrow_mut().push(RawWrite {
            key: key.clone(),
            started_at: shared.time.get(),
            acknowledged_at: u64::MAX,
        });
        let request = RawPutRequest {
            context: Some(request_context(&region, leader)),
            key,
            value: place.to_string().into(),
            ..Default::default()
        };
        let response = app.link.outbox.send(Message::Plain(request.into())).await;
        if !matches!(response, Ok(Response::RawPut(it)) if *it == Default::default()) {
            return;
        }
        shared.raw_writes.borrow_mut()[place].acknowledged_at = shared.time.get();
    }
}

/// Returns the raw ones among a moment's pairs.
pub(super) fn filter_raw(mut pairs: BTreeMap<Bytes, Bytes>) -> BTreeMap<Bytes, Bytes> {
    pairs.retain(|key, _| is_raw_key(key));
    pairs
}

pub(super) fn is_raw_key(key: &[u8]) -> bool {
    KEYS.iter().any(|it| encode_bytes(it.as_bytes()) == key)
}

/// Checks the invariant for the raw pairs of a backup that `started_at` then.
pub(super) fn check(app: &App, began: u64, pairs: &BTreeMap<Bytes, Bytes>) {
    let writes = app.link.shared.raw_writes.borrow();
    let earliest =
        pairs.values().map(|value| writes[write_index(value)].started_at).fold(began, u64::max);
    check_acknowledged(app, earliest, pairs);
}

fn write_index(value: &Bytes) -> usize {
    String::from_utf8_lossy(value).parse().expect("it is a place")
}

/// Checks that the pairs lack no write that was acknowledged before `earliest`.
pub(super) fn check_acknowledged(app: &App, earliest: u64, pairs: &BTreeMap<Bytes, Bytes>) {
    let writes = app.link.shared.raw_writes.borrow();
    let is_missing = |write: &RawWrite| {
        pairs
            .get(&write.key)
            .is_none_or(|found| writes[write_index(found)].acknowledged_at < write.started_at)
    };
    if let Some(place) =
        writes.iter().position(|write| write.acknowledged_at < earliest && is_missing(write))
    {
        app.link.report_violation(format!("a backup lacks raw write {place}, and has {pairs:?}"));
    }
}
