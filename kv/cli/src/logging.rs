//! The logger of a server process, which writes to stderr.
//!
//! Lines go through a bounded queue to one writer thread. If the terminal is too slow, lines are dropped and counted,
//! so a request never waits for logging.

use std::io::{BufWriter, IsTerminal as _};

use skerry_proto::redaction::Redaction;
use skerry_server::logging::{JsonDrain, LogConfig, LogFormat, LogLevel, RecentLinesDrain, Redact};
use slog::{Drain, Logger, Never};

/// How many lines may wait for the writer thread; above that they are dropped and counted.
const QUEUED_LINES_MAX: usize = 4_096;

/// The logger and the guard of its writer thread. Dropping it flushes all queued lines.
pub(crate) struct Logging {
    pub(crate) logger: Logger,
    // Dropped last: joins the writer thread after it has emptied its queue.
    _writer: slog_async::AsyncGuard,
}

/// Starts logging to stderr. Call once per process, before starting anything else.
pub(crate) fn start(config: &LogConfig) -> Logging {
    match config.redact {
        Redact::Hide(true) => Redaction::Hidden.apply(),
        Redact::Hide(false) => Redaction::Shown.apply(),
        Redact::Marker(_) => Redaction::Marked.apply(),
    }

    match config.format {
        LogFormat::Text if std::io::stderr().is_terminal() => {
            let decorator = slog_term::TermDecorator::new().stderr().build();
            let format = slog_term::FullFormat::new(decorator).use_utc_timestamp().build();
            start_async(format.ignore_res(), config.level)
        }
        LogFormat::Text => {
            // The format flushes after each line. Without a buffer, every word would be a system call.
            let decorator = slog_term::PlainDecorator::new(BufWriter::new(std::io::stderr()));
            let format = slog_term::FullFormat::new(decorator).use_utc_timestamp().build();
            start_async(format.ignore_res(), config.level)
        }
        LogFormat::Json => start_async(JsonDrain::new(std::io::stderr()), config.level),
    }
}

/// Wraps `drain` in the queue and the level filter.
fn start_async<D>(drain: D, level: LogLevel) -> Logging
where
    D: Drain<Ok = (), Err = Never> + Send + 'static,
{
    let drains = slog::Duplicate(RecentLinesDrain, drain).ignore_res();
    let (queue, writer) = slog_async::Async::new(drains)
        .chan_size(QUEUED_LINES_MAX)
        .overflow_strategy(slog_async::OverflowStrategy::DropAndReport)
        .thread_name("logging".to_string())
        .build_with_guard();

    let filtered = queue.filter(move |record| record.level().is_at_least(level.effective()));
    Logging { logger: Logger::root(filtered.ignore_res(), slog::o!()), _writer: writer }
}
