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
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_channel::{mpsc, oneshot};
use futures_util::{FutureExt as _, StreamExt as _};
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::Tenant;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::types::Term;
use skerry_raftstore::engine::WriteBatch;
use skerry_raftstore::message::RegionView;

use crate::batch::{Input, Output};
use crate::compaction::retention_due_ms;
use crate::error::{Error, Result, require};
use crate::host::{CLOCK_INTERVAL_MAX, Consistency, Host, Lane, lock};
use crate::large::{Outcome, ResponseMemory};
use crate::lease::{Deadlines, Share};
use crate::planted::planted;
use crate::reader::Reader;
use crate::rows::State;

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
const WRITE_PAUSE: Duration = Duration::from_millis(5);
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

type Reply = oneshot::Sender<Result<Outcome>>;

struct Job {
    request: Arc<Request>,
    memory: ResponseMemory,
    reply: Reply,
}

/// The running sequencers of a store, and the number of their leases.
#[derive(Clone, Default)]
pub(crate) struct Sequencers(Arc<Mutex<BTreeMap<TenantId, Handle>>>, Arc<AtomicUsize>);

struct Handle {
    /// `None` only wakes it.
    queue: mpsc::Sender<Option<Job>>,
    deadlines: Arc<Mutex<Deadlines>>,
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

    pub(crate) fn deadlines(&self, tenant: TenantId) -> Option<Arc<Mutex<Deadlines>>> {
        Some(lock(&self.0).get(&tenant)?.deadlines.clone())
    }

