//! The newest events of a tenant, encoded once for all watchers of its `group`.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::etcdserverpb::Event;

use super::share::CacheShare;
use crate::Result;
use crate::reader::{Change, TenantReader};
use crate::rows::LogPosition;

/// An event in its wire encoding, with the fields that decide which watchers get it.
pub(super) struct EncodedEvent {
    pub(super) position: LogPosition,
    pub(super) key: Bytes,
    pub(super) is_delete: bool,
    event: Bytes,
    /// The offset of `prev_kv` in `event`, if it was looked up. It is the last field, so the bytes before it are a
    /// valid event too.
    prev_kv_offset: Option<usize>,
}

impl EncodedEvent {
    pub(super) fn new(
        reader: &TenantReader,
        change: &Change,
        with_prev_kv: bool,
    ) -> Result<EncodedEvent> {
        let event = reader.event(change, with_prev_kv)?;
        Ok(EncodedEvent {
            position: change.position,
            // The key is copied, because a slice would keep the whole row allocated.
            key: Bytes::copy_from_slice(&change.kv.key),
            is_delete: change.is_delete(),
            event: event.encode_to_vec().into(),
            prev_kv_offset: with_prev_kv.then(|| Event { prev_kv: None, ..event }.encoded_len()),
        })
    }

    /// Returns the encoded event, or `None` if `prev_kv` is requested but was not looked up.
    pub(super) fn event(&self, with_prev_kv: bool) -> Option<Bytes> {
        match (with_prev_kv, self.prev_kv_offset) {
            (true, None) => None,
            (false, Some(offset)) => Some(self.event.slice(..offset)),
            _ => Some(self.event.clone()),
        }
    }

    /// Returns the memory that the event takes.
    pub(super) fn bytes(&self) -> usize {
        size_of::<EncodedEvent>() + self.key.len() + self.event.len()
    }
}

/// A suffix of the log without gaps, which ends with the newest event that the group has dispatched.
pub(super) struct EventCache {
    events: VecDeque<EncodedEvent>,
    share: CacheShare,
}

impl EventCache {
    pub(super) fn new(share: CacheShare) -> EventCache {
        EventCache { events: VecDeque::new(), share }
    }

    /// Returns the position of the oldest cached event.
    pub(super) fn start(&self) -> Option<LogPosition> {
        self.events.front().map(|event| event.position)
    }

    /// Returns the events from `position` on, or `None` if the cache does not reach back that far.
    pub(super) fn since(
        &self,
        position: LogPosition,
    ) -> Option<impl Iterator<Item = &EncodedEvent>> {
        if position < self.start()? {
            return None;
        }
        let first = self.events.partition_point(|event| event.position < position);
        Some(self.events.range(first..))
    }

    /// Appends the next event of the log, and evicts the oldest events while the cache exceeds its share.
    pub(super) fn push(&mut self, event: EncodedEvent) {
        assert!(
            self.events.back().is_none_or(|newest| newest.position < event.position),
            "events must be cached in log order"
        );

        self.share.add(event.bytes());
        self.events.push_back(event);

        while self.share.is_exceeded()
            && let Some(oldest) = self.events.pop_front()
        {
            self.share.release(oldest.bytes());
        }
    }

    pub(super) fn clear(&mut self) {
        self.events = VecDeque::new();
        self.share.release(self.share.bytes);
    }
}
