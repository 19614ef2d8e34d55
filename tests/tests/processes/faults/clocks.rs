//! One wall clock is wrong: by a step, or from the start.

use skerry_base::time::{Clock, SystemClock};
use skerry_proto::kvrpcpb::ApiVersion;
use skerry_proto::types::Ts;
use skerry_tests::client::RawClient;
use skerry_tests::members::Members;
use skerry_tests::process::{Ground, Launch, ctl};
use skerry_tests::wait::{until, until_async};
use skerry_tests::wrong_clock::WrongClock;

use super::{Nodes, SCHEDULER, until_health};

const YEAR: i64 = 365 * 24;

fn with_clock(ground: &Ground, stores: usize, wrong: usize) -> Option<(Nodes<'_>, WrongClock)> {
    let clock = WrongClock::new(ground)?;
    let adjust = |number, launch| if number == wrong { clock.given_to(launch) } else { launch };
    Some((Nodes::start(ground, stores, adjust), clock))
}

#[track_caller]
fn assert_about_an_hour(nodes: &Nodes<'_>, key: &str) {
    let ttl = nodes.json(&format!("raw ttl {key}"));
    assert!(ttl["ttl"].as_u64().is_some_and(|it| (3_300..=3_603).contains(&it)), "{key}: {ttl}");
}

#[test]
fn one_wrong_clock_of_four_is_named_and_moves_neither_expiry_nor_timestamps() {
    for wrong in [SCHEDULER, 1] {
        let ground = Ground::new();
        let Some((mut nodes, clock)) = with_clock(&ground, 3, wrong) else { return };
        let addresses = nodes.launches[wrong].addresses();
        let address = if wrong == SCHEDULER { addresses.scheduler } else { addresses.store };
        nodes.run("raw cas lease first --ttl 3600");
        for (hours, restarts) in [(3, false), (-3, false), (YEAR, true), (-YEAR, true)] {
            clock.set_ahead(hours);
            if restarts {
                nodes.kill(wrong);
                nodes.revive(wrong);
            }
            assert!(
                Ts::from(nodes.timestamp()).physical_ms().abs_diff(SystemClock.wall_ms()) < 60_000
            );
            nodes.lead_from(1);
            assert!(!ctl(nodes.at, "raw cas lease second").status.success());
            nodes.run("raw put session open --ttl 3600");
            until_health(
                nodes.at,
                false,
                &format!("{address} is {}", if hours > 0 { "ahead" } else { "behind" }),
            );
            nodes.lead_from(2);
            ["lease", "session"].iter().for_each(|key| assert_about_an_hour(&nodes, key));
        }
        clock.set_ahead(0);
        until_health(nodes.at, true, "healthy");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_that_starts_without_its_scheduler_serves_only_keys_without_expiry() {
    let ground = Ground::new();
    let Some((mut nodes, clock)) = with_clock(&ground, 1, 1) else { return };
    nodes.run("raw put lease first --ttl 3600");
    nodes.run("raw put lasting 1");
    let client = RawClient::connect(nodes.at, ApiVersion::V1).await.expect("a leader");
    [SCHEDULER, 1].into_iter().for_each(|number| nodes.kill(number));
    clock.set_ahead(YEAR);
    nodes.revive(1);
    until_async("it serves", async || client.get("lasting").await.ok()?).await;
    for refused in [client.get("lease").await.map(drop), client.put_with_ttl("new", "1", 60).await]
    {
        assert!(refused.is_err_and(|error| error.to_string().contains("needs the cluster's time")));
    }
    nodes.revive(SCHEDULER);
    until_health(nodes.at, false, "no majority shows which is right");
    assert!(client.get("lease").await.is_err());
    nodes.kill(1);
    clock.set_ahead(0);
    nodes.revive(1);
    assert_about_an_hour(&nodes, "lease");
}

#[test]
fn a_schedule_outlives_any_clock_and_a_time_that_names_no_moment_is_refused() {
    let ground = Ground::new();
    let Some(clock) = WrongClock::new(&ground) else { return };
    let mut nodes = Nodes::start(&ground, 1, |_, launch| clock.given_to(launch));
    let folder = ground.path("backups").display().to_string();
    let two_more = |nodes: &Nodes<'_>| {
        let list =
            || nodes.json(&format!("backup list {folder}")).as_array().expect("a list").clone();
        let before = list().len();
        let after =
            until("there are more backups", || Some(list()).filter(|it| it.len() > before + 1));
        assert_eq!(after[0]["number"], 1, "none is deleted");
        after[before + 1]["time"].as_str().expect("a time").to_string()
    };
    nodes.run("txn put key 1");
    nodes.run("raw put session open --ttl 3600");
    nodes.run(&format!("backup create {folder}"));
    nodes.run(&format!("backup every 1s {folder} --keep 7d"));
    clock.set_ahead(8 * 24);
    two_more(&nodes);
    let good_time = two_more(&nodes);
    until_health(nodes.at, false, "the clock of");
    // Nor does the clock of `ctl` count.
    for words in ["expire --keep 7d", "restore --into-prefix copy/"] {
        let launch =
            Launch::of("ctl").with("--scheduler-addr", nodes.at.to_string()).argument("backup");
        clock
            .given_to(words.split(' ').fold(launch, Launch::argument).argument(&folder))
            .run_to_end()
            .assert_clean();
    }
    assert_about_an_hour(&nodes, "copy/session");
    // No node can know that all clocks are wrong from the start.
    let [wrong_time, _] = [8 * 24, 0].map(|hours| {
        [SCHEDULER, 1].into_iter().for_each(|number| nodes.kill(number));
        clock.set_ahead(hours);
        [SCHEDULER, 1].into_iter().for_each(|number| nodes.revive(number));
        two_more(&nodes)
    });
    until_health(nodes.at, true, "timestamps are ahead of the clock");
    let restore = |time| ctl(nodes.at, &format!("backup restore {folder} --at {time} --overwrite"));
    restore(wrong_time).assert_failed(&["ahead of its clock"]);
    restore(good_time).assert_clean();
}

#[test]
fn the_wrong_clock_of_a_founder_does_not_become_the_time_of_its_cluster() {
    for hours in [YEAR, -YEAR] {
        let (ground, mut members) = (Ground::new(), Members::default());
        let Some(clock) = WrongClock::new(&ground) else { return };
        clock.set_ahead(hours);
        let mut launches = Members::schedulers(&ground, 3);
        launches.sort_by_key(|launch| launch.addresses().scheduler.to_string());
        launches[0] = clock.given_to(launches[0].clone());
        members.add(&launches);
        let of_group =
            members.ctl("tso").stdout.split_whitespace().next().and_then(|it| it.parse().ok());

        let single =
            Nodes::start(
                &ground,
                3,
                |number, it| if number == SCHEDULER { clock.given_to(it) } else { it },
            );
        for ts in [of_group.expect("a timestamp"), single.timestamp()] {
            assert!(Ts::from(ts).physical_ms().abs_diff(SystemClock.wall_ms()) < 600_000);
        }
    }
}
