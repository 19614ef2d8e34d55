//! The task that advances a store's resolved timestamps ([`skerry_storage::txn::resolved_ts`]) and reports them to the
//! scheduler.
//!
//! A round comes at the configured interval, and at once when a watch waits for one. The pause between two grows with
//! the writes: a lone write is delivered within milliseconds, and many share a round.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use skerry_base::backoff::Backoff;
use skerry_client_core::grpc::{GrpcTransport, describe_status};
use skerry_proto::kvrpcpb::CheckLeaderRequest;
use skerry_proto::types::{StoreId, Ts};
use skerry_storage::txn::resolved::ResolvedTs;
use skerry_storage::txn::{Result, TxnStore};
use slog::{Logger, debug, warn};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::config::Config;
use crate::scheduler_client::SchedulerClient;

/// The first rounds come quickly: a store that has just started has no resolved timestamp at all.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);
/// While a watch waits: the longest interval, and the first after a round that has left a region behind.
const WATCHED_INTERVAL: Duration = Duration::from_secs(1);
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(5);
/// How long a round waits for another store, or for a timestamp.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest pause between two requests to a store that fails.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The pause after a round, for each entry since the round before, and at most.
const DELAY_PER_ENTRY: Duration = Duration::from_millis(1);
const ROUND_DELAY_MAX: Duration = Duration::from_millis(25);
/// The least time between two reports to the scheduler.
const REPORT_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The task that advances resolved timestamps.
pub(crate) struct ResolvedTsAdvancer {
    pub cluster_id: u64,
    pub store_id: StoreId,
    pub txn: Arc<TxnStore>,
    /// The client for other stores.
    pub stores: Arc<GrpcTransport>,
    pub scheduler: Arc<SchedulerClient>,
    pub config: watch::Receiver<Config>,
    pub logger: Logger,
}

/// The requests to other stores, one for each at most. A round ends with its majority, so they may outlive it.
#[derive(Default)]
struct LeaderChecks {
    /// Each returns whether its store has responded.
    tasks: JoinSet<(StoreId, bool)>,
    running: BTreeSet<StoreId>,
    /// No round waits for these. A region without a majority would otherwise slow down all others.
    failed: BTreeMap<StoreId, Backoff>,
}

impl LeaderChecks {
    fn on_finished(&mut self, (store, has_responded): (StoreId, bool)) {
        self.running.remove(&store);
        if has_responded {
            self.failed.remove(&store);
        } else {
            let initial = Backoff::exponential(FIRST_INTERVAL, BACKOFF_MAX);
            self.failed.entry(store).or_insert(initial).advance();
        }
    }

    /// The pause after a further failure. At the address of a wiped store, each try costs a handshake.
    fn backoff(&self, store: StoreId) -> Duration {
        self.failed.get(&store).map_or(FIRST_INTERVAL, Backoff::peek)
    }
}

