//! Writes the log: buffers the changes from watches and from etcd tenants, and flushes them as segments.
//!
//! A *run* is a sequence of segments with no changes missing between them. A *space* is one kind of keys: transactional
//! keys, or the raw keys of one column family. A *reload* is a full copy of a key range, which a watch sends when it
//! cannot list the changes.
//!
//! The last stored segment leads to all the state that is needed to resume. After any error, the caller therefore
//! simply starts a new recorder.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::{LocalBoxFuture, select};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use skerry_base::time::MonotonicTime;
use skerry_client::Error::{Invalid, TooOld};
use skerry_client::{Change, Event, Start, Watch, WatchOptions};
use skerry_client_core::{ClientExt as _, WatchExt as _, WatchOptionsExt as _};
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::types::Ts;

use super::segment::{DeletedRange, SegmentEntry, SegmentHeader, TenantEntry, TenantProgress};
use super::tenants::{TenantBacklog, TenantOutcome};
use super::tokens::{LARGE_TOKEN_CURSORS, TokenWriter, expand_deltas};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::etcd::{ReportedTenant, reported_revisions};
use crate::manifest::{ClusterMetadata, is_raw, spaces};
use crate::meter::ProgressMeter;
use crate::owner::Ownership;
use crate::planted::planted_bug;
use crate::repository::{FileMeta, Repository};

/// The name of the GC barrier that protects the versions which the log has not stored yet.
pub const LOG_BARRIER: &str = "scheduled-backup-log";
/// The barrier expires if the checkpoint stalls for this long. Otherwise old versions would fill the stores.
const BARRIER_TTL: Duration = Duration::from_secs(24 * 3_600);
/// How often the scheduler is queried for the revisions of etcd tenants.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// A header grows with the number of regions and tenants, so an idle log writes a large one less often. It waits one
/// flush interval for each multiple of this size.
const IDLE_HEADER_BYTES: usize = 16 << 10;
/// The most flush intervals that an idle log waits between two segments.
const IDLE_INTERVALS_MAX: usize = 8;
/// After taking a large token, the recorder ignores the checkpoints of its watch for this long per region. Three
/// watches take tokens, and together they must leave most of the time for changes.
const CHECKPOINT_PAUSE_PER_REGION: Duration = Duration::from_micros(10);

/// Decides when the buffered changes are written as a segment.
#[derive(Clone, Copy, Debug)]
pub struct FlushPolicy {
    /// The time between periodic flushes.
    pub interval: Duration,
    /// The size of the buffer that triggers an early flush.
    pub segment_bytes: usize,
}

impl Default for FlushPolicy {
    fn default() -> FlushPolicy {
        FlushPolicy { interval: Duration::from_secs(3), segment_bytes: 8 << 20 }
    }
}

impl FlushPolicy {
    /// Returns the longest time for which a working recorder waits after this segment.
    pub(crate) fn max_delay_after(&self, header: &SegmentHeader) -> Duration {
        self.interval * idle_intervals(header).max(1) as u32
    }
}

/// Returns how many flush intervals an idle log waits after a segment with this header.
fn idle_intervals(header: &SegmentHeader) -> usize {
    let header_bytes = serde_json::json!(header).to_string().len();
    (header_bytes / IDLE_HEADER_BYTES).min(IDLE_INTERVALS_MAX)
}

/// The result of one of the operations that the recorder has in flight.
enum Input {
    /// A watch has produced an event. The watch is handed back so that it can be polled again.
    Event(Space, Box<Watch>, skerry_client::Result<Event>),
    /// The revisions of all tenants, with a timestamp from just before they were listed.
    TenantsListed(Result<(u64, Vec<ReportedTenant>)>),
    /// A task of the tenant with this id has ended, after copying this many bytes.
    TenantDone { id: u32, bytes: u64, outcome: Result<TenantOutcome> },
    /// A flush interval has passed.
    Tick,
}

