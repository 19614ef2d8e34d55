//! The name of a watch, under which the scheduler keeps the versions after its checkpoint.

use std::time::Duration;

use skerry_proto::types::Ts;

use crate::backoff::Backoff;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, Result};

/// Each report is a synced write of the scheduler.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

pub(super) struct WatchBarrier {
    client: Client,
    name: String,
    /// The last one that the consumer was given, until it is reported.
    pub(super) checkpoint: Option<Ts>,
    reported_at: Duration,
}

impl WatchBarrier {
    pub(super) async fn register(client: &Client, name: String, start: Ts) -> Result<WatchBarrier> {
        client.set_watch_barrier(&name, Some(start)).await?;
        Ok(WatchBarrier {
            client: client.clone(),
            name,
            checkpoint: None,
            reported_at: client.runtime().now(),
        })
    }

    /// For when the consumer asks for an event, and so has handled all earlier ones.
    pub(super) fn report(&mut self) {
        let now = self.client.runtime().now();
        let Some(ts) = self.checkpoint.take_if(|_| now >= self.reported_at + REPORT_INTERVAL)
        else {
            return;
        };
        self.reported_at = now;
        let client = self.client.clone();
        let name = self.name.clone();
        self.client.runtime().spawn(Box::pin(async move {
            // After a failure, more versions are kept until the next report.
            let _ = client.transport().set_watch_barrier(&name, Some(ts)).await;
        }));
    }
}

impl Client {
    /// Stops keeping old versions for the watch of this name, if there is one. Drop that watch first.
    pub async fn remove_watch(&self, name: &str) -> Result<()> {
        self.set_watch_barrier(name, None).await
    }

    async fn set_watch_barrier(&self, name: &str, checkpoint: Option<Ts>) -> Result<()> {
        let mut backoff = Backoff::new(self);
        loop {
            let set = self.transport().set_watch_barrier(name, checkpoint);
            match self.run_with_timeout(backoff.attempt_timeout(), set).await {
                Err(Error::Busy(reason) | Error::Unknown(reason)) => {
                    backoff.delay(Error::Busy(reason)).await?
                }
                result => return result,
            }
        }
    }
}
