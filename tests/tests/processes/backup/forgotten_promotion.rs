//! A standby is promoted and takes writes, and then its scheduler goes back to a state in which it is still a standby.

use skerry_client_core::ColumnFamilyExt as _;
use skerry_tests::cluster::{Cluster, Instance};
use skerry_tests::corruption::copy_directory;
use skerry_tests::etcd::EtcdTestClient;
use skerry_tests::wait::until;

use super::log::{follow, now, reach};
use super::*;

/// Makes `standby` follow a primary, which then dies. Returns the backup location.
fn follow_and_lose_primary(standby: &Cluster) -> String {
    let location = path_text(standby.env(), "backups");
    let (primary, from) = start_cluster(standby.env(), "primary");
    ctl_ok(from, "txn put old 1");
    ctl_ok(from, "etcd kv put old 1");
    ctl_ok(from, &format!("backup every 1h {location} --log"));

    let _follower = follow(ctl_launcher(standby.address(), &format!("backup restore {location}")));
    reach(standby.address(), "standby", now(from));
    primary.kill();
    location
}

fn promote_and_write(standby: &Cluster) {
    standby.ctl_ok("backup promote --force");
    for kind in ["txn", "raw", "etcd kv"] {
        standby.ctl_ok(&format!("{kind} put new 2"));
    }
}

/// Starts `scheduler`, and does all that a service or an operator would do with what seems to be a standby.
fn check_nothing_is_erased(standby: &Cluster, scheduler: &Instance, location: &str) {
    scheduler.start();
    let address = scheduler.scheduler_address();
    until("clients are refused", || {
        ctl(address, "txn get new")
            .stderr
            .contains("`skerry ctl backup promote` opens it")
            .then_some(())
    });

    for flags in ["", " --restart --force"] {
        ctl(address, &format!("backup restore {location} --follow{flags}"))
            .assert_failed(&["was promoted", "Nothing was erased"]);
    }
    assert!(ctl_ok(address, "backup promote").contains("All writes since then are kept"));

    assert_eq!(ctl_ok(address, "txn scan"), "new\t2\nold\t1");
    assert_eq!(ctl_ok(address, "raw scan"), "new\t2");
    let etcd = EtcdTestClient::new(standby.store(0).etcd_address());
    assert_eq!(etcd.get("new").expect("a response").as_deref(), Some("2"));
}

#[test]
fn an_old_copy_of_the_scheduler_does_not_erase_a_promoted_standby() {
    let standby = Cluster::builder().separate_processes(1, 1).start();
    let location = follow_and_lose_primary(&standby);
    let scheduler = standby.scheduler(0);
    let copy = standby.env().path("copy");
    scheduler.stop();
    copy_directory(&scheduler.directory(), &copy);
    scheduler.start();

    promote_and_write(&standby);
    scheduler.wipe();
    copy_directory(&copy, &scheduler.directory());
    check_nothing_is_erased(&standby, scheduler, &location);
}

mod slow {
    use super::*;

    #[test]
    fn a_standby_stays_closed_when_its_scheduler_goes_back_to_before_it_followed() {
        let standby = Cluster::builder().separate_processes(1, 1).start();
        let scheduler = standby.scheduler(0);
        let copy = standby.env().path("copy");
        scheduler.stop();
        copy_directory(&scheduler.directory(), &copy);
        scheduler.start();
        let location = follow_and_lose_primary(&standby);

        standby.store(0).stop();
        scheduler.wipe();
        copy_directory(&copy, &scheduler.directory());
        scheduler.start();
        standby.store(0).start();
        until("clients are refused", || {
            standby.ctl("txn get old").stderr.contains("is a standby").then_some(())
        });
        standby.ctl("backup promote").assert_failed(&["--restart --force"]);

        let restart = format!("backup restore {location} --restart --force");
        let _follower = follow(ctl_launcher(standby.address(), &restart));
        until("it has a complete copy", || {
            standby.ctl("backup promote --as-is").status.success().then_some(())
        });
        assert_eq!(standby.ctl_ok("raw count"), "0", "no marker is left");
        assert_eq!(standby.ctl_ok("etcd kv count"), "1");
    }

    #[test]
    fn a_surviving_scheduler_that_missed_the_promotion_erases_nothing() {
        let standby = Cluster::builder().separate_processes(3, 1).start();
        standby.wait_until_schedulers_healthy();
        let location = follow_and_lose_primary(&standby);
        let survivor = standby.scheduler(2);
        survivor.stop();

        promote_and_write(&standby);
        standby.scheduler(0).kill();
        standby.scheduler(1).kill();
        Launcher::new("scheduler")
            .args("--lost-majority --yes")
            .flag("--data-dir", survivor.directory())
            .run_to_end()
            .assert_success();
        check_nothing_is_erased(&standby, survivor, &location);
    }

    #[test]
    fn the_promotion_record_moves_with_its_region_and_is_hidden_from_clients() {
        let mut standby = Cluster::builder()
            .separate_processes(1, 1)
            .config("[scheduler]\nreplicas-max = 1\n")
            .start();
        let location = follow_and_lose_primary(&standby);
        standby.ctl_ok("backup promote --force");
        standby.ctl_ok("txn delete old");
        standby.ctl_ok("etcd delete default --yes");

        let client = skerry_tests::etcd::block_on(connect(standby.address()));
        skerry_tests::etcd::block_on(client.raw().delete_range(..)).unwrap();
        let refusal = skerry_tests::etcd::block_on(client.has_keys_in(
            skerry_proto::STANDBY_FAMILY,
            b"",
            b"",
        ));
        assert!(refusal.unwrap_err().to_string().contains("is not served"));

        standby.add_store().start();
        standby.ctl_ok(&format!("store offline {}", standby.store_id(0)));
        standby
            .ctl(&format!("backup restore {location} --follow"))
            .assert_failed(&["was promoted cannot become a standby again"]);
        standby.ctl_ok("txn put open 1");
    }
}
