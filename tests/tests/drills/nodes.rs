//! Three `skerry node` lose one of them in every way. The only remedy is to start it again with the same line.

use std::time::Duration;

use rustix::process::Signal;
use skerry_tests::members::{Members, Witness};
use skerry_tests::process::{Addresses, Ground, Launch};
use skerry_tests::proxy::ProxySet;
use skerry_tests::wait::{Stopwatch, let_pass, until};

use crate::is_full_size;

/// Returns three nodes behind proxies: number N leads to the scheduler of node N, and N + 3 to its store.
fn nodes(ground: &Ground, proxies: &ProxySet) -> Vec<Launch> {
    let directory = |number: usize| ground.path(&format!("n{number}"));
    let ports = [(); 3].map(|()| Addresses::free());
    let schedulers =
        [0, 1, 2].map(|number| proxies.open(directory(number), ports[number].scheduler));
    let sooner = if is_full_size() {
        ""
    } else {
        "store-heartbeat-interval-ms = 500\n[scheduler]\nstore-disconnected-ms = 3000"
    };
    let node = |number: usize| {
        let config = format!(
            "[server]\nadvertise-addr = \"{}\"\n{sooner}",
            proxies.open(directory(number), ports[number].store)
        );
        Launch::of("node")
            .with("--join", schedulers.map(|it| it.to_string()).join(","))
            .with("--addr", ports[number].scheduler.to_string())
            .with("--advertise-addr", schedulers[number].to_string())
            .with("--store-addr", ports[number].store.to_string())
            .with("--status-addr", ports[number].status.to_string())
            .with("--config", ground.file(&format!("{number}.toml"), &config))
            .with("--data-dir", directory(number))
            .at(Addresses { scheduler: schedulers[number], ..ports[number] })
    };
    (0..3).map(node).collect()
}

fn until_healthy(nodes: &Members) {
    nodes.until_whole();
    until("there are three stores, each with all regions", || {
        let stores = nodes.ctl("store list").stdout;
        let is_settled = stores.matches(" Up ").count() == 3 && !stores.contains("Offline");
        (is_settled
            && ["health", "ready --replicas 3"]
                .iter()
                .all(|check| nodes.ctl(check).status.success()))
        .then_some(())
    });
}

#[test]
fn three_nodes_need_nothing_but_their_command_line() {
    let (ground, proxies, mut nodes) = (Ground::new(), ProxySet::new(), Members::default());
    nodes.add(&self::nodes(&ground, &proxies));
    until_healthy(&nodes);
    let witness = Witness::start(nodes.address(0));
    let outage = Duration::from_secs(if is_full_size() { 10 } else { 2 });
    let report = |what: &str, nodes: &Members| {
        let healing = Stopwatch::start();
        until_healthy(nodes);
        println!(
            "drill: {what}: healthy after {:.1?}, timestamps paused {:.2?}",
            healing.elapsed(),
            witness.pause()
        );
    };
    for offset in 0..if is_full_size() { 2 } else { 1 } {
        let (victim, role) =
            (|nodes: &Members| (nodes.leader() + offset) % 3, ["leader", "follower"][offset]);
        let served = |what: &str| {
            let watch = Stopwatch::start();
            let pause = witness.pause();
            println!(
                "drill: {role} {what}: commits after {:.2?}, timestamps paused {pause:.2?}",
                watch.elapsed()
            );
        };
        let killed = victim(&nodes);
        nodes.take(killed).kill();
        served("killed");
        nodes.revive(killed);
        report("started again", &nodes);

        let frozen = victim(&nodes);
        nodes.process(frozen).signal(Signal::STOP);
        served("frozen");
        let_pass(outage);
        nodes.process(frozen).signal(Signal::CONT);
        report("thawed", &nodes);

        let isolated = victim(&nodes);
        let links = (0..6).flat_map(|from| (0..6).map(move |to| (from, to)));
        links
            .filter(|(from, to)| (from % 3 == isolated) != (to % 3 == isolated))
            .for_each(|(from, to)| proxies.cut(Some(from), Some(to)));
        let_pass(outage);
        served("cut off for a while");
        proxies.repair();
        report("connected again", &nodes);

        let wiped = victim(&nodes);
        nodes.take(wiped).kill();
        std::fs::remove_dir_all(ground.path(&format!("n{wiped}"))).expect("it is not running");
        nodes.revive(wiped);
        until("its new store runs", || {
            nodes.process(wiped).stderr().contains("store serves").then_some(())
        });
        report("wiped and replaced", &nodes);
    }
    (0..3).for_each(|number| drop(nodes.take(number)));
    (0..3).for_each(|number| nodes.revive(number));
    report("all killed", &nodes);
    for number in 0..3 {
        nodes.take(number).stop().assert_clean();
        nodes.revive(number);
        report("rolling restart", &nodes);
    }
    println!("drill: {} commits, none lost", witness.stop());
}
