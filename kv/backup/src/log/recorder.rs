//! Writes the log. It keeps nothing that the last segment lacks, so after any error its caller starts it again.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use skerry_client::Error::{Invalid, TooOld};
use skerry_client::{Change, Event, Start, Watch, WatchOptions};
use skerry_proto::backuppb::{Record, Space};
use skerry_proto::types::Ts;

use super::segment::{Entry, Erased, Head, Tenant, TenantEntry};
use super::tenants::{self, Backlog, Read};
use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::etcd::{Reported, reported_revisions};
use crate::manifest::{About, is_raw, spaces};
use crate::owner::Owner;
use crate::planted::planted;
use crate::repository::{Listed, Repository};

pub const BARRIER: &str = "scheduled-backup-log";
/// A log whose checkpoint stands for this long gives up its versions, or their garbage would fill the stores.
const BARRIER_LIFE: Duration = Duration::from_secs(24 * 3_600);
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// A head grows with the regions and tenants. Without changes it waits an interval for each such size, up to a limit.
const IDLE_HEAD_BYTES: usize = 16 << 10;
const IDLE_INTERVALS_MAX: usize = 8;

/// A segment ends after this time, or at this size.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    pub interval: Duration,
    pub segment_bytes: usize,
}

impl Default for Pace {
    fn default() -> Pace {
        Pace { interval: Duration::from_secs(3), segment_bytes: 8 << 20 }
    }
}

impl Pace {
    /// Returns the longest time for which a working recorder waits after this segment.
    pub(crate) fn pause_after(&self, head: &Head) -> Duration {
        self.interval * idle_intervals(head).max(1) as u32
    }
}

fn idle_intervals(head: &Head) -> usize {
    (serde_json::json!(head).to_string().len() / IDLE_HEAD_BYTES).min(IDLE_INTERVALS_MAX)
}

enum Input {
    Event(Space, Box<Watch>, skerry_client::Result<Event>),
    Listed(Result<(u64, Vec<Reported>)>),
    Read(u32, Result<Read>),
    Tick,
}

struct Recorder<'a> {
    cluster: &'a dyn Cluster,
    repository: &'a Repository,
    owner: Owner<'a>,
    inputs: FuturesUnordered<LocalBoxFuture<'a, Input>>,
    /// That of the last segment, but with the checkpoints, tokens and tenants after `entries`.
    head: Head,
    /// The file of the last segment, if this recorder has written it.
    last_file: Option<Listed>,
    entries: Vec<Entry>,
    bytes: usize,
    raw_checkpoints: BTreeMap<Space, u64>,
    backlog: Backlog,
    barrier_ts: u64,
    idle_ticks_left: usize,
    /// A tenant that cannot be read does not stop the rest.
    trouble: Option<Error>,
}

/// Continues the log of `cluster`, or begins a run. Calls `report` after each segment, with any error of a tenant.
pub async fn record(
    cluster: &dyn Cluster,
    repository: &Repository,
    pace: Pace,
    mut report: impl AsyncFnMut(&Head, Option<Error>),
) -> Result<Infallible> {
    let mut recorder = Recorder::open(cluster, repository).await?;
    recorder.tick_after(Duration::ZERO);
    recorder.list_after(Duration::ZERO);
    loop {
        let input = recorder.inputs.next().await.expect("a tick is always pending");
        if recorder.handle(input, pace)? {
            recorder.store().await?;
            report(&recorder.head, recorder.trouble.take()).await;
        }
    }
}

