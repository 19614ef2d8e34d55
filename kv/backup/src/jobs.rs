//! Has stores write and read the files in an object store, so that the data does not pass through one machine.
//!
//! 1. The tool divides its work into *jobs*: write one file, check one piece, or restore one piece.
//! 2. It sends each to the store that leads its keys, with the [`access`] to the repository.
//! 3. The store runs the code that the tool would (`serve`), as a client of its own cluster. So leaders may move
//!    meanwhile, and quotas hold.
//! 4. If that fails for any reason, the tool runs the job itself. It then spares that store for a while.
//!
//! **Invariants.**
//!
//! 1. A job may run twice. Only the tool writes manifests, so a file whose response was lost is merely spare.
//! 2. A restore does not end while a job of it may still write ([`StoreWorkers::wait_for_lost_jobs`]).
//!
//! Checked by `stores_move_the_files_of_an_object_store_and_keep_no_secret` and
//! `settling_outlasts_a_job_whose_response_was_lost`.
//!
//! What it does not do: it sends no job about a folder, which must stay whole on one machine.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skerry_client::Client;
use skerry_client_core::{BackupExt as _, ClientExt as _};
use skerry_proto::backuppb::JobRequest;
use skerry_proto::kvrpcpb::Context;
use skerry_proto::types::StoreId;

use crate::access;
use crate::manifest::{DataFile, MANIFEST_FORMAT, Manifest, Piece};
use crate::meter::ProgressMeter;
use crate::range::KeySelection;
use crate::repository::{Repository, local_directory};

/// The jobs that one store runs at once. Each holds a few files in memory.
pub const STORE_JOBS_MAX: usize = 4;
/// A store stops a job this long after it has arrived, and the tool waits a little longer.
pub const JOB_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(35);
/// For how long a store gets no job after it has failed one.
const FAILED_STORE_BACKOFF: Duration = Duration::from_secs(300);
/// The most jobs in flight, and those that the tool runs at once if there are no stores for them.
const CONCURRENCY_MAX: usize = 64;
const CONCURRENCY_MIN: usize = 6;

#[derive(Serialize, Deserialize)]
pub(crate) enum Job {
    /// See [`crate::cursor::Pages::next_file`].
    WriteFile {
        pages: Vec<u8>,
        keyspace: Option<u32>,
        ts: u64,
        holders: Vec<(Vec<u8>, u64)>,
    },
    ReadPiece(Box<PieceJob>),
}

/// Has a store check one piece or, if there are targets, write it.
#[derive(Serialize, Deserialize)]
pub(crate) struct PieceJob {
    /// Has only what reading the piece needs.
    pub(crate) manifest: Manifest,
    pub(crate) piece: Piece,
    pub(crate) ts: u64,
    pub(crate) keyspaces: Option<Vec<Option<u32>>>,
    pub(crate) keys: KeySelection,
    pub(crate) targets: Vec<JobTarget>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct JobTarget {
    pub(crate) from: Option<u32>,
    pub(crate) into: Option<u32>,
    pub(crate) now_seconds: u64,
    pub(crate) batch_bytes_max: usize,
}

/// The stores that take the jobs of one command. By default there are none.
#[derive(Default)]
pub struct StoreWorkers {
    cluster: Option<(Client, JobRequest)>,
    /// Each with the time until which it is spared.
    stores: RefCell<BTreeMap<StoreId, Duration>>,
    /// The stores of which a file was found in the repository.
    verified_stores: RefCell<BTreeSet<StoreId>>,
    /// Until then a job whose response was lost may be running.
    lost_jobs_deadline: Cell<Duration>,
    completed_jobs: Cell<u64>,
    fallback_reason: RefCell<Option<String>>,
}

impl StoreWorkers {
    /// `stores` are those to which secrets may be sent.
    pub fn new(
        repository: &Repository,
        client: &Client,
        cluster_id: u64,
        stores: &[StoreId],
    ) -> StoreWorkers {
        let without = |trouble: Option<String>| StoreWorkers {
            fallback_reason: trouble.into(),
            ..StoreWorkers::default()
        };
        let access = match access::encode(repository) {
            _ if local_directory(repository.location()).is_some() => return without(None),
            _ if stores.is_empty() => {
                return without(Some("credentials go to other machines only with TLS".to_string()));
            }
            Err(error) => return without(Some(error.to_string())),
            Ok(access) => access,
        };
        let request = JobRequest {
            context: Some(Context { cluster_id, ..Context::default() }),
            access,
            job: Bytes::new(),
        };
        let stores = RefCell::new(stores.iter().map(|store| (*store, Duration::ZERO)).collect());
        StoreWorkers { cluster: Some((client.clone(), request)), stores, ..StoreWorkers::default() }
    }

