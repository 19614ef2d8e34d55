//! Delegates the reading and writing of files in an object store to the stores, so that the data does not pass through
//! one machine. The *coordinator* is the process that runs the backup or restore.
//!
//! A *piece* is a key range of a backup, with the files that hold its data.
//!
//! 1. The coordinator divides its work into *jobs*: write one file, check one piece, or restore one piece.
//! 2. It sends each job to the store that leads its keys, with the [`access`] to the repository.
//! 3. The store runs the same code as the coordinator would (`serve`), as a client of its own cluster. So leaders may
//!    move meanwhile, and quotas apply.
//! 4. If that fails for any reason, the coordinator runs the job itself, and sends that store no jobs for a while.
//!
//! **Invariants.**
//!
//! 1. A job may run twice. Only the coordinator writes manifests, so a file whose response was lost is merely unused.
//! 2. A restore does not end while a job of it may still write ([`StoreWorkers::wait_for_lost_jobs`]).
//!
//! Checked by `stores_transfer_backup_files_and_do_not_retain_the_credentials` and
//! `waiting_for_lost_jobs_outlasts_the_job_timeout`.
//!
//! The coordinator sends no jobs for a local directory, whose files must all be on one machine.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skerry_base::time::MonotonicTime;
use skerry_client::Client;
use skerry_client_core::{BackupExt as _, ClientExt as _};
use skerry_proto::backuppb::JobRequest;
use skerry_proto::kvrpcpb::Context;
use skerry_proto::types::StoreId;

use crate::access;
use crate::manifest::{DataFile, Manifest, Piece};
use crate::meter::ProgressMeter;
use crate::range::KeySelection;
use crate::repository::{Repository, local_directory};

/// The format of an encoded [`Job`]. A store refuses any other, and the coordinator then runs the job itself.
pub(crate) const JOB_FORMAT: u32 = 4;
/// The jobs that one store runs at once. Each holds a few files in memory.
pub const STORE_JOBS_MAX: usize = 4;
/// A store aborts a job this long after the job has arrived.
pub const JOB_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the coordinator waits for a response. It is a little longer than [`JOB_TIMEOUT`].
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(35);
/// For how long a store gets no job after it has failed one.
const FAILED_STORE_BACKOFF: Duration = Duration::from_secs(300);
/// The maximum number of jobs in flight.
const CONCURRENCY_MAX: usize = 64;
/// The number of jobs in flight if there are few or no stores to run them.
const CONCURRENCY_MIN: usize = 6;
/// The most ranges that the coordinator reads at once while they are small. All of them may turn out to be large, so
/// this bounds its memory.
const SMALL_READS_MAX: usize = 32;
/// A range is small if its files are below this size.
const SMALL_READ_BYTES: u64 = 256 << 10;

/// A unit of work that is sent to a store as JSON.
#[derive(Serialize, Deserialize)]
pub(crate) enum Job {
    /// Runs [`crate::cursor::ExportCursor::next_file`]. `pages` is the encoded cursor.
    WriteFile {
        pages: Vec<u8>,
        keyspace: Option<u32>,
        ts: u64,
        holders: Vec<(Vec<u8>, u64)>,
    },
    ReadPiece(Box<PieceJob>),
}

/// A job that checks one piece or, if there are targets, restores it.
#[derive(Serialize, Deserialize)]
pub(crate) struct PieceJob {
    /// The backup's manifest, reduced to the fields that are needed to read the piece.
    pub(crate) manifest: Manifest,
    pub(crate) piece: Piece,
    pub(crate) ts: u64,
    pub(crate) keyspaces: Option<Vec<Option<u32>>>,
    pub(crate) keys: KeySelection,
    pub(crate) targets: Vec<JobTarget>,
}

/// Tells a [`PieceJob`] to restore the backup's keyspace `from` into the cluster's keyspace `into`.
#[derive(Serialize, Deserialize)]
pub(crate) struct JobTarget {
    pub(crate) from: Option<u32>,
    pub(crate) into: Option<u32>,
    pub(crate) now_seconds: u64,
    pub(crate) batch_bytes_max: usize,
}

/// The stores that run the jobs of one command. The default has no stores, so the coordinator does all the work.
#[derive(Default)]
pub struct StoreWorkers {
    /// The client that sends the jobs, and the template for their requests.
    cluster: Option<(Client, JobRequest)>,
    /// The stores, each with the time before which it gets no jobs because it has failed one.
    stores: RefCell<BTreeMap<StoreId, MonotonicTime>>,
    /// The stores whose first file was read back from the repository.
    verified_stores: RefCell<BTreeSet<StoreId>>,
    /// The time until which a job whose response was lost may still be running.
    lost_jobs_deadline: Cell<MonotonicTime>,
    completed_jobs: Cell<u64>,
    fallback_reason: RefCell<Option<String>>,
}

