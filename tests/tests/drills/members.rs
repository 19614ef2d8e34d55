//! The leader of three schedulers hands over, is killed, or its disk hangs, while unmodified clients work.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::spawn;
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::{sleep_for, until};
use skerry_tests::workload::SchedulerLoad;
use skerry_tests::{go, python, report_measurement};
use tikv_client::TransactionClient;
use tokio::runtime::Runtime;

use crate::is_full_size;

/// The Rust client reconnects at most once a second, and gives up on a second failure within that time.
const BETWEEN: Duration = Duration::from_millis(1_500);

/// Unmodified clients that commit in a loop. Each reports `ok` or its error for every transaction.
struct Clients {
    names: Vec<&'static str>,
    lines: Arc<Mutex<Vec<(&'static str, String)>>>,
    children: Vec<Child>,
    _runtime: Runtime,
}

impl Clients {
    fn start(address: String) -> Clients {
        let runtime = Runtime::new().expect("a runtime starts");
        let lines = Arc::new(Mutex::new(Vec::new()));
        let client = runtime
            .block_on(TransactionClient::new(vec![address.clone()]))
            .expect("the cluster is ready");

        let log = lines.clone();
        runtime.spawn(async move {
            for number in 0_u64.. {
                let line = commit(&client, number)
                    .await
                    .map_or_else(|error| error.to_string(), |()| "ok".to_string());
                log.lock().push(("Rust (limit 2 s)", line));
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });

        let mut clients = Clients {
            names: vec!["Rust (limit 2 s)"],
            lines,
            children: Vec::new(),
            _runtime: runtime,
        };

        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/python/forever.py");
        let go = go::build_client();
        for (name, program, arguments) in [
            ("Go (limit 3 s)", go, [&address, "forever"]),
            ("Python (limit 2 s)", python::install_client(), [script, &address]),
        ] {
            match program {
                Ok(program) => clients.watch(name, Command::new(program).args(arguments)),
                Err(reason) => skerry_tests::report_skipped(name, &reason),
            }
        }

        clients
    }

    fn watch(&mut self, name: &'static str, command: &mut Command) {
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("it was just built");

        let output = BufReader::new(child.stdout.take().expect("it was piped"));
        let log = self.lines.clone();
        spawn("client-output", move || {
            let results = output
                .lines()
                .map_while(Result::ok)
                .filter_map(|line| Some(line.strip_prefix("result: ")?.to_string()));
            for line in results {
                log.lock().push((name, line));
            }
        });

        self.names.push(name);
        self.children.push(child);
    }

    /// Waits until each has committed again. Returns their errors since the last call.
    fn errors(&self) -> Vec<(&'static str, String)> {
        let before = self.lines.lock().len();
        for name in &self.names {
            until(name, || {
                self.lines.lock()[before..]
                    .iter()
                    .filter(|line| line.0 == *name && line.1 == "ok")
                    .nth(1)
                    .map(drop)
            });
        }
        self.lines.lock().drain(..).filter(|(_, line)| line != "ok").collect()
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

async fn commit(client: &TransactionClient, number: u64) -> tikv_client::Result<()> {
    let options =
        tikv_client::TransactionOptions::new_optimistic().drop_check(tikv_client::CheckLevel::None);
    let mut txn = client.begin_with_options(options).await?;
    txn.put(format!("rust-{number}"), "there").await?;
    txn.commit().await.map(drop)
}

mod slow {
    use super::*;

    #[test]
    fn clients_survive_transfers_and_kills_of_the_scheduler_leader() {
        let cluster = Cluster::builder().separate_processes(3, 1).start();
        cluster.ctl("ready --wait 60").assert_success();

        let clients = Clients::start(cluster.scheduler(1).scheduler_address().to_string());
        let load = SchedulerLoad::start(cluster.scheduler(2).scheduler_address());
        assert_eq!(clients.errors(), []);

        let rounds = if is_full_size() { 20 } else { 2 };
        let mut hand_overs = Vec::new();
        let mut kills = Vec::new();
        for _ in 0..rounds {
            load.wait_for_progress();
            cluster.ctl("scheduler members transfer").assert_success();
            hand_overs.push(load.wait_for_progress());
            assert_eq!(clients.errors(), [], "at a hand-over");
            sleep_for(BETWEEN / 3);
        }

        for _ in 0..rounds {
            let leader = cluster.scheduler_leader();
            cluster.scheduler(leader).kill();
            let pause = load.wait_for_progress();
            let errors = clients.errors();
            for (name, error) in errors.iter() {
                println!("drill: in a pause of {pause:.2?}, {name}: {error}")
            }
            assert!(errors.is_empty() || pause >= Duration::from_secs(1) || !is_full_size());
            kills.push(pause);
            cluster.scheduler(leader).spawn();
            cluster.wait_until_schedulers_healthy();
            sleep_for(BETWEEN);
        }

        hand_overs.sort();
        kills.sort();
        println!(
            "drill: {rounds} of each under {:?}; longest leader transfer {:.2?}",
            clients.names,
            hand_overs[rounds - 1]
        );
        report_measurement(
            "median pause of timestamps at a leader transfer",
            &hand_overs[rounds / 2],
            "goal: at most 50 ms",
        );
        report_measurement(
            "median pause of timestamps at a kill",
            &kills[rounds / 2],
            "goal: at most 1 s",
        );
        report_measurement(
            "longest pause of timestamps at a kill",
            &kills[rounds - 1],
            "goal: at most 2 s",
        );

        println!("drill: {} commits, none lost", load.finish());
    }

    #[test]
    fn a_scheduler_leader_whose_disk_hangs_is_replaced() {
        let Some(cluster) = Cluster::builder().separate_processes(3, 1).slow_disks().try_start()
        else {
            return;
        };

        cluster.ctl(&format!("scheduler members transfer {}", cluster.address())).assert_success();
        let load = SchedulerLoad::start(cluster.address());
        load.wait_for_progress();

        cluster.scheduler(0).slow_disk().hang_syncs();
        until("another member leads", || (cluster.scheduler_leader() != 0).then_some(()));
        report_measurement(
            "pause of timestamps when the leader's disk hangs",
            &load.wait_for_progress(),
            "goal: at most 2 s",
        );

        load.finish();
    }
}
