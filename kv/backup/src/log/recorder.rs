//! Writes the log. It keeps nothing that the last segment lacks, so after any error its caller starts it again.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use skerry_client::Error::{Invalid, TooOld};
use skerry_client::{Change, Event, Start, Watch, WatchOptions};
use skerry_client_core::{ClientExt as _, WatchOptionsExt as _};
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::types::Ts;

use super::segment::{DeletedRange, SegmentEntry, SegmentHeader, TenantEntry, TenantProgress};
use super::tenants::{self, TenantBacklog, TenantRead};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::etcd::{ReportedTenant, reported_revisions};
use crate::manifest::{ClusterMetadata, is_raw, spaces};
use crate::owner::Ownership;
use crate::planted::planted;
use crate::repository::{FileMeta, Repository};

pub const LOG_BARRIER: &str = "scheduled-backup-log";
/// A log whose checkpoint stands for this long gives up its versions, or their garbage would fill the stores.
const BARRIER_TTL: Duration = Duration::from_secs(24 * 3_600);
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// A head grows with the regions and tenants. Without changes it waits an interval for each such size, up to a limit.
const IDLE_HEADER_BYTES: usize = 16 << 10;
const IDLE_INTERVALS_MAX: usize = 8;

/// A segment ends after this time, or at this size.
#[derive(Clone, Copy, Debug)]
pub struct FlushPolicy {
    pub interval: Duration,
    pub segment_bytes: usize,
}

impl Default for FlushPolicy {
    fn default() -> FlushPolicy {
        FlushPolicy { interval: Duration::from_secs(3), segment_bytes: 8 << 20 }
    }
}

impl FlushPolicy {
    /// Returns the longest time for which a working recorder waits after this segment.
    pub(crate) fn max_delay_after(&self, head: &SegmentHeader) -> Duration {
        self.interval * idle_intervals(head).max(1) as u32
    }
}

fn idle_intervals(head: &SegmentHeader) -> usize {
    (serde_json::json!(head).to_string().len() / IDLE_HEADER_BYTES).min(IDLE_INTERVALS_MAX)
}

enum Input {
    Event(Space, Box<Watch>, skerry_client::Result<Event>),
    TenantsListed(Result<(u64, Vec<ReportedTenant>)>),
    TenantRead(u32, Result<TenantRead>),
    Tick,
}

struct Recorder<'a> {
    cluster: &'a dyn Cluster,
    repository: &'a Repository,
    owner: Ownership<'a>,
    inputs: FuturesUnordered<LocalBoxFuture<'a, Input>>,
    /// That of the last segment, but with the checkpoints, tokens and tenants after `entries`.
    header: SegmentHeader,
    /// The file of the last segment, if this recorder has written it.
    last_file: Option<FileMeta>,
    entries: Vec<SegmentEntry>,
    buffered_bytes: usize,
    raw_checkpoints: BTreeMap<Space, u64>,
    backlog: TenantBacklog,
    barrier_ts: u64,
    idle_ticks_left: usize,
    /// A tenant that cannot be read does not stop the rest.
    tenant_error: Option<Error>,
}

/// Continues the log of `cluster`, or begins a run. Calls `report` after each segment, with any error of a tenant.
pub async fn record(
    cluster: &dyn Cluster,
    repository: &Repository,
    pace: FlushPolicy,
    mut report: impl AsyncFnMut(&SegmentHeader, Option<Error>),
) -> Result<Infallible> {
    let mut recorder = Recorder::open(cluster, repository).await?;
    recorder.schedule_tick(Duration::ZERO);
    recorder.schedule_tenant_listing(Duration::ZERO);
    loop {
        let input = recorder.inputs.next().await.expect("a tick is always pending");
        if recorder.handle(input, pace)? {
            recorder.flush_segment().await?;
            report(&recorder.header, recorder.tenant_error.take()).await;
        }
    }
}

