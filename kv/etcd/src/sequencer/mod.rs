//! The task that orders the writes of a tenant (one virtual etcd) at its leader. It has **one batch in flight**:
//!
//! 1. It takes the waiting requests, and only then a view: an engine snapshot with confirmed leadership.
//! 2. `batch` evaluates the requests over that view. Each request that changes a key takes the next revision.
//! 3. It writes the resulting [rows](crate::rows), in the term of the view.
//! 4. If the batch commits, it responds to all its requests, including those that only read. If the batch is refused,
//!    the callers retry. If the outcome is unknown, they time out, and the sequencer writes nothing more in that term.
//!
//! It also wakes by itself, to expire leases and to compact. Without such work it has no timer, and its region can
//! hibernate.
//!
//! The *tenant record* ([`Tenant`]) holds the settings that the scheduler keeps for a tenant. The *tenant's clock*
//! ([`TenantState::clock_ms`]) adds up the time for which the tenant has had a leader. A request that does not fit into
//! one batch leaves [*pending steps*](crate::rows::PendingSteps), which the next batches write.
//!
//! **Invariant.** Revisions are dense and unique, because each view has all earlier batches. The sequencer has awaited
//! the batches of this term. A leader gives views only after it has applied the batches of older terms. A batch is
//! proposed only in the term of its view. Checked by `after_an_unknown_outcome_nothing_is_written_in_that_term`, and by
//! the simulator's model.
//!
//! Batches are never pipelined. Raft may refuse one batch and accept the next, which would leave a hole.
//! Where replication is slow, a short wait between batches lets concurrent clients share one (*group commit*).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::{mpsc, oneshot};
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use skerry_base::time::MonotonicTime;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::Tenant;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdserverpb::ResponseHeader;
use skerry_proto::metapb::Region;
use skerry_proto::types::Term;
use skerry_raftstore::engine::WriteBatch;
use skerry_raftstore::message::RegionView;

use crate::auth::TRUSTED;
use crate::batch::{BatchInput, BatchOutput, ClientRequest, LeaseUpdate};
use crate::compaction::retention_due_ms;
use crate::error::{Error, Result, require};
use crate::host::{CLOCK_INTERVAL_MAX, Consistency, Host, Lane};
use crate::large_response::Outcome;
use crate::lease::LeaseDeadlines;
use crate::lease_quota::{LeaseQuota, StoreLeases};
use crate::planted::planted_bug;
use crate::reader::TenantReader;
use crate::reads::is_write;
use crate::rows::TenantState;

mod planted;

/// The maximum number of requests that wait for one tenant. The server's admission control bounds their size.
pub(crate) const QUEUE_MAX: usize = 16_384;
/// The maximum number of requests in one batch.
const BATCH_REQUESTS_MAX: usize = 1_024;
/// The most jobs that can wait: a full channel, which has one extra slot for its sender, and the jobs of one batch.
const WAITING_JOBS_MAX: usize = QUEUE_MAX + 1 + BATCH_REQUESTS_MAX;
/// The maximum number of expired leases that one batch revokes.
const BATCH_EXPIRED_MAX: usize = 256;
/// A batch with more requests than this is always computed on a blocking thread.
const INLINE_REQUESTS_MAX: usize = 64;
/// The number of attempts to write a batch that the store refuses. With their delays, the attempts outlast a brief
/// overload, but take far less than a request's timeout.
const WRITE_ATTEMPTS_MAX: usize = 20;
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(5);
/// The delay before background work resumes after a failed batch.
const FAILURE_RETRY_DELAY: Duration = Duration::from_millis(100);
const HANDOVER_RETRY_DELAY: Duration = Duration::from_millis(10);
/// Group commit applies after a batch whose replication took at least this long.
const SLOW_WRITE: Duration = Duration::from_millis(20);
/// Group commit waits for a quarter of the duration of the last write, but for no longer than this.
const GROUP_WAIT_MAX: Duration = Duration::from_millis(100);

type Reply = oneshot::Sender<Result<Outcome>>;