impl ResolvedTsAdvancer {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        let (Some(resolved), advanced) = (self.txn.resolved_ts(), Notify::new()) else { return };
        tokio::join!(self.advance(resolved, &advanced), self.report(resolved, &advanced));
    }

    async fn advance(&self, resolved: &Arc<ResolvedTs>, advanced: &Notify) {
        let setting =
            |it: &Config| Duration::from_millis(it.storage.resolved_ts_interval_ms.into());
        let mut checks = LeaderChecks::default();
        let mut now = None;
        let mut at_start = Backoff::exponential(FIRST_INTERVAL, Duration::MAX);
        let mut retry = Backoff::exponential(FIRST_RETRY_DELAY, WATCHED_INTERVAL);
        loop {
            let usual = setting(&self.config.borrow());
            let regular = async {
                if usual.is_zero() {
                    pending().await
                } else {
                    sleep(usual.min(at_start.peek())).await
                }
            };
            let watched = async {
                sleep(if resolved.has_pending() { retry.peek() } else { WATCHED_INTERVAL }).await;
                resolved.wait_for_watcher().await;
            };
            tokio::select! {
                () = super::setting_changed(&self.config, setting, usual) => continue,
                () = regular => at_start.advance(),
                () = watched => retry.advance(),
                () = resolved.wait_for_demand() => retry.reset(),
            }
            // Without a scheduler, a round at the old timestamp still brings raw writes to their watches.
            now = timeout(RESPONSE_TIMEOUT, self.txn.fetch_ts()).await.ok().or(now);
            let Some(now) = now else { continue };
            let pause = self.run_round(resolved, now, &mut checks).await.unwrap_or_else(|error| {
                warn!(self.logger, "resolved timestamps do not advance"; "reason" => %error);
                WATCHED_INTERVAL
            });
            advanced.notify_one();
            sleep(pause).await;
        }
    }

    /// Returns the least time until the next round.
    async fn run_round(
        &self,
        resolved: &Arc<ResolvedTs>,
        now: Ts,
        checks: &mut LeaderChecks,
    ) -> Result<Duration> {
        let leader = Arc::clone(resolved);
        let mut round =
            self.txn.read_pool().run_uncached(move || leader.begin_round(now)).await??;
        loop {
            while let Some(Ok(ended)) = checks.tasks.try_join_next() {
                checks.on_finished(ended);
            }
            let free = round.requests.extract_if(.., |it, _| checks.running.insert(*it));
            for (store, request) in free.into_iter().collect::<Vec<_>>() {
                let backoff = checks.backoff(store);
                checks.tasks.spawn(self.check_leader(resolved.clone(), store, request, backoff));
            }
            let is_hopeless = checks.running.iter().all(|it| checks.failed.contains_key(it));
            if resolved.is_confirmed() || is_hopeless {
                break;
            }
            let Some(Ok(ended)) = checks.tasks.join_next().await else { break };
            checks.on_finished(ended);
        }
        let entries = round.applied_entries.and_then(|it| it.try_into().ok()).unwrap_or(u32::MAX);
        resolved.finish_round(round);
        Ok(DELAY_PER_ENTRY.saturating_mul(entries).min(ROUND_DELAY_MAX))
    }

    fn check_leader(
        &self,
        resolved: Arc<ResolvedTs>,
        store: StoreId,
        request: CheckLeaderRequest,
        backoff: Duration,
    ) -> impl Future<Output = (StoreId, bool)> + use<> {
        let stores = self.stores.clone();
        let logger = self.logger.clone();
        let request = CheckLeaderRequest { cluster_id: self.cluster_id, ..request };
        async move {
            let call = async {
                let mut connection =
                    stores.store_client(store).await.map_err(|error| error.to_string())?;
                connection
                    .check_leader(request.clone())
                    .await
                    .map_err(|status| describe_status(&status))
            };
            let reason = match timeout(RESPONSE_TIMEOUT, call).await {
                Ok(Ok(response)) => {
                    resolved.on_response(&request, response.into_inner());
                    return (store, true);
                }
                Ok(Err(reason)) => reason,
                Err(_) => "no response in time".to_string(),
            };
            debug!(logger, "a store did not confirm leaders"; "store" => store.get(), "reason" => reason);
            // The store may have moved, or the connection may be open at this end only.
            stores.disconnect(store);
            sleep(backoff).await;
            (store, false)
        }
    }

    async fn report(&self, resolved: &ResolvedTs, advanced: &Notify) {
        loop {
            advanced.notified().await;
            let report =
                self.scheduler.report_min_resolved_ts(self.store_id, resolved.for_range(b"", b""));
            if let Err(failure) = report.await {
                debug!(self.logger, "the resolved timestamp was not reported"; "reason" => %failure);
            }
            sleep(REPORT_INTERVAL_MIN).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_is_asked_ever_less_often_until_it_responds() {
        let mut checks = LeaderChecks::default();
        let store = StoreId::new(1);
        let backoffs = [false, false, false, false, false, true].map(|has_responded| {
            checks.on_finished((store, has_responded));
            checks.backoff(store).as_millis()
        });
        assert_eq!(backoffs, [100, 200, 400, 500, 500, 50]);
    }
}
