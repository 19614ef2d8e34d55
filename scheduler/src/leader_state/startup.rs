//! A scheduler that has just started trusts neither its clock ([`crate::members::clock`]) nor its disk
//! ([`crate::cluster::stale_copy`]). Heartbeats bring the evidence on both, so timestamps and ids wait for them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use skerry_proto::metapb::StoreState;
use skerry_proto::nodepb::StoreReport;
use skerry_proto::types::{StoreId, Ts};
use slog::{error, warn};

use super::LeaderState;
use crate::cluster::saved_time::{ClockConflict, is_behind};
use crate::members::clock::MajorityClock;
use crate::{Error, Result};

/// How long a request waits for the stores. They look for a scheduler twice a second, and clients give up after 2 s.
const WAIT_MAX: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl LeaderState {
    /// Whether the cluster's time is reliable enough for timestamps. Tries to settle it first if it is not.
    pub fn is_time_settled(&self) -> bool {
        self.majority_clock.as_ref().is_none_or(|clock| {
            clock.is_settled()
                || self.has_no_clock_voters.load(Ordering::Relaxed)
                || self.settle_time(clock)
        })
    }

    /// Returns why the clocks cannot establish the cluster's time, if they are in conflict.
    pub(crate) fn clock_conflict(&self) -> Option<ClockConflict> {
        self.majority_clock.as_ref()?.conflict()
    }

    /// Saves the cluster's time if it is established, and the saved one is out of date.
    pub(super) async fn save_time(self: &Arc<Self>) -> Result<()> {
        if !self.majority_clock.as_ref().is_some_and(|clock| clock.is_established()) {
            return Ok(());
        }
        self.save_trusted_time().await
    }

    /// Saves the time of the clock, which the caller knows to be right, if the saved time is out of date.
    pub async fn save_trusted_time(self: &Arc<Self>) -> Result<()> {
        self.decide(|cluster, now| Ok(cluster.save_time(now))).await
    }

    /// Returns the saved time, in Unix milliseconds, if the clock is too far behind it for both to be right.
    pub fn saved_time_ahead_of_clock(&self) -> Option<u64> {
        let saved_ms = self.cluster().saved_time_ms();
        is_behind(self.now().wall_ms, saved_ms).then_some(saved_ms)
    }

    /// Makes the time of most machines' clocks the cluster's time, and returns it. Returns `None` without a majority.
    pub(crate) async fn confirm_clocks(self: &Arc<Self>) -> Result<Option<u64>> {
        let before_ms = self.wait_for_time().await.ok_or(Error::TimeUnknown)?;
        let Some(clock) = &self.majority_clock else { return Ok(Some(before_ms)) };
        let Some(now_ms) = clock.confirm() else { return Ok(None) };

        warn!(self.logger, "an operator has confirmed the clocks"; "before_ms" => before_ms, "now_ms" => now_ms);
        self.save_time().await?;
        Ok(Some(now_ms))
    }

    /// Whether garbage collection may run, which requires the clock to show the true age of versions and barriers.
    pub(crate) fn may_run_gc(&self) -> bool {
        let life_time = Duration::from_millis(self.config.gc_life_time_ms);
        self.is_time_settled()
            && self.majority_clock.as_ref().is_none_or(|clock| !clock.has_jumped_within(life_time))
    }

    /// Tries to settle the time with the votes of all stores and members. Returns whether timestamps may be issued.
    fn settle_time(&self, clock: &MajorityClock) -> bool {
        let cluster = self.cluster();
        let stores = cluster.placement.stores().into_iter().flatten().map(|record| &record.store);
        // A record without a format was not registered by a running store, so no clock is expected for it.
        let stores =
            stores.filter(|store| store.state() == StoreState::Up && store.newest_format > 0);
        let members = cluster.member_list().members.values().map(|member| &member.address[..]);
        let voters: Vec<_> = stores.map(|store| &store.address[..]).chain(members).collect();
        if voters.is_empty() {
            // Allow timestamps, but leave the clock unsettled, so that the first store still gets a vote.
            self.has_no_clock_voters.store(true, Ordering::Relaxed);
            return true;
        }

        clock.settle(&voters, cluster.saved_time_ms());
        clock.is_settled()
    }

    /// Waits up to [`WAIT_MAX`] for the cluster's time to settle, and returns it in Unix milliseconds.
    pub(crate) async fn wait_for_time(&self) -> Option<u64> {
        let deadline = self.now().monotonic + WAIT_MAX;
        while !self.is_time_settled() && self.now().monotonic < deadline {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.is_time_settled().then(|| self.now().wall_ms)
    }

    /// Waits until all stores have sent a heartbeat, or until the leader state is [`WAIT_MAX`] old.
    pub(crate) async fn wait_for_stores(&self) {
        while self.majority_clock.is_some() && self.expects_first_heartbeats() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn expects_first_heartbeats(&self) -> bool {
        let cluster = self.cluster();
        if self.now().since(cluster.placement.started_at()) >= WAIT_MAX {
            return false;
        }
        let Ok(mut stores) = cluster.placement.stores() else { return false };
        stores.any(|record| {
            // Generation 0 means that the store has never reported one.
            record.store.generation > 0 && !record.is_tombstone() && record.heartbeat.is_none()
        })
    }

    /// Recovers if a store's report shows that the scheduler's data is a stale copy, and then counts the store's clock
    /// as a vote. The vote comes last, because it may settle the time and so allow timestamps.
    pub(crate) async fn check_store_report(
        self: &Arc<Self>,
        store: StoreId,
        report: &StoreReport,
    ) -> Result<()> {
        if self.cluster().is_stale_copy(report) {
            let floor_ms = self.cluster().timestamp_floor_ms(report);
            self.oracle().raise_above(Ts::compose(floor_ms, 0), self.now());
            let alarm =
                self.decide(|cluster, _| cluster.recover_from_stale_copy(store, report)).await?;
            if let Some(alarm) = alarm {
                error!(self.logger, "{}. {}", alarm.title, alarm.advice);
            }
        }

        let address = self
            .cluster()
            .placement
            .registered_store(store)
            .map(|record| record.store.address.clone());
        if let Some(clock) = &self.majority_clock
            && let Some(node) = &report.node
            && let Some(address) = address
        {
            clock.on_report(&address, node.clone());
            self.settle_time(clock);
        }
        Ok(())
    }
}
