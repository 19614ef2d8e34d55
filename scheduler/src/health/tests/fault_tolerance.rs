//! Whether a region could lose another voter, as the verdict and the restart lock see it.

use skerry_proto::metapb::{self, PeerRole};
use skerry_proto::pdpb::PeerStats;

use super::*;
use crate::health::survey::RegionSurvey;

const ONE_BEHIND: &str = "Fault: 1 replica is behind on store 3; Fault: 1 region lacks a replica";

/// A cluster whose stores send a heartbeat every second. Store 1 leads all regions.
struct Fixture {
    cluster: Cluster,
    /// The next heartbeat of each store, in the order of their ids.
    stores: Vec<StoreStats>,
    seconds: u64,
}

impl Fixture {
    /// Returns a cluster that has run for a second, and whose region has not reported yet.
    fn unreported(replicas: u32, stores: u64) -> Fixture {
        let region = report(&(1..=stores.min(replicas.into())).collect::<Vec<_>>()).region.unwrap();
        let mut rows = vec![
            Change::Cluster(metapb::Cluster { id: 7, max_peer_count: replicas }),
            Change::Format(format::NEWEST),
            Change::Region(region),
        ];
        let store_row =
            |id| Change::Store(Store { id, address: format!("127.0.0.1:{id}"), ..store(0) });
        rows.extend((1..=stores).map(store_row));

        let cluster = Cluster::restore(ClusterId::new(7), &SchedulerConfig::default(), rows, at(0));
        let stats = |store_id| StoreStats { store_id, ..StoreStats::default() };
        let mut fixture =
            Fixture { cluster, stores: (1..=stores).map(stats).collect(), seconds: 0 };
        fixture.run(1);
        fixture
    }

    /// Returns a cluster whose region has had healthy voters on the first stores for a while.
    fn new(replicas: u32, stores: u64) -> Fixture {
        let mut fixture = Fixture::unreported(replicas, stores);
        fixture.send(report(&(1..=stores.min(replicas.into())).collect::<Vec<_>>()));
        fixture.run(5);
        fixture
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.seconds += 1;
            for stats in &self.stores {
                self.cluster.store_heartbeat(stats.clone(), at(self.seconds)).unwrap();
            }
        }
    }

    fn send(&mut self, report: RegionHeartbeatRequest) {
        self.cluster.placement.region_heartbeat(report, at(self.seconds)).unwrap();
    }

    fn inputs(&self) -> HealthInputs {
        inputs(&self.cluster, self.seconds)
    }

    fn titles(&self) -> String {
        titles(&self.inputs())
    }

    fn may_stop(&self, store: u64) -> bool {
        let decision = self.cluster.prepare_stop(StoreId::new(store), false, at(self.seconds));
        decision.unwrap().response.is_none()
    }
}

/// Returns a report of a region with voters on `stores`.
fn report(stores: &[u64]) -> RegionHeartbeatRequest {
    let mut report = heartbeat_with_voters(stores);
    report.region.as_mut().unwrap().region_epoch = Some(RegionEpoch { conf_ver: 1, version: 1 });
    report
}

fn with_pending(stores: &[u64], pending: &[u64]) -> RegionHeartbeatRequest {
    RegionHeartbeatRequest {
        pending_peers: pending.iter().copied().map(voter).collect(),
        ..report(stores)
    }
}

/// Returns a report after a membership change. The peers are on the first stores, and have these roles.
fn with_roles(roles: &[PeerRole], pending: &[u64]) -> RegionHeartbeatRequest {
    let mut report = with_pending(&(1..=roles.len() as u64).collect::<Vec<_>>(), pending);
    let region = report.region.as_mut().unwrap();
    region.region_epoch = Some(RegionEpoch { conf_ver: 2, version: 1 });
    for (peer, role) in region.peers.iter_mut().zip(roles) {
        peer.role = (*role).into();
    }
    report
}

#[test]
fn the_verdict_and_the_restart_lock_agree_on_which_regions_could_lose_a_voter() {
    use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};

    let cases: [(u32, &[PeerRole], &[u64], bool); 14] = [
        (3, &[Voter; 3], &[], true),
        (3, &[Voter; 3], &[3], false),
        // A move, and a repair that has not finished.
        (3, &[Voter, Voter, Voter, Learner], &[4], true),
        (3, &[Voter, Voter, Learner], &[3], false),
        (3, &[Voter, Voter, DemotingVoter, IncomingVoter], &[], true),
        // Three of four voters work, but only two in one half of the configuration.
        (3, &[Voter, Voter, DemotingVoter, IncomingVoter], &[3], false),
        (3, &[Voter, Voter, DemotingVoter, IncomingVoter], &[4], false),
        (3, &[Voter, Voter, IncomingVoter], &[], false),
        (5, &[Voter; 5], &[5], true),
        (5, &[Voter; 5], &[4, 5], false),
        // These are not meant to survive a loss.
        (1, &[Voter], &[], true),
        (1, &[DemotingVoter, IncomingVoter], &[], true),
        (2, &[Voter; 2], &[], true),
        (2, &[Voter; 2], &[2], false),
    ];
    for (replicas, roles, pending, is_tolerant) in cases {
        let mut fixture = Fixture::new(replicas, 5);
        fixture.send(with_roles(roles, pending));
        fixture.run(10);

        let verdicts = [fixture.inputs().evaluate().healthy, fixture.may_stop(1)];
        assert_eq!(verdicts, [is_tolerant; 2], "{roles:?} {pending:?}: {}", fixture.titles());
    }
}