/// A request that waits for the sequencer.
struct Job {
    input: ClientRequest,
    reply: Reply,
}

enum Message {
    Job(Job),
    /// Wakes the sequencer without giving it a request.
    Wake,
}

/// The running sequencers of a store.
#[derive(Clone, Default)]
pub(crate) struct Sequencers {
    running: Arc<Mutex<BTreeMap<TenantId, SequencerHandle>>>,
    store_leases: Arc<StoreLeases>,
}

struct SequencerHandle {
    queue: mpsc::Sender<Message>,
    deadlines: Arc<Mutex<LeaseDeadlines>>,
}

impl Sequencers {
    /// Queues a request at the tenant's sequencer, and waits for its outcome.
    pub(crate) async fn submit(
        &self,
        host: &Arc<Host>,
        tenant: TenantId,
        input: ClientRequest,
    ) -> Result<Outcome> {
        let (reply, response) = oneshot::channel();
        self.send(host, tenant, Message::Job(Job { input, reply }))?;

        // The sequencer drops the reply channel if the outcome is unknown.
        response.await.unwrap_or(Err(Error::TIMEOUT))
    }

    /// Makes the tenant's sequencer check its leadership and its background work.
    pub(crate) fn wake(&self, host: &Arc<Host>, tenant: TenantId) {
        // If the queue is full, the sequencer is awake anyway.
        let _ = self.send(host, tenant, Message::Wake);
    }

    /// Returns the lease deadlines of a tenant whose sequencer is running.
    pub(crate) fn deadlines(&self, tenant: TenantId) -> Option<Arc<Mutex<LeaseDeadlines>>> {
        Some(self.running.lock().get(&tenant)?.deadlines.clone())
    }

    /// Whether a sequencer whose tenant has another leader has yet to end, and so to hand over its leases.
    pub(crate) fn is_handing_over(&self, host: &Host) -> bool {
        let running = self.running.lock();
        let leading = running.keys().filter(|tenant| host.is_leader(**tenant)).count();
        self.store_leases.tenant_count() > leading
    }

    /// Queues `message`. Starts the tenant's sequencer if there is none and this store is the leader.
    fn send(&self, host: &Arc<Host>, tenant: TenantId, message: Message) -> Result<()> {
        let mut running = self.running.lock();
        require(running.contains_key(&tenant) || host.is_leader(tenant), Error::REFUSED)?;

        let handle = running.entry(tenant).or_insert_with(|| {
            let (sender, queue) = mpsc::channel(QUEUE_MAX);
            let deadlines = Arc::default();
            let handle = SequencerHandle { queue: sender, deadlines: Arc::clone(&deadlines) };
            let mut sequencer = Sequencer {
                host: host.clone(),
                tenant,
                queue,
                deadlines,
                lease_quota: LeaseQuota::new(self.store_leases.clone()),
                jobs: VecDeque::new(),
                leader_state: None,
                unknown_outcome_term: None,
                group_commit_resumes_at: MonotonicTime::ZERO,
            };
            let sequencers = self.clone();
            host.runtime.spawn(Box::pin(async move {
                sequencer.run(&sequencers).await;
                sequencer.hand_over_leases().await;
            }));
            handle
        });

        // A full queue is retried too, so that one user's flood delays the writes of others but does not fail them.
        handle.queue.try_send(message).or(Err(Error::REFUSED))
    }
}

/// The state of one tenant's sequencer task.
struct Sequencer {
    host: Arc<Host>,
    tenant: TenantId,
    queue: mpsc::Receiver<Message>,
    /// Shared with keep-alives, which renew short leases without going through the queue.
    deadlines: Arc<Mutex<LeaseDeadlines>>,
    lease_quota: LeaseQuota,
    /// The jobs that were taken from the queue and are in no committed batch yet.
    jobs: VecDeque<Job>,
    leader_state: Option<LeaderState>,
    /// The term of a batch whose outcome is unknown. That batch may still commit, so no other may follow in its term.
    unknown_outcome_term: Option<Term>,
    group_commit_resumes_at: MonotonicTime,
}

