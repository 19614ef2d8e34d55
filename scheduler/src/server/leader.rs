//! Tracks which member leads, as far as this member knows, and retries requests while the leader changes. Used by the
//! gateway and the relay.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tonic::service::Routes;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::Error;
use crate::leader_state::LeaderState;

/// Marks a request that a member has forwarded.
pub(super) const FORWARDED_HEADER: &str = "skerry-passed-on";
/// How long a request waits for a leader: two elections, and just under the 2 s after which the Rust client gives up.
const LEADER_WAIT_TIMEOUT: Duration = Duration::from_millis(1_900);
/// The pause between two attempts.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(5);
/// A leader that takes this long to respond may have been replaced, so the member checks.
const LEADER_REFRESH_AFTER: Duration = Duration::from_millis(100);

/// Where requests are served.
#[derive(Clone)]
pub(super) enum Leader {
    /// This member leads, with this leader state and the routes that it serves.
    Local(Arc<LeaderState>, Routes),
    /// Another member leads. Holds its member id and a channel to it.
    Remote(u64, Channel),
}

/// The current leader, shared by all requests of a gateway.
#[derive(Default)]
pub(super) struct LeaderTracker {
    /// `None` while no leader is known.
    pub(super) leader: watch::Sender<Option<Leader>>,
    /// Signalled when `leader` may be out of date, so that the members should be queried.
    pub(super) refresh_requested: Notify,
    /// Set when the server begins to stop.
    pub(super) stop: watch::Sender<bool>,
}

impl LeaderTracker {
    /// Repeats `attempt` until a leader has responded, or [`LEADER_WAIT_TIMEOUT`] has passed.
    ///
    /// An attempt must fail with UNAVAILABLE if it had no effect, and with UNKNOWN if it may have had one. The latter
    /// is retried only if the request `is_repeatable`. A request that `was_forwarded` gets only one attempt here,
    /// because the forwarding member retries it.
    pub(super) async fn call_leader<T, F>(
        &self,
        was_forwarded: bool,
        is_repeatable: bool,
        attempt: impl Fn(Leader) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut leader_changes = self.leader.subscribe();
        // The timer starts at the first failure, so a request that succeeds at once needs none.
        let mut deadline = None;
        loop {
            let leader = leader_changes.borrow_and_update().clone();
            let result = match leader {
                Some(local @ Leader::Local(..)) => attempt(local).await,
                Some(remote) if !was_forwarded => tokio::select! {
                    biased;
                    result = attempt(remote) => result,
                    () = self.wait_for_leader_change(&mut leader_changes, is_repeatable) => Err(outcome_unknown()),
                },
                _ => Err(no_leader()),
            };

            let may_retry = |status: &Status| {
                status.code() == Code::Unavailable
                    || status.code() == Code::Unknown && is_repeatable
            };
            if was_forwarded || *self.stop.borrow() || !result.as_ref().is_err_and(may_retry) {
                return result;
            }

            self.refresh_requested.notify_one();
            tokio::select! {
                _ = timeout(RETRY_DELAY, leader_changes.changed()) => {}
                () = deadline.get_or_insert_with(|| Box::pin(sleep(LEADER_WAIT_TIMEOUT))) => return result,
            }
        }
    }

    /// Resolves when there is another leader. A frozen machine closes no connection, so a request must not wait for it.
    async fn wait_for_leader_change(
        &self,
        leader_changes: &mut watch::Receiver<Option<Leader>>,
        is_repeatable: bool,
    ) {
        while timeout(LEADER_REFRESH_AFTER, leader_changes.changed()).await.is_err() {
            self.refresh_requested.notify_one();
        }
        if !is_repeatable {
            // Only the old leader knows the outcome, and it may be alive.
            sleep(LEADER_WAIT_TIMEOUT).await;
        }
    }
}

/// The status of a request that reached no leader and had no effect. Its text must not change: other members compare
/// it, and the Go client looks up the leader when it sees the words "not leader".
pub(super) fn no_leader() -> Status {
    Status::unavailable(
        "this scheduler is not leader and reaches none; is a majority of the schedulers running?",
    )
}

/// The status of a request that may or may not have taken effect.
pub(super) fn outcome_unknown() -> Status {
    Status::unknown(Error::OutcomeUnknown.to_string())
}
