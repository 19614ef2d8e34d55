//! Interprets a Range request: which pairs it returns, in which order, and with which fields.

use std::cmp::Ordering;

use bytes::Bytes;
use prost::Message as _;
use skerry_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use skerry_proto::etcdserverpb::{KeyValue, RangeRequest};
use skerry_raftstore::engine::KeyRange;

use crate::error::Result;
use crate::reader::{Entry, TenantReader, key_range};
use crate::rows::KeyVersion;
use crate::scan::OwnWrites;

/// The memory of a pair in a response, besides its key and its value.
pub(crate) const PAIR_BYTES: usize = 256;

/// A Range request, and the state of the tenant that it reads.
pub(super) struct RangeQuery {
    pub(super) request: RangeRequest,
    /// The request's revision, or the current one.
    pub(super) revision: i64,
    pub(super) own_writes: OwnWrites,
}

/// A key and its put, as a candidate for the response.
#[derive(Clone)]
pub(super) struct Pair {
    pub(super) key: Bytes,
    pub(super) entry: Entry,
}

impl RangeQuery {
    pub(super) fn range(&self) -> KeyRange {
        key_range(&self.request.key, &self.request.range_end)
    }

    pub(super) fn limit(&self) -> usize {
        if self.request.limit > 0 { self.request.limit as usize } else { usize::MAX }
    }

    pub(super) fn is_sorted(&self) -> bool {
        needs_sorting(&self.request)
    }

    pub(super) fn is_by_descending_key(&self) -> bool {
        self.is_sorted() && self.request.sort_target() == SortTarget::Key
    }

    fn is_by_value(&self) -> bool {
        self.request.sort_target() == SortTarget::Value
    }

    /// Whether a [`Pair`] may have its value. Most sorts read values last, only for the pairs within the limit.
    pub(super) fn holds_values(&self) -> bool {
        self.is_by_value() || !(self.is_sorted() || self.request.keys_only)
    }

    /// Whether a version is within the request's revision bounds. A maximum of 0 means no bound.
    pub(super) fn passes_filters(&self, version: &KeyVersion) -> bool {
        let request = &self.request;
        let within = |revision, min, max| revision >= min && (max == 0 || revision <= max);
        within(version.position.revision, request.min_mod_revision, request.max_mod_revision)
            && within(
                version.create_revision,
                request.min_create_revision,
                request.max_create_revision,
            )
    }

    /// Returns a pair with the fields that [`RangeQuery::compare`] needs.
    pub(super) fn pair(&self, reader: &TenantReader, key: &[u8], mut entry: Entry) -> Result<Pair> {
        // The value of the transaction's own put is in no row, so it could not be read later.
        let is_own_put = entry.version.position.revision > reader.state.revision;
        if self.is_by_value() {
            entry.value = Some(reader.value(&entry)?);
        } else if !self.holds_values() && !is_own_put {
            entry.value = None;
        }
        Ok(Pair { key: Bytes::copy_from_slice(key), entry })
    }

    /// Compares two pairs in the order of the response. Ties are broken by key.
    pub(super) fn compare(&self, one: &Pair, other: &Pair) -> Ordering {
        let compare_by = |field: fn(&KeyVersion) -> i64| {
            field(&one.entry.version).cmp(&field(&other.entry.version))
        };
        let ascending = match self.request.sort_target() {
            SortTarget::Key => one.key.cmp(&other.key),
            SortTarget::Version => compare_by(|version| version.number),
            SortTarget::Create => compare_by(|version| version.create_revision),
            SortTarget::Mod => compare_by(|version| version.position.revision),
            SortTarget::Value => one.entry.value.cmp(&other.entry.value),
        };
        let order = match self.request.sort_order() {
            SortOrder::Descend => ascending.reverse(),
            SortOrder::None | SortOrder::Ascend => ascending,
        };
        order.then_with(|| one.key.cmp(&other.key))
    }

    /// Converts a pair to its form in the response.
    pub(super) fn key_value(
        &self,
        reader: &TenantReader,
        key: Bytes,
        entry: &Entry,
    ) -> Result<KeyValue> {
        let value = if self.request.keys_only { Bytes::new() } else { reader.value(entry)? };
        Ok(KeyValue { key, value, ..self.metadata(&entry.version) })
    }

    /// Returns the fields of a pair other than its key and its value.
    fn metadata(&self, version: &KeyVersion) -> KeyValue {
        // etcd serves keys-only requests from its index, which has no leases.
        let lease = if self.request.keys_only && !self.is_by_value() { 0 } else { version.lease };
        KeyValue { lease, ..version.key_value(Bytes::new(), Bytes::new()) }
    }

    pub(super) fn returned_value_bytes(&self, version: &KeyVersion) -> usize {
        if self.request.keys_only { 0 } else { version.value_bytes as usize }
    }

    /// Returns the exact size of [`RangeQuery::key_value`] as a field of a response, without reading the value.
    pub(super) fn encoded_bytes(&self, key: &[u8], version: &KeyVersion) -> usize {
        // The tags are below 16, and so take one byte. An empty key or value is left out.
        let field_bytes = |bytes| match bytes {
            0 => 0,
            _ => 1 + prost::length_delimiter_len(bytes) + bytes,
        };
        let metadata_bytes = self.metadata(version).encoded_len();
        field_bytes(
            metadata_bytes
                + field_bytes(key.len())
                + field_bytes(self.returned_value_bytes(version)),
        )
    }

    /// Returns the memory of a [`Pair`].
    pub(super) fn memory_bytes(&self, key: &[u8], version: &KeyVersion) -> usize {
        let value_bytes = if self.holds_values() { version.value_bytes as usize } else { 0 };
        PAIR_BYTES + key.len() + value_bytes
    }
}

/// Whether the response has any other order than ascending keys.
pub(crate) fn needs_sorting(request: &RangeRequest) -> bool {
    request.sort_target() != SortTarget::Key || request.sort_order() == SortOrder::Descend
}

/// Whether the request filters keys by their revisions.
pub(crate) fn has_filters(request: &RangeRequest) -> bool {
    request.min_mod_revision != 0
        || request.max_mod_revision != 0
        || request.min_create_revision != 0
        || request.max_create_revision != 0
}
