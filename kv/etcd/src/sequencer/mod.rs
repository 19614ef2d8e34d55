//! The task at a tenant's leader that puts its writes in order. It has **one batch in flight**:
//!
//! 1. It takes the waiting requests, and only then a leader's view.
//! 2. `batch` evaluates them over that view. Each that changes a key takes the next revision.
//! 3. It writes the rows, in the term of the view.
//! 4. *Done*: it responds, also to the requests that only read. *Refused*: their callers try again. *Unknown*: they
//!    time out, and it writes nothing more in that term.
//!
//! It also wakes by itself, to expire leases and to compact. Without such work it has no timer, and its region can
//! hibernate.
//!
//! **Invariant.** Revisions are dense and unique, because each view has all earlier batches. Those of this term were
//! awaited, a leader gives views only after it has applied those of older terms, and no batch commits in a later term.
//! Checked by `after_an_unknown_outcome_nothing_is_written_in_that_term`, and by the simulator's model.
//!
//! What it does not do: it never pipelines. Raft may refuse one batch and accept the next, which would leave a hole.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::{mpsc, oneshot};
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::Tenant;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::types::Term;
use skerry_raftstore::engine::WriteBatch;
use skerry_raftstore::message::RegionView;

use crate::batch::{BatchInput, BatchOutput};
use crate::compaction::retention_due_ms;
use crate::error::{Error, Result, require};
use crate::host::{CLOCK_INTERVAL_MAX, Consistency, Host, Lane};
use crate::large_response::{Outcome, ResponseMemory};
use crate::lease::{LeaseDeadlines, LeaseQuota};
use crate::planted::planted;
use crate::reader::TenantReader;
use crate::rows::TenantState;

mod planted;

/// The requests that may wait for one tenant. The port bounds their bytes.
pub(crate) const QUEUE_MAX: usize = 16_384;
/// The requests in one batch, and the expired leases.
const BATCH_REQUESTS_MAX: usize = 1_024;
const BATCH_EXPIRED_MAX: usize = 256;
/// A batch of more requests is not tried on the sequencer's own thread.
const INLINE_REQUESTS_MAX: usize = 64;
/// How often a refused batch is offered again, and the pause before that.
const WRITE_RETRIES: usize = 20;
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(5);
const FAILURE_RETRY_DELAY: Duration = Duration::from_millis(100);

type Reply = oneshot::Sender<Result<Outcome>>;

struct Job {
    request: Arc<Request>,
    memory: ResponseMemory,
    reply: Reply,
}

/// The running sequencers of a store, and the number of their leases.
#[derive(Clone, Default)]
pub(crate) struct Sequencers(Arc<Mutex<BTreeMap<TenantId, SequencerHandle>>>, Arc<AtomicUsize>);

struct SequencerHandle {
    /// `None` only wakes it.
    queue: mpsc::Sender<Option<Job>>,
    deadlines: Arc<Mutex<LeaseDeadlines>>,
}

impl Sequencers {
    pub(crate) async fn submit(
        &self,
        host: &Arc<Host>,
        tenant: TenantId,
        request: Arc<Request>,
        memory: ResponseMemory,
    ) -> Result<Outcome> {
        let (reply, response) = oneshot::channel();
        self.send(host, tenant, Some(Job { request, memory, reply }))?;
        response.await.unwrap_or(Err(Error::TIMEOUT))
    }

    pub(crate) fn wake(&self, host: &Arc<Host>, tenant: TenantId) {
        // With a full queue it is awake anyway.
        let _ = self.send(host, tenant, None);
    }

    pub(crate) fn deadlines(&self, tenant: TenantId) -> Option<Arc<Mutex<LeaseDeadlines>>> {
        Some(self.0.lock().get(&tenant)?.deadlines.clone())
    }

    fn send(&self, host: &Arc<Host>, tenant: TenantId, job: Option<Job>) -> Result<()> {
        let mut running = self.0.lock();
        require(running.contains_key(&tenant) || host.is_leader(tenant), Error::REFUSED)?;
        let handle = running.entry(tenant).or_insert_with(|| {
            let (sender, queue) = mpsc::channel(QUEUE_MAX);
            let deadlines = Arc::default();
            let handle = SequencerHandle { queue: sender, deadlines: Arc::clone(&deadlines) };
            let host = host.clone();
            let (jobs, leadership, unknown_outcome_term) = Default::default();
            let sequencer = Sequencer {
                host: host.clone(),
                tenant,
                queue,
                deadlines,
                lease_quota: LeaseQuota::new(self.1.clone()),
                jobs,
                leadership,
                unknown_outcome_term,
            };
            host.runtime.spawn(sequencer.run(self.clone()).boxed());
            handle
        });
        handle.queue.try_send(job).map_err(|error| {
            if error.is_full() { Error::TOO_MANY_REQUESTS } else { Error::REFUSED }
        })
    }
}

