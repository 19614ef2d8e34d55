//! Six machines, each with a network namespace, a disk and a clock. Five run a node, and one is spare.
//! Other programs run beside them, and the logs of all are saved and checked.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use skerry_client::Dialer;
use skerry_client::blocking::Client;
use skerry_client_core::blocking::block_on;
use skerry_client_core::grpc::SchedulerClient;
use skerry_tests::cluster::{Cluster, Instance};
use skerry_tests::http::HttpConnection;
use skerry_tests::process::{Launcher, Process, ProcessOutput};
use skerry_tests::text_from_environment;

use crate::SETTINGS;
use crate::record::{record, within};

pub(crate) const NODES: usize = 5;
/// The smallest budget of a store.
pub(crate) const BUDGET_MIB: u64 = 512;
/// For any step that moves a node's data.
pub(crate) const REPAIR_SECONDS: f64 = 300.0;
pub(crate) const MET_CORRUPTION: &str = "healing-started";
/// Sizes and intervals are small, so that regions are many, and logs and garbage reach their limits within minutes.
/// Timeouts are the defaults.
const CONFIGURATION: &str = r#"
security.limited-clients = [{ name = "hostile", start = "m", end = "n" }]
raftstore = { split-size = "24MiB", region-size-max = "36MiB", log-gc-size-max = "18MiB" }
raft-engine = { purge-threshold = "64MiB", target-file-size = "8MiB" }
rocksdb.wal-total-size-max = "64MiB"
scheduler = { gc-life-time-ms = 90000, gc-interval-ms = 30000, max-merge-region-size = 8 }
"#;

pub(crate) struct Deployment {
    pub(crate) nodes: Cluster,
    /// The machine that the operator asks. Faults keep away from it.
    pub(crate) contact: AtomicUsize,
    /// The other programs that must keep running, by name.
    processes: Mutex<BTreeMap<String, Process>>,
    admin: Dialer,
}

impl Deployment {
    pub(crate) fn new() -> Deployment {
        let mut builder = Cluster::builder()
            .nodes(NODES + 1)
            .config(&configuration())
            .namespaces()
            .ext4_disks(2_048 + 3 * SETTINGS.data_mib)
            .slow_disks()
            .skewed_clocks();
        if let Some(program) = text_from_environment("SKERRY_PROGRAM") {
            builder = builder.program(program.as_ref());
        }
        let nodes = builder.build();
        for node in nodes.stores() {
            node.set_flag("--name", node.name());
        }

        let deployment = Deployment {
            admin: nodes.dialer("admin"),
            nodes,
            contact: AtomicUsize::default(),
            processes: Mutex::default(),
        };
        deployment.cert("issue hostile");
        deployment
    }

    pub(crate) fn found(&self) {
        // The founders would wait for the spare machine if it were in their list.
        let founders = &self.nodes.instances()[..NODES];
        let hosts: Vec<_> = founders.iter().map(|node| node.host().to_string()).collect();
        for node in founders {
            node.set_flag("--join", &hosts.join(","));
            node.spawn();
            node.set_flag("--join", &self.nodes.endpoints());
        }
        self.until_repaired();
    }

    pub(crate) fn path(&self, name: &str) -> String {
        self.nodes.env().path(name).display().to_string()
    }

    /// Returns a text for each machine, separated by commas.
    pub(crate) fn list(&self, text: impl Fn(&Instance) -> String) -> String {
        self.nodes.stores().map(text).collect::<Vec<_>>().join(",")
    }

