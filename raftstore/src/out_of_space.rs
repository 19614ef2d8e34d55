//! Lets the program restart, instead of exiting, when a write fails for lack of disk space.
//!
//! Stores refuse data long before their disk is full, but another program can take the last byte between two checks. An
//! engine whose write has failed must be reopened, so releasing the reserved space is then no longer enough.

use std::sync::OnceLock;

use crate::Error;

type Handler = Box<dyn Fn(&Error) + Send + Sync>;

static HANDLER: OnceLock<Handler> = OnceLock::new();

/// Sets the handler of this process, which returns only if it does not restart the program. Later calls have no effect.
pub fn set_handler(handler: impl Fn(&Error) + Send + Sync + 'static) {
    let _ = HANDLER.set(Box::new(handler));
}

/// Calls the handler if `error`, which is about to end the process, is a lack of disk space.
pub fn on_fatal_error(error: &Error) {
    if let (Error::DiskFull { .. }, Some(handler)) = (error, HANDLER.get()) {
        handler(error);
    }
}
