//! The task that advances a store's resolved timestamps ([`skerry_storage::txn::resolved`]) and reports them to the
//! scheduler.
//!
//! A round starts at the configured interval, or at once when a watch waits for one. The pause between rounds grows
//! with the write rate: a single write is delivered within milliseconds, while many writes share a round.
//!
//! Only one round per interval contacts all stores and is reported to the scheduler. The extra rounds of watches
//! contact just enough stores for a quorum, or none if leases confirm the leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use skerry_base::backoff::Backoff;
use skerry_base::time::{Clock as _, SystemClock};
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

/// The initial interval between rounds. It is short, because a store that has just started has no resolved timestamp.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);
/// The longest interval between rounds while a watch waits.
const WATCHED_INTERVAL: Duration = Duration::from_secs(1);
/// The initial delay after a round that has left a region behind while a watch waits.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(5);
/// How long a round waits for another store, or for a timestamp.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout of a request after a failure. It must first open a connection, which takes several round trips.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest pause between two requests to a store that fails.
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The pause after a round, for each entry that was applied since the previous round.
const DELAY_PER_ENTRY: Duration = Duration::from_millis(1);
/// The upper bound on the pause after a successful round.
const ROUND_DELAY_MAX: Duration = Duration::from_millis(25);
/// How long a round waits for a response from its quorum before it contacts the remaining stores too.
const HEDGE_DELAY: Duration = Duration::from_millis(25);
/// The minimum time between two reports to the scheduler.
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

/// The stores that a round contacts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recipients {
    /// All stores with followers, which need the new read states for stale reads.
    All,
    /// As few stores as can confirm the leaders.
    Quorum,
}

/// The result of one `CheckLeader` request.
struct CheckOutcome {
    store: StoreId,
    /// How long the response took, or `None` if the request has failed.
    round_trip: Option<Duration>,
}

/// The `CheckLeader` requests in flight, at most one per store. A round ends as soon as it has a quorum, so a request
/// may outlive its round.
#[derive(Default)]
struct LeaderChecks {
    tasks: JoinSet<CheckOutcome>,
    /// The stores with a request in flight.
    running: BTreeSet<StoreId>,
    /// The stores whose last request failed. No round waits for them, or a region without a quorum would slow down all
    /// other regions.
    failed: BTreeMap<StoreId, Backoff>,
    /// How long the latest response took.
    round_trip: Duration,
}

impl LeaderChecks {
    fn on_finished(&mut self, CheckOutcome { store, round_trip }: CheckOutcome) {
        self.running.remove(&store);
        if let Some(round_trip) = round_trip {
            self.round_trip = round_trip;
            self.failed.remove(&store);
        } else {
            let initial = Backoff::exponential(FIRST_INTERVAL, BACKOFF_MAX);
            self.failed.entry(store).or_insert(initial).advance();
        }
    }

    /// Returns how long to pause if the next request to `store` fails. At the address of a wiped store, each attempt
    /// costs a handshake.
    fn backoff(&self, store: StoreId) -> Duration {
        self.failed.get(&store).map_or(FIRST_INTERVAL, Backoff::peek)
    }
}

impl ResolvedTsAdvancer {
    /// Runs until the future is dropped.
    pub(crate) async fn run(self) {
        let Some(resolved) = self.txn.resolved_ts() else { return };
        let advanced = Notify::new();
        tokio::join!(self.advance(resolved, &advanced), self.report(resolved, &advanced));
    }

    /// Runs rounds forever, and notifies `advanced` after each that has contacted all stores.
    async fn advance(&self, resolved: &Arc<ResolvedTs>, advanced: &Notify) {
        let setting =
            |config: &Config| Duration::from_millis(config.storage.resolved_ts_interval_ms.into());
        let mut checks = LeaderChecks::default();
        let mut latest_ts = None;
        let mut broadcast_at = SystemClock.monotonic();
        let mut startup_backoff = Backoff::exponential(FIRST_INTERVAL, Duration::MAX);
        let mut retry_backoff = Backoff::exponential(FIRST_RETRY_DELAY, WATCHED_INTERVAL);

        loop {
            let interval = setting(&self.config.borrow());
            let due_at = broadcast_at + interval.min(startup_backoff.peek());
            let regular_timer = async {
                if interval.is_zero() {
                    pending().await
                } else {
                    sleep(due_at.saturating_sub(SystemClock.monotonic())).await
                }
            };
            let watch_timer = async {
                sleep(if resolved.has_pending() { retry_backoff.peek() } else { WATCHED_INTERVAL })
                    .await;
                resolved.wait_for_watcher().await;
            };
            let mut recipients = Recipients::Quorum;
            tokio::select! {
                () = super::wait_for(&self.config, |config| setting(config) != interval) => continue,
                () = regular_timer => {
                    startup_backoff.advance();
                    recipients = Recipients::All;
                }
                () = watch_timer => retry_backoff.advance(),
                () = resolved.wait_for_demand() => retry_backoff.reset(),
            }

            // The regular timer may be disabled, or may keep losing to a busy watch.
            let broadcast_interval = if interval.is_zero() { WATCHED_INTERVAL } else { interval };
            if SystemClock.monotonic() >= broadcast_at + broadcast_interval {
                recipients = Recipients::All;
            }

            // Without a scheduler, a round at the old timestamp still brings raw writes to their watches.
            if let Ok(ts) = timeout(RESPONSE_TIMEOUT, self.txn.fetch_ts()).await {
                latest_ts = Some(ts);
            }
            let Some(now) = latest_ts else { continue };

            let result = self.run_round(resolved, now, recipients, &mut checks).await;
            let pause = result.unwrap_or_else(|error| {
                warn!(self.logger, "failed to advance resolved timestamps"; "reason" => %error);
                WATCHED_INTERVAL
            });
            if recipients == Recipients::All {
                broadcast_at = SystemClock.monotonic();
                advanced.notify_one();
            }
            sleep(pause).await;
        }
    }

