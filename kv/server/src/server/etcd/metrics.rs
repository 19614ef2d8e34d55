//! Counts the calls and leader changes of a tenant on this store, under the names of etcd's metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use skerry_proto::method::EtcdMethod;
use tonic::Code;

use super::messages::MessageStream;

/// The names of gRPC's status codes as Go prints them, indexed by code.
const CODE_NAMES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];
/// The API versions that get a series of their own. Clients choose the header, so they must not be able to add more.
const API_VERSIONS: [&str; 6] = ["3.3", "3.4", "3.5", "3.6", "3.7", "3.8"];

/// The counters of one tenant on this store.
#[derive(Default)]
pub(super) struct TenantMetrics(Mutex<Counters>);

#[derive(Clone, Default)]
struct Counters {
    /// The calls that have begun.
    started: BTreeMap<StartLabels, u64>,
    /// The calls that have ended, by method and status code.
    handled: BTreeMap<EtcdMethod, [u64; CODE_NAMES.len()]>,
    /// The last term in which a leader was seen.
    leader_term: u64,
    leader_changes: u64,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct StartLabels {
    version: &'static str,
    /// `unary` or `stream`.
    kind: &'static str,
}

impl TenantMetrics {
    /// Counts the start of a call.
    pub(super) fn record_start(&self, method: EtcdMethod, api_version: &[u8]) {
        let version = API_VERSIONS.into_iter().find(|known| known.as_bytes() == api_version);
        let kind = if method.descriptor().is_server_streaming { "stream" } else { "unary" };
        let labels = StartLabels { version: version.unwrap_or("unknown"), kind };
        *self.0.lock().started.entry(labels).or_default() += 1;
    }

    /// Counts the end of a call.
    pub(super) fn record_end(&self, method: EtcdMethod, code: i32) {
        // An invalid code becomes `Unknown`, so the index is always in range.
        let index = Code::from_i32(code) as usize;
        self.0.lock().handled.entry(method).or_default()[index] += 1;
    }

    /// Counts the end of a call when `responses` ends, fails or is dropped.
    pub(super) fn track_stream(
        self: Arc<Self>,
        method: EtcdMethod,
        mut responses: MessageStream,
    ) -> MessageStream {
        let is_stream = method.descriptor().is_server_streaming;
        let mut open = OpenStream { metrics: self, method: Some(method) };
        Box::pin(stream::poll_fn(move |context| {
            responses.poll_next_unpin(context).map(|response| {
                match &response {
                    Some(Err(error)) => open.end(error.code),
                    Some(Ok(_)) if is_stream => {}
                    // A call with one response, such as Lock, has succeeded even if its stream is not polled again.
                    _ => open.end(Code::Ok as i32),
                }
                response
            })
        }))
    }

    /// Notes that the tenant has a leader in `term`.
    pub(super) fn observe_leader(&self, term: u64) {
        let mut counters = self.0.lock();
        if term > counters.leader_term {
            counters.leader_term = term;
            counters.leader_changes += 1;
        }
    }

    /// Returns the counters in Prometheus' text format.
    pub(super) fn render(&self) -> String {
        // Copy the counters, so that calls do not wait for the lock while the page is formatted.
        let Counters { started, handled, leader_changes, .. } = self.0.lock().clone();

        let name = "etcd_server_leader_changes_seen_total";
        let mut page = format!("# TYPE {name} counter\n{name} {leader_changes}\n");

        let name = "etcd_server_client_requests_total";
        page += &format!("# TYPE {name} counter\n");
        for (StartLabels { version, kind }, count) in started {
            page += &format!("{name}{{client_api_version={version:?},type={kind:?}}} {count}\n");
        }

        let name = "grpc_server_handled_total";
        page += &format!("# TYPE {name} counter\n");
        for (method, counts) in handled {
            let path = method.descriptor().path.trim_start_matches('/');
            let (service, method_name) = path.split_once('/').unwrap_or_default();
            let labels = format!(
                "grpc_method={method_name:?},grpc_service={service:?},grpc_type={:?}",
                grpc_type(method)
            );
            // Zeros are included, so that a rate shows the first error too.
            for (code, count) in CODE_NAMES.into_iter().zip(counts) {
                page += &format!("{name}{{grpc_code={code:?},{labels}}} {count}\n");
            }
        }
        page
    }
}

/// Counts the end of a stream once. A stream that is dropped before its end was canceled by its client.
struct OpenStream {
    metrics: Arc<TenantMetrics>,
    /// `None` once the end is counted.
    method: Option<EtcdMethod>,
}

impl OpenStream {
    fn end(&mut self, code: i32) {
        if let Some(method) = self.method.take() {
            self.metrics.record_end(method, code);
        }
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.end(Code::Cancelled as i32);
    }
}

fn grpc_type(method: EtcdMethod) -> &'static str {
    let descriptor = method.descriptor();
    match (descriptor.shape.is_stream, descriptor.is_server_streaming) {
        (true, _) => "bidi_stream",
        (false, true) => "server_stream",
        (false, false) => "unary",
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use skerry_etcd::Error;

    use super::*;

    #[test]
    fn a_stream_is_counted_once_with_the_code_that_ends_it() {
        let method = EtcdMethod::Watch;
        let metrics = Arc::new(TenantMetrics::default());
        let failing =
            metrics.clone().track_stream(method, stream::iter([Err(Error::NO_LEADER)]).boxed());
        assert_eq!(failing.count().now_or_never(), Some(1));
        drop(metrics.clone().track_stream(method, stream::pending().boxed()));

        let counts = metrics.0.lock().handled[&method];
        let codes = [Code::Ok, Code::Cancelled, Code::Unavailable];
        assert_eq!(codes.map(|code| counts[code as usize]), [0, 1, 1]);
    }
}