    fn send(&self, host: &Arc<Host>, tenant: TenantId, job: Option<Job>) -> Result<()> {
        let mut running = lock(&self.0);
        require(running.contains_key(&tenant) || host.leads(tenant), Error::REFUSED)?;
        let handle = running.entry(tenant).or_insert_with(|| {
            let ((sender, queue), deadlines) = (mpsc::channel(QUEUE_MAX), Arc::default());
            let handle = Handle { queue: sender, deadlines: Arc::clone(&deadlines) };
            let (host, (jobs, leadership, unknown_in)) = (host.clone(), Default::default());
            let sequencer = Sequencer {
                host: host.clone(),
                tenant,
                queue,
                deadlines,
                share: Share::of(self.1.clone()),
                jobs,
                leadership,
                unknown_in,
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
    deadlines: Arc<Mutex<Deadlines>>,
    share: Share,
    /// Taken from the queue, and in no batch yet.
    jobs: VecDeque<Job>,
    leadership: Option<Leadership>,
    /// A batch of this term may yet commit.
    unknown_in: Option<Term>,
}

/// What a sequencer carries from one batch to the next. It is dropped when a batch fails or the term changes.
#[derive(Default)]
struct Leadership {
    term: Term,
    /// As they are in the rows.
    state: State,
    record: Option<Arc<Tenant>>,
    /// When it loaded the deadlines, on the store's clock and on the tenant's. Until then the latter stands still.
    started: Option<(Duration, u64)>,
    expired: Vec<i64>,
    /// When the rows of a compaction may go, and its revision.
    removal: Option<(Duration, i64)>,
    resume_key: Bytes,
    /// The request whose steps are pending.
    unfinished: Option<(Reply, Result<Outcome>)>,
}

impl Sequencer {
    async fn run(mut self, running: Sequencers) {
        let mut due: Option<Duration> = None;
        loop {
            if self.jobs.is_empty() {
                let next = match due {
                    Some(due) => self.host.until(due, self.queue.next()).await.flatten(),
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
            let mut running = lock(&running.0);
            let has_ended = !self.host.leads(self.tenant) && running.remove(&self.tenant).is_some();
            drop(running);
            self.take_jobs(QUEUE_MAX + 1 + BATCH_REQUESTS_MAX);
            let error = if error == Error::TIMEOUT { Error::REFUSED } else { error };
            self.jobs.drain(..).for_each(|job| drop(job.reply.send(Err(error.clone()))));
            if has_ended {
                return;
            }
            due = Some(self.host.runtime.now() + FAILURE_PAUSE);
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
        let (host, tenant) = (self.host.clone(), self.tenant);
        require(host.leads(tenant), Error::REFUSED)?;
        let view = host.replicas.view(tenant, Consistency::Leader).await?;
        planted!(SecondBatchInFlight, self.unknown_in = None);
        require(self.unknown_in != Some(view.term), Error::REFUSED)?;
        planted!(DeadlinesSurviveTerm, self.keep_leadership(view.term));
        let mut leadership = match self.leadership.take() {
            Some(leadership) if leadership.term == view.term => leadership,
            _ => self.begin(&view).await?,
        };
        let Some(record) = host.cluster.tenant(tenant).or(leadership.record.clone()) else {
            // The region lies between two tenants, or its record is yet to come.
            let error =
                if leadership.state.is_deleted { Error::TENANT_DELETED } else { Error::REFUSED };
            return require(self.jobs.is_empty(), error).map(|()| None);
        };
        if leadership.can_start(&record) {
            self.start(&mut leadership, &view).await?;
        }
        planted!(ViewOlderThanRequests, self.take_jobs(BATCH_REQUESTS_MAX));

        let (region, input) =
            (view.region.clone(), self.input(&mut leadership, view, record.clone()));
        let mut output = match self.jobs.len() <= INLINE_REQUESTS_MAX {
            true => host.read(tenant, move || input.compute()).await?,
            false => host.read_blocking(tenant, Lane::Urgent, move || input.compute()).await?,
        };
        planted!(FailedCompareAnsweredEarly, self.answer_failed_compares(&output));
        // From here on, no keep-alive may succeed for a lease that the batch revokes.
        for (id, _) in output.leases.iter().filter(|(_, ttl_s)| ttl_s.is_none()) {
            lock(&self.deadlines).remove(*id);
        }
        let written = self.write(&region, leadership.term, std::mem::take(&mut output.batch)).await;
        if written == Err(Error::TIMEOUT) {
            self.unknown_in = Some(leadership.term);
            self.jobs.drain(..output.responses.len());
        }
        written?;
        self.finish(&mut leadership, output);
        let due = self.next_due(&mut leadership, &record);
        self.leadership = Some(Leadership { record: Some(record), ..leadership });
        Ok(due)
    }

    async fn begin(&mut self, view: &RegionView) -> Result<Leadership> {
        let (tenant, RegionView { view, term, .. }) = (self.tenant, view.clone());
        let read = move || {
            let reader = Reader::new(view.clone(), tenant)?;
            let record = reader.record()?.map(Arc::new);
            Ok(Leadership { term, state: reader.state, record, ..Leadership::default() })
        };
        *lock(&self.deadlines) = Deadlines::default();
        self.host.read(tenant, read).await
    }

    /// Loads the deadlines, and starts the tenant's clock.
    async fn start(&mut self, leadership: &mut Leadership, view: &RegionView) -> Result<()> {
        let (host, tenant, view) = (self.host.clone(), self.tenant, view.view.clone());
        let (term, clock_ms) = (leadership.term, leadership.state.clock_ms);
        let load = move || {
            let (rows, now) =
                (Reader::new(view.clone(), tenant)?.lease_rows()?, host.runtime.now());
            Ok((Deadlines::load(&rows, term, clock_ms, now, &host.config), now))
        };
        let (deadlines, now) = self.host.read(tenant, load).await?;
        self.share.set(deadlines.len());
        (*lock(&self.deadlines), leadership.started) = (deadlines, Some((now, clock_ms)));
        Ok(())
    }

    fn input(&self, leadership: &mut Leadership, view: RegionView, record: Arc<Tenant>) -> Input {
        let now = self.host.runtime.now();
        // No lease can be revoked during a long revision, so all may still be kept alive.
        if leadership.started.is_some() && !leadership.state.has_pending {
            let expired = std::iter::from_fn(|| lock(&self.deadlines).take_expired(now));
            leadership.expired.extend(expired.take(BATCH_EXPIRED_MAX - leadership.expired.len()));
        }
        Input {
            host: self.host.clone(),
            tenant: self.tenant,
            has_space: self.host.replicas.has_space(&view.region),
            view,
            is_record_new: leadership.record.as_ref() != Some(&record),
            record,
            clock_ms: match leadership.started {
                Some((since, clock_ms)) => clock_ms + (now - since).as_millis() as u64,
                None => leadership.state.clock_ms,
            },
            saves_clock: self.clock_due(leadership).is_some_and(|due| due <= now),
            removing: leadership
                .removal
                .filter(|(due, _)| *due <= now)
                .map_or(0, |(_, revision)| revision),
            resume_key: leadership.resume_key.clone(),
            deadlines: self.deadlines.clone(),
            lease_room: self.share.room(&self.host.config),
            expired: leadership.expired.clone(),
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
            if written != Err(Error::REFUSED) || !self.host.leads(self.tenant) {
                return written;
            }
            self.host.runtime.sleep(WRITE_PAUSE).await;
        }
        Err(Error::REFUSED)
    }

    /// Takes note of a committed batch, and responds.
    fn finish(&mut self, leadership: &mut Leadership, output: Output) {
        let Output { state, resume_key, expired, responses, leases, .. } = output;
        for (id, ttl_s) in leases {
            match ttl_s {
                Some(ttl_s) => lock(&self.deadlines).renew(id, ttl_s, self.host.runtime.now()),
                None => lock(&self.deadlines).remove(id),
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
            (*leadership, *lock(&self.deadlines)) = Default::default();
        } else if !state.has_pending
            && let Some((reply, response)) = leadership.unfinished.take()
        {
            respond(reply, response, state.revision);
        } else if state.has_pending
            && let Some((job, (response, _))) = responses.next_back()
        {
            leadership.unfinished = Some((job.reply, response));
        }
        responses.for_each(|(job, (response, revision))| respond(job.reply, response, revision));
        self.share.set(lock(&self.deadlines).len());
        leadership.expired.drain(..expired);
        (leadership.state, leadership.resume_key) = (state, resume_key);
    }

    fn next_due(&self, leadership: &mut Leadership, record: &Tenant) -> Option<Duration> {
        let (state, now) = (&leadership.state, self.host.runtime.now());
        let is_removing = state.removed < state.removing;
        leadership.removal.take_if(|(_, revision)| *revision <= state.removing);
        if !is_removing && state.removing < state.compacted {
            leadership
                .removal
                .get_or_insert((now + self.host.config.removal_delay, state.compacted));
        }
        if state.has_pending
            || is_removing
            || !leadership.expired.is_empty()
            || leadership.can_start(record)
        {
            return Some(now);
        }
        let expiry = leadership.started.and(lock(&self.deadlines).first());
        let retention =
            retention_due_ms(state, record).and_then(|due_ms| leadership.time_of(due_ms));
        [expiry, retention, leadership.removal.map(|(due, _)| due), self.clock_due(leadership)]
            .into_iter()
            .flatten()
            .min()
    }

    /// When to save the tenant's clock, if anything depends on it. The intervals double, so that a leader's successor
    /// gets at least half of the time, and yet a quiet tenant is seldom written to.
    fn clock_due(&self, leadership: &Leadership) -> Option<Duration> {
        let ((since, _), saved) =
            (leadership.started?, leadership.time_of(leadership.state.clock_ms)?);
        let is_needed = !leadership.state.samples.is_empty() || lock(&self.deadlines).len() > 0;
        let interval_max = self.host.config.lease_checkpoint.unwrap_or(CLOCK_INTERVAL_MAX);
        is_needed.then(|| {
            saved + (saved - since).max(self.host.config.election_timeout / 2).min(interval_max)
        })
    }
}

impl Leadership {
    /// Pending steps may be revoking a lease, and those of a load have no holders yet.
    fn can_start(&self, record: &Tenant) -> bool {
        let State { has_pending, is_deleted, is_loaded, .. } = self.state;
        self.started.is_none() && !has_pending && !is_deleted && (is_loaded || !record.needs_load)
    }

    /// Converts from the tenant's clock to the store's.
    fn time_of(&self, clock_ms: u64) -> Option<Duration> {
        self.started.map(|(since, since_ms)| {
            since + Duration::from_millis(clock_ms.saturating_sub(since_ms))
        })
    }
}
