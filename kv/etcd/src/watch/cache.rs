//! The newest events of a tenant, encoded once for all watchers of its `group`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::etcdserverpb::Event;

use crate::Result;
use crate::host::Config;
use crate::reader::{Change, TenantReader};
use crate::rows::LogPosition;

/// A tenant may hold this fraction of what is free, so something is always left for the next.
const SHARE_DIVISOR: usize = 4;

pub(super) struct EncodedEvent {
    pub(super) position: LogPosition,
    pub(super) key: Bytes,
    pub(super) is_delete: bool,
    event: Bytes,
    /// If `prev_kv` was looked up, where it begins. It is the last field, so the bytes before it are an event too.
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
            // A slice would keep the whole row.
            key: Bytes::copy_from_slice(&change.kv.key),
            is_delete: change.is_delete(),
            event: event.encode_to_vec().into(),
            prev_kv_offset: with_prev_kv.then(|| Event { prev_kv: None, ..event }.encoded_len()),
        })
    }

    /// Returns `None` if `prev_kv` is wanted, and was not looked up.
    pub(super) fn event(&self, with_prev_kv: bool) -> Option<Bytes> {
        match (with_prev_kv, self.prev_kv_offset) {
            (true, None) => None,
            (false, Some(offset)) => Some(self.event.slice(..offset)),
            _ => Some(self.event.clone()),
        }
    }

    pub(super) fn bytes(&self) -> usize {
        size_of::<EncodedEvent>() + self.key.len() + self.event.len()
    }
}

/// Has every event from its first one to the newest that the group knows.
pub(super) struct EventCache {
    events: VecDeque<EncodedEvent>,
    bytes: usize,
    store_bytes: Arc<AtomicUsize>,
    store_bytes_max: usize,
}

impl EventCache {
    pub(super) fn new(config: &Config, store_bytes: Arc<AtomicUsize>) -> EventCache {
        let store_bytes_max = config.watch_cache_bytes;
        EventCache { events: VecDeque::new(), bytes: 0, store_bytes, store_bytes_max }
    }

    pub(super) fn start(&self) -> Option<LogPosition> {
        self.events.front().map(|event| event.position)
    }

    /// Returns the events from `position` on, if it has them all.
    pub(super) fn since(
        &self,
        position: LogPosition,
    ) -> Option<impl Iterator<Item = &EncodedEvent>> {
        let first = self.events.partition_point(|event| event.position < position);
        (self.start()? <= position).then(|| self.events.range(first..))
    }

    pub(super) fn push(&mut self, event: EncodedEvent) {
        self.bytes += event.bytes();
        self.store_bytes.fetch_add(event.bytes(), Ordering::Relaxed);
        self.events.push_back(event);
        while SHARE_DIVISOR * self.bytes + self.store_bytes.load(Ordering::Relaxed)
            > self.store_bytes_max
            && let Some(oldest) = self.events.pop_front()
        {
            self.release(oldest.bytes());
        }
    }

    pub(super) fn clear(&mut self) {
        self.events = VecDeque::new();
        self.release(self.bytes);
    }

    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.store_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }
}
