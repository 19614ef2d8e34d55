//! Passes the log records of the servers to the application's logger, through the `log` crate.

use std::fmt::{self, Write as _};

use slog::{Drain, KV as _, Key, Level, Never, OwnedKVList, Record};

/// Forwards each record with its module as the target, and with its fields appended to the message.
pub(super) struct LogBridge;

impl Drain for LogBridge {
    type Ok = ();
    type Err = Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let level = match record.level() {
            Level::Critical | Level::Error => log::Level::Error,
            Level::Warning => log::Level::Warn,
            Level::Info => log::Level::Info,
            Level::Debug => log::Level::Debug,
            Level::Trace => log::Level::Trace,
        };
        if !log::log_enabled!(target: record.module(), level) {
            return Ok(());
        }

        // The message is worth logging even if a field cannot be formatted.
        let mut fields = Fields(String::new());
        let _ = record.kv().serialize(record, &mut fields);
        let _ = values.serialize(record, &mut fields);
        log::log!(target: record.module(), level, "{}{}", record.msg(), fields.0);
        Ok(())
    }
}

/// Collects fields as ` key=value`.
struct Fields(String);

impl slog::Serializer for Fields {
    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
        Ok(write!(self.0, " {key}={value}")?)
    }
}
