//! Counts and logs refusals and reloads, and lists them for `/metrics`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
#[cfg(feature = "server")]
use skerry_base::metrics::{MetricSample, render};

use crate::now_s;
#[cfg(feature = "server")]
use crate::validity::ChainValidity;

/// Each reason is logged at most once in this time, so that strangers cannot fill the log.
const LOG_INTERVAL_S: u64 = 10;
/// How long a failed attempt to dial is reported. Nodes try again, and send heartbeats, more often than this.
const DIAL_FAILURE_TTL_S: u64 = 20;
/// How long a refusal counts as recent. gRPC's clients wait at most two minutes before they connect again.
const RECENT_REFUSAL_S: u64 = 150;
/// The most servers for which a dial failure is kept, so that heartbeats stay small.
const DIAL_FAILURES_MAX: usize = 8;

/// Why a connection or a request was refused, or a connection closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RefusalReason {
    Plain,
    NoCertificate,
    Authority,
    NoTenant,
    Expired,
    NotYetValid,
    Usage,
    Revoked,
    Name,
    Protocol,
    Timeout,
    SlowReader,
    Backlog,
    Http2,
    Streams,
    TooMany,
    Evicted,
    Role,
    Keys,
    Path,
}

/// The label of each [`RefusalReason`] in metrics and logs, in the order of the variants.
#[rustfmt::skip]
const LABELS: [&str; RefusalReason::Path as usize + 1] = [
    "plain", "no-certificate", "authority", "no-tenant", "expired", "not-yet-valid", "usage", "revoked", "name",
    "protocol", "timeout", "slow-reader", "backlog", "http2", "streams", "too-many", "evicted", "role", "keys", "path",
];

