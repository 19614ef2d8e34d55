//! Which member leads, as far as this one knows, and the retries of a request while that changes. Used by the gateway
//! and the relay.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::Error;
use crate::leader_state::LeaderState;

/// Marks a request that a member has passed on.
pub(super) const FORWARDED_HEADER: &str = "skerry-passed-on";
/// How long a request waits for a leader: two elections, and just under the 2 s after which the Rust client gives up.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_millis(1_900);
/// The pause between two attempts.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(5);
/// A leader that takes this long to respond may have been replaced, so the member checks.
const LEADER_REFRESH_AFTER: Duration = Duration::from_millis(100);
#[derive(Clone)]
pub(super) enum Leader {
    Local(Arc<LeaderState>, Routes),
    /// A member id, and the channel to that member.
    Remote(u64, Channel),
}

#[derive(Default)]
pub(super) struct LeaderTracker {
    pub(super) leader: watch::Sender<Option<Leader>>,
    /// Signalled when the members should be asked for their leader.
    pub(super) refresh_requested: Notify,
    /// Set when the server begins to stop.
    pub(super) stop: watch::Sender<bool>,
}

impl LeaderTracker {
    /// Runs `attempt` until a leader has answered. It fails with UNAVAILABLE if it had no effect, and with UNKNOWN if
    /// it may have had one. A request that `was_passed_on` gets only one attempt here, since its sender retries.
    pub(super) async fn call_leader<T, F>(
        &self,
        was_passed_on: bool,
        is_repeatable: bool,
        attempt: impl Fn(Leader) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut leaders = self.leader.subscribe();
        let mut deadline = None;
        loop {
            let leader = leaders.borrow_and_update().clone();
            let result = match leader {
                Some(here @ Leader::Local(..)) => attempt(here).await,
                Some(elsewhere) if !was_passed_on => tokio::select! {
                    biased;
                    result = attempt(elsewhere) => result,
                    () = self.wait_for_leader_change(&mut leaders, is_repeatable) => Err(outcome_unknown()),
                },
                _ => Err(no_leader()),
            };
            let may_retry = |status: &Status| {
                status.code() == Code::Unavailable
                    || status.code() == Code::Unknown && is_repeatable
            };
            if was_passed_on || *self.stop.borrow() || !result.as_ref().is_err_and(may_retry) {
                return result;
            }
            self.refresh_requested.notify_one();
            tokio::select! {
                _ = timeout(RETRY_DELAY, leaders.changed()) => {}
                () = deadline.get_or_insert_with(|| Box::pin(sleep(LEADER_WAIT_TIMEOUT))) => return result,
            }
        }
    }

    /// Resolves when there is another leader. A frozen machine closes no connection, so a request must not wait for it.
    async fn wait_for_leader_change(
        &self,
        leaders: &mut watch::Receiver<Option<Leader>>,
        is_repeatable: bool,
    ) {
        while timeout(LEADER_REFRESH_AFTER, leaders.changed()).await.is_err() {
            self.refresh_requested.notify_one();
        }
        if !is_repeatable {
            // Only the old leader knows the outcome, and it may be alive.
            sleep(LEADER_WAIT_TIMEOUT).await;
        }
    }
}

/// The Go client looks up the leader when it sees the words "not leader".
pub(super) fn no_leader() -> Status {
    Status::unavailable(
        "this scheduler is not leader and reaches none; is a majority of the schedulers running?",
    )
}

pub(super) fn outcome_unknown() -> Status {
    Status::unknown(Error::OutcomeUnknown.to_string())
}
