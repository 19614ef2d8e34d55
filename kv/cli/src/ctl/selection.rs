//! The flags that select the keys of `ctl backup restore`, `ctl import` and `ctl export`, and their destination.

use clap::Args;
use skerry_backup::range::KeySelection;
use skerry_backup::restore;
use skerry_proto::codec::next_prefix;

use super::notation::Notation;
use super::progress_display::MIB;

#[derive(Debug, Args)]
pub(super) struct SelectionFlags {
    /// Only this keyspace
    #[arg(long, value_name = "NAME")]
    pub(super) keyspace: Option<String>,
    /// Only keys with this prefix
    #[arg(long, value_name = "KEY", conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Only keys from this one on
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// Only keys before this one
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    #[command(flatten)]
    notation: Notation,
    /// Copy at most this many MiB per second; default: no limit
    #[arg(long, value_name = "MIB")]
    rate: Option<u32>,
}

#[derive(Debug, Args)]
pub(super) struct DestinationFlags {
    /// Write to this keyspace, and create it if necessary
    #[arg(long, value_name = "NAME")]
    pub(super) into_keyspace: Option<String>,
    /// Add this prefix to every key, replacing --prefix if that is given
    #[arg(long, value_name = "KEY")]
    into_prefix: Option<String>,
    /// Write even if the destination has keys; those that are not overwritten are kept
    #[arg(long)]
    pub(super) overwrite: bool,
    /// Resume an interrupted run of the same command
    #[arg(long, conflicts_with = "restart")]
    pub(super) resume: bool,
    /// Discard the progress of an interrupted run of the same command, and start again
    #[arg(long)]
    pub(super) restart: bool,
}

impl SelectionFlags {
    /// Returns the selected key range.
    pub(super) fn keys(&self) -> KeySelection {
        let (start, end) = match self.parse(&self.prefix) {
            Some(prefix) => (prefix.clone(), next_prefix(&prefix)),
            None => (
                self.parse(&self.start).unwrap_or_default(),
                self.parse(&self.end).unwrap_or_default(),
            ),
        };
        KeySelection { start, end, ..KeySelection::default() }
    }

    /// Combines the selection with the flags that say where and how the keys are written.
    pub(super) fn to_destination(&self, destination: &DestinationFlags) -> restore::Destination {
        restore::Destination {
            keyspace: self.keyspace.clone(),
            keys: self.keys_with_new_prefix(destination),
            into_keyspace: destination.into_keyspace.clone(),
            overwrite: destination.overwrite,
            resume: destination.resume,
            restart: destination.restart,
        }
    }

    /// Returns the selected key range, with the prefix replacement of `--into-prefix`.
    fn keys_with_new_prefix(&self, destination: &DestinationFlags) -> KeySelection {
        let Some(new_prefix) = self.parse(&destination.into_prefix) else {
            return self.keys();
        };
        KeySelection {
            old_prefix: self.parse(&self.prefix).unwrap_or_default(),
            new_prefix,
            ..self.keys()
        }
    }

    /// Returns the rate limit, or 0 if there is none.
    pub(super) fn bytes_per_second(&self) -> u64 {
        u64::from(self.rate.unwrap_or(0)) * MIB
    }

    fn parse(&self, key: &Option<String>) -> Option<Vec<u8>> {
        key.as_ref().map(|key| self.notation.parse(key))
    }
}
