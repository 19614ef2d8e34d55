//! A backup location has one owner and one history, despite rollbacks, cloned or unrelated clusters, and promotions.

use skerry_tests::corruption::copy_directory;
use skerry_tests::s3::FakeS3;
use skerry_tests::wait::until;

use super::log::{follow, now, reach};
use super::*;

#[test]
fn a_cluster_that_is_rolled_back_does_not_write_to_its_backup_location() {
    let env = TestEnv::new();
    let location = path_text(&env, "backups");
    let launch = env.playground().flag("--data-dir", env.path("source"));
    let (source, from) = start_with_address(launch.clone());
    ctl_ok(from, "txn put alice 100 bob 100 carol 100");
    ctl_ok(from, &format!("backup every 1h {location} --log"));
    reach(from, "log", 0);
    source.kill();
    copy_directory(&env.path("source"), &env.path("snapshot"));

    // An ordinary restart keeps the location.
    let source = launch.start();
    ctl_ok(from, "txn put alice 0 bob 200");
    reach(from, "log", now(from));
    source.kill();

    std::fs::remove_dir_all(env.path("source")).unwrap();
    std::fs::rename(env.path("snapshot"), env.path("source")).unwrap();
    let _source = launch.start();
    ctl_ok(from, "txn put alice 0 carol 200");
    until_health_reports(from, "holds a history that this cluster lacks");
    ctl(from, &format!("backup create {location}")).assert_failed(&["back up to a new one"]);

    let (_target, to) = start_cluster(&env, "target");
    ctl_ok(to, &format!("backup verify {location}"));
    ctl_ok(to, &format!("backup restore {location}"));
    assert_eq!(ctl_ok(to, "txn get alice bob carol"), "alice\t0\nbob\t200\ncarol\t100");

    ctl_ok(from, &format!("backup every 1h {} --log", path_text(&env, "new")));
    until("it is healthy", || ctl(from, "health").status.success().then_some(()));
}

mod slow {
    use super::*;

    #[test]
    fn a_cloned_cluster_takes_over_the_backup_location_only_after_a_confirmation() {
        let env = TestEnv::new();
        let create = format!("backup create {}", path_text(&env, "backups"));
        let (source, from) = start_cluster(&env, "source");
        ctl_ok(from, "txn put a 1");
        ctl_ok(from, &create);
        source.stop().assert_success();
        copy_directory(&env.path("source"), &env.path("copy"));

        let (copy, at) = start_cluster(&env, "copy");
        ctl(at, &create).assert_failed(&["If this cluster is a copy"]);
        ctl_ok(at, &format!("backup create {}", path_text(&env, "elsewhere")));
        ctl(at, &create).assert_failed(&["confirm-move"]);
        ctl_ok(at, "backup confirm-move");
        ctl_ok(at, &create);
        copy.kill();

        let (_source, from) = start_cluster(&env, "source");
        ctl(from, &create).assert_failed(&["holds a history that this cluster lacks"]);
    }

    #[test]
    fn a_location_has_one_owner_and_files_of_another_are_not_combined_with_its_own() {
        let env = TestEnv::new();
        let (_one, one) = start_cluster(&env, "one");
        let (_two, two) = start_cluster(&env, "two");
        let location = path_text(&env, "backups");
        ctl_ok(one, &format!("backup every 1h {location} --log"));
        reach(one, "log", 0);
        ctl_ok(two, &format!("backup create {}", path_text(&env, "other")));
        reach(one, "log", now(one));
        ctl_ok(one, "backup stop");

        // Without its manifest, the location looks as it does during a first backup.
        std::fs::remove_dir_all(env.path("other/backups")).unwrap();
        ctl(one, &format!("backup create {}", path_text(&env, "other")))
            .assert_failed(&["holds backups of cluster"]);

        ctl_ok(two, &format!("backup create {}", path_text(&env, "other")));
        std::fs::remove_dir_all(env.path("backups/backups")).unwrap();
        copy_directory(&env.path("other/backups"), &env.path("backups/backups"));
        for verb in ["verify", "restore"] {
            ctl(two, &format!("backup {verb} {location}")).assert_failed(&["different histories"]);
        }
    }

