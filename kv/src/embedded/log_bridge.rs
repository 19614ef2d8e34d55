//! Passes the log records of the servers to the application's logger, through the `log` crate, or prints them.

use std::fmt::{self, Write as _};
use std::io::{self, Write as _};

use skerry_base::time::{Clock as _, SystemClock};
use skerry_scheduler::api::format_rfc3339;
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

        log::log!(target: record.module(), level, "{}", message_with_fields(record, values));
        Ok(())
    }
}

/// Prints each record as one line on stderr, for the setting `debug`.
pub(super) struct StderrDrain;

impl Drain for StderrDrain {
    type Ok = ();
    type Err = Never;

    /// Ignores write errors: there is nowhere to report them.
    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), Never> {
        let time = format_rfc3339(SystemClock.wall_ms());
        // The line is written at once, so that the lines of concurrent threads do not interleave.
        let line = format!("{time} {} {}\n", record.level(), message_with_fields(record, values));
        let _ = io::stderr().write_all(line.as_bytes());
        Ok(())
    }
}

fn message_with_fields(record: &Record<'_>, values: &OwnedKVList) -> String {
    // The message is worth logging even if a field cannot be formatted.
    let mut fields = Fields(record.msg().to_string());
    let _ = record.kv().serialize(record, &mut fields);
    let _ = values.serialize(record, &mut fields);
    fields.0
}

/// Appends fields as ` key=value`.
struct Fields(String);

impl slog::Serializer for Fields {
    fn emit_arguments(&mut self, key: Key, value: &fmt::Arguments<'_>) -> slog::Result {
        Ok(write!(self.0, " {key}={value}")?)
    }
}
