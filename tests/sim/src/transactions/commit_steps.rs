//! Follows a commit through its requests, and aims faults at its steps in a run with serializable transactions.
//!
//! The steps of a commit are a millisecond apart, so another client seldom gets between them by chance. Here a client
//! may crash or stall at each of them. Most stalls just let a few other transactions pass, and some outlast the
//! client's locks. The response to a one-phase commit may also be lost while its region splits, so that the client
//! repeats a commit that has succeeded, but in two phases.
//!
//! **Invariant.** Once it has prewritten, a transaction neither waits for a younger one nor pushes it. Otherwise two
//! commits could block each other until they time out. Asserted in `before_request`.

use bytes::Bytes;
use skerry_client_core::message::{Request, Response};
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::{Op, PrewriteRequest, PrewriteResponse};
use skerry_proto::types::Ts;

use super::mailbox::{Effect, Slot};
use super::server::Message;
use super::transport::ClientLink;
use super::{TxnEvent, hostile};
use crate::invariants::COMMIT_WAITS_FOR_OLDER;
use crate::scheduler::Step;
use crate::trace::{MILLISECOND, Moment, SECOND};
use crate::world::World;

/// The chances of the faults at each step.
const CRASH_PER_MILLE: u64 = 8;
const LONG_STALL_PER_MILLE: u64 = 5;
const SHORT_STALL_PERCENT: u64 = 20;

/// Readers push a lock once they have waited for 20 ms, so most short stalls are longer than that.
const SHORT_STALL_MAX: Moment = 120 * MILLISECOND;
/// Locks live for three seconds without a heartbeat.
const LONG_STALL_MAX: Moment = 4 * SECOND;

/// The share of one-phase commits whose response is lost, and the share of those whose region then splits.
const RESPONSE_LOSS_PERCENT: u64 = 12;
const SPLIT_PERCENT: u64 = 25;
/// Each such split separates two keys, and so makes one-phase commits rarer.
const SPLITS_MAX: u64 = 3;

/// A point in a commit at which its client may crash or stall.
#[derive(Clone, Copy, Debug)]
pub(super) enum CommitStep {
    BeforePrewrite,
    AfterPrewrite,
    /// Before one of the reads at the commit timestamp.
    Validation,
    /// Before the request that commits the primary key.
    BeforeCommit,
}

impl CommitStep {
    fn crash_event(self) -> &'static str {
        match self {
            CommitStep::BeforePrewrite => "txn: client died before a prewrite",
            CommitStep::AfterPrewrite => "txn: client died after a prewrite",
            CommitStep::Validation => "txn: client died during validation",
            CommitStep::BeforeCommit => "txn: client died before committing the primary key",
        }
    }
}

/// What the requests of the running transaction have shown of its commit.
#[derive(Default)]
pub(super) struct CommitProgress {
    /// The primary key, once a prewrite has been sent.
    primary: Option<Bytes>,
    /// Whether that prewrite forbids readers to push the commit.
    forbids_pushes: bool,
    /// The commit timestamp of the latest validation; 0 without one.
    validated_ts: Ts,
}

/// Returns the timestamp of a read.
fn read_ts(request: &Request) -> Option<Ts> {
    match request {
        Request::BatchGet(request) => Some(request.version.into()),
        Request::Scan(request) => Some(request.version.into()),
        _ => None,
    }
}

/// Whether a lock has blocked a read.
fn is_blocked(response: &Response) -> bool {
    let (error, pairs) = match response {
        Response::BatchGet(response) => (&response.error, &response.pairs),
        Response::Scan(response) => (&response.error, &response.pairs),
        _ => return false,
    };
    error.as_ref().is_some_and(|error| error.locked.is_some())
        || pairs.iter().any(|pair| pair.error.is_some())
}

fn checks_reads(request: &PrewriteRequest) -> bool {
    request.mutations.iter().any(|mutation| mutation.op() == Op::CheckUnchanged)
}

impl ClientLink {
    /// Checks and counts a request that is about to be sent. If it begins a step, the world may interrupt the client.
    pub(super) async fn before_request(&self, request: &Request) {
        if !self.shared.interrupts_commits {
            return;
        }

        let start_ts = self.dialect.borrow().start_ts;
        let primary = self.commit.borrow().primary.clone();
        match request {
            Request::Prewrite(prewrite) => {
                self.record_prewrite(prewrite);
                self.reach(CommitStep::BeforePrewrite).await;
            }
            Request::Commit(commit)
                if commit.start_version == start_ts.get()
                    && primary.as_ref().is_some_and(|primary| commit.keys.contains(primary)) =>
            {
                self.reach(CommitStep::BeforeCommit).await;
            }
            // A forged lock may have any timestamp.
            Request::Status(status)
                if primary.is_some()
                    && self.dialect.borrow().keeps_timestamps
                    && status.lock_ts > start_ts.get()
                    && !hostile::owns(&status.primary_key) =>
            {
                let details = format!("{start_ts} is blocked by {}", Ts::from(status.lock_ts));
                self.report_broken(COMMIT_WAITS_FOR_OLDER, details);
            }
            _ => {
                if let Some(commit_ts) = self.validation_ts(request) {
                    self.record_validation(commit_ts);
                    self.reach(CommitStep::Validation).await;
                }
            }
        }
    }

