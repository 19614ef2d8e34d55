//! Counts and logs refusals and reloads, and lists them for `/metrics`.

use std::fmt::{Display, Write as _};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use slog::{Logger, error, warn};

use crate::now_s;

/// Each reason is logged at most once in this time, so that strangers cannot fill the log.
const QUIET_S: u64 = 10;

/// Why a connection or a request was refused, or a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    Plain,
    NoCertificate,
    Authority,
    Expired,
    NotYetValid,
    Usage,
    Revoked,
    Name,
    Protocol,
    Timeout,
    SlowReader,
    Backlog,
    TooMany,
    Role,
    Keys,
    Path,
}

/// In the order of [`Reason`].
#[rustfmt::skip]
const LABELS: [&str; Reason::Path as usize + 1] = [
    "plain", "no-certificate", "authority", "expired", "not-yet-valid", "usage", "revoked", "name", "protocol",
    "timeout", "slow-reader", "backlog", "too-many", "role", "keys", "path",
];

/// One value of `/metrics`. Readings with the same name are adjacent.
pub(crate) struct Reading {
    name: &'static str,
    help: &'static str,
    pub(crate) label: (&'static str, &'static str),
    pub(crate) value: u64,
}

pub(crate) struct Counters {
    refusals: [AtomicU64; LABELS.len()],
    logged_at_s: [AtomicU64; LABELS.len()],
    refused_at_s: AtomicU64,
    pub(crate) reloads: AtomicU64,
    pub(crate) failed_reloads: AtomicU64,
    pub(crate) logger: Logger,
}

impl Counters {
    pub(crate) fn new(logger: Logger) -> Counters {
        let (refusals, logged_at_s, refused_at_s, reloads, failed_reloads) = Default::default();
        Counters { refusals, logged_at_s, refused_at_s, reloads, failed_reloads, logger }
    }

    /// Returns the new count.
    pub(crate) fn count(&self, reason: Reason) -> u64 {
        1 + self.refusals[reason as usize].fetch_add(1, Relaxed)
    }

    pub(crate) fn refuse(&self, reason: Reason, peer: SocketAddr, detail: &dyn Display) {
        let count = self.count(reason);
        if is_due(&self.logged_at_s[reason as usize]) {
            warn!(self.logger, "a peer was refused"; "reason" => LABELS[reason as usize],
                "peer" => %peer, "detail" => %detail, "so_far" => count);
        }
    }

    pub(crate) fn refused_by(&self, peer: SocketAddr, reason: &str) {
        if is_due(&self.refused_at_s) {
            error!(self.logger, "another node refuses this node's certificate"; "reason" => reason, "peer" => %peer);
        }
    }

    /// `open` has the numbers of plain connections and of those with TLS. `expiries_s` has the ends of the own
    /// certificate and of the authority's.
    pub(crate) fn readings(&self, open: [u64; 2], expiries_s: Option<(u64, u64)>) -> Vec<Reading> {
        let mut readings = Vec::new();
        let mut add = |name, help, label, values: &[(&'static str, u64)]| {
            let reading = |&(of, value)| Reading { name, help, label: (label, of), value };
            readings.extend(values.iter().map(reading));
        };
        let help = "Connections that this process has accepted and that are open.";
        add("skerry_connections", help, "kind", &[("plain", open[0]), ("tls", open[1])]);
        let counts = self.refusals.iter().map(|count| count.load(Relaxed));
        let refusals: Vec<_> = LABELS.into_iter().zip(counts).collect();
        let help = "Connections and requests that this process has refused or cut off.";
        add("skerry_refusals_total", help, "reason", &refusals);
        if let Some((own, authority)) = expiries_s {
            let help = "When the certificate in use expires, in seconds since 1970.";
            let ends = [("own", own), ("authority", authority)];
            add("skerry_certificate_expiry_seconds", help, "of", &ends);
            let help = "Changes of the TLS files. After a failed one the old files stay in use.";
            let (ok, failed) = (self.reloads.load(Relaxed), self.failed_reloads.load(Relaxed));
            let results = [("ok", ok), ("failed", failed)];
            add("skerry_certificate_reloads_total", help, "result", &results);
        }
        readings
    }
}

/// Returns true once in each period.
fn is_due(logged_at_s: &AtomicU64) -> bool {
    let period = now_s() / QUIET_S * QUIET_S;
    logged_at_s.swap(period, Relaxed) != period
}

pub(crate) fn text(readings: &[Reading]) -> String {
    let mut text = String::new();
    for family in readings.chunk_by(|one, other| one.name == other.name) {
        let Reading { name, help, .. } = family[0];
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
        for Reading { label: (label, of), value, .. } in family {
            let _ = writeln!(text, "{name}{{{label}=\"{of}\"}} {value}");
        }
    }
    text
}
