//! Turns split requests and the scheduler's instructions into admin commands, and retries them while a leader is busy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use skerry_base::backoff::Backoff;
use skerry_proto::mergepb::Step;
use skerry_proto::mergepb::step::Kind;
use skerry_proto::metapb;
use skerry_proto::pdpb::{self, CheckPolicy, RegionHeartbeatResponse};
use skerry_proto::raft_cmdpb::admin_request::Command as AdminCommand;
use skerry_proto::raft_cmdpb::{
    BatchSplitRequest, ChangePeerRequest, ChangePeerV2Request, SplitRequest, TransferLeaderRequest,
};
use skerry_proto::types::PeerId;
use skerry_raftstore::message::effects::AskSplit;
use skerry_raftstore::message::reply::{Outcome, Refusal};
use skerry_raftstore::message::{AdminResult, Command, CommandKind, RequestContext};
use skerry_storage::storage::replicated::outcome_to_result;
use slog::{debug, info};
use tokio::sync::oneshot;

use super::Reporter;

/// How many times a command is retried while the leader is busy: about a second in total.
const RETRIES_MAX: u32 = 14;
/// The first delay is roughly the time from an election to the new leader's first entry.
const BACKOFF: Backoff = Backoff::exponential(Duration::from_millis(5), Duration::from_millis(100));
/// How long to wait before checking whether a split at a fixed boundary has to be requested again. A *fixed boundary*
/// is one that every cluster of an API version must have.
const FIXED_SPLIT_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Reporter {
    /// Spawns a task to request split ids, unless one is already running for the region.
    pub(super) fn spawn_split(self: &Arc<Self>, request: AskSplit) {
        let region_id = request.region.region_id();
        if !self.pending_splits.lock().insert(region_id) {
            return;
        }

        let reporter = self.clone();
        self.runtime.spawn(async move {
            let AskSplit { region, peer, keys } = request;
            let spans_fixed_boundary = !reporter.missing_boundaries(&region).is_empty();
            // On failure the leader repeats its request. The heartbeat task logs scheduler outages.
            if let Some(command) = reporter.split_command(&region, keys).await {
                reporter.submit(PendingCommand::new(&region, peer, command));
            }
            reporter.pending_splits.lock().remove(&region_id);

            if spans_fixed_boundary {
                tokio::time::sleep(FIXED_SPLIT_RETRY_DELAY).await;
                reporter.retry_fixed_splits();
            }
        });
    }

    /// Makes all leaders report if a region still spans a fixed boundary, which requests the split again.
    ///
    /// A new cluster's first split races with its first membership changes. If the split loses, the next periodic
    /// report would be a minute away.
    fn retry_fixed_splits(&self) {
        let Some(store) = self.store() else { return };
        if store.regions().iter().any(|region| !self.missing_boundaries(region).is_empty()) {
            let include_hibernating = true;
            store.report_regions(include_hibernating);
        }
    }

    /// Builds a split command with ids from the scheduler. Returns `None` if it gets none.
    async fn split_command(
        &self,
        region: &metapb::Region,
        keys: Vec<Bytes>,
    ) -> Option<AdminCommand> {
        let count = u32::try_from(keys.len()).expect("the number of split keys fits into 32 bits");
        let ids = match self.scheduler.ask_split(region.clone(), count).await {
            Ok(ids) if ids.len() == keys.len() => ids,
            Ok(_) => {
                debug!(self.logger, "the scheduler gave the wrong number of ids");
                return None;
            }
            Err(error) => {
                debug!(self.logger, "failed to allocate ids for a split"; "reason" => %error);
                return None;
            }
        };

        let requests = keys
            .into_iter()
            .zip(ids)
            .map(|(split_key, ids)| SplitRequest {
                split_key,
                new_region_id: ids.new_region_id,
                new_peer_ids: ids.new_peer_ids,
            })
            .collect();
        Some(AdminCommand::Splits(BatchSplitRequest {
            requests,
            right_derive: self.settings.right_derive,
        }))
    }

    /// Splits a region at a client's request. Returns the resulting regions in key order.
    pub async fn split(
        self: &Arc<Self>,
        region: &metapb::Region,
        keys: Vec<Bytes>,
    ) -> skerry_storage::Result<Vec<Arc<metapb::Region>>> {
        let Some(command) = self.split_command(region, keys).await else {
            return Err(skerry_storage::Error::Refused(Refusal::Busy(
                "the scheduler has issued no ids for the new regions",
            )));
        };
        let Some(store) = self.store() else { return Err(skerry_storage::Error::Stopping) };
        let context = RequestContext {
            region_id: region.region_id(),
            epoch: region.epoch(),
            ..RequestContext::default()
        };

        let mut backoff = BACKOFF;
        for _ in 0..RETRIES_MAX {
            let (sender, receiver) = oneshot::channel();
            let reply = self.replies.reply(move |outcome| {
                // The client may have cancelled its request.
                let _ = sender.send(outcome);
            });
            let kind = CommandKind::Admin { request: command.clone(), reply };
            store.send_command(Command { context, kind });

            match receiver.await.expect("every command gets a reply") {
                Outcome::Refused(Refusal::Busy(_)) => {
                    tokio::time::sleep(backoff.next_delay()).await
                }
                outcome => {
                    let result: AdminResult = outcome_to_result(outcome)?;
                    let regions = result.regions.clone();
                    self.report_split(result);
                    return Ok(regions);
                }
            }
        }
        Err(skerry_storage::Error::Refused(Refusal::Busy(
            "another change of the region is in progress",
        )))
    }

    /// Hands a command to the replica that leads the region.
    fn submit(self: &Arc<Self>, pending: PendingCommand) {
        // If the store has stopped, drop the command: no caller waits for it.
        let Some(store) = self.store() else { return };

        let context = pending.context;
        let request = pending.command.clone();
        let reporter = self.clone();
        let reply =
            self.replies.reply(move |outcome| reporter.on_command_finished(pending, outcome));
        store.send_command(Command { context, kind: CommandKind::Admin { request, reply } });
    }

    /// Retries after a backoff. A leader that was just elected, or is applying another change, is only briefly busy.
    fn retry_later(self: &Arc<Self>, mut pending: PendingCommand) {
        let reporter = self.clone();
        self.runtime.spawn(async move {
            pending.retries_left -= 1;
            tokio::time::sleep(pending.backoff.next_delay()).await;
            reporter.submit(pending);
        });
    }

    /// Logs the outcome of a submitted command. Reports a split, and retries a command that met a busy leader.
    fn on_command_finished(
        self: &Arc<Self>,
        pending: PendingCommand,
        outcome: Outcome<AdminResult>,
    ) {
        let kind = command_name(&pending.command);
        match outcome {
            Outcome::Done(result) => {
                info!(self.logger, "admin command succeeded"; "what" => kind,
                    "regions" => result.regions.len());
                if result.regions.len() > 1 {
                    self.report_split(result);
                }
            }
            Outcome::Refused(Refusal::Busy(_)) if pending.retries_left > 0 => {
                self.retry_later(pending)
            }
            // This is common when the scheduler acted on stale state. Heartbeats will bring it up to date.
            Outcome::Refused(refusal) => {
                debug!(self.logger, "admin command was refused"; "what" => kind, "reason" => %refusal);
            }
            Outcome::Unknown(reason) => {
                debug!(self.logger, "admin command has an unknown outcome"; "what" => kind,
                    "reason" => reason);
            }
        }
    }

    /// Reports a split at once, so that clients find the new regions before their leaders send heartbeats.
    fn report_split(self: &Arc<Self>, result: AdminResult) {
        let regions = result.regions.iter().map(|region| metapb::Region::clone(region)).collect();
        let scheduler = self.scheduler.clone();
        self.runtime.spawn(async move {
            // If this fails, heartbeats report the regions a little later.
            let _ = scheduler.report_split(regions).await;
        });
    }

    /// Begins a leader transfer at a client's request.
    pub(crate) fn transfer_leader(
        self: &Arc<Self>,
        region: &metapb::Region,
        from: metapb::Peer,
        to: metapb::Peer,
    ) {
        let request = TransferLeaderRequest { peer: Some(to), peers: Vec::new() };
        self.submit(PendingCommand::new(region, from, AdminCommand::TransferLeader(request)));
    }

    /// Carries out the instruction in a heartbeat response, if any.
    pub fn on_heartbeat_response(self: &Arc<Self>, response: RegionHeartbeatResponse) {
        let Some(leader) = response.target_peer else { return };
        if response.header.as_ref().is_some_and(|header| header.error.is_some()) {
            return;
        }

        let region = metapb::Region {
            id: response.region_id,
            region_epoch: response.region_epoch,
            ..metapb::Region::default()
        };

        if let Some(split) = response.split_region {
            return self.on_split_instruction(&region, leader, split);
        }
        if let Some(target) = response.merge.and_then(|merge| merge.target) {
            let freeze = AdminCommand::Merge(Step::new(Kind::Freeze, target));
            return self.submit(PendingCommand::new(&region, leader, freeze));
        }

        let command =
            match (response.change_peer, response.change_peer_v2, response.transfer_leader) {
                (Some(change), None, None) => change_peers_command(vec![change]),
                (None, Some(change), None) => change_peers_command(change.changes),
                (None, None, Some(transfer)) => {
                    AdminCommand::TransferLeader(TransferLeaderRequest {
                        peer: transfer.peer,
                        peers: transfer.peers,
                    })
                }
                // The response has no instruction, or several that conflict.
                _ => return,
            };
        self.submit(PendingCommand::new(&region, leader, command));
    }

    /// Handles a split instruction. It carries only the region's id and epoch, so the range is looked up locally.
    fn on_split_instruction(
        self: &Arc<Self>,
        target: &metapb::Region,
        leader: metapb::Peer,
        split: pdpb::SplitRegion,
    ) {
        let Some(store) = self.store() else { return };
        let local_region = store.region(target.region_id());
        let Some(region) = local_region.filter(|region| region.epoch() == target.epoch()) else {
            return;
        };

        match split.policy() {
            CheckPolicy::Usekey => {
                self.spawn_split(AskSplit { region, peer: leader, keys: split.keys })
            }
            CheckPolicy::Scan | CheckPolicy::Approximate => store.split_in_half(region),
        }
    }
}