    /// Counts a response before the client gets it. If it ends a step, the world may interrupt the client.
    pub(super) async fn after_response(&self, request: &Request, response: &Response) {
        if !self.shared.interrupts_commits {
            return;
        }

        match (request, response) {
            (Request::Prewrite(request), Response::Prewrite(response))
                if response.region_error.is_none() =>
            {
                self.count_one_phase_check(request, response);
                if response.errors.is_empty() && response.one_pc_commit_ts == 0 {
                    self.reach(CommitStep::AfterPrewrite).await;
                }
            }
            _ if self.validation_ts(request).is_some() && is_blocked(response) => {
                self.count("txn: validation met a lock");
            }
            _ => {}
        }
    }

    /// Returns the commit timestamp if `request` repeats a read of the running transaction.
    fn validation_ts(&self, request: &Request) -> Option<Ts> {
        let dialect = self.dialect.borrow();
        read_ts(request).filter(|ts| dialect.keeps_timestamps && *ts > dialect.start_ts)
    }

    fn record_prewrite(&self, request: &PrewriteRequest) {
        let mut progress = self.commit.borrow_mut();
        progress.primary = Some(request.primary_lock.clone());
        progress.forbids_pushes = request.min_commit_ts == 0;
    }

    fn record_validation(&self, commit_ts: Ts) {
        let mut progress = self.commit.borrow_mut();
        if progress.validated_ts == Ts::ZERO {
            self.count("txn: reads validated");
            if progress.forbids_pushes {
                self.count("txn: validation that readers cannot push");
            }
        } else if commit_ts > progress.validated_ts {
            self.count("txn: reads validated again after a push");
        }
        progress.validated_ts = commit_ts;
    }

    fn count_one_phase_check(&self, request: &PrewriteRequest, response: &PrewriteResponse) {
        if !checks_reads(request) {
            return;
        }
        if response.one_pc_commit_ts != 0 {
            self.count("txn: reads checked in one phase");
        } else {
            self.count("txn: one-phase check refused");
        }
    }

    /// Returns when the world lets the client take `step`.
    async fn reach(&self, step: CommitStep) {
        let slot = Slot::new();
        self.outbox.push(Effect::ReachStep(step, slot.clone()));
        slot.take().await;
    }
}

impl World {
    /// Crashes a client that has reached a step of its commit, or lets it go on, possibly after a stall.
    pub(super) fn reach_step(
        &mut self,
        client: usize,
        incarnation: u64,
        step: CommitStep,
        slot: Slot<()>,
    ) {
        // Several requests may reach a step at once, and the first may have crashed the client.
        if self.txns().clients[client].future.is_none() {
            return;
        }

        if self.is_fault_phase
            && self.rng.below(1_000) < CRASH_PER_MILLE
            && self.settings.is_enabled("txn: client died")
        {
            self.trace.count(step.crash_event());
            return self.crash_txn_client(client);
        }

        if let Some(duration) = self.draw_stall() {
            self.trace.log(self.now, format_args!("t{client}"), || {
                format!("stalls for {} ms at {step:?}", duration / MILLISECOND)
            });
            let end = self.now + duration;
            let handle = &mut self.txns().clients[client];
            handle.stalled_until = handle.stalled_until.max(end);
        }

        let delivery = Box::new(move || slot.fill(()));
        self.schedule_txn_event(self.now, TxnEvent::Deliver { client, incarnation, delivery });
    }

    /// Returns for how long a client stalls at a step, if it does.
    fn draw_stall(&mut self) -> Option<Moment> {
        let duration_max = if self.rng.below(1_000) < LONG_STALL_PER_MILLE {
            LONG_STALL_MAX
        } else if self.rng.percent(SHORT_STALL_PERCENT) {
            SHORT_STALL_MAX
        } else {
            return None;
        };

        let stalls = self.is_fault_phase && self.count_if_enabled("txn: client stalled");
        stalls.then(|| self.rng.below(duration_max))
    }

    /// Decides whether the response to `message` is lost because it is a one-phase commit. If so, the region may also
    /// split between its keys.
    pub(super) fn loses_one_phase_response(&mut self, message: &Message) -> bool {
        let Message::Plain(Request::Prewrite(request)) = message else { return false };
        let is_lost = self.settings.serializable
            && self.is_fault_phase
            && request.try_one_pc
            && self.rng.percent(RESPONSE_LOSS_PERCENT)
            && self.count_if_enabled("txn: one-phase response lost");

        if is_lost && checks_reads(request) && self.rng.percent(SPLIT_PERCENT) {
            self.split_before_last_key(request);
        }
        is_lost
    }

    fn split_before_last_key(&mut self, request: &PrewriteRequest) {
        let event = "txn: region split under a one-phase commit";
        if self.event_count(event) >= SPLITS_MAX || self.scheduler.is_unavailable(self.now) {
            return;
        }

        let keys = request.mutations.iter().map(|mutation| &mutation.key);
        let boundary = Bytes::from(encode_bytes(keys.max().expect("a prewrite has a key")));
        let Some((region, Some(leader))) = self.scheduler.look_up(&boundary) else { return };
        if region.start_key != boundary
            && let Some(command) = self.scheduler.split_at(&region, vec![boundary])
        {
            self.trace.count(event);
            self.schedule_step(Step { region, leader, command });
        }
    }
}