impl StoreWorkers {
    /// Returns the workers for `repository`. `stores` must contain only stores to which credentials may be sent.
    pub fn new(
        repository: &Repository,
        client: &Client,
        cluster_id: u64,
        stores: &[StoreId],
    ) -> StoreWorkers {
        if local_directory(repository.location()).is_some() {
            return StoreWorkers::default();
        }
        if stores.is_empty() {
            return StoreWorkers::unavailable(
                "credentials are sent to other machines only with TLS".to_string(),
            );
        }
        let access = match access::encode(repository) {
            Ok(access) => access,
            Err(error) => return StoreWorkers::unavailable(error.to_string()),
        };

        let request = JobRequest {
            context: Some(Context { cluster_id, ..Context::default() }),
            access,
            job: Bytes::new(),
        };
        let stores = RefCell::new(stores.iter().map(|store| (*store, Duration::ZERO)).collect());
        StoreWorkers { cluster: Some((client.clone(), request)), stores, ..StoreWorkers::default() }
    }

    fn unavailable(reason: String) -> StoreWorkers {
        StoreWorkers { fallback_reason: RefCell::new(Some(reason)), ..StoreWorkers::default() }
    }

    /// Returns the number of jobs that stores have done.
    pub fn completed_jobs(&self) -> u64 {
        self.completed_jobs.get()
    }

    /// Returns why files of an object store went through this process, if any did.
    pub fn fallback_reason(&self) -> Option<String> {
        self.fallback_reason.borrow().clone()
    }

    /// Returns how many jobs the coordinator should have in flight.
    pub(crate) fn concurrency(&self) -> usize {
        (STORE_JOBS_MAX * self.stores.borrow().len()).clamp(CONCURRENCY_MIN, CONCURRENCY_MAX)
    }

    /// Returns how many reads to keep in flight to a distant cluster, after one that has yielded `bytes`. Small reads
    /// only wait for round trips, so more of them may overlap. Stores that run jobs keep their fixed limit.
    pub(crate) fn adjust_concurrency(&self, current: usize, bytes: u64) -> usize {
        if self.cluster.is_none() && bytes < SMALL_READ_BYTES {
            (current + 1).min(SMALL_READS_MAX)
        } else {
            self.concurrency()
        }
    }

    /// Returns the store for job number `turn` in round-robin order, or `None` if there are no stores.
    pub(crate) fn round_robin_store(&self, turn: usize) -> Option<StoreId> {
        let stores = self.stores.borrow();
        stores.keys().nth(turn.checked_rem(stores.len())?).copied()
    }

    /// Returns the store that leads the region at `boundary`, if that is known.
    pub(crate) async fn leader_at(&self, boundary: &[u8]) -> Option<StoreId> {
        let (client, _) = self.cluster.as_ref()?;
        let (_, leader) = client.transport().region(boundary).await.ok()?;
        Some(leader?.store())
    }

    /// Runs a job on `store`, and returns its output. Returns `None` if the caller must do the work itself.
    pub(crate) async fn run<T: DeserializeOwned>(
        &self,
        store: StoreId,
        make_job: impl FnOnce() -> Job,
        meter: &ProgressMeter<'_>,
    ) -> Option<T> {
        let (client, template) = self.cluster.as_ref()?;
        let now = client.runtime().now();
        let backoff_until = *self.stores.borrow().get(&store)?;
        if backoff_until > now {
            return None;
        }

        // The format lets a store of another release reject the job.
        let job = serde_json::to_vec(&(JOB_FORMAT, make_job())).expect("all map keys are strings");
        let request = JobRequest { job: job.into(), ..template.clone() };
        let result = match client.run_backup_job(store, request, RESPONSE_TIMEOUT).await {
            Ok(response) if response.error.is_empty() => {
                serde_json::from_slice(&response.output).map_err(|error| error.to_string())
            }
            Ok(response) => Err(response.error),
            Err(error) => {
                // If only the response was lost, the job may run on until the store aborts it.
                if let skerry_client::Error::Unknown(_) = error {
                    self.lost_jobs_deadline.update(|until| until.max(now + RESPONSE_TIMEOUT));
                }
                Err(error.to_string())
            }
        };
        let (output, bytes): (T, u64) =
            result.inspect_err(|reason| self.mark_failed(store, reason)).ok()?;

        self.completed_jobs.update(|count| count + 1);
        meter.consume(bytes).await;
        Some(output)
    }

