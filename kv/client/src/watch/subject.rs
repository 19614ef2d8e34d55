//! The keys of a watch in their [three forms](crate::keys).

use bytes::Bytes;
use skerry_proto::codec::KeyMode;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::KeyspaceId;
use skerry_proto::watchpb::change::Kind;
use skerry_proto::watchpb::{self, Cursor};

use super::{Change, WatchOptions};
use crate::keys::KeyForm;

pub(super) struct Subject {
    pub(super) options: WatchOptions,
    pub(super) wire: watchpb::Subject,
    /// As region boundaries.
    pub(super) range: Cursor,
    /// Between wire keys and boundaries, and between wire keys and those of the application.
    encoding: KeyForm,
    prefix: KeyForm,
}

impl Subject {
    pub(super) fn new(options: WatchOptions, keyspace: Option<KeyspaceId>) -> Subject {
        let mode = if options.is_raw() { KeyMode::Raw } else { KeyMode::Transactional };
        let (encoding, prefix) = (
            KeyForm::new(mode, keyspace),
            KeyForm::new(mode, keyspace.filter(|_| !options.is_bulk)),
        );
        let (start_key, end_key) = (prefix.wire(&options.start), prefix.wire_end(&options.end));
        let [start, end] = [&start_key, &end_key].map(|key| match key.is_empty() {
            true => Bytes::new(),
            false => encoding.boundary(key).into_owned().into(),
        });
        let wire = watchpb::Subject { space: options.space.into(), start_key, end_key };
        Subject { options, wire, range: Cursor { start, end, position: None }, encoding, prefix }
    }

    pub(super) fn change(&self, change: watchpb::Change) -> Change {
        Change {
            key: self.prefix.user(&change.key),
            expires_at: (change.expires_at != 0).then_some(change.expires_at),
            value: (change.kind() == Kind::Put).then(|| change.value.to_vec()),
        }
    }

    /// Returns the range of the application's keys between two boundaries, if any key can lie there.
    pub(super) fn user_range(&self, range: KeyBounds<'_>) -> Option<(Vec<u8>, Vec<u8>)> {
        let [start, end] = [range.start, range.end].map(|it| self.encoding.first_key_from(it));
        let user_end = if end == self.wire.end_key {
            self.options.end.clone()
        } else {
            self.prefix.user(&end)
        };
        (range.end.is_empty() || start < end).then(|| (self.prefix.user(&start), user_end))
    }

    /// Returns the boundaries around one key of the application.
    pub(super) fn around_user_key(&self, key: &[u8]) -> Cursor {
        self.around(&self.prefix.wire(key))
    }

    /// Returns the boundaries around one wire key.
    pub(super) fn around(&self, key: &[u8]) -> Cursor {
        let next = [key, &[0]].concat();
        Cursor::new(
            KeyBounds::new(&self.encoding.boundary(key), &self.encoding.boundary(&next)),
            None,
        )
    }
}