    #[test]
    fn a_claim_by_a_cluster_without_backups_in_the_location_is_replaced() {
        let env = TestEnv::new();
        let (_owner, owner) = start_cluster(&env, "owner");
        let (_stranger, stranger) = start_cluster(&env, "stranger");
        let location = path_text(&env, "backups");
        let create = format!("backup create {location}");
        ctl_ok(owner, &create);
        ctl_ok(stranger, &format!("backup create {}", path_text(&env, "other")));

        std::fs::copy(env.path("other/owner"), env.path("backups/owner")).unwrap();
        ctl(stranger, &create).assert_failed(&["holds backups of cluster"]);
        ctl_ok(owner, &create);
        ctl_ok(owner, &format!("backup verify {location}"));

        // The other cluster's claim stands where it has a backup, even if that is not the newest.
        for manifest in std::fs::read_dir(env.path("other/backups")).unwrap() {
            let manifest = manifest.unwrap();
            let target = env.path("backups/backups").join(manifest.file_name());
            std::fs::copy(manifest.path(), target).unwrap();
        }
        std::fs::copy(env.path("other/owner"), env.path("backups/owner")).unwrap();
        ctl(owner, &create).assert_failed(&["holds backups of cluster"]);
    }

    #[test]
    fn an_object_store_that_ignores_conditional_writes_is_refused() {
        let env = TestEnv::new();
        let s3 = FakeS3::start();
        s3.ignore_conditions();
        let (_source, from) = start_cluster(&env, "source");
        let create =
            ctl_launcher(from, "backup create s3://bucket/skerry").environment(s3.environment());
        create.run_to_end().assert_failed(&["ignores conditional writes"]);
    }

    #[test]
    fn a_promotion_beside_a_live_cluster_needs_force_and_stops_its_writes() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (_source, from) = start_cluster(&env, "source");
        ctl_ok(from, "txn put a 1");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        let standbys = ["first", "second", "drill"].map(|name| start_cluster(&env, name));
        let [first, second, drill] = standbys.each_ref().map(|(_, address)| *address);
        let _followers = [first, second, drill]
            .map(|at| follow(ctl_launcher(at, &format!("backup restore {location}"))));
        reach(first, "standby", 1);

        // Neither a refusal nor a drill disturbs the other cluster or its standby.
        for words in ["backup promote", "backup promote --as-is"] {
            ctl(first, words).assert_failed(&["still writing"]);
        }
        ctl_ok(drill, "backup promote --detach");
        ctl_ok(drill, "txn put a drill");
        ctl_ok(from, "txn put a 2");
        reach(first, "standby", now(from));

        ctl_ok(first, "backup promote --force");
        assert_eq!(ctl_ok(first, "txn get a"), "2");
        until_health_reports(from, "was replaced");
        until("it refuses writes", || (!ctl(from, "raw put b 1").status.success()).then_some(()));
        assert_eq!(ctl_ok(from, "txn get a"), "2");
        ctl(second, "backup promote").assert_failed(&["promoted already"]);

        ctl_ok(from, "backup allow-writes");
        until("it takes writes", || ctl(from, "raw put b 1").status.success().then_some(()));
        ctl(from, &format!("backup create {location}")).assert_failed(&["was promoted"]);
    }

    #[test]
    fn a_log_that_has_moved_elsewhere_is_not_taken_for_a_dead_cluster() {
        let env = TestEnv::new();
        let location = path_text(&env, "old");
        let (_source, from) = start_cluster(&env, "source");
        let (_standby, to) = start_cluster(&env, "standby");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        let _follower = follow(ctl_launcher(to, &format!("backup restore {location}")));
        reach(to, "standby", 1);

        let new_location = path_text(&env, "new");
        ctl_ok(from, &format!("backup every 1h {new_location} --log"));
        until("the old log is closed", || env.path("old/abandoned").exists().then_some(()));
        ctl(to, "backup promote").assert_failed(&["was given a new schedule"]);

        // It is the same history, so the standby moves without --force.
        let _follower =
            follow(ctl_launcher(to, &format!("backup restore {new_location} --restart")));
        reach(to, "standby", now(from));
    }
}
