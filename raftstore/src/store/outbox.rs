//! Buffers the output of a store that runs without threads, until its driver collects it.

use std::sync::{Mutex, MutexGuard};

use skerry_proto::raft_serverpb::RaftMessage;

use crate::message::effects::{OrphanedPeer, RegionReport, SplitAsk};
use crate::message::outside::{ReportSink, Transport};

#[derive(Default)]
pub(super) struct Outbox(Mutex<Output>);

#[derive(Default)]
pub(super) struct Output {
    pub(super) sent: Vec<RaftMessage>,
    pub(super) reports: Vec<RegionReport>,
    pub(super) split_asks: Vec<SplitAsk>,
    pub(super) orphaned: Vec<OrphanedPeer>,
}

impl Outbox {
    pub(super) fn open(&self) -> MutexGuard<'_, Output> {
        self.0.lock().expect("no holder panics")
    }
}

impl Transport for Outbox {
    fn send(&self, messages: Vec<RaftMessage>) {
        self.open().sent.extend(messages);
    }
}

impl ReportSink for Outbox {
    fn report(&self, reports: Vec<RegionReport>) {
        self.open().reports.extend(reports);
    }

    fn ask_splits(&self, asks: Vec<SplitAsk>) {
        self.open().split_asks.extend(asks);
    }

    fn ask_members(&self, orphaned: Vec<OrphanedPeer>) {
        self.open().orphaned.extend(orphaned);
    }
}