struct Sequencer {
    host: Arc<Host>,
    tenant: TenantId,
    queue: mpsc::Receiver<Option<Job>>,
    deadlines: Arc<Mutex<LeaseDeadlines>>,
    lease_quota: LeaseQuota,
    /// Taken from the queue, and in no batch yet.
    jobs: VecDeque<Job>,
    leadership: Option<LeaderState>,
    /// A batch of this term may yet commit.
    unknown_outcome_term: Option<Term>,
}

/// What a sequencer carries from one batch to the next. It is dropped when a batch fails or the term changes.
#[derive(Default)]
struct LeaderState {
    term: Term,
    /// As they are in the rows.
    state: TenantState,
    record: Option<Arc<Tenant>>,
    /// When it loaded the deadlines, on the store's clock and on the tenant's. Until then the latter stands still.
    clock_origin: Option<(Duration, u64)>,
    expired_leases: Vec<i64>,
    /// When the rows of a compaction may go, and its revision.
    scheduled_removal: Option<(Duration, i64)>,
    resume_key: Bytes,
    /// The request whose steps are pending.
    pending_response: Option<(Reply, Result<Outcome>)>,
}

impl Sequencer {
    async fn run(mut self, running: Sequencers) {
        let mut due: Option<Duration> = None;
        loop {
            if self.jobs.is_empty() {
                let next = match due {
                    Some(due) => self.host.timeout_at(due, self.queue.next()).await.flatten(),
                    None => self.queue.next().await,
                };
                self.jobs.extend(next.flatten());
            }
            self.take_jobs(BATCH_REQUESTS_MAX);
            let error = match self.run_batch().await {
                Ok(next) => {
                    due = next;
                    continue;
                }
                Err(error) => error,
            };
            // Under the lock, so that no job arrives later, and no election is missed.
            let mut running = running.0.lock();
            let has_ended =
                !self.host.is_leader(self.tenant) && running.remove(&self.tenant).is_some();
            drop(running);
            self.take_jobs(QUEUE_MAX + 1 + BATCH_REQUESTS_MAX);
            let error = if error == Error::TIMEOUT { Error::REFUSED } else { error };
            self.jobs.drain(..).for_each(|job| drop(job.reply.send(Err(error.clone()))));
            if has_ended {
                return;
            }
            due = Some(self.host.runtime.now() + FAILURE_RETRY_DELAY);
        }
    }

    fn take_jobs(&mut self, count_max: usize) {
        while self.jobs.len() < count_max
            && let Some(Some(job)) = self.queue.next().now_or_never()
        {
            self.jobs.extend(job);
        }
        self.jobs.retain(|job| !job.reply.is_canceled());
    }

    /// Returns when the next batch is due if no request comes.
    async fn run_batch(&mut self) -> Result<Option<Duration>> {
        let host = self.host.clone();
        let tenant = self.tenant;
        require(host.is_leader(tenant), Error::REFUSED)?;
        let view = host.replicas.view(tenant, Consistency::Leader).await?;
        planted!(SecondBatchInFlight, self.unknown_outcome_term = None);
        require(self.unknown_outcome_term != Some(view.term), Error::REFUSED)?;
        planted!(DeadlinesSurviveTerm, self.keep_leadership(view.term));
        let mut leadership = match self.leadership.take() {
            Some(leadership) if leadership.term == view.term => leadership,
            _ => self.load_leader_state(&view).await?,
        };
        let Some(record) = host.cluster.tenant(tenant).or(leadership.record.clone()) else {
            // The region lies between two tenants, or its record is yet to come.
            let error =
                if leadership.state.is_deleted { Error::TENANT_DELETED } else { Error::REFUSED };
            return require(self.jobs.is_empty(), error).map(|()| None);
        };
        if leadership.can_start(&record) {
            self.start_leases(&mut leadership, &view).await?;
        }
        planted!(ViewOlderThanRequests, self.take_jobs(BATCH_REQUESTS_MAX));

        let region = view.region.clone();
        let input = self.batch_input(&mut leadership, view, record.clone());
        let mut output = if self.jobs.len() <= INLINE_REQUESTS_MAX {
            host.read(tenant, move || input.compute()).await?
        } else {
            host.read_blocking(tenant, Lane::Urgent, move || input.compute()).await?
        };
        planted!(FailedCompareAnsweredEarly, self.answer_failed_compares(&output));
        // From here on, no keep-alive may succeed for a lease that the batch revokes.
        for (id, _) in output.lease_updates.iter().filter(|(_, ttl_s)| ttl_s.is_none()) {
            self.deadlines.lock().remove(*id);
        }
        let written = self.write(&region, leadership.term, std::mem::take(&mut output.batch)).await;
        if written == Err(Error::TIMEOUT) {
            self.unknown_outcome_term = Some(leadership.term);
            self.jobs.drain(..output.responses.len());
        }
        written?;
        self.finish_batch(&mut leadership, output);
        let due = self.next_due(&mut leadership, &record);
        self.leadership = Some(LeaderState { record: Some(record), ..leadership });
        Ok(due)
    }