    /// Returns the number of jobs that stores have done.
    pub fn completed_jobs(&self) -> u64 {
        self.completed_jobs.get()
    }

    /// Returns why files of an object store went through this process, if any did.
    pub fn fallback_reason(&self) -> Option<String> {
        self.fallback_reason.borrow().clone()
    }

    pub(crate) fn concurrency(&self) -> usize {
        (STORE_JOBS_MAX * self.stores.borrow().len()).clamp(CONCURRENCY_MIN, CONCURRENCY_MAX)
    }

    /// Returns the stores in turn.
    pub(crate) fn round_robin_store(&self, turn: usize) -> Option<StoreId> {
        let stores = self.stores.borrow();
        stores.keys().nth(turn.checked_rem(stores.len())?).copied()
    }

    pub(crate) async fn leader_at(&self, boundary: &[u8]) -> Option<StoreId> {
        let found = self.cluster.as_ref()?.0.transport().region(boundary).await;
        Some(found.ok()?.1?.store())
    }

    /// Returns the output of a job, or `None` if the caller must run it.
    pub(crate) async fn run<T: DeserializeOwned>(
        &self,
        store: StoreId,
        job: impl FnOnce() -> Job,
        meter: &ProgressMeter<'_>,
    ) -> Option<T> {
        let (client, request) = self.cluster.as_ref()?;
        let now = client.runtime().now();
        if *self.stores.borrow().get(&store)? > now {
            return None;
        }
        let job = serde_json::to_vec(&(MANIFEST_FORMAT, job()))
            .expect("its maps have text as keys")
            .into();
        let output = match client
            .run_backup_job(store, JobRequest { job, ..request.clone() }, RESPONSE_TIMEOUT)
            .await
        {
            Ok(response) if response.error.is_empty() => {
                serde_json::from_slice(&response.output).map_err(|error| error.to_string())
            }
            Ok(response) => Err(response.error),
            Err(error) => {
                if let skerry_client::Error::Unknown(_) = error {
                    self.lost_jobs_deadline.update(|until| until.max(now + RESPONSE_TIMEOUT));
                }
                Err(error.to_string())
            }
        };
        let (output, bytes): (T, u64) =
            output.map_err(|reason| self.mark_failed(store, &reason)).ok()?;
        self.completed_jobs.update(|done| done + 1);
        meter.consume(bytes).await;
        Some(output)
    }

    /// Reads back the first file of each store: from there, the endpoint's name may lead to another object store.
    pub(crate) async fn has_written(
        &self,
        store: StoreId,
        file: Option<&DataFile>,
        repository: &Repository,
    ) -> bool {
        let Some(file) = file.filter(|_| !self.verified_stores.borrow().contains(&store)) else {
            return true;
        };
        let found = repository.read_verified(file).await;
        match &found {
            Ok(_) => _ = self.verified_stores.borrow_mut().insert(store),
            Err(error) => self.mark_failed(store, &error.to_string()),
        }
        found.is_ok()
    }

    /// Waits until the jobs whose responses were lost have ended.
    pub async fn wait_for_lost_jobs(&self) {
        if let Some((client, _)) = &self.cluster {
            client
                .runtime()
                .sleep(self.lost_jobs_deadline.get().saturating_sub(client.runtime().now()))
                .await;
        }
    }

    fn mark_failed(&self, store: StoreId, reason: &str) {
        let now = self.cluster.as_ref().map(|(client, _)| client.runtime().now());
        self.stores.borrow_mut().insert(store, now.unwrap_or_default() + FAILED_STORE_BACKOFF);
        self.fallback_reason
            .borrow_mut()
            .get_or_insert_with(|| format!("store {}: {reason}", store.get()));
    }
}

/// Orders work so that its groups take turns.
pub(crate) fn interleave_by<T, G: Ord>(work: Vec<T>, group_of: impl Fn(&T) -> G) -> Vec<T> {
    let mut counts = BTreeMap::new();
    let with_turn =
        |it| (*counts.entry(group_of(&it)).and_modify(|count| *count += 1).or_insert(0_usize), it);
    let mut work: Vec<_> = work.into_iter().map(with_turn).collect();
    work.sort_by_key(|(turn, _)| *turn);
    work.into_iter().map(|(_, it)| it).collect()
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
    fn settling_outlasts_a_job_whose_response_was_lost() {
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
}
