//! The wall clock of one machine, or of most machines, jumps or is wrong from the start.

use skerry_base::time::{Clock, SystemClock};
use skerry_proto::kvrpcpb::ApiVersion;
use skerry_proto::types::Ts;
use skerry_tests::client::RawClient;
use skerry_tests::cluster::Cluster;
use skerry_tests::process::Launcher;
use skerry_tests::wait::{until, until_async};

use super::{QUICK, builder, start_paused, until_health};

const YEAR: i64 = 365 * 24;

fn start_with_clocks(stores: usize) -> Option<Cluster> {
    builder(stores).skewed_clocks().try_build().map(start_paused)
}

#[track_caller]
fn assert_about_an_hour(cluster: &Cluster, key: &str) {
    let ttl = cluster.ctl_json(&format!("raw ttl {key}"));
    assert!(
        ttl["ttl"].as_u64().is_some_and(|seconds| (3_300..=3_603).contains(&seconds)),
        "{key}: {ttl}"
    );
}

#[test]
fn a_wrong_clock_at_bootstrap_does_not_become_the_cluster_time() {
    for hours in [YEAR, -YEAR] {
        for builder in [Cluster::builder().separate_processes(3, 0), builder(3)] {
            let Some(cluster) = builder.skewed_clocks().try_build() else { return };
            let founder =
                cluster.schedulers().min_by_key(|member| member.scheduler_address().to_string());
            founder.expect("there is a scheduler").clock().set_offset_hours(hours);
            cluster.start();

            let time_ms = Ts::from(cluster.timestamp()).physical_ms();
            assert!(time_ms.abs_diff(SystemClock.wall_ms()) < 600_000);
        }
    }
}

/// Starts nodes that have a key `expired`, and a key `lease` with an hour to live.
fn start_nodes_with_keys(count: usize) -> Option<Cluster> {
    let cluster =
        start_paused(Cluster::builder().nodes(count).config(QUICK).skewed_clocks().try_build()?);
    cluster.ctl_ok("raw cas lease first --ttl 3600");
    cluster.ctl_ok("raw put expired 1 --ttl 1");
    until("the key expires", || (!cluster.ctl("raw get expired").status.success()).then_some(()));
    Some(cluster)
}

#[track_caller]
fn assert_expiry_is_right(cluster: &Cluster) {
    assert_about_an_hour(cluster, "lease");
    assert!(!cluster.ctl("raw get expired").status.success());
    assert!(Ts::from(cluster.timestamp()).physical_ms().abs_diff(SystemClock.wall_ms()) < 60_000);
}

mod slow {
    use super::*;

