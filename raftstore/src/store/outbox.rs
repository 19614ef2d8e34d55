//! Buffers the output of a store that runs without threads, until its driver collects it.

use parking_lot::Mutex;
use skerry_proto::raft_serverpb::RaftMessage;

use crate::message::effects::{AskSplit, OrphanedPeer, RegionReport};
use crate::message::external::{CheckRequest, ReportSink, Transport};

/// Stands in for the network and the scheduler, and keeps everything that is sent to them.
pub(super) type Outbox = Mutex<Output>;

/// The messages and requests that the driver has not collected yet.
#[derive(Default)]
pub(super) struct Output {
    pub(super) sent: Vec<RaftMessage>,
    pub(super) check_requests: Vec<CheckRequest>,
    pub(super) reports: Vec<RegionReport>,
    pub(super) split_requests: Vec<AskSplit>,
    pub(super) orphaned: Vec<OrphanedPeer>,
}

impl Transport for Outbox {
    fn send(&self, messages: Vec<RaftMessage>) {
        self.lock().sent.extend(messages);
    }

    fn check_store(&self, request: CheckRequest) {
        self.lock().check_requests.push(request);
    }
}

impl ReportSink for Outbox {
    fn report(&self, reports: Vec<RegionReport>) {
        self.lock().reports.extend(reports);
    }

    fn request_splits(&self, requests: Vec<AskSplit>) {
        self.lock().split_requests.extend(requests);
    }

    fn validate_peers(&self, orphaned: Vec<OrphanedPeer>) {
        self.lock().orphaned.extend(orphaned);
    }
}