/// An admin command on its way to a region.
struct PendingCommand {
    context: RequestContext,
    command: AdminCommand,
    retries_left: u32,
    backoff: Backoff,
}

impl PendingCommand {
    fn new(region: &metapb::Region, peer: metapb::Peer, command: AdminCommand) -> PendingCommand {
        let context = RequestContext {
            region_id: region.region_id(),
            peer_id: PeerId::new(peer.id),
            epoch: region.epoch(),
            ..Default::default()
        };
        PendingCommand { context, command, retries_left: RETRIES_MAX, backoff: BACKOFF }
    }
}

/// Converts the scheduler's membership changes into one command.
fn change_peers_command(changes: Vec<pdpb::ChangePeer>) -> AdminCommand {
    let changes = changes
        .into_iter()
        .map(|change| ChangePeerRequest { change_type: change.change_type, peer: change.peer })
        .collect();
    AdminCommand::ChangePeerV2(ChangePeerV2Request { changes })
}

/// Returns the name of a command for logs.
fn command_name(command: &AdminCommand) -> &'static str {
    match command {
        AdminCommand::Splits(_) => "split",
        AdminCommand::Merge(_) => "freeze for a merge",
        AdminCommand::ChangePeerV2(_) => "change of peers",
        AdminCommand::TransferLeader(_) => "transfer of leadership",
        AdminCommand::CompactLog(_) => "log compaction",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_order_to_a_busy_leader_is_retried_soon_and_for_a_second() {
        let mut backoff = BACKOFF;
        let pauses: Vec<Duration> = (0..RETRIES_MAX).map(|_| backoff.next_delay()).collect();
        let milliseconds: Vec<u128> = pauses.iter().map(Duration::as_millis).collect();
        assert_eq!(milliseconds[..6], [5, 10, 20, 40, 80, 100]);
        assert_eq!(pauses.iter().sum::<Duration>().as_secs(), 1);
    }
}
