//! A data directory is put back from an old copy.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use skerry_tests::client::{http, http_with_body};
use skerry_tests::cluster::{Instance, Placement};
use skerry_tests::wait::until;

use super::{builder, start_paused, until_health};

fn take_copy(instance: &Instance) {
    instance.kill();
    let directory = instance.directory();
    let copied =
        Command::new("cp").arg("-a").arg(&directory).arg(directory.with_extension("copy")).status();
    assert!(copied.expect("there is cp").success());
    instance.start();
}

fn kill_and_put_back(instance: &Instance) {
    instance.wipe();
    let directory = instance.directory();
    fs::rename(directory.with_extension("copy"), directory).expect("there is a copy");
}

fn remove(directory: &Path, file: &str) {
    fs::remove_file(directory.join(file)).expect("it is there");
}

#[test]
fn an_old_scheduler_gives_no_id_or_timestamp_twice_and_raises_an_alarm() {
    let cluster = builder(1).build();
    cluster.store(0).set_flag("--api-version", "2");
    let cluster = start_paused(cluster);
    let at = cluster.address();

    let create = |name: &str| {
        http_with_body(at, "POST", "/pd/api/v2/keyspaces", &format!(r#"{{"name": "{name}"}}"#))
    };
    let ids =
        || Placement::fetch(at).regions.iter().map(|region| region.id).collect::<BTreeSet<_>>();

    take_copy(cluster.scheduler(0));
    until_health(at, true, "healthy");
    assert_eq!(create("first").0, 200);
    let old_ids = ids();
    let old_ts = cluster.timestamp();

    kill_and_put_back(cluster.scheduler(0));
    cluster.scheduler(0).start();

    assert!(cluster.timestamp() > old_ts);
    assert_eq!(create("too-early").0, 400);
    until("the keyspace is found", || {
        (http(at, "GET", "/pd/api/v2/keyspaces/recovered-1").0 == 200).then_some(())
    });

    cluster.scheduler(0).kill();
    cluster.scheduler(0).start();
    assert!(until_health(at, false, "from an old copy").contains("skerry ctl alarm disarm"));

    cluster.ctl_ok("alarm disarm");
    until_health(at, true, "healthy");
    assert!(create("second").1.contains(r#""id": 2"#));
    assert!(ids().difference(&old_ids).next() > old_ids.last());
}

#[test]
fn an_old_store_is_replaced_before_it_votes() {
    let cluster = start_paused(builder(3).build());
    let id = cluster.store_id(1);
    take_copy(cluster.store(1));
    cluster.ctl_ok("raw put key new");
    kill_and_put_back(cluster.store(1));
    cluster.store(1).start();
    assert_ne!(cluster.store_id(1), id);
    until_health(cluster.address(), true, "[corruption=old-copy]");
    cluster.transfer_all_leaders(1);
    assert_eq!(cluster.ctl_ok("raw get key"), "new");
}

mod slow {
    use super::*;

    #[test]
    fn an_old_store_without_other_replicas_runs_only_after_an_operator_allows_it() {
        let cluster = start_paused(builder(1).build());

        cluster.ctl_ok("raw put key old");
        take_copy(cluster.store(0));
        cluster.ctl_ok("raw put key new");

        kill_and_put_back(cluster.store(0));
        for _ in 0..2 {
            let refused = cluster.store(0).launch().run_to_end();
            assert!(refused.stderr.contains("[corruption=old-copy]"), "{refused:?}");
        }
        until_health(cluster.address(), false, "[corruption=old-copy]");

        remove(&cluster.store(0).directory(), "generation");
        cluster.store(0).start();
        assert_eq!(cluster.ctl_ok("raw get key"), "old");
        until_health(cluster.address(), true, "healthy");
    }

    #[test]
    fn the_only_copy_of_acknowledged_writes_is_kept_and_can_be_recovered() {
        let [good, copied, lagging] = [0, 1, 2];
        let cluster = start_paused(builder(3).build());
        cluster.transfer_all_leaders(good);
        cluster.ctl_ok("raw put key old");
        take_copy(cluster.store(copied));
        cluster.store(lagging).kill();
        for _ in 0..5 {
            cluster.ctl_ok("raw put key new");
        }
        cluster.store(good).stop();
        kill_and_put_back(cluster.store(copied));
        // As if the copy were too recent for the scheduler to notice.
        remove(&cluster.store(copied).directory(), "generation");
        for number in [copied, lagging] {
            cluster.store(number).start();
        }
        until("the others serve", || {
            (cluster.ctl("raw get key").stdout.trim() == "old").then_some(())
        });
        let output = cluster.store(good).launch().run_to_end();
        assert!(output.stderr.contains("[corruption=diverged "), "{output:?}");
        until_health(cluster.address(), false, "[corruption=diverged ");

        let lost = format!("{},{}", cluster.store_id(copied), cluster.store_id(lagging));
        for number in [copied, lagging] {
            cluster.store(number).kill();
        }
        remove(&cluster.store(good).directory(), "DAMAGED");
        cluster.store(good).start();
        until("it is recovered", || {
            cluster.ctl(&format!("recover --lost {lost} --yes")).status.success().then_some(())
        });
        assert_eq!(cluster.ctl_ok("raw get key"), "new");
    }
}
