//! The faults of whole clusters and locations. Each seed has only some kinds, so that damage and forks do not excuse
//! every failure.

use std::sync::Arc;

use super::bucket::{OUTAGE_MAX, Outage};
use super::runtime::{between, count_event, now, percent, pick, sleep};
use super::site::Site;
use super::{World, lock, set_schedule};
use crate::trace::{MILLISECOND, SECOND};

#[derive(Clone, Copy)]
enum Fault {
    Restart,
    Failover,
    StandbyRestart,
    Outage,
    Damage,
    Rollback,
    Clone,
    UnrelatedCluster,
}

pub(super) async fn inject(world: &World, standby: &Arc<Site>) {
    let mut faults =
        vec![Fault::Restart, Fault::Failover, Fault::StandbyRestart, Fault::Outage, Fault::Outage];
    for (fault, chance) in [
        (Fault::Damage, 35),
        (Fault::Damage, 35),
        (Fault::Rollback, 30),
        (Fault::Clone, 40),
        (Fault::UnrelatedCluster, 25),
    ] {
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
                let _deposed = world.start_service(&primary);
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
                let stranger = Arc::new(Site::new("stranger", world.api_version));
                count_event(&stranger.name, "fault: second cluster in the location");
                start_rival(world, &stranger);
                set_schedule(&stranger, &world.location()).await;
            }
        }
    }

    for bucket in world.buckets.borrow().values() {
        lock(&bucket.state).outage = None;
    }
}

/// Often shorter than the time between two segments.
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
    lock(&bucket.state).outage =
        Some((outage, now() + between(MILLISECOND, pick(&[SECOND, OUTAGE_MAX]))));
}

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

/// Only one runs at a time, to save CPU time.
fn start_rival(world: &World, rival: &Arc<Site>) {
    world.stop_rivals();
    world.start_source(rival);
}
