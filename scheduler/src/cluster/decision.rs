//! The result of an event that changes durable state.

use crate::persist::Change;
use crate::state::records::Record;

/// An answer that may be sent once its changes, if any, are durable and installed.
#[derive(Debug, PartialEq)]
#[must_use]
pub struct Decision<T> {
    pub response: T,
    /// Must be written first, in one batch.
    pub changes: Vec<Change>,
}

impl Decision<()> {
    pub(crate) fn from_record(record: Record) -> Decision<()> {
        Decision { response: (), changes: vec![Change::Record(record)] }
    }
}
