//! The flags by which `ctl backup restore`, `ctl import` and `ctl export` select keys, and say where they go.

use clap::Args;
use skerry_backup::range::KeySelection;
use skerry_backup::restore;
use skerry_proto::codec::next_prefix;

use super::progress_display::MIB;
use crate::output::text::unescape;

#[derive(Debug, Args)]
pub(super) struct SelectionFlags {
    /// Only this keyspace
    #[arg(long, value_name = "NAME")]
    pub(super) keyspace: Option<String>,
    /// Only keys that begin with this
    #[arg(long, value_name = "KEY", conflicts_with_all = ["start", "end"])]
    prefix: Option<String>,
    /// Only keys from this one on
    #[arg(long, value_name = "KEY")]
    start: Option<String>,
    /// Only keys before this one
    #[arg(long, value_name = "KEY")]
    end: Option<String>,
    /// Copy at most this many MiB a second; default: no limit
    #[arg(long, value_name = "MIB")]
    rate: Option<u32>,
}

#[derive(Debug, Args)]
pub(super) struct DestinationFlags {
    /// Write to this keyspace, and create it if need be
    #[arg(long, value_name = "NAME")]
    pub(super) into_keyspace: Option<String>,
    /// Put this before every key, in place of --prefix
    #[arg(long, value_name = "KEY")]
    into_prefix: Option<String>,
    /// Write even if there are keys already; those that are not overwritten stay
    #[arg(long)]
    pub(super) overwrite: bool,
    /// Go on where the same command was interrupted
    #[arg(long, conflicts_with = "restart")]
    pub(super) resume: bool,
    /// Forget that the same command was interrupted, and begin again
    #[arg(long)]
    pub(super) restart: bool,
}

impl SelectionFlags {
    pub(super) fn keys(&self) -> KeySelection {
        let (start, end) = match self.prefix.as_deref().map(unescape) {
            Some(prefix) => (prefix.clone(), next_prefix(&prefix)),
            None => {
                (unescape_or_empty(self.start.as_deref()), unescape_or_empty(self.end.as_deref()))
            }
        };
        KeySelection { start, end, ..KeySelection::default() }
    }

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

    fn keys_with_new_prefix(&self, destination: &DestinationFlags) -> KeySelection {
        let Some(new_prefix) = destination.into_prefix.as_deref().map(unescape) else {
            return self.keys();
        };
        KeySelection {
            old_prefix: unescape_or_empty(self.prefix.as_deref()),
            new_prefix,
            ..self.keys()
        }
    }

    pub(super) fn bytes_per_second(&self) -> u64 {
        u64::from(self.rate.unwrap_or(0)) * MIB
    }
}

fn unescape_or_empty(key: Option<&str>) -> Vec<u8> {
    key.map(unescape).unwrap_or_default()
}
