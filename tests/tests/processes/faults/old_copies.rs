//! A data directory is put back from an old copy.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use skerry_tests::chaos::Placement;
use skerry_tests::client::{http, http_with_body};
use skerry_tests::process::{Ground, ctl};
use skerry_tests::wait::until;

use super::{Nodes, SCHEDULER, until_health};

impl Nodes<'_> {
    fn take_copy(&mut self, number: usize) {
        self.kill(number);
        let copied = Command::new("cp")
            .arg("-a")
            .args([self.directory(number), self.ground.path("copy")])
            .status();
        assert!(copied.expect("there is cp").success());
        self.revive(number);
    }

    fn kill_and_put_back(&mut self, number: usize) {
        self.kill(number);
        fs::remove_dir_all(self.directory(number)).expect("it is not in use");
        fs::rename(self.ground.path("copy"), self.directory(number)).expect("there is a copy");
    }
}

fn remove(directory: &Path, file: &str) {
    fs::remove_file(directory.join(file)).expect("it is there");
}

#[test]
fn an_old_scheduler_gives_no_id_or_timestamp_twice_and_raises_an_alarm() {
    let ground = Ground::new();
    let mut nodes =
        Nodes::start(
            &ground,
            1,
            |number, it| if number > 0 { it.with("--api-version", "2") } else { it },
        );
    let at = nodes.at;
    let create = |name: &str| {
        http_with_body(at, "POST", "/pd/api/v2/keyspaces", &format!(r#"{{"name": "{name}"}}"#))
    };
    let ids = || BTreeSet::from_iter(Placement::of(at).regions.iter().map(|region| region.id));
    nodes.take_copy(SCHEDULER);
    until_health(at, true, "healthy");
    assert_eq!(create("first").0, 200);
    let (old_ids, old_ts) = (ids(), nodes.timestamp());
    nodes.kill_and_put_back(SCHEDULER);
    nodes.revive(SCHEDULER);
    assert!(nodes.timestamp() > old_ts);
    assert_eq!(create("too-early").0, 400);
    until("the keyspace is found", || {
        (http(at, "GET", "/pd/api/v2/keyspaces/recovered-1").0 == 200).then_some(())
    });
    nodes.kill(SCHEDULER);
    nodes.revive(SCHEDULER);
    assert!(until_health(at, false, "from an old copy").contains("skerry ctl alarm disarm"));
    nodes.run("alarm disarm");
    until_health(at, true, "healthy");
    assert!(create("second").1.contains(r#""id": 2"#));
    assert!(ids().difference(&old_ids).next() > old_ids.last());
}

#[test]
fn an_old_store_is_replaced_before_it_votes() {
    let ground = Ground::new();
    let mut nodes = Nodes::start(&ground, 3, |_, launch| launch);
    let id = nodes.store_id(2);
    nodes.take_copy(2);
    nodes.run("raw put key new");
    nodes.kill_and_put_back(2);
    nodes.revive(2);
    assert_ne!(nodes.store_id(2), id);
    until_health(nodes.at, true, "an old copy");
    nodes.lead_from(2);
    assert_eq!(nodes.run("raw get key"), "new");
}

#[test]
fn an_old_store_without_other_replicas_runs_only_when_told_to() {
    let ground = Ground::new();
    let mut nodes = Nodes::start(&ground, 1, |_, launch| launch);
    nodes.run("raw put key old");
    nodes.take_copy(1);
    nodes.run("raw put key new");
    nodes.kill_and_put_back(1);
    for _ in 0..2 {
        let refused = nodes.launches[1].run_to_end();
        assert!(refused.stderr.contains("delete its file `generation`"), "{refused:?}");
    }
    until_health(nodes.at, false, "an old copy");
    remove(&nodes.directory(1), "generation");
    nodes.revive(1);
    assert_eq!(nodes.run("raw get key"), "old");
    until_health(nodes.at, true, "healthy");
}

#[test]
fn the_only_copy_of_acknowledged_writes_is_kept_and_can_be_recovered() {
    let (ground, [good, copied, lagging]) = (Ground::new(), [1, 2, 3]);
    let mut nodes = Nodes::start(&ground, 3, |_, launch| launch);
    nodes.lead_from(good);
    nodes.run("raw put key old");
    nodes.take_copy(copied);
    nodes.kill(lagging);
    (0..5).for_each(|_| drop(nodes.run("raw put key new")));
    nodes.processes[good].take().expect("it runs").stop();
    nodes.kill_and_put_back(copied);
    // As if the copy were too recent for the scheduler to notice.
    remove(&nodes.directory(copied), "generation");
    [copied, lagging].into_iter().for_each(|number| nodes.revive(number));
    until("the others serve", || {
        (ctl(nodes.at, "raw get key").stdout.trim() == "old").then_some(())
    });
    let ended = nodes.launches[good].run_to_end();
    assert!(ended.stderr.contains("the only copy of acknowledged writes"), "{ended:?}");
    until_health(nodes.at, false, "lacks acknowledged writes");

    let lost = format!("{},{}", nodes.store_id(copied), nodes.store_id(lagging));
    [copied, lagging].into_iter().for_each(|number| nodes.kill(number));
    remove(&nodes.directory(good), "DAMAGED");
    nodes.revive(good);
    until("it is recovered", || {
        ctl(nodes.at, &format!("recover --lost {lost} --yes")).status.success().then_some(())
    });
    assert_eq!(nodes.run("raw get key"), "new");
}
