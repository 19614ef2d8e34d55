//! The `ctl` lines that the page offers for copying. `tests/tests/processes/page/` parses every one that it sees.

use crate::cluster::summaries::StoreSummary;
use crate::health::{SuggestedCommand, suggest};
use crate::leader_state::members::MemberStatus;
use crate::schedule::balance::{BalancerName, BalancerStatus};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::Liveness;

pub(super) fn for_store(
    summary: &StoreSummary,
    balancers: &[BalancerStatus],
) -> Vec<SuggestedCommand> {
    let id = summary.record.store.id;
    if summary.liveness == Liveness::Offline {
        return vec![suggest("Stop emptying it", format!("store cancel-offline {id}"))];
    }
    let evicts = |it: &BalancerStatus| {
        it.spec.name == BalancerName::EvictLeader && it.spec.stores.contains(&id)
    };
    let leaders = if balancers.iter().any(evicts) {
        suggest("Let it lead again", format!("scheduler remove evict-leader {id}"))
    } else {
        suggest("Move its leaders away", format!("scheduler add evict-leader {id}"))
    };
    vec![leaders, suggest("Empty and remove it", format!("store offline {id}"))]
}

pub(super) fn for_region(record: &RegionRecord) -> Vec<SuggestedCommand> {
    let id = record.region.id;
    let followers = record.voters().filter(|peer| !record.has_leader_on(peer.store()));
    let transfers = followers.map(|peer| {
        let store = peer.store_id;
        let words = format!("operator add transfer-leader {id} {store}");
        suggest(format!("Let store {store} lead"), words)
    });
    transfers.chain([suggest("Split it", format!("operator add split-region {id}"))]).collect()
}

pub(super) fn for_balancer(balancer: &BalancerStatus) -> SuggestedCommand {
    let name = balancer.spec.name.as_str();
    match balancer.pause_remaining {
        Some(_) => suggest("Resume it", format!("scheduler pause {name} 0")),
        None => suggest("Pause it for ten minutes", format!("scheduler pause {name} 600")),
    }
}

pub(super) fn for_member(listed: &MemberStatus) -> Option<SuggestedCommand> {
    // The name comes from another machine's configuration, and the line is pasted into a shell.
    let name = &listed.member.name;
    let is_plain = name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.:".contains(it));
    let name = if is_plain { name.clone() } else { format!("'{}'", name.replace('\'', r"'\''")) };
    (listed.is_voter && listed.is_healthy && !listed.is_leader)
        .then(|| suggest("Let it lead", format!("scheduler members transfer {name}")))
}
