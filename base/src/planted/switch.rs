//! Turns a [planted bug](super) on and off.

use std::cell::Cell;
use std::thread::LocalKey;

type Switch<Bug> = &'static LocalKey<Cell<Option<Bug>>>;

/// In every program that has the bugs, however it was optimised or stripped. `packaging/dist` looks for it.
#[cfg(planted_bugs)]
#[used]
static MARK: &str = "this build of Skerry has planted bugs";

/// Sets this thread's `switch` until the guard is dropped. `None` suspends a bug.
pub fn plant<Bug: 'static>(switch: Switch<Bug>, bug: Option<Bug>) -> Guard<Bug> {
    assert!(super::ENABLED || bug.is_none(), "only development builds have planted bugs");
    Guard { switch, previous: switch.replace(bug) }
}

/// Restores a switch's previous value. Drop guards on their own thread, newest first.
#[must_use]
pub struct Guard<Bug: 'static> {
    switch: Switch<Bug>,
    previous: Option<Bug>,
}

impl<Bug: 'static> Drop for Guard<Bug> {
    fn drop(&mut self) {
        self.switch.set(self.previous.take());
    }
}
