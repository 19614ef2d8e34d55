//! Drills: one part of a cluster of real processes stays down, hangs or is slow, and the rest must keep serving.
//!
//! `make nightly` runs them at full size and with the default settings; `make test-all` in a short form. No write may
//! be lost. Durations and rates are only reported, beside these goals, by `make bench WHAT=faults`.
//!
//! | fault | goal |
//! | --- | --- |
//! | the scheduler is dead, stores restart, connections break | raw clients with cached routes pause at most 3 s |
//! | a store is away while a gibibyte is written | it has caught up after 20 s; p99 of others at most doubles |
//! | a store is away until its backlog would fill a disk | the others keep to their budgets |
//! | a replica of an etcd tenant of 6 GiB moves as slowly as one of 32 GiB | no failed request, and one snapshot |
//! | the leader's disk hangs forever | writes resume within 5 s, and the process exits by itself |
//! | one of three nodes half works, in some thirty ways | after 15 s clients are served as well as after a kill |
//! | all disks fill up | every write is answered, and writes go on after a quarter was deleted |
//! | the scheduler's data is lost | a new one recovers from the stores |
//! | the leader of three schedulers is killed; hands over | timestamps after 1 s in the median, 2 s at most; 50 ms |
//! | one of three nodes is killed or wiped | nothing is lost, and nothing is done by hand |
//! | the cause of each alert; 30 minutes without faults | Prometheus raises that alert; none |
//! | the Helm chart is installed, scaled and upgraded | no failed write, and never two pods down |
//! | a cluster that was set up by the production page loses a node | an alert fires; its backup can be restored |
//! | a cluster under JuiceFS is killed, and its standby promoted | `fsck` is clean; at most 10 s of writes are lost |
//! | rolling restarts, ten rounds | no failed write, 99.9 % under 200 ms, the longest 1 s |

use skerry_tests::is_full_size;

mod drills {
    mod alerts;
    mod containers;
    mod deploy;
    mod disks;
    mod far_behind;
    mod full_disks;
    mod large_tenant;
    mod members;
    mod nodes;
    mod restarts;
    mod scheduler_away;
    mod scheduler_lost;
    #[cfg(target_os = "linux")]
    mod sick_node;
    mod standby;
}
