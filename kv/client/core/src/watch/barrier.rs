//! The GC barrier of a [named watch](crate::WatchOptions::named), which makes the scheduler keep the versions after the
//! watch's checkpoint.

use std::time::Duration;

use skerry_base::time::MonotonicTime;
use skerry_proto::types::Ts;

use crate::backoff::Backoff;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, Result};

/// The minimum time between two reports of a checkpoint. Each report costs the scheduler a synced write.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Moves the barrier of one watch forward as its consumer handles checkpoints.
pub(super) struct WatchBarrier {
    client: Client,
    name: String,
    /// The last checkpoint that the consumer has received, or `None` if it was reported already.
    pub(super) checkpoint: Option<Ts>,
    reported_at: MonotonicTime,
}

impl WatchBarrier {
    /// Sets the barrier at `start`, and waits for the scheduler to confirm it.
    pub(super) async fn register(client: &Client, name: String, start: Ts) -> Result<WatchBarrier> {
        client.set_watch_barrier(&name, Some(start)).await?;
        Ok(WatchBarrier {
            client: client.clone(),
            name,
            checkpoint: None,
            reported_at: client.runtime().now(),
        })
    }

    /// Reports the checkpoint in the background, if a report is due. Call this when the consumer requests the next
    /// event, which shows that it has handled all earlier ones.
    pub(super) fn report(&mut self) {
        let now = self.client.runtime().now();
        if now < self.reported_at + REPORT_INTERVAL {
            return;
        }
        let Some(ts) = self.checkpoint.take() else { return };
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

    /// Sets or removes a barrier, with retries.
    async fn set_watch_barrier(&self, name: &str, checkpoint: Option<Ts>) -> Result<()> {
        let mut backoff = Backoff::new(self);
        loop {
            let request = self.transport().set_watch_barrier(name, checkpoint);
            match self.run_with_timeout(backoff.attempt_timeout(), request).await {
                Err(Error::Busy(reason) | Error::Unknown(reason)) => {
                    backoff.delay(Error::Busy(reason)).await?
                }
                result => return result,
            }
        }
    }
}
