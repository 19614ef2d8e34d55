//! The `skerry ctl` commands that the web UI offers for copying. The tests in `tests/tests/processes/page/` check that
//! every command they see can be parsed.

use crate::cluster::placement::summaries::StoreSummary;
use crate::health::{SuggestedCommand, suggest};
use crate::leader_state::members::MemberStatus;
use crate::schedule::balance::{BalancerName, BalancerStatus};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::Liveness;

/// Suggests evicting a store's leaders and removing the store, or undoing whichever is in progress.
pub(super) fn for_store(
    summary: &StoreSummary,
    balancers: &[BalancerStatus],
) -> Vec<SuggestedCommand> {
    let id = summary.record.store.id;
    if summary.liveness == Liveness::Offline {
        return vec![suggest("Stop emptying it", format!("store cancel-offline {id}"))];
    }

    let evicts_store = |balancer: &BalancerStatus| {
        balancer.spec.name == BalancerName::EvictLeader && balancer.spec.stores.contains(&id)
    };
    let leader_command = if balancers.iter().any(evicts_store) {
        suggest("Let it lead again", format!("scheduler remove evict-leader {id}"))
    } else {
        suggest("Move its leaders away", format!("scheduler add evict-leader {id}"))
    };
    vec![leader_command, suggest("Empty and remove it", format!("store offline {id}"))]
}

/// Suggests transferring a region's leadership to each follower, and splitting the region.
pub(super) fn for_region(record: &RegionRecord) -> Vec<SuggestedCommand> {
    let id = record.region.id;
    let followers = record.voters().filter(|peer| !record.has_leader_on(peer.store()));
    let transfers = followers.map(|peer| {
        let store = peer.store_id;
        let arguments = format!("operator add transfer-leader {id} {store}");
        suggest(format!("Let store {store} lead"), arguments)
    });
    transfers.chain([suggest("Split it", format!("operator add split-region {id}"))]).collect()
}

/// Suggests pausing or resuming a balancer.
pub(super) fn for_balancer(balancer: &BalancerStatus) -> SuggestedCommand {
    let name = balancer.spec.name.as_str();
    match balancer.pause_remaining {
        Some(_) => suggest("Resume it", format!("scheduler pause {name} 0")),
        None => suggest("Pause it for ten minutes", format!("scheduler pause {name} 600")),
    }
}

/// Suggests making a member the leader, if it is a healthy voter that does not lead yet.
pub(super) fn for_member(status: &MemberStatus) -> Option<SuggestedCommand> {
    if !status.is_voter || !status.is_healthy || status.is_leader {
        return None;
    }

    // Quote the name: it comes from another machine's configuration, and the command is pasted into a shell.
    let name = &status.member.name;
    let is_plain = name
        .chars()
        .all(|character| character.is_ascii_alphanumeric() || "-_.:".contains(character));
    let name = if is_plain { name.clone() } else { format!("'{}'", name.replace('\'', r"'\''")) };
    Some(suggest("Let it lead", format!("scheduler members transfer {name}")))
}
