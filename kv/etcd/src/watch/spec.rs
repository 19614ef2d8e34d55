//! The identity of a watcher, and the events that it has requested. Neither changes after the watcher is created.

use bytes::Bytes;
use skerry_proto::etcdserverpb::WatchCreateRequest;
use skerry_proto::etcdserverpb::watch_create_request::FilterType;
use skerry_raftstore::engine::KeyRange;

use crate::reader::key_range;
use crate::rows::{LogPosition, TenantState};

/// Identifies a watch stream among those of its tenant on this store.
pub(super) type StreamId = u64;
/// Identifies a watcher by its stream and by the watch id that the client sees.
pub(super) type WatcherId = (StreamId, i64);

/// The events that a watcher has requested, and how they are to be sent.
pub(super) struct WatchSpec {
    pub(super) range: KeyRange,
    /// The first position of the log that is watched.
    pub(super) start: LogPosition,
    pub(super) includes_puts: bool,
    pub(super) includes_deletes: bool,
    pub(super) prev_kv: bool,
    /// The compacted revision when the watcher was created.
    pub(super) compacted: i64,
    pub(super) allows_fragments: bool,
    pub(super) progress_notify: bool,
    /// The lowest revision that a progress response may report. A lower one would make the client resume too early.
    pub(super) progress_revision_min: i64,
}

impl WatchSpec {
    /// Whether the watcher gets this put or delete of `key`.
    pub(super) fn matches(&self, key: &[u8], is_delete: bool) -> bool {
        self.passes_filters(is_delete) && self.range.contains(key)
    }

    pub(super) fn passes_filters(&self, is_delete: bool) -> bool {
        if is_delete { self.includes_deletes } else { self.includes_puts }
    }
}

/// Interprets a create request. A start revision of 0 means the revision after the current one.
pub(super) fn watch_spec(request: &WatchCreateRequest, state: &TenantState) -> WatchSpec {
    let &TenantState { revision, compacted, .. } = state;

    // The keys are copied, because a slice would keep the connection's buffer allocated.
    let key = Bytes::copy_from_slice(if request.key.is_empty() { &[0] } else { &request.key });
    let lacks_filter = |filter: FilterType| !request.filters.contains(&filter.into());
    let start = if request.start_revision == 0 { revision + 1 } else { request.start_revision };

    WatchSpec {
        range: key_range(&key, &Bytes::copy_from_slice(&request.range_end)),
        start: LogPosition::revision_start(start),
        includes_puts: lacks_filter(FilterType::Noput),
        includes_deletes: lacks_filter(FilterType::Nodelete),
        prev_kv: request.prev_kv,
        compacted,
        allows_fragments: request.fragment,
        progress_notify: request.progress_notify,
        progress_revision_min: request.start_revision.max(revision),
    }
}