/// The state that a sequencer carries from one batch to the next. It is dropped when a batch fails or the term changes.
#[derive(Default)]
struct LeaderState {
    term: Term,
    /// The committed state row.
    state: TenantState,
    /// The committed copy of the tenant record.
    record: Option<Arc<Tenant>>,
    /// Set when the lease deadlines are loaded. Until then, the tenant's clock stands still.
    clock_origin: Option<ClockOrigin>,
    /// The leases that have expired and are not revoked yet.
    expired_leases: Vec<i64>,
    scheduled_removal: Option<ScheduledRemoval>,
    /// The key at which the first pending step continues.
    resume_key: Bytes,
    /// The response to the request whose steps are pending. It is held back until the last step has committed.
    pending_response: Option<(Reply, Result<Outcome>)>,
}

/// The moment at which this leader started the tenant's clock, on both clocks.
#[derive(Clone, Copy)]
struct ClockOrigin {
    store_time: MonotonicTime,
    tenant_ms: u64,
}

/// The rows that were compacted up to `revision` may be removed at the time `due`.
#[derive(Clone, Copy)]
struct ScheduledRemoval {
    due: MonotonicTime,
    revision: i64,
}

impl Sequencer {
    /// Runs batches until this store no longer leads the tenant.
    async fn run(&mut self, sequencers: &Sequencers) {
        let mut due: Option<MonotonicTime> = None;
        loop {
            if self.jobs.is_empty() {
                let message = match due {
                    Some(due) => self.host.timeout_at(due, self.queue.next()).await.flatten(),
                    None => self.queue.next().await,
                };
                if let Some(Message::Job(job)) = message {
                    self.jobs.push_back(job);
                }
            }

            // Jobs are taken before the view, so that the view has every write that was acknowledged before
            // they arrived.
            self.take_jobs(BATCH_REQUESTS_MAX);
            let error = match self.run_batch().await {
                Ok(next_due) => {
                    due = next_due;
                    continue;
                }
                Err(error) => error,
            };

            // Leadership is checked under the lock that `send` takes. So no job is queued after the sequencer has
            // ended, and the wake-up after a new election starts a new sequencer.
            let mut running = sequencers.running.lock();
            let has_ended = !self.host.is_leader(self.tenant);
            if has_ended {
                running.remove(&self.tenant);
            }
            drop(running);

            // Fail all waiting jobs. None of them was written, so their callers may retry even after a timeout.
            self.take_jobs(WAITING_JOBS_MAX);
            let error = if error == Error::TIMEOUT { Error::REFUSED } else { error };
            for job in self.jobs.drain(..) {
                // A read needs no space, so it is retried without the writes that shared its batch.
                let may_retry = error == Error::NO_SPACE && !is_write(&job.input.request);
                let job_error = if may_retry { Error::REFUSED } else { error.clone() };
                let _ = job.reply.send(Err(job_error));
            }

            if has_ended {
                return;
            }
            due = Some(self.host.runtime.now() + FAILURE_RETRY_DELAY);
        }
    }

    /// Sends the remaining times of the leases to the next leader, if this store was asked to transfer its leadership.
    ///
    /// After any other change, the holders may have been unable to renew their leases, and need the time that they get.
    async fn hand_over_leases(self) {
        let host = &self.host;

        // A keep-alive that is still in progress finds no lease from here on, and is retried at the next leader.
        let deadlines = std::mem::take(&mut *self.deadlines.lock());
        let was_transferred = host.replicas.status(self.tenant).is_some_and(|status| {
            status.transferred_term == deadlines.term() && deadlines.term() < Some(status.term)
        });
        if !was_transferred {
            return;
        }

        let now = host.runtime.now();
        let handovers = deadlines.into_handovers(now, &host.config);
        let sending = async {
            for handover in handovers {
                let request = Request::LeaseHandover(handover);
                let send = || {
                    host.cluster.forward(self.tenant, &TRUSTED, request.clone(), Arc::new(|_| true))
                };

                // The next leader may not be elected yet, or may not have loaded its leases.
                while matches!(send().await, Err(error) if error == Error::REFUSED) {
                    host.runtime.sleep(HANDOVER_RETRY_DELAY).await;
                }
            }
        };

        // If the handover is lost, the leases only last longer.
        host.timeout_at(now + host.config.request_timeout, sending).await;
    }

