//! Transfers leadership away before a graceful shutdown, while the store still serves. Clients are redirected to the
//! new leaders and do not wait for an election.
//!
//! 1. The scheduler already knows that the store is stopping, so it moves no more leaders here.
//! 2. Each leader transfers to the most up-to-date of the other voters.
//! 3. After [`TRANSFER_TIMEOUT`] the store stops anyway: the remaining regions have no caught-up, responsive follower.

use std::sync::Arc;
use std::time::Duration;

use skerry_proto::metapb;
use skerry_proto::raft_cmdpb::TransferLeaderRequest;
use skerry_proto::raft_cmdpb::admin_request::Command as AdminCommand;
use skerry_raftstore::message::reply::ReplyTracker;
use skerry_raftstore::message::{Command, CommandKind, RequestContext};
use skerry_raftstore::store::threads::StoreHandle;
use slog::{Logger, info};
use tokio::time::{sleep, timeout};

/// How long shutdown waits for the transfers. Elections would take about a second.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the remaining leaders are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A failed transfer is retried after this many polls.
const POLLS_PER_ATTEMPT: u32 = 50;

/// Transfers leadership of all regions to other stores.
pub(super) async fn transfer_leaders(store: &StoreHandle, logger: &Logger) {
    let initial_count = transferable_regions(store).len();
    let replies = ReplyTracker::new();
    let transfer_all = async {
        for poll in 0_u32.. {
            let regions = transferable_regions(store);
            if regions.is_empty() {
                return;
            }
            if poll.is_multiple_of(POLLS_PER_ATTEMPT) {
                for region in &regions {
                    request_transfer(store, region, &replies);
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    };

    // On timeout, the log line below counts the remaining leaders.
    let _ = timeout(TRANSFER_TIMEOUT, transfer_all).await;
    info!(logger, "transferred leaders to other stores";
        "regions" => initial_count, "left" => transferable_regions(store).len());
}

/// Returns the regions that this store leads and that have another voter.
fn transferable_regions(store: &StoreHandle) -> Vec<Arc<metapb::Region>> {
    let mut regions = store.regions();
    regions.retain(|region| {
        let voters = region.peers.iter().filter(|peer| !peer.is_learner());
        voters.count() > 1 && store.local_leader(region.region_id()).is_some()
    });
    regions
}

/// Requests a transfer of the region's leadership. The leader chooses its successor among the other voters.
fn request_transfer(store: &StoreHandle, region: &metapb::Region, replies: &Arc<ReplyTracker>) {
    let Some((leader, _)) = store.local_leader(region.region_id()) else { return };
    let candidates = region.peers.iter().filter(|peer| peer.id != leader.id && !peer.is_learner());
    let request = TransferLeaderRequest { peer: None, peers: candidates.copied().collect() };

    let context = RequestContext::for_region(region);
    // Ignore the outcome: the caller polls for leadership.
    let reply = replies.reply(|_| ());
    let request = AdminCommand::TransferLeader(request);
    store.send_command(Command { context, kind: CommandKind::Admin { request, reply } });
}
