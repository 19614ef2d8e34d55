//! The keys of a watch in their [three forms](crate::keys).

use bytes::Bytes;
use skerry_proto::codec::KeyMode;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::KeyspaceId;
use skerry_proto::watchpb::change::Kind;
use skerry_proto::watchpb::{self, Cursor};

use super::{Change, WatchOptions};
use crate::keys::KeyCodec;

pub(super) struct WatchSubject {
    pub(super) options: WatchOptions,
    pub(super) wire: watchpb::Subject,
    /// As region boundaries.
    pub(super) range: Cursor,
    /// Between wire keys and boundaries, and between wire keys and those of the application.
    boundary_codec: KeyCodec,
    user_codec: KeyCodec,
}

impl WatchSubject {
    pub(super) fn new(options: WatchOptions, keyspace: Option<KeyspaceId>) -> WatchSubject {
        let mode = if options.is_raw() { KeyMode::Raw } else { KeyMode::Transactional };
        let boundary_codec = KeyCodec::new(mode, keyspace);
        let user_codec = KeyCodec::new(mode, keyspace.filter(|_| !options.is_bulk));
        let start_key = user_codec.to_wire(&options.start);
        let end_key = user_codec.to_wire_end(&options.end);
        let [start, end] = [&start_key, &end_key].map(|key| {
            if key.is_empty() {
                Bytes::new()
            } else {
                boundary_codec.to_boundary(key).into_owned().into()
            }
        });
        let wire = watchpb::Subject { space: options.space.into(), start_key, end_key };
        WatchSubject {
            options,
            wire,
            range: Cursor { start, end, position: None },
            boundary_codec,
            user_codec,
        }
    }

    pub(super) fn to_user_change(&self, change: watchpb::Change) -> Change {
        Change {
            key: self.user_codec.to_user(&change.key),
            expires_at: (change.expires_at != 0).then_some(change.expires_at),
            value: (change.kind() == Kind::Put).then(|| change.value.to_vec()),
        }
    }

    /// Returns the range of the application's keys between two boundaries, if any key can lie there.
    pub(super) fn user_range(&self, range: KeyBounds<'_>) -> Option<(Vec<u8>, Vec<u8>)> {
        let [start, end] =
            [range.start, range.end].map(|it| self.boundary_codec.first_key_from(it));
        let user_end = if end == self.wire.end_key {
            self.options.end.clone()
        } else {
            self.user_codec.to_user(&end)
        };
        (range.end.is_empty() || start < end).then(|| (self.user_codec.to_user(&start), user_end))
    }

    /// Returns the boundaries around one key of the application.
    pub(super) fn user_key_range(&self, key: &[u8]) -> Cursor {
        self.wire_key_range(&self.user_codec.to_wire(key))
    }

    /// Returns the boundaries around one wire key.
    pub(super) fn wire_key_range(&self, key: &[u8]) -> Cursor {
        let next = [key, &[0]].concat();
        Cursor::new(
            KeyBounds::new(
                &self.boundary_codec.to_boundary(key),
                &self.boundary_codec.to_boundary(&next),
            ),
            None,
        )
    }
}