struct Recorder<'a> {
    cluster: &'a dyn Cluster,
    repository: &'a Repository,
    owner: Ownership<'a>,
    /// The operations in flight: one tick, one tenant listing, and the next event of each watch.
    inputs: FuturesUnordered<LocalBoxFuture<'a, Input>>,
    tenant_tasks: FuturesUnordered<LocalBoxFuture<'a, Input>>,
    /// The header for the next segment. Its transactional checkpoint and tenants already include the buffered
    /// `entries`. Its number and its opening and closing timestamps are those of the last segment until the flush.
    header: SegmentHeader,
    /// The file of the last segment, if this recorder has written it.
    last_file: Option<FileMeta>,
    /// The changes received since the last segment.
    entries: Vec<SegmentEntry>,
    /// The estimated memory use of `entries`.
    buffered_bytes: usize,
    /// The part of `buffered_bytes` that comes from tenants.
    tenant_bytes: usize,
    /// The latest checkpoint of the watch of each raw space, or 0 before its first.
    raw_checkpoints: BTreeMap<Space, u64>,
    /// The tokens at `raw_checkpoints`.
    tokens: TokenWriter,
    /// When the next checkpoint is due, for each raw space with a large token.
    checkpoints_due_at: BTreeMap<Space, MonotonicTime>,
    backlog: TenantBacklog,
    /// The timestamp to which the GC barrier was last moved, or 0 at the start of a run.
    barrier_ts: u64,
    /// The number of ticks until a segment is written even without changes.
    idle_ticks_left: usize,
    /// The last failure to list or read tenants. It is reported with the next segment, and does not stop the log.
    tenant_error: Option<Error>,
}

/// Continues the log of `cluster`, or begins a new run. Returns only on an error.
///
/// Calls `report` after each segment, with the last failure to read an etcd tenant, if there was one.
pub async fn record(
    cluster: &dyn Cluster,
    repository: &Repository,
    policy: FlushPolicy,
    mut report: impl AsyncFnMut(&SegmentHeader, Option<Error>),
) -> Result<Infallible> {
    let mut recorder = Recorder::open(cluster, repository).await?;
    recorder.schedule_tick(Duration::ZERO);
    recorder.schedule_tenant_listing(Duration::ZERO);

    loop {
        let input = recorder.next_input().await;
        let should_flush = recorder.handle(input, policy)?;
        if should_flush {
            recorder.flush_segment().await?;
            report(&recorder.header, recorder.tenant_error.take()).await;
        }
    }
}

impl<'a> Recorder<'a> {
    /// Claims the location and resumes after its last segment. Begins a new run if that is impossible.
    async fn open(cluster: &'a dyn Cluster, repository: &'a Repository) -> Result<Recorder<'a>> {
        let owner = Ownership::claim(cluster, repository).await?;
        let number = repository.last_segment().await?;
        let last_header = match repository.segment(number).await {
            Err(Error::Corrupted { .. }) => None,
            // The file existed a moment ago, so a gateway may be failing. A new run would leave every standby behind.
            Ok(None) if number > 0 => return Err(repository.missing_segment_error(number)),
            segment => segment?.map(|(header, _)| header),
        };