impl<'a> Recorder<'a> {
    async fn open(cluster: &'a dyn Cluster, repository: &'a Repository) -> Result<Recorder<'a>> {
        let owner = Ownership::claim(cluster, repository).await?;
        let number = repository.last_segment().await?;
        let last = match repository.segment(number).await {
            Err(Error::Corrupted { .. }) => None,
            // It was there a moment ago, so a gateway may be failing. A new run would leave every standby behind.
            Ok(None) if number > 0 => return Err(repository.missing_segment_error(number)),
            segment => segment?.map(|(head, _)| head),
        };
        if let Some(mut head) = last {
            // The stores may lack the last raw changes of that segment, so their keys are copied anew. The scheduler
            // makes the watch of transactional keys reload.
            if Ts::from(head.closed_ts).physical_ms() < owner.uncertain_until_ms {
                head.tokens.clear();
            }
            match watch_all(cluster, Some(&head)).await {
                Ok(watches) => return Ok(Recorder::new(cluster, repository, owner, head, watches)),
                // The barrier has lapsed, or a token is of no use.
                Err(TooOld(_) | Invalid(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        // Before the run's timestamp, so that each of its backups has these revisions.
        let tenants = reported_revisions(cluster).await?.into_iter().map(|(it, revision)| {
            let revision = revision.unwrap_or(0);
            (
                it.id,
                TenantProgress { name: it.name, settings: it.settings, revision, fingerprint: 0 },
            )
        });
        let watches = watch_all(cluster, None).await?;
        let since = cluster.client().timestamp().await?.get();
        let cluster_id = cluster.id();
        let tenants = tenants.collect();
        let mut head =
            SegmentHeader { number, cluster_id, since, tenants, ..SegmentHeader::default() };
        [head.closed_ts, head.ts, head.raw_ts, head.etcd_ts] = [since; 4];
        Ok(Recorder { barrier_ts: 0, ..Recorder::new(cluster, repository, owner, head, watches) })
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
            barrier_ts: header.ts.min(header.raw_ts),
            header,
            owner,
            last_file: None,
            entries: Vec::new(),
            buffered_bytes: 0,
            raw_checkpoints: BTreeMap::new(),
            backlog: TenantBacklog::default(),
            idle_ticks_left: 0,
            tenant_error: None,
        };
        for (space, watch) in watches {
            recorder.on_checkpoint(space, &watch, 0);
            recorder.schedule_next_event(space, Box::new(watch));
        }
        recorder
    }

    /// Returns whether the segment ends.
    fn handle(&mut self, input: Input, pace: FlushPolicy) -> Result<bool> {
        match input {
            Input::Tick => {
                self.schedule_tick(pace.interval);
                self.idle_ticks_left = self.idle_ticks_left.saturating_sub(1);
                return Ok(self.idle_ticks_left == 0 || !self.entries.is_empty());
            }
            Input::Event(space, watch, event) => {
                self.on_event(space, &watch, event?);
                self.schedule_next_event(space, watch);
            }
            Input::TenantsListed(listed) => {
                self.schedule_tenant_listing(LIST_INTERVAL);
                if let Some((ts, listed)) = self.ok_or_record_error(listed) {
                    let entries = self.backlog.on_list(&mut self.header, ts, listed);
                    self.on_tenants(entries);
                }
            }
            Input::TenantRead(id, read) => {
                let read = self.ok_or_record_error(read);
                let entry = self.backlog.on_read(&mut self.header, id, read);
                self.on_tenants(entry);
            }
        }
        Ok(self.buffered_bytes >= pace.segment_bytes)
    }

    fn on_event(&mut self, space: Space, watch: &Watch, event: Event) {
        let (ts, erased, changes) = match event {
            Event::Checkpoint(ts) => return self.on_checkpoint(space, watch, ts.get()),
            Event::Commit { ts, changes } => (ts.get(), None, changes),
            Event::DeleteRange { ts, start, end } => {
                (ts.get(), Some((start, end, ts.get())), Vec::new())
            }
            Event::Reload { ts, start, end, pairs } => {
                (ts.get(), Some((start, end, self.header.ts)), pairs)
            }
        };
        let record = |Change { key, value, expires_at, .. }| Record {
            key: key.into(),
            is_delete: value.is_none(),
            value: value.unwrap_or_default().into(),
            commit_ts: ts,
            expires_at: expires_at.unwrap_or(0),
        };
        self.push(SegmentEntry {
            space: space.into(),
            erased: erased
                .map(|(start, end, known_ts)| DeletedRange { start, end, ts, known_ts }.into()),
            records: changes.into_iter().map(record).collect(),
            tenant: None,
        });
    }

    fn on_checkpoint(&mut self, space: Space, watch: &Watch, ts: u64) {
        if is_raw(space) {
            self.raw_checkpoints.insert(space, ts);
            self.header.tokens.extend(watch.token().map(|token| (space.into(), token)));
        } else {
            self.header.ts = self.header.ts.max(ts);
        }
    }

    fn on_tenants(&mut self, entries: impl IntoIterator<Item = TenantEntry>) {
        for entry in entries {
            self.push(SegmentEntry { tenant: Some(entry.into()), ..SegmentEntry::default() });
        }
        while let Some(request) = self.backlog.next_request(&self.header) {
            let read = tenants::read_changes(self.cluster, self.repository, request);
            self.inputs
                .push(Box::pin(async move { Input::TenantRead(request.tenant_id, read.await) }));
        }
    }

    fn ok_or_record_error<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.tenant_error = Some(error)).ok()
    }