#[test]
fn too_few_stores_are_only_a_warning_unless_a_replica_is_behind() {
    let mut fixture = Fixture::new(3, 2);
    assert_eq!(fixture.titles(), "Warning: 1 region lacks a replica");
    assert!(!fixture.may_stop(1));

    fixture.send(with_pending(&[1, 2], &[2]));
    fixture.run(10);
    assert!(fixture.titles().starts_with("Fault: 1 replica is behind on store 2; "));
}

#[test]
fn followers_that_are_briefly_pending_or_down_do_not_change_the_verdict() {
    let mut fixture = Fixture::new(3, 3);
    for _ in 0..3 {
        let down_peers = vec![PeerStats { peer: Some(voter(3)), down_seconds: 1 }];
        fixture.send(RegionHeartbeatRequest { down_peers, ..with_pending(&[1, 2, 3], &[2, 3]) });
        fixture.run(9);
        assert_eq!(fixture.titles(), "");
        assert!(!fixture.may_stop(1));
        fixture.send(report(&[1, 2, 3]));
    }
}

#[test]
fn a_replica_that_was_down_gets_no_grace_period_when_it_responds_again() {
    let mut fixture = Fixture::new(3, 3);
    let down_peers = vec![PeerStats { peer: Some(voter(3)), down_seconds: 1 }];
    fixture.send(RegionHeartbeatRequest { down_peers, ..report(&[1, 2, 3]) });
    fixture.run(10);
    assert_eq!(fixture.titles(), ONE_BEHIND);

    fixture.send(with_pending(&[1, 2, 3], &[3]));
    assert_eq!(fixture.titles(), ONE_BEHIND);
    fixture.send(report(&[1, 2, 3]));
    assert_eq!(fixture.titles(), "");
}

#[test]
fn a_store_that_restarts_quickly_gets_no_grace_period() {
    let mut fixture = Fixture::new(3, 3);
    fixture.send(with_pending(&[1, 2, 3], &[3]));
    fixture.stores[2].start_time += 1;
    fixture.run(1);
    assert_eq!(fixture.titles(), ONE_BEHIND);
}

#[test]
fn a_new_scheduler_leader_counts_on_nothing_that_has_not_been_reported_to_it() {
    let mut fixture = Fixture::unreported(3, 3);
    assert_eq!(fixture.titles(), "Fault: 1 region has not reported");

    fixture.run(1);
    fixture.send(with_pending(&[1, 2, 3], &[3]));
    assert_eq!(fixture.titles(), ONE_BEHIND);

    // The leader has not noticed yet that a store has died, which has sent this scheduler no heartbeat.
    let dead = Store { id: 4, address: "127.0.0.1:4".into(), ..store(0) };
    fixture.cluster.install(vec![Change::Store(dead)], at(fixture.seconds));
    fixture.send(with_roles(
        &[PeerRole::Voter, PeerRole::Voter, PeerRole::Learner, PeerRole::Voter],
        &[],
    ));
    assert_eq!(fixture.titles(), "Fault: 1 region lacks a replica");
}

#[test]
fn a_replica_on_a_full_disk_does_not_count() {
    let mut fixture = Fixture::new(3, 3);
    fixture.stores[2].disk_usage = DiskUsage::Full.into();
    fixture.run(1);
    assert_eq!([1, 3].map(|store| fixture.may_stop(store)), [false, true]);
}

#[test]
fn a_snapshot_that_does_not_fit_is_named_although_no_disk_is_full() {
    let mut fixture = Fixture::new(3, 3);
    fixture.send(with_pending(&[1, 2, 3], &[3]));
    let peers_without_snapshot_space = vec![voter(3).id];
    fixture.stores[0].report = Some(StoreReport { peers_without_snapshot_space, ..leading() });
    fixture.run(10);
    assert_eq!(
        fixture.titles(),
        format!("Fault: 1 snapshot does not fit for store 3; {ONE_BEHIND}")
    );

    fixture.stores[1].disk_usage = DiskUsage::Full.into();
    fixture.run(1);
    assert!(fixture.titles().starts_with("Fault: 1 region refuses new data; "));
}

#[test]
fn a_catch_up_shows_how_far_it_has_come() {
    let mut fixture = Fixture::new(3, 3);
    let mut previous = RegionSurvey::default();
    let mut first_title_with = |behind: u64| {
        let bounds = ["", "a", "b", ""];
        for (number, range) in (0..).zip(bounds.windows(2)) {
            let pending: &[u64] = if number < behind { &[3] } else { &[] };
            let mut report = with_pending(&[1, 2, 3], pending);
            let region = report.region.as_mut().unwrap();
            region.id = 20 + number;
            region.start_key = range[0].into();
            region.end_key = range[1].into();
            region.region_epoch = Some(RegionEpoch { conf_ver: 1, version: 2 });
            fixture.send(report);
        }
        fixture.run(10);

        let inputs =
            HealthInputs { catch_up_peaks: previous.catch_up_peaks.clone(), ..fixture.inputs() };
        let faults = fixture.cluster.placement.fault_check(at(fixture.seconds)).unwrap();
        previous = RegionSurvey::new(&inputs, &faults);
        assert_eq!(previous.fault_counts.at_risk, behind);
        previous.findings.first().map(|finding| finding.title.clone()).unwrap_or_default()
    };

    assert_eq!(first_title_with(3), "3 replicas are behind on store 3");
    assert_eq!(first_title_with(2), "2 replicas are behind on store 3, down from 3");
    assert_eq!(first_title_with(1), "1 replica is behind on store 3, down from 3");
    assert_eq!(first_title_with(0), "");
    assert_eq!(first_title_with(1), "1 replica is behind on store 3");
}
