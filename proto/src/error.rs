//! Decoding errors. The caller must refuse the request or report corruption, depending on where the bytes came from.

use thiserror::Error;

/// An invalid encoding. This crate never panics on malformed bytes from clients or disk.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
#[non_exhaustive]
pub enum Error {
    /// The bytes end before the encoding does.
    #[error("encoding is truncated after {length} bytes")]
    Truncated {
        /// How many bytes there were.
        length: usize,
    },

    /// A group of eight ends with a marker byte that no encoder writes.
    #[error("group at offset {offset} ends with marker {marker:#04x}")]
    InvalidMarker {
        /// Where the group begins.
        offset: usize,
        marker: u8,
    },

    /// The padding of a last group is not zero. Accepting it would give one key two encodings.
    #[error("group at offset {offset} has non-zero padding")]
    InvalidPadding {
        /// Where the group begins.
        offset: usize,
    },

    /// A keyspace id does not fit in the three bytes that keys have for it.
    #[error("keyspace {id} does not fit into three bytes")]
    KeyspaceTooLarge { id: u32 },
}

pub type Result<T> = std::result::Result<T, Error>;
