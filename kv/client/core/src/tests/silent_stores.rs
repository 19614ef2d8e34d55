//! How the client steers around a store that does not respond. Store 1 leads both regions at first.

use super::*;
use crate::ErrorKind;

const MINUTE: Duration = Duration::from_secs(60);

fn got() -> Result<Response> {
    Ok(Response::RawGet(Box::default()))
}

impl Script {
    /// Makes store 1 hang, and has the scheduler name `leader` for both regions.
    fn hang(&self, leader: u64) {
        let mut state = self.state();
        state.regions = vec![region(1, "", "m"), region(1, "m", "")];
        state.leader = Some(leader);
        state.hung = vec![1];
    }

    /// Returns the stores to which requests were sent.
    fn destinations(&self) -> Vec<u64> {
        self.state().sent.iter().map(|(store, _)| *store).collect()
    }
}

/// Returns a clone whose attempts time out before a store counts as silent.
fn with_short_attempts(client: &Client) -> Client {
    client.with_options(Options::default().with_attempt_timeout(Duration::from_secs(2)))
}

#[test]
fn one_timeout_steers_all_regions_away_from_a_store() {
    // The scheduler is down, so only the state of the store can protect the second region.
    let (client, script) = scripted([got(), put(None)]);
    script.state().hung = vec![1];
    script.state().unreachable = vec![1];

    block_on(with_short_attempts(&client).raw().get("a")).unwrap();
    block_on(client.raw().put("z", "v")).unwrap();
    assert_eq!(script.destinations(), [1, 2, 2]);
}

#[test]
fn after_a_timeout_routes_are_checked_although_the_store_responds_to_pings() {
    let (client, script) = scripted([got(), put(None)]);
    script.hang(3);

    block_on(with_short_attempts(&client).raw().get("a")).unwrap();
    block_on(client.raw().put("z", "v")).unwrap();
    assert_eq!(script.destinations(), [1, 3, 3]);
}

#[test]
fn the_first_write_of_an_idle_client_does_not_go_to_a_deposed_store() {
    let (client, script) = scripted([put(None)]);
    script.hang(3);
    script.state().now += MINUTE;

    block_on(client.raw().put("a", "v")).unwrap();
    assert_eq!(script.destinations(), [3]);
}

#[test]
fn the_first_write_of_an_idle_client_does_not_go_to_a_frozen_leader() {
    let (client, script) = scripted([put(None)]);
    script.hang(1);
    script.state().unreachable = vec![1];
    script.state().now += MINUTE;

    block_on(client.raw().put("a", "v")).unwrap();
    assert_eq!(script.destinations(), [2]);
}

#[test]
fn a_write_that_waits_for_a_connection_is_not_sent_and_not_unknown() {
    let (client, script) = scripted([]);
    script.state().is_disconnected = true;
    script.state().holds_tasks = true;

    assert!(matches!(block_on(client.raw().put("a", "v")), Err(Error::Busy(_))));
    assert!(script.destinations().is_empty());
    assert_eq!(script.state().spawned.len(), 3, "each store has one probe");
}

#[test]
fn the_only_replica_is_used_again_once_it_responds_and_is_not_probed_while_unused() {
    let (client, script) = scripted([lost(), put(None)]);
    let only = Region { peers: vec![peer(1)], ..region(2, "", "") };
    client.region_cache().insert(Route::new(only, None));
    script.state().unreachable = vec![1];

    assert!(matches!(block_on(client.raw().put("a", "1")), Err(Error::Unknown(_))));
    assert!(matches!(block_on(client.raw().put("a", "2")), Err(Error::Busy(_))));
    assert!(script.state().spawned.is_empty());

    script.state().unreachable.clear();
    block_on(client.raw().put("a", "3")).unwrap();
    assert_eq!(script.destinations(), [1, 1]);
}

#[test]
fn a_store_that_keeps_serving_costs_no_lookup_and_no_probe() {
    let (client, script) = scripted((0..10).map(|_| put(None)));
    for _ in 0..10 {
        script.state().now += Duration::from_secs(4);
        block_on(client.raw().put("a", "v")).unwrap();
    }
    assert_eq!(script.state().lookups, 0);
    assert!(script.state().pings.is_empty());
}

#[test]
fn a_short_deadline_and_overload_do_not_count_against_a_store() {
    let overloaded = Error::Busy(crate::ErrorDetails::new(ErrorKind::Overloaded, "try again"));
    let (client, script) = scripted([Err(overloaded)]);
    send(&client, RawGetRequest::default());
    script.hang(1);
    block_on(client.with_deadline(Duration::from_secs(1)).raw().get("a")).unwrap_err();

    assert_eq!(script.destinations(), [1, 1]);
    assert!(!client.shared.stores.read().is_down(StoreId::new(1)));
}

#[test]
fn a_write_waits_for_a_hung_store_only_while_that_leads() {
    for (leader, waited_s) in [(1, 20), (3, 5)] {
        let (client, script) = scripted([]);
        script.hang(leader);

        assert!(matches!(block_on(client.raw().put("a", "v")), Err(Error::Unknown(_))));
        assert_eq!(script.now().as_secs(), waited_s);
        assert_eq!(script.destinations(), [1]);
    }
}

#[test]
fn replica_reads_skip_a_store_that_is_down_until_it_is_measured_again() {
    let (client, script) = scripted([lost()].into_iter().chain((0..7).map(|_| got())));
    let client = client.with_options(Options::default().with_replica_reads(true));
    let read = |times| {
        script.state().sent.clear();
        for _ in 0..times {
            block_on(client.raw().get("a")).unwrap();
        }
        script.destinations()
    };

    assert_eq!(read(1)[0], 1);
    assert!(!read(3).contains(&1));

    script.state().now += MINUTE;
    assert!(read(3).contains(&1));
}
