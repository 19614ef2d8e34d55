//! A member's raftstore, as the scheduler uses it: one region whose data are the scheduler's [rows](crate::persist).
//!
//! **Invariant.** Every command names a term, and raftstore refuses it in any other term.
//! Checked by `member_seeds_hold`.

use std::sync::Arc;

use futures_channel::oneshot;
use parking_lot::{Mutex, MutexGuard};
use skerry_base::config::ByteSize;
use skerry_proto::metapb::RegionEpoch;
use skerry_proto::nodepb::LinkStats;
use skerry_proto::raft_cmdpb::admin_request;
use skerry_proto::types::{RegionId, Term};
use skerry_raftstore::config::RaftConfig;
use skerry_raftstore::engine::View;
use skerry_raftstore::message::effects::RegionReport;
use skerry_raftstore::message::reply::{Outcome, Refusal, Reply, ReplyTracker};
use skerry_raftstore::message::{Command, CommandKind, Consistency, RegionView, RequestContext};
use skerry_raftstore::shared::local_reader::LocalReader;
use skerry_raftstore::store::threads::StoreHandle;

use crate::persist::{Change, Layout};
use crate::planted::planted_bug;
use crate::state::links::{LinkMonitor, summarise_link};
use crate::{Error, Result};

/// The id of the group's only region.
pub const REGION: RegionId = RegionId::new(1);

/// The region's first epoch. Reads and writes check only its version, which never changes.
pub const EPOCH: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };

/// Returns the settings of a member's raftstore. Elections are quicker than those of stores, so that the scheduler is
/// back by the time the regions of a dead machine have new leaders to report.
pub fn raft_config(is_strict: bool) -> RaftConfig {
    RaftConfig {
        election_ticks: 6,
        workers: 1,
        apply_workers: 1,
        lease_reads: !is_strict,
        // The region never hibernates.
        hibernate_after_ticks: 0,
        report_ticks: 5,
        unknown_after_ticks: 6,
        log_gc_count_max: 5_000,
        log_gc_size_max: ByteSize::mib(16),
        // The region never splits.
        region_size_max: ByteSize::gib(64),
        region_keys_max: 1_000_000_000,
        ..RaftConfig::default()
    }
}

/// The latest report of this member as the leader. The owner of the raftstore stores each report here.
pub type LastReport = Arc<Mutex<Option<RegionReport>>>;

/// A member's handle to the raft group of the schedulers. Cheap to clone.
#[derive(Clone)]
pub struct SchedulerGroup {
    pub member_id: u64,
    store: StoreHandle,
    reader: LocalReader,
    replies: Arc<ReplyTracker>,
    report: LastReport,
    links: Arc<Mutex<LinkMonitor>>,
}

impl SchedulerGroup {
    pub fn new(member_id: u64, store: StoreHandle, report: LastReport) -> SchedulerGroup {
        SchedulerGroup {
            member_id,
            reader: store.reader(),
            store,
            replies: ReplyTracker::new(),
            report,
            links: Arc::default(),
        }
    }

    /// Returns what this member has measured of its links to the others.
    pub fn link_stats(&self) -> Vec<LinkStats> {
        self.store.link_stats().iter().map(summarise_link).collect()
    }

    /// Locks the monitor of the links between the members. Their hello messages supply its reports.
    pub fn link_monitor(&self) -> MutexGuard<'_, LinkMonitor> {
        self.links.lock()
    }

    /// The state of the group when this member last led it.
    pub fn report(&self) -> Option<RegionReport> {
        self.report.lock().clone()
    }

    /// Returns the term in which this member believes that it leads. Use [`SchedulerGroup::confirm_leadership`] to be
    /// certain.
    pub fn leader_term(&self) -> Option<Term> {
        self.store.local_leader(REGION).map(|(_, term)| term)
    }

    /// Returns the term in which this member leads, and a view of all rows that were committed before this call.
    pub async fn read_as_leader(&self) -> Result<(Term, Arc<dyn View>)> {
        let term = Term::new(self.report().ok_or(Error::NotLeader)?.term);
        planted_bug!(OpenedEarly, return Ok((term, self.applied_rows()?)));

        // Read through raft: a new leader may not have applied all that its predecessor committed.
        let region_view = self.view(term).await?;
        Ok((term, region_view.data))
    }

    /// Returns a view of the rows as far as this member has applied them.
    pub fn applied_rows(&self) -> Result<Arc<dyn View>> {
        let replica = self.store.stored_replicas().replica(REGION)?.ok_or(Error::NotLeader)?;
        Ok(replica.view.data)
    }

    /// Succeeds only if no later term had a leader when it was called. Without a lease it needs a round of messages,
    /// which concurrent callers share.
    pub async fn confirm_leadership(&self, term: Term) -> Result<()> {
        if !self.reader.has_lease(REGION, term) {
            self.view(term).await?;
        }
        Ok(())
    }

    /// Proposes `changes`. Calls `on_complete` on a raftstore thread, with the changes once they are applied, or with
    /// the error.
    pub fn write(
        &self,
        term: Term,
        changes: Vec<Change>,
        on_complete: impl FnOnce(Result<Vec<Change>>) + Send + 'static,
    ) {
        let batch = Layout::Group.batch(&changes);
        let reply =
            self.replies.reply(move |outcome| on_complete(into_result(outcome).map(|_| changes)));
        self.send(term, EPOCH, CommandKind::Write { batch, reply });
    }

    /// Changes the peers or the leader, unless they have changed since `report`.
    pub async fn propose_admin(
        &self,
        report: &RegionReport,
        request: admin_request::Command,
    ) -> Result<()> {
        let term = Term::new(report.term);
        let epoch = report.region.epoch();
        self.request(term, epoch, |reply| CommandKind::Admin { request, reply }).await?;
        Ok(())
    }

    /// Returns a linearizable view of the region. Fails unless this member leads in `term`.
    async fn view(&self, term: Term) -> Result<RegionView> {
        let read = |reply| CommandKind::Read { consistency: Consistency::Leader, reply };
        match self.request(term, EPOCH, read).await {
            Ok(view) if view.term == term => Ok(view),
            _ => Err(Error::NotLeader),
        }
    }

    /// Sends a command to the raftstore, and waits for its outcome.
    async fn request<T: Send + 'static>(
        &self,
        term: Term,
        epoch: RegionEpoch,
        build_command: impl FnOnce(Reply<T>) -> CommandKind,
    ) -> Result<T> {
        let (sender, receiver) = oneshot::channel();
        let reply = self.replies.reply(move |outcome| {
            // The caller may have stopped waiting.
            let _ = sender.send(outcome);
        });
        self.send(term, epoch, build_command(reply));

        let outcome = receiver.await.map_err(|_| Error::OutcomeUnknown)?;
        into_result(outcome)
    }

    fn send(&self, term: Term, epoch: RegionEpoch, kind: CommandKind) {
        let context =
            RequestContext { region_id: REGION, epoch, term: Some(term), ..Default::default() };
        self.store.send_command(Command { context, kind });
    }
}

fn into_result<T>(outcome: Outcome<T>) -> Result<T> {
    match outcome {
        Outcome::Done(value) => Ok(value),
        Outcome::Refused(Refusal::Admin(reason)) => Err(Error::InvalidValue(reason)),
        Outcome::Refused(Refusal::EntryTooLarge { bytes, .. }) => {
            Err(Error::InvalidValue(format!("a change of {bytes} bytes is too large to replicate")))
        }
        Outcome::Refused(_) => Err(Error::NotLeader),
        Outcome::Unknown(_) => Err(Error::OutcomeUnknown),
    }
}
