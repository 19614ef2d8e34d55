//! Runs the monitor on networks whose nodes report every three seconds, at different times.

use skerry_base::random::Rng;
use skerry_proto::raft_serverpb::CheckState;

use super::*;

#[derive(Default)]
struct Network {
    monitor: LinkMonitor,
    nodes: u64,
    dead: Option<NodeId>,
    is_multi_region: bool,
    seconds: u64,
    ever_evicted: BTreeSet<NodeId>,
}

fn delay(milliseconds: u32) -> LinkStats {
    LinkStats { round_trip_us: Some(1_000 * milliseconds), ..LinkStats::default() }
}

fn loss(late_percent: u32) -> LinkStats {
    LinkStats { late_percent, ..delay(1) }
}

fn silence() -> LinkStats {
    LinkStats { silent_ms: 60_000, ..LinkStats::default() }
}

/// Returns measurements in which only the links of node 3 are `bad`.
fn around_node_3(bad: LinkStats) -> impl Fn(NodeId, NodeId) -> LinkStats {
    move |node, peer| if node == 3 || peer == 3 { bad.clone() } else { delay(1) }
}

impl Network {
    fn new(nodes: u64) -> Network {
        let mut network = Network { nodes, ..Network::default() };
        network.run(6, |_, _| delay(1));
        network
    }

    /// Lets time pass. `measure` returns what a node reports about a peer.
    fn run(&mut self, seconds: u64, measure: impl Fn(NodeId, NodeId) -> LinkStats) {
        for _ in 0..seconds {
            self.seconds += 1;
            let now = Moment { monotonic: Duration::from_secs(self.seconds), wall_ms: 0 };
            for node in 1..=self.nodes {
                if node % 3 == self.seconds % 3 && self.dead != Some(node) {
                    let peers = (1..=self.nodes).filter(|peer| *peer != node);
                    let links = peers.map(|peer| LinkStats { peer, ..measure(node, peer) });
                    self.monitor.record(node, links.collect(), now);
                }
            }
            self.monitor.update(|_| true, |_| self.is_multi_region, now);
            self.ever_evicted.extend(self.monitor.evicted());
        }
    }

    #[track_caller]
    fn assert_no_fault(&self) {
        assert_eq!(*self.monitor.diagnosis(), Diagnosis::default());
        assert_eq!(self.ever_evicted, BTreeSet::new());
    }
}

#[test]
fn a_bad_node_is_blamed_and_its_peers_are_not() {
    let cases = [
        (delay(150), LinkFault::Slow),
        (loss(10), LinkFault::Lossy),
        (silence(), LinkFault::Broken),
    ];
    for nodes in [3, 4, 5, 30] {
        for (stats, fault) in cases.clone() {
            let mut network = Network::new(nodes);
            network.run(9, around_node_3(stats));

            let diagnosis = network.monitor.diagnosis();
            assert_eq!((diagnosis.bad_nodes.len(), diagnosis.other_links.len()), (1, 0));
            assert_eq!(diagnosis.faults()[&[1, 3]], fault);

            network.run(60, |_, _| delay(1));
            assert_eq!(network.ever_evicted, BTreeSet::from([3]), "{nodes} nodes, {fault:?}");
            assert!(network.monitor.avoided().is_empty());
        }
    }
}

#[test]
fn a_new_monitor_avoids_a_bad_node_as_soon_as_all_have_reported() {
    let mut monitor = LinkMonitor::default();
    let now = Moment { monotonic: Duration::from_secs(60), wall_ms: 0 };
    let measure = around_node_3(delay(150));
    for node in 1..=3 {
        let peers = (1..=3).filter(|peer| *peer != node);
        let links = peers.map(|peer| LinkStats { peer, ..measure(node, peer) });
        monitor.record(node, links.collect(), now);
        monitor.update(|_| true, |_| false, now);
    }
    assert_eq!(*monitor.avoided(), BTreeSet::from([3]));
}

#[test]
fn leaders_leave_both_ends_of_a_one_way_link() {
    let mut network = Network::new(3);
    network.run(9, |node, peer| if (node, peer) == (1, 2) { silence() } else { delay(1) });

    let expected = BTreeMap::from([([1, 2], LinkFault::OneWay { unheard: 2 })]);
    assert_eq!(network.monitor.diagnosis().faults(), expected);
    assert_eq!(network.ever_evicted, BTreeSet::from([1, 2]));
}