    /// Fills `jobs` from the queue up to `count_max`, without waiting. Drops the jobs whose callers have gone.
    fn take_jobs(&mut self, count_max: usize) {
        while self.jobs.len() < count_max
            && let Some(message) = self.queue.next().now_or_never().flatten()
        {
            if let Message::Job(job) = message {
                self.jobs.push_back(job);
            }
        }
        self.jobs.retain(|job| !job.reply.is_canceled());
    }

    /// Computes and writes one batch, and responds. Returns when the next batch is due if no request arrives.
    async fn run_batch(&mut self) -> Result<Option<MonotonicTime>> {
        let host = self.host.clone();
        let tenant = self.tenant;
        require(host.is_leader(tenant), Error::REFUSED)?;
        let view = host.replicas.view(tenant, Consistency::Leader).await?;
        planted_bug!(SecondBatchInFlight, self.unknown_outcome_term = None);
        require(self.unknown_outcome_term != Some(view.term), Error::REFUSED)?;
        planted_bug!(DeadlinesSurviveTerm, self.keep_leadership(view.term));

        // The leader state is put back only on success, so after any failure it is reloaded from the rows.
        let mut leader_state = match self.leader_state.take() {
            Some(leader_state) if leader_state.term == view.term => leader_state,
            _ => self.load_leader_state(&view).await?,
        };
        let Some(record) = host.cluster.tenant(tenant).or(leader_state.record.clone()) else {
            // The tenant record has not arrived yet, or no tenant has this id: the gap between two tenants' regions can
            // be exactly the range of an unused id.
            let error =
                if leader_state.state.is_deleted { Error::TENANT_DELETED } else { Error::REFUSED };
            return if self.jobs.is_empty() { Ok(None) } else { Err(error) };
        };
        if leader_state.can_start_leases(&record) {
            self.start_leases(&mut leader_state, &view).await?;
        }
        planted_bug!(ViewOlderThanRequests, self.take_jobs(BATCH_REQUESTS_MAX));

        // Computing a batch only reads the view, so it is scheduled like any other read.
        let region = view.region.clone();
        let input = self.batch_input(&mut leader_state, view, record.clone());
        let mut output = if self.jobs.len() <= INLINE_REQUESTS_MAX {
            host.read(tenant, move || input.compute()).await?
        } else {
            host.read_blocking(tenant, Lane::Urgent, move || input.compute()).await?
        };
        assert!(
            output.responses.len() <= self.jobs.len(),
            "a batch has more responses than requests"
        );
        assert!(
            output.expired_count <= leader_state.expired_leases.len(),
            "a batch revokes more leases than have expired"
        );
        planted_bug!(FailedCompareAnsweredEarly, self.respond_to_failed_compares(&output));

        // From here on, no keep-alive may succeed for a lease that the batch revokes.
        for update in &output.lease_updates {
            if let LeaseUpdate::Revoked { id } = *update {
                self.deadlines.lock().suspend(id);
            }
        }

        let write_started_at = host.runtime.now();
        let result =
            self.write(&region, leader_state.term, std::mem::take(&mut output.batch)).await;
        if result == Err(Error::TIMEOUT) {
            // The batch may still commit. Dropping its jobs reports a timeout, whereas `run` would let them be retried.
            self.unknown_outcome_term = Some(leader_state.term);
            self.jobs.drain(..output.responses.len());

            // It may also renew leases, or grant their ids again. Their old deadlines must not be handed over.
            for update in &output.lease_updates {
                if let LeaseUpdate::Granted { id, .. } = *update {
                    self.deadlines.lock().remove(id);
                }
            }
        }
        result?;

        let write_duration = host.runtime.now().saturating_sub(write_started_at);
        let served = output.responses.len();
        self.finish_batch(&mut leader_state, output);
        let due = self.schedule_background_work(&mut leader_state, &record);
        self.leader_state = Some(LeaderState { record: Some(record), ..leader_state });

        if write_duration < SLOW_WRITE {
            return Ok(due);
        }
        Ok(self.wait_for_group(served, write_duration, due).await)
    }

