//! A store's side of [`skerry_backup::jobs`]: runs each job on a blocking thread, a few at a time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_backup::jobs::{JOB_TIMEOUT, STORE_JOBS_MAX};
use skerry_backup::serve::serve_job;
use skerry_backup::{Error, Repository, Result, access};
use skerry_client::{Client, Options};
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::{GrpcOptions, GrpcTransport, SchedulerClient};
use skerry_proto::backuppb::{JobRequest, JobResponse};
use skerry_server::server::kv_service::BackupWorker;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

use crate::cluster::ATTEMPT_TIMEOUT;

/// How long a repository and its secrets stay in memory after a job, so that the next job can reuse its connections.
const REPOSITORY_CACHE_TTL: Duration = Duration::from_secs(5);

/// The state that the backup jobs of one store share.
struct Worker {
    client: Client,
    /// Limits the number of jobs that run at the same time.
    job_permits: Arc<Semaphore>,
    /// The repository of the last job. A timer task keeps it alive for [`REPOSITORY_CACHE_TTL`].
    cached_repository: Mutex<Weak<OpenRepository>>,
}

/// A repository, with the encoded location and secrets that it was opened from.
struct OpenRepository {
    access: Bytes,
    repository: Repository,
}

/// Creates a store's backup worker, and returns the function that runs a job on it.
pub fn start(scheduler: Arc<SchedulerClient>) -> BackupWorker {
    let client = Client::new(Arc::new(GrpcTransport::new(scheduler, GrpcOptions::UNARY)), None);
    let client = client.with_options(Options::default().with_attempt_timeout(ATTEMPT_TIMEOUT));
    let worker = Arc::new(Worker {
        client,
        job_permits: Semaphore::new(STORE_JOBS_MAX).into(),
        cached_repository: Mutex::default(),
    });

    Box::new(move |request| {
        let job = tokio::time::timeout(JOB_TIMEOUT, Arc::clone(&worker).run(request));
        Box::pin(async {
            let result =
                job.await.unwrap_or_else(|_| Err(Error::Storage("the job timed out".to_string())));
            match result {
                Ok(output) => JobResponse { output, ..Default::default() },
                Err(error) => JobResponse { error: error.to_string(), ..Default::default() },
            }
        })
    })
}

impl Worker {
    /// Waits for a permit, and runs the job on a blocking thread. Dropping the future cancels the job.
    async fn run(self: Arc<Self>, request: JobRequest) -> Result<Bytes> {
        let arrived_at = self.client.runtime().now();
        let permit = Arc::clone(&self.job_permits).acquire_owned().await;

        let (mut sender, receiver) = oneshot::channel();
        tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let job = async {
                let opened = self.open(request.access)?;
                // A standby cluster serves only the client with its writer id. Other clusters expect 0.
                let writer = request.context.map_or(0, |context| context.standby_writer);
                let client = self.client.with_standby_writer(writer);
                let output = serve_job(&request.job, arrived_at, &client, &opened.repository).await;

                tokio::spawn(async move {
                    tokio::time::sleep(REPOSITORY_CACHE_TTL).await;
                    drop(opened);
                });
                output
            };

            Handle::current().block_on(async {
                tokio::select! {
                    biased;
                    () = sender.closed() => {}
                    output = job => {
                        let _ = sender.send(output);
                    }
                }
            });
        });

        // The client of an object store panics on some settings.
        receiver.await.map_err(|_| Error::Storage("the job has panicked".to_string()))?
    }

    /// Returns the cached repository if it has the same `access`, and otherwise opens and caches a new one.
    fn open(&self, access: Bytes) -> Result<Arc<OpenRepository>> {
        let mut cached = self.cached_repository.lock();
        if let Some(opened) = cached.upgrade().filter(|opened| opened.access == access) {
            return Ok(opened);
        }

        let repository = access::open(&access)?;
        let opened = Arc::new(OpenRepository { access, repository });
        *cached = Arc::downgrade(&opened);
        Ok(opened)
    }
}