#[test]
fn a_broken_link_between_two_zones_evicts_neither() {
    let mut network = Network::new(9);
    network.run(30, |node, peer| if node % 3 + peer % 3 == 1 { silence() } else { delay(1) });
    assert_eq!(network.monitor.diagnosis().other_links.len(), 9);
    assert!(network.ever_evicted.is_empty());
}

#[test]
fn even_distance_and_even_overload_are_no_faults() {
    for nodes in [2, 3, 5, 9] {
        let mut distant = Network::new(nodes);
        distant.run(30, |node, peer| delay(if node % 3 == peer % 3 { 1 } else { 150 }));
        distant.assert_no_fault();

        let mut overloaded = Network::new(nodes);
        overloaded.run(30, |_, _| loss(20));
        overloaded.assert_no_fault();
    }
}

#[test]
fn a_node_in_another_geographic_region_may_be_far_away() {
    let mut network = Network { is_multi_region: true, ..Network::new(3) };
    network.run(30, around_node_3(delay(150)));
    network.assert_no_fault();

    network.run(9, around_node_3(delay(400)));
    assert_eq!(network.ever_evicted, BTreeSet::from([3]));
}

#[test]
fn neither_a_dead_node_nor_one_bad_report_is_a_fault() {
    let mut network = Network { dead: Some(3), ..Network::new(3) };
    network.run(30, around_node_3(silence()));
    network.dead = None;
    network.run(30, |_, _| delay(1));
    network.run(3, around_node_3(delay(150)));
    network.run(30, |_, _| delay(1));
    network.assert_no_fault();
}

#[test]
fn leaders_stop_returning_to_a_node_that_keeps_failing() {
    let mut network = Network::new(3);
    let mut returns = 0;
    for _ in 0..20 {
        network.run(15, around_node_3(delay(150)));
        network.run(90, |_, _| delay(1));
        returns += usize::from(network.monitor.evicted().is_empty());
    }
    assert_eq!(returns, 2);

    network.run(60, |_, _| delay(1));
    assert!(network.monitor.evicted().is_empty());
}

#[test]
fn random_faults_never_evict_too_many_nodes() {
    let extreme =
        LinkStats { round_trip_us: Some(u32::MAX), late_percent: u32::MAX, ..LinkStats::default() };
    let evicted = LinkStats { check_state: CheckState::Evicted.into(), ..delay(1) };
    let faults = [delay(200), loss(30), silence(), extreme, evicted];

    for (nodes, limit) in [(2, 0), (3, 2), (6, 2), (9, 4)] {
        let mut rng = Rng::new(nodes);
        let mut network = Network::new(nodes);
        for _ in 0..200 {
            let percent = rng.below(100);
            let table: Vec<LinkStats> = (0..100)
                .map(|_| if rng.percent(percent) { rng.choose(&faults).unwrap() } else { delay(1) })
                .collect();
            network
                .run(rng.between(1, 15), |node, peer| table[(10 * node + peer) as usize].clone());

            assert!(network.monitor.avoided().len() <= limit);
            assert!(network.monitor.evicted().is_subset(network.monitor.avoided()));
        }
    }
}

/// Returns a network in which node 3 was found to be slow, just after a change of the scheduler leader.
fn after_a_failover() -> Network {
    let mut network = Network::new(3);
    network.run(9, around_node_3(delay(150)));
    let saved = network.monitor.unsaved_faults(&SavedFaults::default()).unwrap();
    let saved: SavedFaults = serde_json::from_str(&serde_json::json!(saved).to_string()).unwrap();

    network.monitor = LinkMonitor::default();
    let now = Moment { monotonic: Duration::from_secs(network.seconds), wall_ms: 0 };
    network.monitor.inherit(&saved, now);
    assert_eq!(network.monitor.unsaved_faults(&saved), None);
    network
}

#[test]
fn a_fault_is_reported_without_a_gap_after_a_failover() {
    let mut network = after_a_failover();
    for _ in 0..20 {
        assert_eq!(network.monitor.diagnosis().bad_nodes.len(), 1);
        assert_eq!(*network.monitor.evicted(), BTreeSet::from([3]));
        network.run(1, around_node_3(delay(150)));
    }
}

#[test]
fn an_inherited_fault_ends_if_its_node_has_recovered_or_died() {
    for (dead, seconds) in [(None, 3), (Some(3), 15)] {
        let mut network = Network { dead, ..after_a_failover() };
        network.run(seconds, |_, _| delay(1));
        assert_eq!(*network.monitor.diagnosis(), Diagnosis::default());

        network.run(30, |_, _| delay(1));
        assert!(network.monitor.avoided().is_empty());
    }
}
