//! A backup that is called healthy can be restored elsewhere: its location is shared, and keeps what is being read.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use skerry_backup::Repository;
use skerry_backup::probe::run_step;
use skerry_scheduler::state::backup::ProbeStep;
use skerry_tests::cluster::Cluster;
use skerry_tests::process::binary;
use skerry_tests::wait::until;

use super::log::{follow, now, reach};
use super::*;

fn file_names(directory: &str) -> Vec<String> {
    let entries = std::fs::read_dir(directory).expect("it exists");
    entries.map(|entry| entry.expect("an entry").file_name().display().to_string()).collect()
}

#[test]
fn a_schedule_is_refused_unless_all_schedulers_share_its_location() {
    // Each process gets its own working directory, so a path through it is like one on each machine's own disk.
    let env = TestEnv::new();
    let script = format!(
        "#!/bin/sh\ncd \"$(mktemp -d -p '{}')\" && mkdir mount-point && exec '{}' \"$@\"\n",
        env.path("").display(),
        binary().display()
    );
    let program = env.write_file("skerry", &script);
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let cluster = Cluster::builder().separate_processes(3, 1).program(&program).start();
    cluster.wait_until_schedulers_healthy();
    let schedule = |flags: &str| cluster.ctl(&format!("backup every 1h {flags}"));

    schedule("/proc/self/cwd/backups").assert_failed(&[
        "does not exist",
        "was not set",
        "shared directory",
    ]);
    schedule("/proc/self/cwd/mount-point").assert_failed(&["lacks a file", "was not set"]);
    assert_eq!(cluster.ctl_json("backup status")["schedule"], Value::Null);

    let shared = path_text(&env, "shared");
    schedule(&shared).assert_success();
    assert!(!file_names(&shared).iter().any(|name| name.starts_with("probe")));

    let follower = (cluster.scheduler_leader() + 1) % 3;
    cluster.scheduler(follower).stop();
    schedule(&shared).assert_failed(&["must be running"]);
}

/// Makes a backup that shares no file with earlier ones, and expires as much as possible. Returns the oldest backup.
fn supersede_and_expire(source: SocketAddr, location: &str) -> Value {
    ctl_ok(source, "raw put key-00000 changed");
    ctl_ok(source, &format!("backup create {location} --full"));
    ctl_json(source, &format!("backup expire {location} --keep 0s"))["oldest"].take()
}

mod slow {
    use super::*;

    #[test]
    fn a_scheduled_backup_waits_for_a_share_that_is_not_mounted() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (source, from) = start_cluster(&env, "source");
        ctl_ok(from, &format!("backup every 1s {location} --log"));

        source.kill();
        std::fs::rename(&location, env.path("unmounted")).unwrap();
        let (_source, from) = start_cluster(&env, "source");
        until_health_reports(from, "does not exist");
        assert!(!Path::new(&location).exists());

        std::fs::create_dir(&location).unwrap();
        until_health_reports(from, "lacks the file `shared`");
        assert_eq!(file_names(&location), [""; 0]);

        std::fs::rename(env.path("unmounted"), &location).unwrap();
        until("it is healthy", || ctl(from, "health").status.success().then_some(()));
    }

    #[tokio::test]
    async fn a_write_does_not_create_a_directory_that_has_vanished_since_it_was_opened() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let repository = Repository::open_or_create(&location).unwrap();
        std::fs::remove_dir(&location).unwrap();

        assert!(run_step(&repository, 1, ProbeStep::Create).await.is_err());
        assert!(!Path::new(&location).exists());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn expiry_keeps_the_backup_of_a_restore_until_that_has_ended() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (_source, from) = start_cluster(&env, "source");
        let (_target, to) = start_cluster(&env, "target");
        fill_raw(&connect(from).await, 4_000).await;
        let expected = raw_pairs(&connect(from).await).await;
        ctl_ok(from, &format!("backup create {location}"));

        let slow = ctl_launcher(to, &format!("backup restore {location} --rate 1")).spawn();
        until("it writes", || ctl(to, "raw get key-00000").stdout.starts_with('0').then_some(()));
        slow.kill();
        assert_eq!(supersede_and_expire(from, &location), 1);

        ctl_ok(to, &format!("backup restore {location} --resume"));
        assert!(raw_pairs(&connect(to).await).await == expected);
        assert_eq!(supersede_and_expire(from, &location), 3);
    }

    #[test]
    fn expiry_keeps_what_a_standby_needs_until_it_is_promoted() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (_source, from) = start_cluster(&env, "source");
        let (_standby, to) = start_cluster(&env, "standby");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        let follower = follow(ctl_launcher(to, &format!("backup restore {location}")));
        reach(to, "standby", now(from));
        follower.kill();

        let oldest = supersede_and_expire(from, &location);
        assert!(
            oldest.as_u64()
                < ctl_json(from, &format!("backup describe {location}"))["number"].as_u64()
        );
        ctl_ok(to, "backup promote --detach");
        assert_ne!(supersede_and_expire(from, &location), oldest);
    }

    #[test]
    fn the_mistaken_claim_of_another_cluster_blocks_no_restore_and_no_promotion() {
        let env = TestEnv::new();
        let location = path_text(&env, "backups");
        let (source, from) = start_cluster(&env, "source");
        ctl_ok(from, &format!("backup every 1h {location} --log"));
        reach(from, "log", 0);
        ctl_ok(from, "txn put only-in-the-log 1");
        reach(from, "log", now(from));
        source.kill();

        let (_stranger, stranger) = start_cluster(&env, "stranger");
        ctl_ok(stranger, &format!("backup create {}", path_text(&env, "other")));
        std::fs::copy(env.path("other/owner"), env.path("backups/owner")).unwrap();

        ctl_ok(stranger, &format!("backup verify {location}"));
        ctl_ok(stranger, &format!("backup restore {location}"));
        assert_eq!(ctl_ok(stranger, "txn get only-in-the-log"), "1");
        ctl(stranger, &format!("backup create {location}"))
            .assert_failed(&["choose another location"]);

        let (_standby, to) = start_cluster(&env, "standby");
        let _follower = follow(ctl_launcher(to, &format!("backup restore {location}")));
        ctl_ok(to, "backup promote --force");
        assert_eq!(ctl_ok(to, "txn get only-in-the-log"), "1");
    }
}
