//! The task that advances a store's resolved timestamps ([`crate::txn::resolved`]) and reports them to the scheduler.
//!
//! A round costs a few reads per region. The pause after a round grows with the round's duration, so that an idle store
//! with many regions stays idle. Reads above the resolved timestamp are still served.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use skerry_base::time::{Clock, SystemClock};
use skerry_client::grpc::{Grpc, describe};
use skerry_proto::kvrpcpb::CheckLeaderRequest;
use skerry_proto::types::StoreId;
use slog::{Logger, debug, warn};

use crate::config::Config;
use crate::scheduler_client::SchedulerClient;
use crate::txn::resolved::ResolvedTs;
use crate::txn::{Result, TxnStore};
use tokio::sync::watch;

/// The first rounds come quickly: a store that has just started has no resolved timestamp at all.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);
/// How long a round waits for another store.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a round is at least this multiple of the round's read time.
const PAUSE_PER_WORK: u32 = 2_000;
/// The limit for that stretched pause.
const STRETCHED_PAUSE_MAX: Duration = Duration::from_secs(20);

/// The task that advances resolved timestamps.
pub(crate) struct Advancer {
    pub cluster_id: u64,
    pub store_id: StoreId,
    pub txn: Arc<TxnStore>,
    /// The client for other stores.
    pub stores: Arc<Grpc>,
    pub scheduler: Arc<SchedulerClient>,
    pub config: watch::Receiver<Config>,
    pub logger: Logger,
}

impl Advancer {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        let interval =
            |it: &Config| Duration::from_millis(it.storage.resolved_ts_interval_ms.into());
        super::with_interval(&self.config, interval, |interval| self.advance(interval)).await;
    }

    async fn advance(&self, usual: Duration) {
        let Some(resolved) = self.txn.resolved() else {
            return;
        };
        let mut worked = [Duration::ZERO; 2];
        let mut interval = FIRST_INTERVAL.min(usual);
        loop {
            tokio::time::sleep(pause(interval, worked)).await;
            interval = (2 * interval).min(usual);
            match self.round(resolved).await {
                Ok(took) => worked = [worked[1], took],
                Err(error) => {
                    warn!(self.logger, "resolved timestamps do not advance"; "reason" => %error)
                }
            }
            let report = self.scheduler.report_resolved(self.store_id, resolved.of_range(b"", b""));
            if let Err(failure) = report.await {
                debug!(self.logger, "the resolved timestamp was not reported"; "reason" => %failure);
            }
        }
    }

    /// Runs one round. Returns the time spent reading the engines.
    async fn round(&self, resolved: &Arc<ResolvedTs>) -> Result<Duration> {
        let (now, leader) = (self.txn.fresh_ts().await, Arc::clone(resolved));
        let begin = move || {
            let began = SystemClock.monotonic();
            Ok((leader.begin(now)?, SystemClock.monotonic().saturating_sub(began)))
        };
        let (mut round, took) = self.txn.on_read_pool(begin).await?;
        let questions = std::mem::take(&mut round.questions).into_iter();
        let answers = questions.map(|(store, regions)| async move {
            let request =
                CheckLeaderRequest { regions, store_id: store.get(), cluster_id: self.cluster_id };
            (store, self.check_leader(store, request).await)
        });
        for (store, confirmed) in join_all(answers).await {
            round.answered(store, &confirmed);
        }
        resolved.finish(round);
        Ok(took)
    }

    /// Returns the regions in which `store` confirms this one as leader; none if it does not respond in time.
    async fn check_leader(&self, store: StoreId, request: CheckLeaderRequest) -> Vec<u64> {
        let call = async {
            let mut connection =
                self.stores.store(store).await.map_err(|error| error.to_string())?;
            connection.check_leader(request).await.map_err(|status| describe(&status))
        };
        let reason = match tokio::time::timeout(ANSWER_TIMEOUT, call).await {
            Ok(Ok(response)) => return response.into_inner().regions,
            Ok(Err(reason)) => reason,
            Err(_) => "no response in time".to_string(),
        };
        debug!(self.logger, "a store did not confirm leaders"; "store" => store.get(), "reason" => reason);
        // The store may have moved, or the connection may be open at this end only.
        self.stores.disconnect(store);
        Vec::new()
    }
}

/// Uses the shorter of the last two rounds, since one may have been preempted.
fn pause(interval: Duration, [one, other]: [Duration; 2]) -> Duration {
    (one.min(other) * PAUSE_PER_WORK).min(STRETCHED_PAUSE_MAX).max(interval)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_that_keep_taking_long_come_seldom() {
        let after = |ms: [u64; 2]| pause(Duration::from_secs(1), ms.map(Duration::from_millis));
        let pauses = [[0, 0], [0, 90], [3, 3], [900, 900]].map(|ms| after(ms).as_secs());
        assert_eq!(pauses, [1, 1, 6, 20]);
    }
}