        if let Some(mut header) = last_header {
            expand_deltas(repository, &mut header).await?;

            // The stores may lack the last raw changes of that segment, so their keys are copied again. The scheduler
            // makes the watch of transactional keys reload.
            if Ts::from(header.closed_ts).physical_ms() < owner.uncertain_until_ms {
                header.tokens.clear();
            }

            match watch_all(cluster, Some(&header)).await {
                Ok(watches) => {
                    return Ok(Recorder::new(cluster, repository, owner, header, watches));
                }
                // The barrier has expired, or a resume token is no longer valid.
                Err(TooOld(_) | Invalid(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }

        // Listed before the run's timestamp is taken, so that every backup of the run has at least these revisions.
        let mut tenants = BTreeMap::new();
        for ReportedTenant { tenant, revision } in reported_revisions(cluster).await? {
            let progress = TenantProgress {
                name: tenant.name,
                settings: tenant.settings,
                revision: revision.unwrap_or(0),
                auth_stamp: tenant.auth_stamp,
                ..TenantProgress::default()
            };
            tenants.insert(tenant.id, progress);
        }

        // The watches are opened first too, so that they deliver every change after `since`.
        let watches = watch_all(cluster, None).await?;
        let since = cluster.client().timestamp().await?.get();

        let header = SegmentHeader {
            number,
            cluster_id: cluster.id(),
            since,
            closed_ts: since,
            ts: since,
            raw_ts: since,
            etcd_ts: since,
            tenants,
            ..SegmentHeader::default()
        };
        Ok(Recorder { barrier_ts: 0, ..Recorder::new(cluster, repository, owner, header, watches) })
    }

    fn new(
        cluster: &'a dyn Cluster,
        repository: &'a Repository,
        owner: Ownership<'a>,
        header: SegmentHeader,
        watches: Vec<(Space, Watch)>,
    ) -> Recorder<'a> {
        let mut recorder = Recorder {
            cluster,
            repository,
            inputs: FuturesUnordered::new(),
            tenant_tasks: FuturesUnordered::new(),
            barrier_ts: header.ts.min(header.raw_ts),
            tokens: TokenWriter::new(&header),
            checkpoints_due_at: BTreeMap::new(),
            header,
            owner,
            last_file: None,
            entries: Vec::new(),
            buffered_bytes: 0,
            tenant_bytes: 0,
            raw_checkpoints: BTreeMap::new(),
            backlog: TenantBacklog::default(),
            idle_ticks_left: 0,
            tenant_error: None,
        };

        for (space, watch) in watches {
            // A raw space must hold the log's checkpoint back until its watch has reported one.
            recorder.on_checkpoint(space, &watch, 0);
            recorder.schedule_next_event(space, Box::new(watch));
        }
        recorder
    }

    /// Waits for an input. If both tenants and watches have one, those with fewer bytes in the buffer go first.
    async fn next_input(&mut self) -> Input {
        let input = if self.tenant_tasks.is_empty() {
            self.inputs.next().await
        } else if 2 * self.tenant_bytes < self.buffered_bytes {
            select(self.tenant_tasks.next(), self.inputs.next()).await.factor_first().0
        } else {
            select(self.inputs.next(), self.tenant_tasks.next()).await.factor_first().0
        };
        input.expect("a tick is always pending")
    }

    /// Processes one input, and schedules the next of its kind. Returns whether a segment should be flushed now.
    fn handle(&mut self, input: Input, policy: FlushPolicy) -> Result<bool> {
        match input {
            Input::Tick => {
                self.schedule_tick(policy.interval);
                self.idle_ticks_left = self.idle_ticks_left.saturating_sub(1);
                return Ok(self.idle_ticks_left == 0 || !self.entries.is_empty());
            }
            Input::Event(space, watch, event) => {
                self.on_event(space, &watch, event?);
                self.schedule_next_event(space, watch);
            }
            Input::TenantsListed(listing) => {
                self.schedule_tenant_listing(LIST_INTERVAL);
                if let Some((ts, tenants)) = self.ok_or_record_error(listing) {
                    let entries = self.backlog.on_list(&mut self.header, ts, tenants);
                    self.on_tenants(entries);
                }
            }
            Input::TenantDone { id, bytes, outcome } => {
                let outcome = self.ok_or_record_error(outcome);
                let entry = self.backlog.on_done(&mut self.header, id, bytes, outcome);
                self.on_tenants(entry);
            }
        }

        Ok(self.buffered_bytes >= policy.segment_bytes)
    }

    /// Buffers the changes of a watch event, or records its checkpoint.
    fn on_event(&mut self, space: Space, watch: &Watch, event: Event) {
        let (ts, deleted_range, changes) = match event {
            Event::Checkpoint(ts) => return self.on_checkpoint(space, watch, ts.get()),
            Event::Commit { ts, changes } => (ts.get(), None, changes),
            Event::DeleteRange { ts, start, end } => {
                let range = DeletedRange { start, end, ts: ts.get(), known_ts: ts.get() };
                (ts.get(), Some(range), Vec::new())
            }
            Event::Reload { ts, start, end, pairs } => {
                // A reload replaces the range, and does not say what happened to it since the last checkpoint.
                let range = DeletedRange { start, end, ts: ts.get(), known_ts: self.header.ts };
                (ts.get(), Some(range), pairs)
            }
        };

        let to_record = |Change { key, value, expires_at, .. }| Record {
            key: key.into(),
            is_delete: value.is_none(),
            value: value.unwrap_or_default().into(),
            commit_ts: ts,
            expires_at: expires_at.unwrap_or(0),
        };
        self.push(SegmentEntry {
            space: space.into(),
            erased: deleted_range.map(Box::new),
            records: changes.into_iter().map(to_record).collect(),
            tenant: None,
        });
    }

    /// Records where a watch would resume: at a token for raw keys, and at a timestamp for transactional keys.
    fn on_checkpoint(&mut self, space: Space, watch: &Watch, ts: u64) {
        if !is_raw(space) {
            self.header.ts = self.header.ts.max(ts);
            return;
        }

        // Any store's response may bring a checkpoint, and taking a token visits all regions. The checkpoint is skipped
        // too: resuming from an older token would record values again that the checkpoint has superseded.
        let now = self.cluster.client().runtime().now();
        if self.checkpoints_due_at.get(&space).is_some_and(|due_at| now < *due_at) {
            return;
        }

        self.raw_checkpoints.insert(space, ts);
        let Some(token) = watch.raw_token() else { return };
        if token.cursors.len() >= LARGE_TOKEN_CURSORS {
            let pause = CHECKPOINT_PAUSE_PER_REGION * token.cursors.len() as u32;
            self.checkpoints_due_at.insert(space, now + pause);
        }
        self.tokens.set(space, token);
    }

    /// Buffers changes of tenants, and starts as many further tasks as the backlog allows.
    fn on_tenants(&mut self, entries: impl IntoIterator<Item = TenantEntry>) {
        for entry in entries {
            self.push(SegmentEntry { tenant: Some(entry.into()), ..SegmentEntry::default() });
        }

        let Recorder { cluster, repository, .. } = *self;
        while let Some((id, task)) = self.backlog.next_task(&self.header) {
            let name =
                self.header.tenants.get(&id).map(|tenant| tenant.name.clone()).unwrap_or_default();
            self.tenant_tasks.push(Box::pin(async move {
                let meter = ProgressMeter::silent();
                let outcome = task.run(cluster, repository, id, &meter).await;
                let outcome = outcome
                    .map_err(|error| Error::Refused(format!("the etcd tenant {name}: {error}")));
                Input::TenantDone { id, bytes: meter.consumed_bytes(), outcome }
            }));
        }
    }

    /// Returns the value of a tenant operation, or saves its error for the next report.
    fn ok_or_record_error<T>(&mut self, result: Result<T>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.tenant_error = Some(error);
                None
            }
        }
    }

    fn push(&mut self, entry: SegmentEntry) {
        let bytes = entry.memory_bytes();
        self.buffered_bytes += bytes;
        if entry.tenant.is_some() {
            self.tenant_bytes += bytes;
        }
        self.header.newest_ts = self.header.newest_ts.max(entry.newest_ts());
        self.entries.push(entry);
    }

    /// Stores the buffered entries as the next segment, and then advances the GC barrier.
    ///
    /// No input is polled meanwhile, so a slow repository does not make the buffer grow.
    async fn flush_segment(&mut self) -> Result<()> {
        let is_idle = self.buffered_bytes == 0;
        assert_eq!(is_idle, self.entries.is_empty(), "the buffer and its size disagree");

        self.complete_header().await?;
        // Tenants keep their own history, so their checkpoint does not hold the barrier back.
        let checkpoint = self.header.ts.min(self.header.raw_ts);
        planted_bug!(
            BarrierBeforeSegment,
            self.cluster.set_barrier(LOG_BARRIER.into(), checkpoint, BARRIER_TTL).await?
        );

        self.repository.check_predecessor(&self.header, self.last_file).await?;
        self.repository.append_segment(&self.header, std::mem::take(&mut self.entries)).await?;
        self.last_file = self.repository.check_appended(self.header.number).await?;
        self.buffered_bytes = 0;
        self.tenant_bytes = 0;

        // The checkpoint that covers the last changes comes with the next segment, which therefore must not be delayed.
        self.idle_ticks_left = if is_idle { idle_intervals(&self.header) } else { 0 };

        // Last, because a recorder that restarts needs all versions after the checkpoint of the last stored segment.
        self.advance_barrier(checkpoint).await
    }

    /// Fills in the fields of the header that are only known when its segment ends.
    async fn complete_header(&mut self) -> Result<()> {
        let header = &mut self.header;

        // Fetched after the last entry was received, so that it lists every keyspace that has changes in the segment.
        header.cluster =
            ClusterMetadata { settings: serde_json::Value::Null, ..self.cluster.metadata().await? };
        let now = self.cluster.client().timestamp().await?.get();

        // Stamped after all other reads, so that a cluster which knows the stamp has all the data of the segment.
        header.stamp = Some(self.owner.stamp_segment(header.number, header.origin()).await?);

        header.number += 1;
        header.opened_ts = header.closed_ts;
        header.closed_ts = now;
        header.newest_ts = header.newest_ts.max(now);
        self.tokens.write_to(header);

        // After a restart, both sources report 0 at first. The stored checkpoints remain valid meanwhile.
        let raw_checkpoint = self.raw_checkpoints.values().copied().fold(now, u64::min);
        header.raw_ts = header.raw_ts.max(raw_checkpoint);
        self.backlog.update_checkpoints(header);
        Ok(())
    }

    /// Moves the GC barrier to the checkpoint of the segment that was just stored.
    async fn advance_barrier(&mut self, checkpoint: u64) -> Result<()> {
        assert!(self.entries.is_empty(), "the barrier would pass changes that are not stored");
        assert!(checkpoint >= self.barrier_ts, "the checkpoint of the log has moved backwards");

        // A barrier that does not move is not renewed, so that it expires if the log stalls.
        if checkpoint > self.barrier_ts {
            self.barrier_ts = checkpoint;
            // The response is not checked: if GC has passed the checkpoint, a watch fails once it needs old versions.
            self.cluster.set_barrier(LOG_BARRIER.into(), checkpoint, BARRIER_TTL).await?;
        }
        Ok(())
    }

    fn schedule_next_event(&self, space: Space, mut watch: Box<Watch>) {
        self.inputs.push(Box::pin(async move {
            let event = watch.next().await;
            Input::Event(space, watch, event)
        }));
    }

    fn schedule_tick(&self, delay: Duration) {
        let runtime = self.cluster.client().runtime();
        // Computed here, because a flush may come before the first poll of the future.
        let deadline = runtime.now() + delay;
        self.inputs.push(Box::pin(async move {
            runtime.sleep(deadline.saturating_sub(runtime.now())).await;
            Input::Tick
        }));
    }

    fn schedule_tenant_listing(&self, delay: Duration) {
        let cluster = self.cluster;
        let client = self.cluster.client();
        let list = async move {
            client.runtime().sleep(delay).await;
            let ts = client.timestamp().await?.get();
            Ok((ts, reported_revisions(cluster).await?))
        };
        self.inputs.push(Box::pin(async { Input::TenantsListed(list.await) }));
    }
}

/// Opens a watch of each space. The watches resume after the segment `after`, or start now if there is none.
async fn watch_all(
    cluster: &dyn Cluster,
    after: Option<&SegmentHeader>,
) -> skerry_client::Result<Vec<(Space, Watch)>> {
    let client = cluster.client();
    let mut watches = Vec::new();
    for &space in spaces(client.keyspace().is_some()) {
        let start = match after {
            None => Start::Now,
            Some(header) if is_raw(space) => {
                header.tokens.get(&space.into()).cloned().map_or(Start::Snapshot, Start::Token)
            }
            Some(header) => Start::After(header.ts.into()),
        };
        let options = WatchOptions::range("", "").bulk(space).from(start);
        watches.push((space, client.watch(options).await?));
    }
    Ok(watches)
}
