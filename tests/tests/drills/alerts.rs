//! Tests the dashboard and the alerts with a real Prometheus. Each alert fires when its cause is injected, and none
//! fires without faults. At full size, the rules wait as long as they do in production.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;
use skerry_base::time::{Clock, SystemClock, spawn};
use skerry_proto::types::Ts;
use skerry_raftstore::engine::disk::DiskStats;
use skerry_tests::cluster::Cluster;
use skerry_tests::process::{Launcher, TestEnv, ctl};
use skerry_tests::prometheus::{AlertTiming, Prometheus, monitoring_output};
use skerry_tests::small_disk::SmallDisk;
use skerry_tests::wait::{Stopwatch, sleep_for, until};
use skerry_tests::workload::Workload;

use crate::is_full_size;

const FILES_MAX: u64 = 200;

fn start_writers(scheduler: SocketAddr) -> Workload {
    Workload::builder(scheduler).writers(8).value_size(1_000).pause_ms(100).allow_failures().start()
}

fn watch(schedulers: &[SocketAddr], stores: usize) -> Option<Prometheus> {
    Prometheus::start(schedulers, stores, AlertTiming::for_tier())
}

#[test]
fn every_alert_has_a_drill() {
    for line in monitoring_output("alerts").lines() {
        if let Some((_, alert)) = line.split_once("- alert: ") {
            assert!(include_str!("alerts.rs").contains(&format!("{alert:?}")), "{alert}");
        }
    }
}

fn dashboard_queries() -> Vec<String> {
    let dashboard: Value =
        serde_json::from_str(&monitoring_output("dashboard")).expect("the dashboard is JSON");
    let panels = dashboard["panels"].as_array().expect("it has panels");
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    targets.map(|target| target["expr"].as_str().expect("a query").to_string()).collect()
}

fn metric_names(text: &str) -> BTreeSet<String> {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && letter != '_');
    let names = words.filter(|word| word.starts_with("skerry_") || word.starts_with("process_"));
    let names: BTreeSet<String> = names.map(String::from).collect();
    assert!(names.len() > 30, "{names:?}");
    names
}

/// Opens connections like a careless client, and uses them now and then so that the scheduler does not close them.
fn leak(address: SocketAddr, count: u64) {
    let connect = |_| TcpStream::connect(address).expect("the scheduler listens");
    let mut leaked: Vec<TcpStream> = (0..count).map(connect).collect();
    let request = format!("GET /pd/ping HTTP/1.1\r\nHost: {address}\r\n\r\n");
    // The thread ends with the scheduler.
    spawn("leak", move || {
        while leaked.iter_mut().all(|stream| stream.write_all(request.as_bytes()).is_ok()) {
            sleep_for(Duration::from_secs(5));
        }
    });
}

mod slow {
    use super::*;