    /// Waits briefly for the next requests of the `served` clients that have just got a response. Otherwise they would
    /// narrowly miss the next batch, and each of their writes would take two round trips.
    ///
    /// `due` is when background work needs the next batch. Returns that time, or an earlier one after a wake-up.
    async fn wait_for_group(
        &mut self,
        served: usize,
        write_duration: Duration,
        due: Option<MonotonicTime>,
    ) -> Option<MonotonicTime> {
        let now = self.host.runtime.now();
        let wait = (write_duration / 4).min(GROUP_WAIT_MAX);
        let deadline = now + wait;
        if now < self.group_commit_resumes_at || due.is_some_and(|due| due < deadline) {
            return due;
        }

        // The requests that are queued already come from other clients.
        while self.jobs.len() < BATCH_REQUESTS_MAX
            && let Some(message) = self.queue.next().now_or_never().flatten()
        {
            let Message::Job(job) = message else { return Some(now) };
            self.jobs.push_back(job);
        }

        let queued = self.jobs.len();
        while self.jobs.len() < (queued + served).min(BATCH_REQUESTS_MAX)
            && let Some(message) = self.host.timeout_at(deadline, self.queue.next()).await.flatten()
        {
            let Message::Job(job) = message else { return Some(now) };
            self.jobs.push_back(job);
        }

        // If most clients did not return in time, the wait has only delayed the others. Suspend it for long enough
        // that such waits take a small part of the time.
        let returned = self.jobs.len() - queued;
        if !self.jobs.is_empty() && 2 * returned < served {
            self.group_commit_resumes_at = now + 64 * wait;
        }
        due
    }

    /// Reads the tenant's state from `view`, and discards the lease deadlines of any earlier term.
    async fn load_leader_state(&mut self, view: &RegionView) -> Result<LeaderState> {
        let tenant = self.tenant;
        let RegionView { data: view, term, .. } = view.clone();
        let read = move || {
            let reader = TenantReader::new(view.clone(), tenant)?;
            let record = reader.tenant_record()?.map(Arc::new);
            Ok(LeaderState { term, state: reader.state, record, ..LeaderState::default() })
        };

        if self.deadlines.lock().term() != Some(term) {
            *self.deadlines.lock() = LeaseDeadlines::default();
        }
        self.host.read(tenant, read).await
    }

    /// Loads the lease deadlines, and starts the tenant's clock.
    async fn start_leases(
        &mut self,
        leader_state: &mut LeaderState,
        view: &RegionView,
    ) -> Result<()> {
        let host = self.host.clone();
        let tenant = self.tenant;
        let view = view.data.clone();
        let term = leader_state.term;
        let clock_ms = leader_state.state.clock_ms;

        // A batch of this term was refused, as happens during a transfer. That has changed no lease.
        if self.deadlines.lock().term() == Some(term) {
            self.deadlines.lock().resume();
            leader_state.clock_origin =
                Some(ClockOrigin { store_time: host.runtime.now(), tenant_ms: clock_ms });
            return Ok(());
        }

        let load = move || {
            let rows = TenantReader::new(view.clone(), tenant)?.lease_rows()?;
            let now = host.runtime.now();
            Ok((LeaseDeadlines::load(&rows, term, clock_ms, now, &host.config), now))
        };
        let (deadlines, now) = self.host.read(tenant, load).await?;

        self.lease_quota.set_shared_count(deadlines.shared_count());
        *self.deadlines.lock() = deadlines;
        leader_state.clock_origin = Some(ClockOrigin { store_time: now, tenant_ms: clock_ms });
        Ok(())
    }

