//! The `ctl` lines that the page offers for copying. `tests/tests/processes/page/` parses every one that it sees.

use crate::cluster::summaries::StoreSummary;
use crate::health::{Command, command};
use crate::leader_state::members::Listed;
use crate::schedule::balance::{BalancerStatus, Name};
use crate::state::region_tree::RegionRecord;
use crate::state::stores::Liveness;

pub(super) fn of_store(summary: &StoreSummary, balancers: &[BalancerStatus]) -> Vec<Command> {
    let id = summary.record.store.id;
    if summary.liveness == Liveness::Offline {
        return vec![command("Stop emptying it", format!("store cancel-offline {id}"))];
    }
    let evicts =
        |it: &BalancerStatus| it.spec.name == Name::EvictLeader && it.spec.stores.contains(&id);
    let leaders = match balancers.iter().any(evicts) {
        true => command("Let it lead again", format!("scheduler remove evict-leader {id}")),
        false => command("Move its leaders away", format!("scheduler add evict-leader {id}")),
    };
    vec![leaders, command("Empty and remove it", format!("store offline {id}"))]
}

pub(super) fn of_region(record: &RegionRecord) -> Vec<Command> {
    let id = record.region.id;
    let followers = record.voters().filter(|peer| !record.is_led_from(peer.store()));
    let transfers = followers.map(|peer| {
        let store = peer.store_id;
        let words = format!("operator add transfer-leader {id} {store}");
        command(format!("Let store {store} lead"), words)
    });
    transfers.chain([command("Split it", format!("operator add split-region {id}"))]).collect()
}

pub(super) fn of_balancer(balancer: &BalancerStatus) -> Command {
    let name = balancer.spec.name.text();
    match balancer.pauses_for {
        Some(_) => command("Resume it", format!("scheduler pause {name} 0")),
        None => command("Pause it for ten minutes", format!("scheduler pause {name} 600")),
    }
}

pub(super) fn of_member(listed: &Listed) -> Option<Command> {
    // The name comes from another machine's configuration, and the line is pasted into a shell.
    let name = &listed.member.name;
    let is_plain = name.chars().all(|it| it.is_ascii_alphanumeric() || "-_.:".contains(it));
    let name = if is_plain { name.clone() } else { format!("'{}'", name.replace('\'', r"'\''")) };
    (listed.votes && listed.is_healthy && !listed.leads)
        .then(|| command("Let it lead", format!("scheduler members transfer {name}")))
}