    async fn load_leader_state(&mut self, view: &RegionView) -> Result<LeaderState> {
        let tenant = self.tenant;
        let RegionView { view, term, .. } = view.clone();
        let read = move || {
            let reader = TenantReader::new(view.clone(), tenant)?;
            let record = reader.tenant_record()?.map(Arc::new);
            Ok(LeaderState { term, state: reader.state, record, ..LeaderState::default() })
        };
        *self.deadlines.lock() = LeaseDeadlines::default();
        self.host.read(tenant, read).await
    }

    /// Loads the deadlines, and starts the tenant's clock.
    async fn start_leases(
        &mut self,
        leadership: &mut LeaderState,
        view: &RegionView,
    ) -> Result<()> {
        let host = self.host.clone();
        let tenant = self.tenant;
        let view = view.view.clone();
        let term = leadership.term;
        let clock_ms = leadership.state.clock_ms;
        let load = move || {
            let rows = TenantReader::new(view.clone(), tenant)?.lease_rows()?;
            let now = host.runtime.now();
            Ok((LeaseDeadlines::load(&rows, term, clock_ms, now, &host.config), now))
        };
        let (deadlines, now) = self.host.read(tenant, load).await?;
        self.lease_quota.set_count(deadlines.len());
        (*self.deadlines.lock(), leadership.clock_origin) = (deadlines, Some((now, clock_ms)));
        Ok(())
    }

    fn batch_input(
        &self,
        leadership: &mut LeaderState,
        view: RegionView,
        record: Arc<Tenant>,
    ) -> BatchInput {
        let now = self.host.runtime.now();
        // No lease can be revoked during a long revision, so all may still be kept alive.
        if leadership.clock_origin.is_some() && !leadership.state.has_pending {
            let expired = std::iter::from_fn(|| self.deadlines.lock().take_expired(now));
            leadership
                .expired_leases
                .extend(expired.take(BATCH_EXPIRED_MAX - leadership.expired_leases.len()));
        }
        BatchInput {
            host: self.host.clone(),
            tenant: self.tenant,
            has_space: self.host.replicas.has_space(&view.region),
            view,
            is_record_new: leadership.record.as_ref() != Some(&record),
            record,
            clock_ms: match leadership.clock_origin {
                Some((since, clock_ms)) => clock_ms + (now - since).as_millis() as u64,
                None => leadership.state.clock_ms,
            },
            must_save_clock: self.next_clock_save(leadership).is_some_and(|due| due <= now),
            removing: leadership
                .scheduled_removal
                .filter(|(due, _)| *due <= now)
                .map_or(0, |(_, revision)| revision),
            resume_key: leadership.resume_key.clone(),
            deadlines: self.deadlines.clone(),
            lease_capacity: self.lease_quota.remaining(&self.host.config),
            expired_leases: leadership.expired_leases.clone(),
            requests: self
                .jobs
                .iter()
                .map(|job| (job.request.clone(), job.memory.clone()))
                .collect(),
        }
    }