    /// Expires the leases that are due, and gathers the input of the next batch.
    fn batch_input(
        &self,
        leader_state: &mut LeaderState,
        view: RegionView,
        record: Arc<Tenant>,
    ) -> BatchInput {
        let now = self.host.runtime.now();

        // No lease can be revoked while steps are pending, so every lease may still be kept alive.
        if leader_state.clock_origin.is_some() && !leader_state.state.has_pending {
            while leader_state.expired_leases.len() < BATCH_EXPIRED_MAX {
                let Some(id) = self.deadlines.lock().suspend_expired(now) else { break };
                leader_state.expired_leases.push(id);
            }
        }

        BatchInput {
            host: self.host.clone(),
            tenant: self.tenant,
            has_space: self.host.replicas.has_space(&view.region),
            view,
            is_record_new: leader_state.record.as_ref() != Some(&record),
            record,
            clock_ms: match leader_state.clock_origin {
                Some(origin) => origin.tenant_ms + (now - origin.store_time).as_millis() as u64,
                None => leader_state.state.clock_ms,
            },
            must_save_clock: self.next_clock_save(leader_state).is_some_and(|due| due <= now),
            removing: match leader_state.scheduled_removal {
                Some(removal) if removal.due <= now => Some(removal.revision),
                _ => None,
            },
            resume_key: leader_state.resume_key.clone(),
            deadlines: self.deadlines.clone(),
            lease_capacity: self.lease_quota.capacity(&self.host.config),
            expired_leases: leader_state.expired_leases.clone(),
            requests: self.jobs.iter().map(|job| job.input.clone()).collect(),
        }
    }

