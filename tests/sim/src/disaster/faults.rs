//! Faults that affect whole clusters and backup locations. Damage and forks make some failures legitimate, so each
//! seed enables only some kinds of fault.

use std::sync::Arc;

use super::bucket::{OUTAGE_MAX, Outage};
use super::runtime::{between, count_event, now, percent, pick, sleep};
use super::site::Site;
use super::{World, lock, set_schedule};
use crate::trace::{MILLISECOND, SECOND};

#[derive(Clone, Copy)]
enum Fault {
    /// The primary stops and starts again.
    Restart,
    /// The primary's scheduler gets a new leader, while the old leader's backup service keeps running for a while.
    Failover,
    /// The standby stops and starts again.
    StandbyRestart,
    /// The backup location is unavailable for a while.
    Outage,
    /// An object in the backup location is lost or overwritten.
    Damage,
    /// The primary is replaced by an earlier snapshot of its disks.
    Rollback,
    /// A copy of the primary's disks runs beside the primary.
    Clone,
    /// A new cluster is configured to back up to the primary's location.
    UnrelatedCluster,
}

/// Injects one fault after another until the fault phase is over, and then ends all outages.
pub(super) async fn inject(world: &World, standby: &Arc<Site>) {
    // A fault that is listed twice is picked twice as often.
    let mut faults =
        vec![Fault::Restart, Fault::Failover, Fault::StandbyRestart, Fault::Outage, Fault::Outage];
    let optional_faults = [
        (Fault::Damage, 35),
        (Fault::Damage, 35),
        (Fault::Rollback, 30),
        (Fault::Clone, 40),
        (Fault::UnrelatedCluster, 25),
    ];
    for (fault, chance) in optional_faults {
        if percent(chance) {
            faults.push(fault);
        }
    }

    while now() < world.faults_end {
        sleep(between(MILLISECOND, 8 * SECOND)).await;
        let primary = world.primary();
        match pick(&faults) {
            Fault::Restart => {
                count_event(&primary.name, "fault: restart");
                world.stop_source(&primary);
                random_delay().await;
                world.start_source(&primary);
            }
            Fault::Failover => {
                count_event(&primary.name, "fault: two scheduler leaders overlap");
                primary.reload_scheduler();
                let _old_service = world.start_service(&primary);
                random_delay().await;
            }
            Fault::StandbyRestart => {
                count_event(&standby.name, "fault: restart of the standby");
                standby.stop();
                random_delay().await;
                standby.start();
            }
            Fault::Outage => begin_outage(world),
            Fault::Damage => world.location().damage(),
            Fault::Rollback => roll_back(world).await,
            Fault::Clone => start_clone(world).await,
            Fault::UnrelatedCluster => {
                let unrelated = Arc::new(Site::new("stranger", world.api_version));
                count_event(&unrelated.name, "fault: second cluster in the location");
                start_rival(world, &unrelated);
                set_schedule(&unrelated, &world.location()).await;
            }
        }
    }

    for bucket in world.buckets.borrow().values() {
        lock(&bucket.state).outage = None;
    }
}

/// Sleeps for a random time, which is often shorter than the interval between two log segments.
async fn random_delay() {
    sleep(between(MILLISECOND, pick(&[SECOND, 10 * SECOND]))).await;
}

fn begin_outage(world: &World) {
    let (outage, event) = pick(&[
        (Outage::Fails, "fault: location fails"),
        (Outage::Hangs, "fault: location hangs"),
        (Outage::NotFound, "fault: location responds 404"),
    ]);
    let bucket = world.location();
    count_event(&bucket.url, event);

    let duration = between(MILLISECOND, pick(&[SECOND, OUTAGE_MAX]));
    lock(&bucket.state).outage = Some((outage, now() + duration));
}

/// Takes a snapshot of the primary, lets the primary run on, and then replaces it with the snapshot.
async fn roll_back(world: &World) {
    let primary = world.primary();
    let snapshot = Arc::new(primary.copy("rollback"));
    random_delay().await;

    count_event(&snapshot.name, "fault: rollback");
    world.has_forked.set(true);
    world.stop_source(&primary);
    world.start_source(&snapshot);
    world.primary.replace(snapshot);
}

/// Starts a copy of the primary. Only a copy at the same deploy path may legitimately take over the location.
async fn start_clone(world: &World) {
    let primary = world.primary();
    let mut clone = primary.copy("clone");
    if percent(50) {
        count_event(&clone.name, "fault: clone at another path");
        clone.deploy_path = "/clone".to_string();
    } else {
        count_event(&clone.name, "fault: clone at the same path");
        world.has_forked.set(true);
    }

    let clone = Arc::new(clone);
    if percent(50) {
        count_event(&clone.name, "fault: clone starts first");
        world.stop_source(&primary);
        start_rival(world, &clone);
        random_delay().await;
        world.start_source(&primary);
    } else {
        random_delay().await;
        start_rival(world, &clone);
    }
}

/// Starts a cluster that competes with the primary for its location. To save CPU time, the previous rival is stopped.
fn start_rival(world: &World, rival: &Arc<Site>) {
    world.stop_rivals();
    world.start_source(rival);
}