/// An event for a server's log. Clients have no log, and link no logging library.
pub(crate) enum SecurityEvent<'a> {
    PeerRefused { reason: &'a str, peer: SocketAddr, detail: &'a dyn Display, count: u64 },
    RefusedByPeer { reason: &'a str, peer: SocketAddr },
    Reloaded { changed: &'a str },
    ReloadFailed { reason: &'a str },
}

/// The numbers of open connections.
#[derive(Clone, Copy, Default)]
pub(crate) struct OpenConnections {
    pub(crate) plain: u64,
    pub(crate) tls: u64,
}

/// The security events of one process. The arrays are indexed by [`RefusalReason`].
pub(crate) struct SecurityCounters {
    refusals: [AtomicU64; LABELS.len()],
    /// The start of the interval in which each reason was last logged, or 0 if it never was.
    logged_at_s: [AtomicU64; LABELS.len()],
    remote_refusal_logged_at_s: AtomicU64,
    /// By server: when a certificate last made a connection to it fail, and why.
    dial_failures: Mutex<BTreeMap<String, (u64, String)>>,
    pub(crate) reloads: AtomicU64,
    pub(crate) failed_reloads: AtomicU64,
    log: Box<dyn Fn(SecurityEvent<'_>) + Send + Sync>,
}

impl SecurityCounters {
    pub(crate) fn new(log: impl Fn(SecurityEvent<'_>) + Send + Sync + 'static) -> SecurityCounters {
        SecurityCounters {
            dial_failures: Mutex::default(),
            refusals: Default::default(),
            logged_at_s: Default::default(),
            remote_refusal_logged_at_s: AtomicU64::new(0),
            reloads: AtomicU64::new(0),
            failed_reloads: AtomicU64::new(0),
            log: Box::new(log),
        }
    }

    pub(crate) fn without_log() -> SecurityCounters {
        SecurityCounters::new(|_| {})
    }

    pub(crate) fn log(&self, event: SecurityEvent<'_>) {
        (self.log)(event);
    }

    /// Counts a refusal without logging it, and returns the new total for its reason.
    pub(crate) fn count(&self, reason: RefusalReason) -> u64 {
        1 + self.refusals[reason as usize].fetch_add(1, Relaxed)
    }

    /// Counts a refusal, and logs it unless the same reason was logged recently.
    pub(crate) fn record_refusal(
        &self,
        reason: RefusalReason,
        peer: SocketAddr,
        detail: &dyn Display,
    ) {
        let count = self.count(reason);
        if should_log(&self.logged_at_s[reason as usize]) {
            let reason = LABELS[reason as usize];
            self.log(SecurityEvent::PeerRefused { reason, peer, detail, count });
        }
    }

    /// Whether [`SecurityCounters::record_refusal`] was lately called with this reason.
    pub(crate) fn has_recent_refusal(&self, reason: RefusalReason) -> bool {
        now_s().abs_diff(self.logged_at_s[reason as usize].load(Relaxed)) < RECENT_REFUSAL_S
    }

    /// Records that either end of a connection to `server` has refused the certificate of the other.
    pub(crate) fn record_dial_failure(&self, server: String, message: String) {
        let mut failures = self.dial_failures.lock();
        failures.insert(server, (now_s(), message));
        if failures.len() > DIAL_FAILURES_MAX {
            failures.pop_first();
        }
    }

    /// Returns the recent failures, by server.
    pub(crate) fn dial_failures(&self) -> BTreeMap<String, String> {
        let mut failures = self.dial_failures.lock();
        failures.retain(|_, (at_s, _)| now_s().abs_diff(*at_s) < DIAL_FAILURE_TTL_S);
        failures.iter().map(|(server, (_, message))| (server.clone(), message.clone())).collect()
    }

    /// Records that the server at `peer` has refused this process's certificate.
    pub(crate) fn record_remote_refusal(&self, peer: SocketAddr, reason: &str) {
        self.record_dial_failure(
            peer.to_string(),
            format!("the server refuses the certificate: {reason}"),
        );
        if should_log(&self.remote_refusal_logged_at_s) {
            self.log(SecurityEvent::RefusedByPeer { reason, peer });
        }
    }

    /// Returns the text for `/metrics`.
    #[cfg(feature = "server")]
    pub(crate) fn metrics(&self, open: OpenConnections, validity: Option<ChainValidity>) -> String {
        let mut samples = Vec::new();
        let mut add = |name, help, label, values: &[(&'static str, u64)]| {
            for &(label_value, value) in values {
                samples.push(MetricSample::new(name, help, value).with_label(label, label_value));
            }
        };

        let help = "Connections that this process has accepted and that are open.";
        add("skerry_connections", help, "kind", &[("plain", open.plain), ("tls", open.tls)]);

        let counts = self.refusals.iter().map(|count| count.load(Relaxed));
        let refusals: Vec<_> = LABELS.into_iter().zip(counts).collect();
        let help = "Connections and requests that this process has refused or cut off.";
        add("skerry_refusals_total", help, "reason", &refusals);

        if let Some(ChainValidity { own, authority }) = validity {
            let help = "When the certificate in use expires, in seconds since 1970.";
            let expiries = [("own", own.expiry_s), ("authority", authority.expiry_s)];
            add("skerry_certificate_expiry_seconds", help, "of", &expiries);

            let help = "The length of the validity period of the certificate in use.";
            let lifetimes = [("own", own.lifetime_s), ("authority", authority.lifetime_s)];
            add("skerry_certificate_lifetime_seconds", help, "of", &lifetimes);

            let help =
                "Changes of the TLS files or roles. After a failed one the old ones stay in use.";
            let ok = self.reloads.load(Relaxed);
            let failed = self.failed_reloads.load(Relaxed);
            let results = [("ok", ok), ("failed", failed)];
            add("skerry_certificate_reloads_total", help, "result", &results);
        }

        render(Vec::new(), &samples)
    }
}

/// Returns true for the first call in each period of [`LOG_INTERVAL_S`].
fn should_log(logged_at_s: &AtomicU64) -> bool {
    let period = now_s() / LOG_INTERVAL_S * LOG_INTERVAL_S;
    logged_at_s.swap(period, Relaxed) != period
}

/// Returns the first value in the text of `metrics` whose label has the value `label_value`.
#[cfg(test)]
pub(crate) fn metric_value(metrics: &str, label_value: &str) -> u64 {
    let (_, rest) =
        metrics.split_once(&format!("=\"{label_value}\"}} ")).expect("the metric exists");
    rest.lines().next().and_then(|value| value.parse().ok()).expect("its value is an integer")
}