    #[test]
    fn one_wrong_clock_of_four_is_named_and_moves_neither_expiry_nor_timestamps() {
        for is_scheduler in [true, false] {
            let Some(cluster) = start_with_clocks(3) else { return };
            let wrong = if is_scheduler { cluster.scheduler(0) } else { cluster.store(0) };
            let address =
                if is_scheduler { wrong.scheduler_address() } else { wrong.store_address() };
            let clock = wrong.clock();
            cluster.ctl_ok("raw cas lease first --ttl 3600");

            for (hours, restarts) in [(3, false), (-3, false), (YEAR, true), (-YEAR, true)] {
                clock.set_offset_hours(hours);
                if restarts {
                    wrong.kill();
                    wrong.start();
                }

                assert!(
                    Ts::from(cluster.timestamp()).physical_ms().abs_diff(SystemClock.wall_ms())
                        < 60_000
                );
                cluster.transfer_all_leaders(0);
                assert!(!cluster.ctl("raw cas lease second").status.success());
                cluster.ctl_ok("raw put session open --ttl 3600");

                until_health(
                    cluster.address(),
                    false,
                    &format!("{address} is {}", if hours > 0 { "ahead" } else { "behind" }),
                );
                cluster.transfer_all_leaders(1);
                for key in ["lease", "session"].iter() {
                    assert_about_an_hour(&cluster, key);
                }
            }

            clock.set_offset_hours(0);
            until_health(cluster.address(), true, "healthy");
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_store_that_starts_without_its_scheduler_serves_only_keys_without_expiry() {
        let Some(cluster) = start_with_clocks(1) else { return };
        let clock = cluster.store(0).clock();

        cluster.ctl_ok("raw put lease first --ttl 3600");
        cluster.ctl_ok("raw put lasting 1");
        let client = RawClient::connect(cluster.address(), ApiVersion::V1).await.expect("a leader");

        for instance in cluster.instances() {
            instance.kill();
        }
        clock.set_offset_hours(YEAR);
        cluster.store(0).start();

        until_async("it serves", async || client.get("lasting").await.ok()?).await;
        for refused in
            [client.get("lease").await.map(drop), client.put_with_ttl("new", "1", 60).await]
        {
            assert!(
                refused.is_err_and(|error| error.to_string().contains("needs the cluster's time"))
            );
        }

        cluster.scheduler(0).start();
        until_health(cluster.address(), false, "no majority shows which is right");
        assert!(client.get("lease").await.is_err());

        cluster.store(0).kill();
        clock.set_offset_hours(0);
        cluster.store(0).start();
        assert_about_an_hour(&cluster, "lease");
    }

    #[test]
    fn a_backup_schedule_survives_wrong_clocks_and_their_times_are_refused() {
        let Some(cluster) = start_with_clocks(1) else { return };
        let set_clocks = |hours| {
            for instance in cluster.instances() {
                instance.clock().set_offset_hours(hours);
            }
        };

        let location = cluster.env().path("backups").display().to_string();
        let two_more = |cluster: &Cluster| {
            let list = || {
                cluster
                    .ctl_json(&format!("backup list {location}"))
                    .as_array()
                    .expect("a list")
                    .clone()
            };
            let before = list().len();
            let after = until("there are more backups", || {
                Some(list()).filter(|backups| backups.len() > before + 1)
            });
            assert_eq!(after[0]["number"], 1, "none is deleted");
            after[before + 1]["time"].as_str().expect("a time").to_string()
        };

        cluster.ctl_ok("txn put key 1");
        cluster.ctl_ok("raw put session open --ttl 3600");
        cluster.ctl_ok(&format!("backup create {location}"));
        cluster.ctl_ok(&format!("backup every 1s {location} --keep 7d"));

        set_clocks(8 * 24);
        two_more(&cluster);
        let good_time = two_more(&cluster);
        until_health(cluster.address(), false, "the clock of");

        // Nor does the clock of `ctl` count.
        for words in ["expire --keep 7d", "restore --into-prefix copy/"] {
            let launch = Launcher::new("ctl")
                .flag("--scheduler-addr", cluster.address().to_string())
                .arg("backup");
            cluster
                .store(0)
                .clock()
                .apply_to(words.split(' ').fold(launch, Launcher::arg).arg(&location))
                .run_to_end()
                .assert_success();
        }
        assert_about_an_hour(&cluster, "copy/session");

        // No node can know that all clocks are ahead from the start.
        let [wrong_time, _] = [8 * 24, 0].map(|hours| {
            for instance in cluster.instances() {
                instance.kill();
            }
            set_clocks(hours);
            for instance in cluster.instances() {
                instance.start();
            }

            if hours == 0 {
                until_health(cluster.address(), false, "most clocks are behind");
                cluster.ctl_ok("clock confirm");
            }
            two_more(&cluster)
        });
        until_health(cluster.address(), true, "timestamps are ahead of the clock");

        let restore =
            |time| cluster.ctl(&format!("backup restore {location} --at {time} --overwrite"));
        restore(wrong_time).assert_failed(&["ahead of its clock"]);
        restore(good_time).assert_success();
    }

    #[test]
    fn a_majority_that_restarts_with_wrong_clocks_is_named_and_does_not_move_the_time() {
        let Some(cluster) = start_nodes_with_keys(3) else { return };
        let (wrong, right) = cluster.instances().split_at(2);
        for (hours, way) in [(-YEAR, "behind"), (YEAR, "ahead")] {
            for node in wrong.iter() {
                node.kill();
            }
            for node in wrong.iter() {
                node.clock().set_offset_hours(hours);
            }
            cluster.start();

            for node in wrong {
                let report = until_health(
                    cluster.address(),
                    false,
                    &format!("{} is {way}", node.store_address()),
                );
                assert!(!report.contains(&format!("{} is", right[0].store_address())), "{report}");
            }
            assert_expiry_is_right(&cluster);
            cluster.ctl_ok(&format!("raw put {way} 1 --ttl 3600"));
        }

        for node in wrong.iter() {
            node.clock().set_offset_hours(0);
        }
        until_health(cluster.address(), true, "healthy");
        assert_expiry_is_right(&cluster);
        for key in ["behind", "ahead"].iter() {
            assert_about_an_hour(&cluster, key);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_cluster_that_starts_behind_refuses_keys_with_a_ttl_until_its_clocks_are_set() {
        for (nodes, behind) in [(1, 1), (3, 2)] {
            let Some(cluster) = start_nodes_with_keys(nodes) else { return };
            let wrong = &cluster.instances()[..behind];
            for instance in cluster.instances() {
                instance.kill();
            }
            for node in wrong.iter() {
                node.clock().set_offset_hours(-YEAR);
            }
            cluster.start();

            let report = until_health(cluster.address(), false, "most clocks are behind");
            assert!(!report.contains("is ahead"), "{report}");
            cluster.ctl_ok("txn put key 1");
            until_async("the store refuses the key", async || {
                let client = RawClient::connect(cluster.address(), ApiVersion::V1).await.ok()?;
                let error = client.get("lease").await.expect_err("the time is disputed");
                error.to_string().contains("needs the cluster's time").then_some(())
            })
            .await;

            for node in wrong.iter() {
                node.clock().set_offset_hours(0);
            }
            until_health(cluster.address(), true, "healthy");
            assert_expiry_is_right(&cluster);
        }
    }
}
