//! The keys of a watch in their [three forms](crate::keys).

use bytes::Bytes;
use skerry_proto::codec::KeyMode;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::KeyspaceId;
use skerry_proto::watchpb::change::Kind;
use skerry_proto::watchpb::{self, Cursor};

use super::{Change, WatchOptions};
use crate::keys::KeyCodec;

/// The keys that a watch covers, and the conversions between their forms.
pub(super) struct WatchSubject {
    pub(super) options: WatchOptions,
    /// The watched range as wire keys, as requests carry it.
    pub(super) wire: watchpb::Subject,
    /// The watched range as region boundaries.
    pub(super) range: Cursor,
    /// Converts between wire keys and boundaries.
    boundary_codec: KeyCodec,
    /// Converts between wire keys and user keys.
    user_codec: KeyCodec,
}

impl WatchSubject {
    pub(super) fn new(options: WatchOptions, keyspace: Option<KeyspaceId>) -> WatchSubject {
        let mode = if options.is_raw() { KeyMode::Raw } else { KeyMode::Transactional };
        let boundary_codec = KeyCodec::new(mode, keyspace);
        // A backup watches all keyspaces, so its keys keep their prefixes.
        let user_codec = KeyCodec::new(mode, if options.is_bulk { None } else { keyspace });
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

    /// Converts a put or a delete from a store to the application's form.
    pub(super) fn to_user_change(&self, change: watchpb::Change) -> Change {
        Change {
            key: self.user_codec.to_user(&change.key),
            // On the wire, 0 means that the key does not expire.
            expires_at: (change.expires_at != 0).then_some(change.expires_at),
            value: (change.kind() == Kind::Put).then(|| change.value.to_vec()),
        }
    }

    /// Returns the range of the application's keys between two boundaries, if any key can lie there.
    pub(super) fn user_range(&self, range: KeyBounds<'_>) -> Option<(Vec<u8>, Vec<u8>)> {
        let start = self.boundary_codec.first_key_from(range.start);
        let end = self.boundary_codec.first_key_from(range.end);
        if !range.end.is_empty() && start >= end {
            return None;
        }

        // The end of the watch may be the end of the keyspace, which is not a key inside it.
        let user_end = if end == self.wire.end_key {
            self.options.end.clone()
        } else {
            self.user_codec.to_user(&end)
        };
        Some((self.user_codec.to_user(&start), user_end))
    }

    /// Returns the boundaries around one key of the application.
    pub(super) fn user_key_range(&self, key: &[u8]) -> Cursor {
        self.wire_key_range(&self.user_codec.to_wire(key))
    }

    /// Returns the boundaries around one wire key.
    pub(super) fn wire_key_range(&self, key: &[u8]) -> Cursor {
        let next_key = [key, &[0]].concat();
        let start = self.boundary_codec.to_boundary(key);
        let end = self.boundary_codec.to_boundary(&next_key);
        Cursor::new(KeyBounds::new(&start, &end), None)
    }
}
