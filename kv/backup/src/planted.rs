//! Bugs that a test plants, to show that the simulator would find them.
//!
//! `base/src/planted.rs` explains the mechanism.

thread_local! {
    /// The bug that is planted on this thread.
    pub static SWITCH: std::cell::Cell<Option<Planted>> = const { std::cell::Cell::new(None) };
}

/// Marks the site of a planted bug.
macro_rules! planted_bug {
    ($($site:tt)+) => {
        skerry_base::planted_site!($crate::planted::SWITCH, $crate::planted::Planted, $($site)+);
    };
}
pub(crate) use planted_bug;

/// The bugs that can be planted in this crate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Planted {
    /// A backup reuses the files of the previous backup without checking them.
    LostFileOverlooked,
    /// The log moves its barrier before it has stored the segment.
    BarrierBeforeSegment,
    /// A writer does not ask the scheduler whether the history in a location is its own.
    OwnerUnchecked,
    /// A standby that restarts erases its data before it has read the new backup.
    EraseBeforeVerify,
    /// The inspection of a location looks only at the last segment.
    GapOverlooked,
    /// A promotion does not finish the step that the standby was applying.
    JournalIgnored,
    /// A standby is promoted without closing the location.
    PromotionUnrecorded,
    /// The stores' record of a promotion is ignored, so a scheduler that has forgotten the promotion is believed.
    PromotionRecordIgnored,
    /// A standby applies the changes of an etcd tenant to another that has the same name in its backup.
    TenantIdIgnored,
}
