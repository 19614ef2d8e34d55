//! The connection through which commands read and write keys.

use std::sync::Arc;
use std::time::Duration;

use skerry_client::{Client, KeyspaceId, Options};
use skerry_client_core::ClientExt as _;
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions, SchedulerClient};
use skerry_proto::keyspacepb::KeyspaceState;

use super::probe::{describe_unreachable, stores_blocking_quorum, unreachable_stores};
use crate::error::{Error, Result};
use crate::http::{HttpClient, connect_scheduler, http_client};

/// The timeout of a request, including retries. It is longer than an election takes.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of one attempt. It is needed because a leader that has lost its majority never responds.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The most regions that a command requests from the scheduler.
pub(super) const REGIONS_MAX: i32 = 100_000;

#[derive(Clone)]
pub(super) struct Connection {
    pub(super) scheduler: Arc<SchedulerClient>,
    pub(super) client: Client,
    pub(super) http: HttpClient,
}

impl Connection {
    /// Connects to a cluster. With API version 2, the client works in the keyspace `DEFAULT`.
    pub(super) async fn open(schedulers: &[String]) -> Result<Connection> {
        let scheduler = Arc::new(connect_scheduler(schedulers).await?);
        let options = Options::default()
            .with_timeout(TIMEOUT)
            .with_attempt_timeout(ATTEMPT_TIMEOUT)
            .with_repeat_raw_writes(true);
        let client = Client::from_scheduler(Arc::clone(&scheduler), GrpcOptions::UNARY)
            .await?
            .with_options(options);
        Ok(Connection { scheduler, client, http: http_client(schedulers.to_vec()) })
    }

    /// Returns a clone that works in the named keyspace, which must be enabled. `None` keeps the current keyspace.
    pub(super) async fn in_keyspace(&self, name: Option<&str>) -> Result<Connection> {
        let Some(name) = name else { return Ok(self.clone()) };
        if self.client.keyspace().is_none() {
            return Err(Error("only a cluster of API version 2 has keyspaces".into()));
        }

        let metadata = self.scheduler.keyspace(name).await?;
        let id = metadata.id.filter(|_| metadata.state() == KeyspaceState::Enabled);
        match id.and_then(|id| KeyspaceId::try_from(id).ok()) {
            None => Err(Error(format!("the keyspace {name} is not enabled"))),
            Some(id) => {
                Ok(Connection { client: self.client.in_keyspace(Some(id)), ..self.clone() })
            }
        }
    }

    /// Runs `command`. If it fails after retries, the error names the unreachable stores that may be the cause.
    pub(super) async fn explain_failure<T>(
        &self,
        command: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let earlier_retries = self.client.retries();
        let result = command.await;
        if let Err(error) = &result
            && self.client.retries() > earlier_retries
            && let Some(reason) = describe_lost_quorum(&self.scheduler, &self.client).await
        {
            return Err(Error(format!("{reason} ({error})")));
        }
        result
    }
}

/// Describes a region that the client has used and that cannot elect a leader.
async fn describe_lost_quorum(scheduler: &SchedulerClient, client: &Client) -> Option<String> {
    let unreachable = unreachable_stores(&scheduler.stores().await.ok()?).await;
    let region_infos = scheduler.scan_regions(b"", REGIONS_MAX).await.ok()?;

    for region in region_infos.into_iter().filter_map(|info| info.region) {
        // The cache has only the regions that the client has used, and an outage elsewhere is not the cause.
        let Some(cached) = client.region_cache().find(&region.start_key) else { continue };
        let blocking_stores = stores_blocking_quorum(&cached.region, &unreachable);
        if !blocking_stores.is_empty() {
            let reason = describe_unreachable(blocking_stores);
            return Some(format!("region {} has no leader: {reason}", cached.region.id));
        }
    }
    None
}
