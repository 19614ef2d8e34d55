//! The rolling upgrade from the previous release, under load, as `docs/operate/upgrades.md` describes it.
//!
//! Two nodes are upgraded and rolled back, and then all are upgraded. The loads check that nothing is lost.

use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;

use skerry_raftstore::engine::format;

use crate::SETTINGS;
use crate::deployment::{Deployment, NODES, finish, try_finish};
use crate::faults::{LONG_LIVED, until_served};
use crate::record::{attempt, begin_phase, progress, record, sleep};
use crate::standby::Standby;

/// The nodes that are rolled back. They are in different zones, so a region has none, one or two replicas on them.
const CANARIES: [usize; 2] = [1, 3];

pub(crate) fn run(cluster: &Deployment, standby: &mut Standby, previous: &Path) {
    let current = &SETTINGS.program;

    // The standby goes first, because it must read the backups of both releases.
    attempt("standby", || standby.upgrade(cluster));

    begin_phase("partial upgrade");
    for node in CANARIES {
        restart_with(cluster, node, current);
    }
    // The old schedulers must later cope with what a new leader has written.
    let canary = cluster.nodes.store(CANARIES[0]);
    try_finish(&cluster.ctl("scheduler members transfer").arg(canary.name()));
    hold();
    if !has_newest_format(cluster) {
        cluster.ctl("upgrade finish").program(current).run_to_end();
        assert!(!has_newest_format(cluster), "the upgrade was finished beside old nodes");
    }

    begin_phase("rollback");
    for node in CANARIES {
        restart_with(cluster, node, previous);
    }
    hold();

    begin_phase("upgrade");
    for node in cluster.running() {
        restart_with(cluster, node, current);
    }
    cluster.use_program(current);
    finish(&cluster.ctl("upgrade finish"));
    assert!(has_newest_format(cluster), "the upgrade was not finished");

    let reason = format!(
        "{} nodes were upgraded and rolled back, and then all {NODES} were upgraded to data format {}",
        CANARIES.len(),
        format::NEWEST
    );
    record().judge("upgrade", true, reason);
}

fn has_newest_format(cluster: &Deployment) -> bool {
    let status = finish(&cluster.ctl("upgrade status")).stdout;
    status.contains(&format!("uses data format {}", format::NEWEST))
}

fn restart_with(cluster: &Deployment, node: usize, program: &Path) {
    let machine = cluster.nodes.store(node);
    progress(format!("{} restarts with {}", machine.name(), program.display()));
    let contact = if node == LONG_LIVED { CANARIES[0] } else { LONG_LIVED };
    cluster.contact.store(contact, Relaxed);

    cluster.stop(machine.name());
    machine.set_launch(machine.launch().program(program));
    machine.spawn();
    cluster.until_repaired();
    until_served();
}

/// Lets the loads run for a second for each minute of faults.
fn hold() {
    sleep(SETTINGS.minutes as f64);
    until_served();
}
