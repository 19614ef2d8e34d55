//! Exits the process when its store detects corrupted data, after giving the program a chance to restart instead.
//!
//! Corruption cannot be repaired in place, because an engine that has detected it may refuse all writes. A program that
//! can heal its store therefore sets an *alarm*: a callback that records the error and restarts the program
//! (`kv/admin/src/store/healing.rs`).
//!
//! **Invariant.** Only the store's own engines and threads raise the alarm. A scheduler in the same process has engines
//! too, and giving up the store's replicas would not repair those. Checked by
//! `corruption_raises_the_alarm_only_on_a_watched_thread`.

use std::cell::Cell;
use std::sync::{Arc, OnceLock};

use skerry_base::time::fatal;

use crate::{Corruption, Error, out_of_space};

/// A callback for corruption that is about to end the process.
pub type Alarm = Arc<dyn Fn(&Corruption) + Send + Sync>;

static ALARM: OnceLock<Alarm> = OnceLock::new();

thread_local! {
    /// Whether this thread works for the store.
    static RAISES_ALARM: Cell<bool> = const { Cell::new(false) };
}

/// Sets the alarm of this process. The callback returns only if the restart has failed. Later calls have no effect.
pub fn set_alarm(alarm: impl Fn(&Corruption) + Send + Sync + 'static) {
    let _ = ALARM.set(Arc::new(alarm));
}

/// Calls the alarm, if there is one and the store's `error` is corruption.
pub fn raise_alarm(error: &Error) {
    if let (Error::Corrupted(corruption), Some(alarm)) = (error, ALARM.get()) {
        alarm(corruption);
    }
}

/// Sets whether the current thread works for the store, in which case its fatal errors raise the alarm.
pub(crate) fn set_thread_raises_alarm(raises_alarm: bool) {
    RAISES_ALARM.set(raises_alarm);
}

/// Exits the process because an actor has failed with `error`.
pub(crate) fn exit_on_error(error: &Error) -> ! {
    if RAISES_ALARM.get() {
        raise_alarm(error);
    }
    out_of_space::on_fatal_error(error);
    fatal(&error.to_string())
}

#[cfg(test)]
mod tests {
    use skerry_base::time::stderr_of_fatal_test;

    use super::*;
    use crate::CorruptionKind;

    fn exit_on_corruption() {
        set_alarm(|_| fatal("the alarm is raised"));
        exit_on_error(&Error::corrupted(CorruptionKind::Record, "a value", "a bit has flipped"));
    }

    #[test]
    #[ignore = "ends its process"]
    fn fails_on_a_watched_thread() {
        set_thread_raises_alarm(true);
        exit_on_corruption();
    }

    #[test]
    #[ignore = "ends its process"]
    fn fails_on_another_thread() {
        exit_on_corruption();
    }

    #[test]
    fn corruption_raises_the_alarm_only_on_a_watched_thread() {
        assert!(
            stderr_of_fatal_test("corruption::tests::fails_on_a_watched_thread").contains("alarm")
        );
        assert!(
            stderr_of_fatal_test("corruption::tests::fails_on_another_thread")
                .contains("corruption=record")
        );
    }
}
