//! A store's side of [`skerry_backup::jobs`]: runs each job on a blocking thread, a few at a time.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use skerry_backup::jobs::{JOB_TIMEOUT, STORE_JOBS_MAX};
use skerry_backup::serve::serve_job;
use skerry_backup::{Error, Repository, Result, access};
use skerry_client::{Client, Options};
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::{GrpcOptions, GrpcTransport, SchedulerClient};
use skerry_proto::backuppb::{JobRequest, JobResponse};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

use crate::cluster::ATTEMPT_TIMEOUT;

/// A repository, with its secrets, stays in memory for this long after a job, so that the next has its connections.
const REPOSITORY_CACHE_TTL: Duration = Duration::from_secs(5);

struct Worker {
    client: Client,
    job_permits: Arc<Semaphore>,
    /// The last job's access and repository.
    cached_repository: Mutex<Weak<(Bytes, Repository)>>,
}

/// Runs one job.
pub type RunJob = Box<dyn Fn(JobRequest) -> BoxFuture<'static, JobResponse> + Send + Sync>;

pub fn start(scheduler: Arc<SchedulerClient>) -> RunJob {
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
            match job
                .await
                .unwrap_or_else(|_| Err(Error::Storage("the job has taken too long".to_string())))
            {
                Ok(output) => JobResponse { output, ..Default::default() },
                Err(error) => JobResponse { error: error.to_string(), ..Default::default() },
            }
        })
    })
}

impl Worker {
    async fn run(self: Arc<Self>, request: JobRequest) -> Result<Bytes> {
        let arrived = self.client.runtime().now();
        let turn = Arc::clone(&self.job_permits).acquire_owned().await;
        let (mut sender, receiver) = oneshot::channel();
        tokio::task::spawn_blocking(move || {
            let _turn = turn;
            let job = async {
                let opened = self.open(request.access)?;
                let writer = request.context.map_or(0, |it| it.standby_writer);
                let client = self.client.as_standby_writer(writer);
                let output = serve_job(&request.job, arrived, &client, &opened.1).await;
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
                    output = job => drop(sender.send(output)),
                }
            });
        });
        // The client of an object store panics on some settings.
        receiver.await.map_err(|_| Error::Storage("the job has panicked".to_string()))?
    }

    fn open(&self, access: Bytes) -> Result<Arc<(Bytes, Repository)>> {
        let mut last = self.cached_repository.lock();
        if let Some(opened) = last.upgrade().filter(|opened| opened.0 == access) {
            return Ok(opened);
        }
        let opened = Arc::new((access.clone(), access::open(&access)?));
        *last = Arc::downgrade(&opened);
        Ok(opened)
    }
}