    fn push(&mut self, entry: SegmentEntry) {
        self.buffered_bytes += entry.memory_bytes();
        self.header.newest_ts = self.header.newest_ts.max(entry.newest_ts());
        self.entries.push(entry);
    }

    /// No input is read meanwhile, so a slow repository costs no memory.
    async fn flush_segment(&mut self) -> Result<()> {
        let cluster = self.cluster;
        let head = &mut self.header;
        // Asked last, so that it lists every keyspace that has changes in the segment.
        head.cluster =
            ClusterMetadata { settings: serde_json::Value::Null, ..cluster.metadata().await? };
        let now = cluster.client().timestamp().await?.get();
        // After all else was read, so that a cluster which knows the stamp has the whole segment.
        head.stamp = Some(self.owner.stamp_segment(head.number, head.origin()).await?);
        (head.number, head.opened_ts, head.closed_ts) = (head.number + 1, head.closed_ts, now);
        head.newest_ts = head.newest_ts.max(now);
        head.raw_ts = head.raw_ts.max(self.raw_checkpoints.values().copied().fold(now, u64::min));
        head.etcd_ts = head.etcd_ts.max(self.backlog.checkpoint());
        let ts = head.ts.min(head.raw_ts);
        planted!(
            BarrierBeforeSegment,
            cluster.set_barrier(LOG_BARRIER.into(), ts, BARRIER_TTL).await?
        );
        self.repository.check_predecessor(head, self.last_file).await?;
        self.repository.append_segment(head, std::mem::take(&mut self.entries)).await?;
        self.last_file = self.repository.check_appended(head.number).await?;
        // The checkpoint of the last changes comes with the next segment, which therefore must not wait.
        let was_idle = std::mem::take(&mut self.buffered_bytes) == 0;
        self.idle_ticks_left = if was_idle { idle_intervals(head) } else { 0 };
        if std::mem::replace(&mut self.barrier_ts, ts) < ts {
            // If collection has passed it, a watch fails as soon as it needs old versions.
            cluster.set_barrier(LOG_BARRIER.into(), ts, BARRIER_TTL).await?;
        }
        Ok(())
    }

    fn schedule_next_event(&self, space: Space, mut watch: Box<Watch>) {
        self.inputs.push(Box::pin(async move {
            let event = watch.next().await;
            Input::Event(space, watch, event)
        }));
    }

    fn schedule_tick(&self, time: Duration) {
        let clock = self.cluster.client().runtime();
        let due = clock.now() + time;
        self.inputs.push(Box::pin(async move {
            clock.sleep(due.saturating_sub(clock.now())).await;
            Input::Tick
        }));
    }

    fn schedule_tenant_listing(&self, time: Duration) {
        let cluster = self.cluster;
        let client = self.cluster.client();
        let list = async move {
            client.runtime().sleep(time).await;
            Ok((client.timestamp().await?.get(), reported_revisions(cluster).await?))
        };
        self.inputs.push(Box::pin(async { Input::TenantsListed(list.await) }));
    }
}

/// Opens a watch of each space: after a segment, or from now.
async fn watch_all(
    cluster: &dyn Cluster,
    after: Option<&SegmentHeader>,
) -> skerry_client::Result<Vec<(Space, Watch)>> {
    let client = cluster.client();
    let mut watches = Vec::new();
    for &space in spaces(client.keyspace().is_some()) {
        let start = match after {
            None => Start::Now,
            Some(head) if is_raw(space) => {
                head.tokens.get(&space.into()).cloned().map_or(Start::Snapshot, Start::Token)
            }
            Some(head) => Start::After(head.ts.into()),
        };
        let options = WatchOptions::range("", "").bulk(space).from(start);
        watches.push((space, client.watch(options).await?));
    }
    Ok(watches)
}
