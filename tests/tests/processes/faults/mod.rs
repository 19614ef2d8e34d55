//! Tests the faults of `docs/operate/faults.md` that leave every process running. None may cause wrong data while `ctl
//! health` reports a healthy cluster. This file has the shared helpers.

mod clocks;
mod old_copies;
mod rebuilt_scheduler;
mod verdict;
mod wrong_port;

use std::net::SocketAddr;

use skerry_tests::cluster::{Cluster, ClusterBuilder};
use skerry_tests::process::ctl;
use skerry_tests::wait::until;

const QUICK: &str = "[server]\nstore-heartbeat-interval = '200ms'\n";

fn builder(stores: usize) -> ClusterBuilder {
    Cluster::builder().separate_processes(1, stores).config(QUICK)
}

/// Starts a cluster, and pauses its balancers.
fn start_paused(cluster: Cluster) -> Cluster {
    cluster.start();
    cluster.ctl_ok("ready --wait 60");
    cluster.ctl_ok("scheduler pause all 600");
    cluster
}

/// Waits until the first line of `ctl health` has these words, and the exit code is as given. Returns all lines.
#[track_caller]
fn until_health(at: SocketAddr, is_healthy: bool, words: &str) -> String {
    until(words, || {
        let output = ctl(at, "health");
        (output.status.success() == is_healthy && output.stdout.lines().next()?.contains(words))
            .then_some(output.stdout)
    })
}