    #[test]
    fn a_healthy_playground_fills_every_panel_and_raises_no_alert() {
        let env = TestEnv::new();
        let launch = env.replicated_playground().flag("--config", env.write_file("usual.toml", ""));
        let playground = launch.start();
        let addresses = launch.addresses();
        let Some(prometheus) = watch(&[addresses.scheduler], 3) else { return };

        let writers = start_writers(addresses.scheduler);
        let schedule = format!("backup every 1h {}", env.path("backups").display());
        ctl(addresses.scheduler, &schedule).assert_success();
        prometheus.wait_for_query("skerry_scheduler_backup_age_seconds", true);
        prometheus.wait_for_query("skerry_scheduler_recovery_point_age_seconds", true);

        let queries = dashboard_queries();
        let peace = Stopwatch::start();
        for name in metric_names(&(queries.join(" ") + &monitoring_output("alerts"))) {
            assert!(!prometheus.query(&name).is_empty(), "no target has {name}");
        }
        for query in queries {
            prometheus.wait_for_query(
                &query.replace("$job", "skerry").replace("$__rate_interval", "1m"),
                true,
            );
        }

        while is_full_size() && peace.elapsed() < Duration::from_secs(1_800) {
            for words in ["txn put alice 70 bob 30", "txn scan", "raw get alice"] {
                ctl(addresses.scheduler, words);
            }
            sleep_for(Duration::from_secs(5));
        }

        // The quick rules take seconds for minutes, and a machine that runs other tests can be slow for that long.
        let ignored =
            if is_full_size() { "" } else { ".*Slow|.*Hangs|SkerryDiskLow|SkerryHealthWarning" };
        let fired =
            format!(r#"last_over_time(ALERTS{{alertstate="firing",alertname!~"{ignored}"}}[2h])"#);
        assert_eq!(prometheus.query(&fired), [] as [Value; 0]);

        let pending = prometheus.query("count by (alertname) (last_over_time(ALERTS[2h]))").len();
        let writes = writers.finish();
        let took = peace.elapsed();
        println!(
            "drill: {writes} writes in {took:.0?} without faults: no alert fired, {pending} were pending"
        );

        playground.stop().assert_success();
    }

    #[test]
    fn disks_that_are_slow_or_hang_raise_their_alerts() {
        let Some(cluster) = Cluster::builder().separate_processes(1, 3).slow_disks().try_start()
        else {
            return;
        };

        let Some(prometheus) = watch(&[cluster.address()], 3) else { return };
        let writers = start_writers(cluster.address());
        let set_sync_delays = |time| {
            for number in 0..3 {
                cluster.store(number).slow_disk().set_sync_delay(time);
            }
        };

        prometheus
            .assert_fires_after("SkerryDiskHangs", || cluster.store(0).slow_disk().hang_syncs());
        set_sync_delays(Duration::ZERO);
        prometheus.wait_until_inactive("SkerryDiskHangs");

        prometheus.assert_fires_after("SkerryDiskSlow", || {
            cluster.store(0).slow_disk().set_sync_delay(Duration::from_millis(300))
        });
        prometheus.assert_fires_after("SkerryRequestsSlow", || {
            set_sync_delays(Duration::from_millis(1_200))
        });

        set_sync_delays(Duration::ZERO);
        writers.finish();
        cluster.stop();
    }

    #[test]
    fn a_neglected_store_raises_its_alerts() {
        if !skerry_tests::root::enter_root_namespaces() {
            return;
        }
        let env = TestEnv::new();
        let Some(disk) = SmallDisk::mount(env.path("disk"), "200m") else {
            return skerry_tests::report_skipped(
                "alerts about space",
                "mounting a disk is not allowed",
            );
        };

        let scheduler = env.scheduler().start();
        let address = scheduler.addresses().scheduler;
        let launch =
            env.named_server(address, "unused").flag("--data-dir", disk.path().join("store"));
        let mut store = Some(launch.start());
        let order = |words: &str| ctl(address, words).assert_success();

        // Before the first round of collection, while the safe point is still below that timestamp.
        let two_days_ago = Ts::compose(SystemClock.wall_ms() - 2 * 86_400_000, 0).get();
        order(&format!("gc barrier set forgotten {two_days_ago} --ttl 86400"));
        order("config set max-replicas 1");
        let Some(prometheus) = watch(&[address], 1) else { return };

        // Together, because each rule waits for a quarter of an hour.
        prometheus.assert_fires_after("SkerryGcBehind", || {
            order("gc run");
            prometheus
                .assert_fires_after("SkerryReplicasMissing", || order("config set max-replicas 3"));
        });
        // The verdict has known of the barrier all along.
        let alert = "SkerryHealthWarning";
        prometheus.wait_for_query(
            &format!(r#"ALERTS{{alertname="{alert}",check="gc",alertstate="firing"}}"#),
            true,
        );

        let leave_free = |percent: u64| {
            let DiskStats { capacity, free } =
                DiskStats::for_path(disk.path()).expect("it is mounted");
            let filler = vec![7; (free - capacity * percent / 100) as usize];
            std::fs::write(disk.path().join(format!("filler-{percent}")), filler).expect("it fits");
        };

        prometheus.assert_fires_after("SkerryDiskLow", || leave_free(26));
        prometheus.assert_fires_after("SkerryUnhealthy", || {
            prometheus.assert_fires_after("SkerryDiskFull", || leave_free(15));
        });

        prometheus.assert_fires_after("SkerryRestartsOften", || {
            for restarts in 1..=3 {
                store.take().expect("it runs").kill();
                // Start times are whole seconds, so two starts within one would look like a single one.
                sleep_for(Duration::from_secs(1));
                store = Some(launch.start());
                let seen = format!("changes(process_start_time_seconds[1h]) == {restarts}");
                prometheus.wait_for_query(&seen, true);
            }
        });

        #[cfg(target_os = "linux")]
        {
            use rustix::process::{Pid, Resource, Rlimit, prlimit};
            let limit = Rlimit { current: Some(FILES_MAX), maximum: Some(FILES_MAX) };
            prlimit(Pid::from_raw(scheduler.id() as i32), Resource::Nofile, limit)
                .expect("it is a child");
        }
        let open =
            std::fs::read_dir(format!("/proc/{}/fd", scheduler.id())).expect("it runs").count();
        prometheus.assert_fires_after("SkerryFilesRunOut", || {
            leak(address, FILES_MAX * 9 / 10 - open as u64)
        });
    }

    #[test]
    fn a_log_and_a_standby_that_fall_behind_raise_their_alert() {
        let env = TestEnv::new();
        let start = |name| env.playground().flag("--data-dir", env.path(name)).start();
        let clusters = ["source", "standby"].map(start);
        let [from, to] = clusters.each_ref().map(|cluster| cluster.addresses().scheduler);
        let (Some(source), Some(standby)) = (watch(&[from], 1), watch(&[to], 1)) else { return };

        let location = env.path("backups");
        let away = env.path("away");
        ctl(from, &format!("backup every 1h {} --log", location.display())).assert_success();
        until("a backup is made", || {
            ctl(from, "backup status").stdout.contains("taken").then_some(())
        });

        let words = format!("--scheduler-addr {to} backup restore {} --follow", location.display());
        let _follower = words
            .split(' ')
            .fold(Launcher::new("ctl"), Launcher::arg)
            .start_until_logged("standby");
        until("it follows", || ctl(to, "backup status").stdout.contains("behind").then_some(()));

        // A file in place of the directory, in one step: the scheduler would create a missing one.
        std::fs::write(&away, "").unwrap();
        let swap = || {
            use rustix::fs::{CWD, RenameFlags, renameat_with};
            renameat_with(CWD, &location, CWD, &away, RenameFlags::EXCHANGE).unwrap();
        };

        let alert = "SkerryBackupBehind";
        standby.assert_fires_after(alert, || source.assert_fires_after(alert, swap));
        for at in [from, to] {
            let health = ctl(at, "health").stdout;
            assert!(health.contains("is behind") && health.contains("The error"), "{health}");
        }

        swap();
        source.wait_until_inactive(alert);
        standby.wait_until_inactive(alert);
    }

    #[test]
    fn machines_that_die_one_by_one_raise_their_alerts() {
        let cluster = Cluster::builder().separate_processes(3, 3).start();
        let Some(prometheus) =
            watch(&[0, 1, 2].map(|number| cluster.scheduler(number).scheduler_address()), 3)
        else {
            return;
        };

        prometheus.assert_fires_after("SkerryStoreDown", || cluster.store(2).kill());
        prometheus.assert_fires_after("SkerryRegionsUnavailable", || cluster.store(1).kill());

        let leader = cluster.scheduler_leader();
        let kill_scheduler =
            |after_leader: usize| cluster.scheduler((leader + after_leader) % 3).kill();
        prometheus.assert_fires_after("SkerrySchedulerDown", || kill_scheduler(1));
        prometheus.assert_fires_after("SkerryStoreCutOff", || {
            prometheus.assert_fires_after("SkerryNoScheduler", || kill_scheduler(2));
        });
    }
}