    /// Writes `batch` through raft in `term`, and waits until it is applied.
    async fn write(&mut self, region: &Region, term: Term, batch: WriteBatch) -> Result<()> {
        assert_ne!(
            self.unknown_outcome_term,
            Some(term),
            "an earlier batch of this term may still commit"
        );
        if batch.is_empty() {
            return Ok(());
        }

        let term = Some(term);
        planted_bug!(BatchWithoutTerm, let term = None);

        // A busy store refuses writes for a moment. Giving up at once would fail the whole batch each time.
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let writing = self.host.replicas.write(region, term, batch.clone());
            planted_bug!(
                SecondBatchInFlight,
                return planted::wait_briefly(&self.host, writing).await
            );
            let result = writing.await;
            if result != Err(Error::REFUSED) || !self.host.is_leader(self.tenant) {
                return result;
            }
            self.host.runtime.sleep(WRITE_RETRY_DELAY).await;
        }
        Err(Error::REFUSED)
    }

    /// Updates the lease deadlines and the leader state after a batch has committed, and sends the responses.
    fn finish_batch(&mut self, leader_state: &mut LeaderState, output: BatchOutput) {
        let BatchOutput { state, resume_key, expired_count, responses, lease_updates, .. } = output;

        // The deadlines come first, so that a client which gets its lease can keep it alive at once.
        for id in leader_state.expired_leases.drain(..expired_count) {
            self.deadlines.lock().remove(id);
        }
        for update in lease_updates {
            match update {
                LeaseUpdate::Granted { id, ttl_s, reserved_for } => {
                    self.deadlines.lock().renew(id, ttl_s, reserved_for, self.host.runtime.now())
                }
                LeaseUpdate::Revoked { id } => self.deadlines.lock().remove(id),
            }
        }

        // Each response replaces the revision 0 with its own.
        let header = self.host.header(self.tenant, 0, leader_state.term);
        let respond = |reply: Reply, mut response: Result<Outcome>, revision: i64| {
            if let Ok(response) = &mut response {
                assert!(revision <= state.revision, "a response has an uncommitted revision");
                *response.header_mut() = Some(ResponseHeader { revision, ..header });
            }
            let _ = reply.send(response);
        };

        // Only the last request of a batch can leave steps pending. Its response waits for the batch that
        // completes them.
        let mut responses = self.jobs.drain(..responses.len()).zip(responses);
        if state.is_deleted {
            *leader_state = LeaderState::default();
            *self.deadlines.lock() = LeaseDeadlines::default();
        } else if !state.has_pending
            && let Some((reply, response)) = leader_state.pending_response.take()
        {
            respond(reply, response, state.revision);
        } else if state.has_pending
            && let Some((job, (response, _))) = responses.next_back()
        {
            // This overwrites no response, because a batch that continues pending steps takes no requests.
            leader_state.pending_response = Some((job.reply, response));
        }
        for (job, (response, revision)) in responses {
            respond(job.reply, response, revision);
        }

        self.lease_quota.set_shared_count(self.deadlines.lock().shared_count());
        leader_state.state = state;
        leader_state.resume_key = resume_key;
    }

    /// Schedules the removal of newly compacted rows. Returns when background work next needs a batch, if ever.
    fn schedule_background_work(
        &self,
        leader_state: &mut LeaderState,
        record: &Tenant,
    ) -> Option<MonotonicTime> {
        let state = &leader_state.state;
        let now = self.host.runtime.now();

        // Removal is delayed, so that the watches of all replicas can pass the compacted revision first. `removed`,
        // `removing` and `compacted` are the revisions that the three stages of compaction have reached.
        let is_removing = state.removed < state.removing;
        if leader_state.scheduled_removal.is_some_and(|removal| removal.revision <= state.removing)
        {
            // The scheduled removal has begun.
            leader_state.scheduled_removal = None;
        }
        if !is_removing && state.removing < state.compacted {
            leader_state.scheduled_removal.get_or_insert(ScheduledRemoval {
                due: now + self.host.config.removal_delay,
                revision: state.compacted,
            });
        }

        let has_work_now = state.has_pending
            || is_removing
            || !leader_state.expired_leases.is_empty()
            || leader_state.can_start_leases(record);
        if has_work_now {
            return Some(now);
        }

        let expiry = leader_state.clock_origin.and(self.deadlines.lock().earliest());
        let retention =
            retention_due_ms(state, record).and_then(|due_ms| leader_state.to_store_time(due_ms));
        let removal = leader_state.scheduled_removal.map(|removal| removal.due);
        let clock_save = self.next_clock_save(leader_state);
        [expiry, retention, removal, clock_save].into_iter().flatten().min()
    }

    /// Returns when to save the tenant's clock, if leases or retention depend on it. The intervals double, so that the
    /// next leader inherits at least half of the elapsed time, and yet an idle tenant is seldom written to.
    fn next_clock_save(&self, leader_state: &LeaderState) -> Option<MonotonicTime> {
        let started_at = leader_state.clock_origin?.store_time;
        let saved_at = leader_state.to_store_time(leader_state.state.clock_ms)?;
        let awaits_timed_compaction = !leader_state.state.samples.is_empty();
        let is_needed = awaits_timed_compaction || self.deadlines.lock().len() > 0;
        if !is_needed {
            return None;
        }

        // The clock must advance even if each leader lasts only one election timeout.
        let interval_min = self.host.config.election_timeout / 2;
        let interval_max = self.host.config.lease_checkpoint_interval.unwrap_or(CLOCK_INTERVAL_MAX);
        Some(saved_at + (saved_at - started_at).max(interval_min).min(interval_max))
    }
}

impl LeaderState {
    /// Whether the lease deadlines should be loaded now. That waits for pending steps, which may be revoking a lease,
    /// and for the end of a restore or an import, whose leases have no holders yet.
    fn can_start_leases(&self, record: &Tenant) -> bool {
        let TenantState { has_pending, is_deleted, is_loaded, .. } = self.state;
        self.clock_origin.is_none()
            && !has_pending
            && !is_deleted
            && (is_loaded || !record.needs_load)
    }

    /// Converts from the tenant's clock to the store's.
    fn to_store_time(&self, clock_ms: u64) -> Option<MonotonicTime> {
        let origin = self.clock_origin?;
        Some(origin.store_time + Duration::from_millis(clock_ms.saturating_sub(origin.tenant_ms)))
    }
}
