//! The flags by which `ctl backup restore`, `ctl import` and `ctl export` select keys, and say where they go.

use clap::Args;
use skerry_backup::range::Keys;
use skerry_backup::restore;
use skerry_proto::codec::next_prefix;

use super::gauge::MIB;
use crate::text::unescape;

#[derive(Debug, Args)]
pub(super) struct Selection {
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
pub(super) struct Destination {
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

impl Selection {
    pub(super) fn keys(&self) -> Keys {
        let (start, end) = match self.prefix.as_deref().map(unescape) {
            Some(prefix) => (prefix.clone(), next_prefix(&prefix)),
            None => (bytes(self.start.as_deref()), bytes(self.end.as_deref())),
        };
        Keys { start, end, ..Keys::default() }
    }

    pub(super) fn to(&self, destination: &Destination) -> restore::Destination {
        restore::Destination {
            keyspace: self.keyspace.clone(),
            keys: self.keys_into(destination),
            into_keyspace: destination.into_keyspace.clone(),
            overwrite: destination.overwrite,
            resume: destination.resume,
            restart: destination.restart,
        }
    }

    fn keys_into(&self, destination: &Destination) -> Keys {
        let Some(new_prefix) = destination.into_prefix.as_deref().map(unescape) else {
            return self.keys();
        };
        Keys { old_prefix: bytes(self.prefix.as_deref()), new_prefix, ..self.keys() }
    }

    pub(super) fn bytes_per_second(&self) -> u64 {
        u64::from(self.rate.unwrap_or(0)) * MIB
    }
}

fn bytes(key: Option<&str>) -> Vec<u8> {
    key.map(unescape).unwrap_or_default()
}