    /// Whether `store` writes its files to this repository. The first file of each store is read back, because the
    /// endpoint's name may resolve to a different object store on that machine.
    pub(crate) async fn has_written(
        &self,
        store: StoreId,
        file: Option<&DataFile>,
        repository: &Repository,
    ) -> bool {
        let Some(file) = file else { return true };
        if self.verified_stores.borrow().contains(&store) {
            return true;
        }

        if let Err(error) = repository.read_verified(file).await {
            self.mark_failed(store, &error.to_string());
            return false;
        }
        self.verified_stores.borrow_mut().insert(store);
        true
    }

    /// Waits until the jobs whose responses were lost have ended.
    pub async fn wait_for_lost_jobs(&self) {
        if let Some((client, _)) = &self.cluster {
            let runtime = client.runtime();
            let remaining = self.lost_jobs_deadline.get().saturating_sub(runtime.now());
            runtime.sleep(remaining).await;
        }
    }

    /// Stops sending jobs to `store` for a while. Only the reason of the first failure is kept.
    fn mark_failed(&self, store: StoreId, reason: &str) {
        let now = self.cluster.as_ref().map(|(client, _)| client.runtime().now());
        self.stores.borrow_mut().insert(store, now.unwrap_or_default() + FAILED_STORE_BACKOFF);
        self.fallback_reason
            .borrow_mut()
            .get_or_insert_with(|| format!("store {}: {reason}", store.get()));
    }
}

/// Reorders items so that their groups take turns: the first item of each group, then the second of each, and so on.
pub(crate) fn interleave_by<T, G: Ord>(items: Vec<T>, group_of: impl Fn(&T) -> G) -> Vec<T> {
    let mut group_sizes: BTreeMap<G, usize> = BTreeMap::new();
    let mut turns = Vec::with_capacity(items.len());
    for item in items {
        let group_size = group_sizes.entry(group_of(&item)).or_default();
        turns.push((*group_size, item));
        *group_size += 1;
    }

    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, item)| item).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::future::{BoxFuture, pending};
    use pollster::block_on;
    use skerry_base::runtime::Runtime;
    use skerry_base::time::{Clock as _, ManualClock};
    use skerry_client::{Error, Result};
    use skerry_client_core::message::{Request, Response};
    use skerry_client_core::transport::Transport;
    use skerry_proto::metapb::{Peer, Region};
    use skerry_proto::types::Ts;

    use super::*;

    /// Loses every response at once.
    struct Lossy(ManualClock);

    impl Transport for Lossy {
        fn send(&self, _: StoreId, _: Request) -> BoxFuture<'_, Result<Response>> {
            Box::pin(async { Err(Error::Unknown("the connection broke".into())) })
        }

        fn region<'a>(&'a self, _: &'a [u8]) -> BoxFuture<'a, Result<(Region, Option<Peer>)>> {
            Box::pin(pending())
        }

        fn timestamp(&self) -> BoxFuture<'_, Result<Ts>> {
            Box::pin(pending())
        }

        fn runtime(self: Arc<Self>) -> Arc<dyn Runtime> {
            self
        }
    }

    impl Runtime for Lossy {
        fn now(&self) -> Duration {
            self.0.monotonic()
        }

        fn sleep(&self, time: Duration) -> BoxFuture<'static, ()> {
            let clock = self.0.clone();
            Box::pin(async move { clock.advance_ms(time.as_secs() * 1_000) })
        }

        fn spawn(&self, _: BoxFuture<'static, ()>) {}
    }

    #[test]
    fn waiting_for_lost_jobs_outlasts_the_job_timeout() {
        let clock = ManualClock::at(0);
        let store = StoreId::new(1);
        let client = Client::new(Arc::new(Lossy(clock.clone())), None);
        let workers = StoreWorkers {
            cluster: Some((client, JobRequest::default())),
            stores: RefCell::new([(store, Duration::ZERO)].into()),
            ..StoreWorkers::default()
        };
        let job = || Job::WriteFile { pages: vec![], keyspace: None, ts: 1, holders: vec![] };

        assert_eq!(block_on(workers.run::<()>(store, job, &ProgressMeter::silent())), None);
        assert!(clock.monotonic() < JOB_TIMEOUT);

        block_on(workers.wait_for_lost_jobs());
        assert!(clock.monotonic() > JOB_TIMEOUT);
    }

    #[test]
    fn more_reads_overlap_only_while_they_are_small() {
        let workers = StoreWorkers::default();
        let mut concurrency = workers.concurrency();
        for _ in 0..100 {
            concurrency = workers.adjust_concurrency(concurrency, 0);
        }
        assert_eq!(concurrency, SMALL_READS_MAX);
        assert_eq!(workers.adjust_concurrency(concurrency, 8 << 20), CONCURRENCY_MIN);
    }
}