    pub(crate) fn processes(&self) -> MutexGuard<'_, BTreeMap<String, Process>> {
        self.processes.lock()
    }

    pub(crate) fn keep(&self, name: &str, process: Process) {
        self.processes().insert(name.into(), process);
    }

    /// Takes the process of a node or of another program.
    pub(crate) fn take(&self, name: &str) -> Process {
        let node = self.nodes.stores().find(|node| node.name() == name);
        let process = node.map_or_else(|| self.processes().remove(name), Instance::take_process);
        process.unwrap_or_else(|| panic!("{name} does not run"))
    }

    pub(crate) fn kill(&self, name: &str) {
        save_log(name, &self.take(name).stderr());
    }

    pub(crate) fn stop(&self, name: &str) {
        let ended = self.take(name).stop();
        save_log(name, &ended.stderr);
        if !ended.status.success() {
            record().judge("processes", false, format!("{name} has stopped with {}", ended.status));
        }
    }

    /// Returns how often the log of a node's present process has these words.
    pub(crate) fn has_said(&self, machine: &Instance, words: &str) -> usize {
        machine.log().matches(words).count()
    }

    /// Also judges the text.
    pub(crate) fn save_logs(&self) {
        for node in self.nodes.stores() {
            save_log(node.name(), &node.log());
        }
        for (name, process) in self.processes().iter() {
            save_log(name, &process.stderr());
        }
    }

    /// Returns the numbers of the machines that run a node.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..=NODES).filter(|number| self.nodes.store(*number).is_started()).collect()
    }

    pub(crate) fn cert(&self, words: &str) {
        finish(&self.nodes.env().launch("cert").args(words).flag("--dir", self.path("certs")));
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect_with(&self.nodes.endpoints(), self.nodes.dialer("client"))
            .expect("the cluster serves")
    }

    pub(crate) fn scheduler_client(&self, holder: &str) -> SchedulerClient {
        let all: Vec<_> = self.nodes.endpoints().split(',').map(String::from).collect();
        block_on(SchedulerClient::connect_with(&all, self.nodes.dialer(holder)))
            .expect("the cluster serves")
    }

    fn contact(&self) -> SocketAddr {
        self.nodes.store(self.contact.load(Relaxed)).scheduler_address()
    }

    pub(crate) fn ctl_at(&self, schedulers: impl ToString) -> Launcher {
        self.nodes
            .env()
            .launch("ctl")
            .flag("--certs", self.path("certs"))
            .flag("--scheduler-addr", schedulers.to_string())
    }

    pub(crate) fn ctl(&self, words: &str) -> Launcher {
        self.ctl_at(self.contact()).args(words)
    }

    /// Returns the list that `ctl` prints, or none if it fails.
    pub(crate) fn ask(&self, words: &str) -> Vec<Value> {
        serde_json::from_str(&self.ctl(words).arg("--json").run_to_end().stdout).unwrap_or_default()
    }

    /// Returns a page of the scheduler's API, or null unless it comes within a second.
    pub(crate) fn get(&self, path: &str) -> Value {
        thread_local! {
            /// Saves a handshake for each poll.
            static KEPT: Cell<Option<(SocketAddr, HttpConnection)>> = const { Cell::new(None) };
        }
        let contact = self.contact();
        let kept = KEPT.take();
        let get = async {
            let mut http = match kept {
                Some((address, http)) if address == contact => http,
                _ => HttpConnection::open(&self.admin, contact).await.ok()?,
            };
            let response = http.request(&format!("GET /pd/api/v1{path}"), b"").await.ok()?;
            KEPT.set(Some((contact, http)));
            (response.status == 200).then(|| response.json())
        };
        let page = block_on(async { tokio::time::timeout(Duration::from_secs(1), get).await });
        page.ok().flatten().unwrap_or_default()
    }

    /// Waits until the cluster is healthy, consists of the running nodes, and may lose any of them.
    pub(crate) fn until_repaired(&self) {
        let is_repaired = within(REPAIR_SECONDS, || {
            let running = self.running();
            let has_stores = |stores: Vec<Value>| {
                let states = stores
                    .iter()
                    .map(|store| &store["state"])
                    .filter(|state| *state != "Tombstone");
                states.eq(vec!["Up"; running.len()])
            };
            running.iter().all(|node| self.has_said(self.nodes.store(*node), "store serves") > 0)
                && self.get("/verdict")["healthy"] == true
                && has_stores(self.ask("store list"))
                && self.ask("scheduler members").len() == running.len()
                && self.ctl("ready --replicas 3").run_to_end().status.success()
        });
        let printed = |words| {
            let ProcessOutput { stdout, stderr, .. } = self.ctl(words).run_to_end();
            (stdout + &stderr).lines().next().unwrap_or_default().to_string()
        };
        assert!(
            is_repaired,
            "no repair: {}",
            ["health", "ready --replicas 3"].map(printed).join("; ")
        );
    }
}

pub(crate) fn configuration() -> String {
    format!("storage.memory-usage-limit = '{BUDGET_MIB}MiB'{CONFIGURATION}")
}

/// Runs a command that must succeed, and may take long.
#[track_caller]
pub(crate) fn finish(launch: &Launcher) -> ProcessOutput {
    let mut process = launch.spawn();
    within(REPAIR_SECONDS, || !process.is_running());
    let ended = process.wait_for_exit();
    assert!(ended.status.success(), "{ended:?} of {launch:?}");
    ended
}

pub(crate) fn save_log(name: &str, text: &str) {
    let path = SETTINGS.folder.join(format!("{name}.log"));
    let file = File::options().create(true).append(true).open(path);
    file.and_then(|mut file| file.write_all(text.as_bytes())).expect("the folder is ours");
    // A store heals a replica that has diverged, and so would hide the bug.
    for line in text.lines().filter(|line| line.contains(MET_CORRUPTION)) {
        if !record().flipped.iter().any(|(node, file)| node == name && line.contains(file)) {
            record().judge("replicas", false, format!("{name}: {line}"));
        }
    }
    if let Some(line) = text.lines().find(|line| line.contains("panicked at")) {
        record().judge("processes", false, format!("{name}: {line}"));
    }
}
