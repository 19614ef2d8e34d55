//! The layout of a tenant's data.

/// A place in the log: a revision, and the number of a change within it, from 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Position {
    pub revision: i64,
    pub ordinal: u64,
}

/// The state row.
#[derive(Clone, Debug, Default)]
pub struct State {
    /// The newest whole revision; 1 at first.
    pub revision: i64,
    /// Reads and new watches below this revision fail; -1 at first.
    pub compacted: i64,
    /// At most `compacted`. All events from this revision on are in the log, and those after it with their `prev_kv`.
    pub removing: i64,
    /// What counts against the quota.
    pub bytes: u64,
    /// The tenant was deleted, and this is its only row.
    pub is_deleted: bool,
}