    async fn write(
        &mut self,
        region: &skerry_proto::metapb::Region,
        term: Term,
        batch: WriteBatch,
    ) -> Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        let term = Some(term);
        planted!(BatchWithoutTerm, let term = None);
        // A busy store refuses for a moment. Giving up at once would start all short leases anew each time.
        for _ in 0..WRITE_RETRIES {
            let writing = self.host.replicas.write(region, term, batch.clone());
            planted!(SecondBatchInFlight, return planted::give_up(&self.host, writing).await);
            let written = writing.await;
            if written != Err(Error::REFUSED) || !self.host.is_leader(self.tenant) {
                return written;
            }
            self.host.runtime.sleep(WRITE_RETRY_DELAY).await;
        }
        Err(Error::REFUSED)
    }

    /// Takes note of a committed batch, and responds.
    fn finish_batch(&mut self, leadership: &mut LeaderState, output: BatchOutput) {
        let BatchOutput { state, resume_key, expired_count, responses, lease_updates, .. } = output;
        for (id, ttl_s) in lease_updates {
            match ttl_s {
                Some(ttl_s) => self.deadlines.lock().renew(id, ttl_s, self.host.runtime.now()),
                None => self.deadlines.lock().remove(id),
            }
        }
        let header = self.host.header(self.tenant, 0, leadership.term);
        let respond = |reply: Reply, mut response: Result<Outcome>, revision| {
            if let Ok(response) = &mut response {
                response.header_mut().insert(header).revision = revision;
            }
            let _ = reply.send(response);
        };
        let mut responses = self.jobs.drain(..responses.len()).zip(responses);
        if state.is_deleted {
            (*leadership, *self.deadlines.lock()) = Default::default();
        } else if !state.has_pending
            && let Some((reply, response)) = leadership.pending_response.take()
        {
            respond(reply, response, state.revision);
        } else if state.has_pending
            && let Some((job, (response, _))) = responses.next_back()
        {
            leadership.pending_response = Some((job.reply, response));
        }
        for (job, (response, revision)) in responses {
            respond(job.reply, response, revision);
        }
        self.lease_quota.set_count(self.deadlines.lock().len());
        leadership.expired_leases.drain(..expired_count);
        (leadership.state, leadership.resume_key) = (state, resume_key);
    }

    fn next_due(&self, leadership: &mut LeaderState, record: &Tenant) -> Option<Duration> {
        let state = &leadership.state;
        let now = self.host.runtime.now();
        let is_removing = state.removed < state.removing;
        leadership.scheduled_removal.take_if(|(_, revision)| *revision <= state.removing);
        if !is_removing && state.removing < state.compacted {
            leadership
                .scheduled_removal
                .get_or_insert((now + self.host.config.removal_delay, state.compacted));
        }
        if state.has_pending
            || is_removing
            || !leadership.expired_leases.is_empty()
            || leadership.can_start(record)
        {
            return Some(now);
        }
        let expiry = leadership.clock_origin.and(self.deadlines.lock().earliest());
        let retention =
            retention_due_ms(state, record).and_then(|due_ms| leadership.to_store_time(due_ms));
        [
            expiry,
            retention,
            leadership.scheduled_removal.map(|(due, _)| due),
            self.next_clock_save(leadership),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// When to save the tenant's clock, if anything depends on it. The intervals double, so that a leader's successor
    /// gets at least half of the time, and yet a quiet tenant is seldom written to.
    fn next_clock_save(&self, leadership: &LeaderState) -> Option<Duration> {
        let (since, _) = leadership.clock_origin?;
        let saved = leadership.to_store_time(leadership.state.clock_ms)?;
        let is_needed = !leadership.state.samples.is_empty() || self.deadlines.lock().len() > 0;
        let interval_max = self.host.config.lease_checkpoint_interval.unwrap_or(CLOCK_INTERVAL_MAX);
        is_needed.then(|| {
            saved + (saved - since).max(self.host.config.election_timeout / 2).min(interval_max)
        })
    }
}

impl LeaderState {
    /// Pending steps may be revoking a lease, and those of a load have no holders yet.
    fn can_start(&self, record: &Tenant) -> bool {
        let TenantState { has_pending, is_deleted, is_loaded, .. } = self.state;
        self.clock_origin.is_none()
            && !has_pending
            && !is_deleted
            && (is_loaded || !record.needs_load)
    }

    /// Converts from the tenant's clock to the store's.
    fn to_store_time(&self, clock_ms: u64) -> Option<Duration> {
        self.clock_origin.map(|(since, since_ms)| {
            since + Duration::from_millis(clock_ms.saturating_sub(since_ms))
        })
    }
}
