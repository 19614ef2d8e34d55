//! The flags of `skerry ctl etcd` for automatic compaction. They are named like etcd's flags, so they must mean the
//! same.

use clap::{Args, ValueEnum};
use skerry_scheduler::cluster::etcd_tenants::EtcdSettings;

use super::parse_ms;
use crate::error::{Error, Result};

const HOUR_MS: u64 = 3_600_000;

#[derive(Debug, Args)]
pub(super) struct Flags {
    /// How much history to keep, such as 1h; 0, the default, keeps all
    #[arg(long = "auto-compaction-retention", value_name = "TIME|NUMBER", value_parser = parse_retention)]
    retention: Option<Retention>,
    /// The unit of a retention that is a plain number: hours (periodic) or revisions
    #[arg(long = "auto-compaction-mode", requires = "retention")]
    mode: Option<Mode>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Mode {
    Periodic,
    Revision,
}

/// The value of `--auto-compaction-retention`.
#[derive(Clone, Copy, Debug)]
enum Retention {
    /// A number without a unit: hours or revisions, depending on the mode.
    Number(u64),
    Milliseconds(u64),
}

fn parse_retention(text: &str) -> Result<Retention, humantime::DurationError> {
    match text.parse() {
        Ok(number) => Ok(Retention::Number(number)),
        Err(_) => parse_ms(text).map(Retention::Milliseconds),
    }
}

impl Flags {
    /// Returns settings in which only the retention is set. Fails if the flags are ambiguous or contradict each other.
    pub(super) fn settings(&self) -> Result<EtcdSettings> {
        let mut settings = EtcdSettings::default();
        let Some(retention) = self.retention else { return Ok(settings) };

        match (retention, self.mode) {
            (Retention::Milliseconds(ms), None | Some(Mode::Periodic)) => {
                settings.retention_ms = Some(ms)
            }
            (Retention::Number(hours), Some(Mode::Periodic)) => {
                settings.retention_ms = Some(hours.saturating_mul(HOUR_MS));
            }
            (Retention::Number(count), Some(Mode::Revision)) => {
                settings.retention_revisions = Some(count)
            }
            (Retention::Number(0), None) => settings.retention_ms = Some(0),
            // etcd reads this as hours, but a count of revisions looks the same.
            (Retention::Number(number), None) => {
                return Err(Error(format!(
                    "--auto-compaction-retention {number} is ambiguous; write {number}h for hours, or add \
                     --auto-compaction-mode revision"
                )));
            }
            (Retention::Milliseconds(_), Some(Mode::Revision)) => {
                return Err(Error(
                    "--auto-compaction-mode revision needs a number of revisions, not a time"
                        .into(),
                ));
            }
        }
        Ok(settings)
    }
}