impl<'a> Recorder<'a> {
    async fn open(cluster: &'a dyn Cluster, repository: &'a Repository) -> Result<Recorder<'a>> {
        let owner = Owner::claim(cluster, repository).await?;
        let number = repository.last_segment().await?;
        let last = match repository.segment(number).await {
            Err(Error::Corrupted { .. }) => None,
            // It was there a moment ago, so a gateway may be failing. A new run would leave every standby behind.
            Ok(None) if number > 0 => return Err(repository.missing(number)),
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
            (it.id, Tenant { name: it.name, settings: it.settings, revision, fingerprint: 0 })
        });
        let watches = watch_all(cluster, None).await?;
        let since = cluster.client().timestamp().await?.get();
        let (cluster_id, tenants) = (cluster.id(), tenants.collect());
        let mut head = Head { number, cluster_id, since, tenants, ..Head::default() };
        [head.closed_ts, head.ts, head.raw_ts, head.etcd_ts] = [since; 4];
        Ok(Recorder { barrier_ts: 0, ..Recorder::new(cluster, repository, owner, head, watches) })
    }

    fn new(
        cluster: &'a dyn Cluster,
        repository: &'a Repository,
        owner: Owner<'a>,
        head: Head,
        watches: Vec<(Space, Watch)>,
    ) -> Recorder<'a> {
        let mut recorder = Recorder {
            cluster,
            repository,
            inputs: FuturesUnordered::new(),
            barrier_ts: head.ts.min(head.raw_ts),
            head,
            owner,
            last_file: None,
            entries: Vec::new(),
            bytes: 0,
            raw_checkpoints: BTreeMap::new(),
            backlog: Backlog::default(),
            idle_ticks_left: 0,
            trouble: None,
        };
        for (space, watch) in watches {
            recorder.on_checkpoint(space, &watch, 0);
            recorder.follow(space, Box::new(watch));
        }
        recorder
    }

    /// Returns whether the segment ends.
    fn handle(&mut self, input: Input, pace: Pace) -> Result<bool> {
        match input {
            Input::Tick => {
                self.tick_after(pace.interval);
                self.idle_ticks_left = self.idle_ticks_left.saturating_sub(1);
                return Ok(self.idle_ticks_left == 0 || !self.entries.is_empty());
            }
            Input::Event(space, watch, event) => {
                self.on_event(space, &watch, event?);
                self.follow(space, watch);
            }
            Input::Listed(listed) => {
                self.list_after(LIST_INTERVAL);
                if let Some((ts, listed)) = self.unless_failed(listed) {
                    let entries = self.backlog.on_list(&mut self.head, ts, listed);
                    self.on_tenants(entries);
                }
            }
            Input::Read(id, read) => {
                let read = self.unless_failed(read);
                let entry = self.backlog.on_read(&mut self.head, id, read);
                self.on_tenants(entry);
            }
        }
        Ok(self.bytes >= pace.segment_bytes)
    }

    fn on_event(&mut self, space: Space, watch: &Watch, event: Event) {
        let (ts, erased, changes) = match event {
            Event::Checkpoint(ts) => return self.on_checkpoint(space, watch, ts.get()),
            Event::Commit { ts, changes } => (ts.get(), None, changes),
            Event::DeleteRange { ts, start, end } => {
                (ts.get(), Some((start, end, ts.get())), Vec::new())
            }
            Event::Reload { ts, start, end, pairs } => {
                (ts.get(), Some((start, end, self.head.ts)), pairs)
            }
        };
        let record = |Change { key, value, expires_at }| Record {
            key: key.into(),
            is_delete: value.is_none(),
            value: value.unwrap_or_default().into(),
            commit_ts: ts,
            expires_at: expires_at.unwrap_or(0),
        };
        self.push(Entry {
            space: space.into(),
            erased: erased.map(|(start, end, known_ts)| Erased { start, end, ts, known_ts }.into()),
            records: changes.into_iter().map(record).collect(),
            tenant: None,
        });
    }

    fn on_checkpoint(&mut self, space: Space, watch: &Watch, ts: u64) {
        if is_raw(space) {
            self.raw_checkpoints.insert(space, ts);
            self.head.tokens.extend(watch.token().map(|token| (space.into(), token)));
        } else {
            self.head.ts = self.head.ts.max(ts);
        }
    }

    fn on_tenants(&mut self, entries: impl IntoIterator<Item = TenantEntry>) {
        for entry in entries {
            self.push(Entry { tenant: Some(entry.into()), ..Entry::default() });
        }
        while let Some(request) = self.backlog.next_request(&self.head) {
            let read = tenants::read(self.cluster, self.repository, request);
            self.inputs.push(Box::pin(async move { Input::Read(request.tenant_id, read.await) }));
        }
    }

    fn unless_failed<T>(&mut self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.trouble = Some(error)).ok()
    }

    fn push(&mut self, entry: Entry) {
        self.bytes += entry.bytes();
        self.head.newest_ts = self.head.newest_ts.max(entry.newest_ts());
        self.entries.push(entry);
    }

    /// No input is read meanwhile, so a slow repository costs no memory.
    async fn store(&mut self) -> Result<()> {
        let (cluster, head) = (self.cluster, &mut self.head);
        // Asked last, so that it lists every keyspace that has changes in the segment.
        head.cluster = About { settings: serde_json::Value::Null, ..cluster.about().await? };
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
            cluster.set_barrier(BARRIER.into(), ts, BARRIER_LIFE).await?
        );
        self.repository.check_predecessor(head, self.last_file).await?;
        self.repository.append(head, std::mem::take(&mut self.entries)).await?;
        self.last_file = self.repository.check_appended(head.number).await?;
        // The checkpoint of the last changes comes with the next segment, which therefore must not wait.
        let was_idle = std::mem::take(&mut self.bytes) == 0;
        self.idle_ticks_left = if was_idle { idle_intervals(head) } else { 0 };
        if std::mem::replace(&mut self.barrier_ts, ts) < ts {
            // If collection has passed it, a watch fails as soon as it needs old versions.
            cluster.set_barrier(BARRIER.into(), ts, BARRIER_LIFE).await?;
        }
        Ok(())
    }

    fn follow(&self, space: Space, mut watch: Box<Watch>) {
        self.inputs.push(Box::pin(async move {
            let event = watch.next().await;
            Input::Event(space, watch, event)
        }));
    }

    fn tick_after(&self, time: Duration) {
        let clock = self.cluster.client().transport();
        let due = clock.now() + time;
        self.inputs.push(Box::pin(async move {
            clock.sleep(due.saturating_sub(clock.now())).await;
            Input::Tick
        }));
    }

    fn list_after(&self, time: Duration) {
        let (cluster, client) = (self.cluster, self.cluster.client());
        let list = async move {
            client.transport().sleep(time).await;
            Ok((client.timestamp().await?.get(), reported_revisions(cluster).await?))
        };
        self.inputs.push(Box::pin(async { Input::Listed(list.await) }));
    }
}

/// Opens a watch of each space: after a segment, or from now.
async fn watch_all(
    cluster: &dyn Cluster,
    after: Option<&Head>,
) -> skerry_client::Result<Vec<(Space, Watch)>> {
    let (client, mut watches) = (cluster.client(), Vec::new());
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