    /// Has the other stores confirm this store's leaders, and advances their regions towards `now`. Returns the minimum
    /// pause before the next round.
    async fn run_round(
        &self,
        resolved: &Arc<ResolvedTs>,
        now: Ts,
        recipients: Recipients,
        checks: &mut LeaderChecks,
    ) -> Result<Duration> {
        let leader = Arc::clone(resolved);
        let round_trip = checks.round_trip;
        let begin =
            move || leader.begin_round(now).inspect(|_| leader.confirm_by_leases(round_trip));
        let mut round = self.txn.read_pool().run_uncached(begin).await??;

        let mut spare_requests = BTreeMap::new();
        if recipients == Recipients::Quorum {
            let quorum =
                if resolved.is_confirmed() { BTreeSet::new() } else { resolved.quorum_stores() };
            spare_requests
                .extend(round.requests.extract_if(.., |store, _| !quorum.contains(store)));
        }

        loop {
            while let Some(Ok(outcome)) = checks.tasks.try_join_next() {
                checks.on_finished(outcome);
            }

            // A store that is still busy with an earlier request gets this round's request once the earlier one has
            // finished.
            let sendable: Vec<_> =
                round.requests.extract_if(.., |store, _| !checks.running.contains(store)).collect();
            for (store, request) in sendable {
                checks.running.insert(store);
                let task = self.check_leader(resolved.clone(), store, request, checks);
                checks.tasks.spawn(task);
            }

            let only_failed_remain =
                checks.running.iter().all(|store| checks.failed.contains_key(store));
            if resolved.is_confirmed() || (only_failed_remain && spare_requests.is_empty()) {
                break;
            }

            if spare_requests.is_empty() {
                let Some(Ok(outcome)) = checks.tasks.join_next().await else { break };
                checks.on_finished(outcome);
                continue;
            }
            match timeout(HEDGE_DELAY, checks.tasks.join_next()).await {
                Ok(Some(Ok(outcome))) => checks.on_finished(outcome),
                // A store of the quorum is slow, has failed, or has rejected a leader.
                _ => round.requests.append(&mut spare_requests),
            }
        }

        let entries =
            round.applied_entries.and_then(|count| count.try_into().ok()).unwrap_or(u32::MAX);
        resolved.finish_round(round);
        Ok(DELAY_PER_ENTRY.saturating_mul(entries).min(ROUND_DELAY_MAX))
    }

    /// Returns the task that sends `request` to `store`. After a failure the task backs off before it ends,
    /// which delays the next request to that store.
    fn check_leader(
        &self,
        resolved: Arc<ResolvedTs>,
        store: StoreId,
        request: CheckLeaderRequest,
        checks: &LeaderChecks,
    ) -> impl Future<Output = CheckOutcome> + use<> {
        let backoff = checks.backoff(store);
        let limit =
            if checks.failed.contains_key(&store) { RECONNECT_TIMEOUT } else { RESPONSE_TIMEOUT };
        let stores = self.stores.clone();
        let logger = self.logger.clone();
        let request = CheckLeaderRequest { cluster_id: self.cluster_id, ..request };

        async move {
            let sent_at = SystemClock.monotonic();
            let call = async {
                let mut connection =
                    stores.store_client(store).await.map_err(|error| error.to_string())?;
                connection
                    .check_leader(request.clone())
                    .await
                    .map_err(|status| describe_status(&status))
            };
            let reason = match timeout(limit, call).await {
                Ok(Ok(response)) => {
                    resolved.on_response(&request, response.into_inner());
                    let round_trip = Some(SystemClock.monotonic().saturating_sub(sent_at));
                    return CheckOutcome { store, round_trip };
                }
                Ok(Err(reason)) => reason,
                Err(_) => "the request timed out".to_string(),
            };

            debug!(logger, "a store did not confirm leaders"; "store" => store.get(), "reason" => reason);
            // The store may have moved, or the connection may be open at this end only.
            stores.disconnect(store);
            sleep(backoff).await;
            CheckOutcome { store, round_trip: None }
        }
    }

    /// Reports the store's minimum resolved timestamp to the scheduler whenever `advanced` is notified.
    async fn report(&self, resolved: &ResolvedTs, advanced: &Notify) {
        loop {
            advanced.notified().await;
            let report =
                self.scheduler.report_min_resolved_ts(self.store_id, resolved.for_scheduler());
            if let Err(error) = report.await {
                debug!(self.logger, "failed to report the resolved timestamp"; "reason" => %error);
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
            checks.on_finished(CheckOutcome {
                store,
                round_trip: has_responded.then_some(Duration::ZERO),
            });
            checks.backoff(store).as_millis()
        });
        assert_eq!(backoffs, [100, 200, 400, 500, 500, 50]);
    }
}
