//! Six machines in three zones, each with a network namespace, a disk and a clock. Five run a node, and one is spare.
//! Other programs run beside them, and the logs of all are saved and checked.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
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
use skerry_tests::link_shape::LinkShape;
use skerry_tests::process::{Launcher, Process, ProcessOutput};
use skerry_tests::wait::WAIT_TIMEOUT;

use crate::SETTINGS;
use crate::record::{append_to_log, attempt, record, within};

pub(crate) const NODES: usize = 5;
/// The zone of each machine at first. The only node of zone `a` is the one that is never wiped or drained.
const ZONES: [char; NODES + 1] = ['a', 'b', 'b', 'c', 'c', 'c'];
const ETCD_PORT: u16 = 20200;
/// The smallest budget of a store.
pub(crate) const BUDGET_MIB: u64 = 512;
/// For any step that moves a node's data.
pub(crate) const REPAIR_SECONDS: f64 = 300.0;
pub(crate) const MET_CORRUPTION: &str = "healing-started";
/// Sizes and intervals are small, so that regions are many, and logs and garbage reach their limits within minutes.
/// Timeouts are the defaults. The idle regions are not merged for a day. The previous release must know every name.
const CONFIGURATION: &str = r#"
security.limited-clients = [{ name = "hostile", start = "m", end = "n" }]
raftstore = { split-size = "24MiB", region-size-max = "36MiB", log-gc-size-max = "18MiB" }
raft-engine.purge-threshold = "64MiB"
rocksdb.write-buffer-size = "8MiB"

[scheduler]
gc-life-time = '90s'
gc-interval = '30s'
max-merge-region-size = 8
split-merge-interval = '1d'
location-labels = ["zone"]
"#;

pub(crate) struct Deployment {
    pub(crate) nodes: Cluster,
    /// The machine that the operator asks. Faults keep away from it.
    pub(crate) contact: AtomicUsize,
    /// The other programs that must keep running, by name.
    processes: Mutex<BTreeMap<String, Process>>,
    zones: Mutex<[char; NODES + 1]>,
    /// The release that the operator's commands use.
    program: Mutex<PathBuf>,
    /// The titles of the faults that have already failed a repair. Later repairs do not wait for them again.
    lasting_faults: Mutex<BTreeSet<String>>,
    admin: Dialer,
}

impl Deployment {
    pub(crate) fn new() -> Deployment {
        let program = SETTINGS.previous_program.as_ref().unwrap_or(&SETTINGS.program);
        let nodes = Cluster::builder()
            .program(program)
            .nodes(NODES + 1)
            .config(&configuration())
            .namespaces()
            .ext4_disks(2_048 + 3 * SETTINGS.data_mib)
            .slow_disks()
            .skewed_clocks()
            .build();
        for node in nodes.stores() {
            node.set_flag("--name", node.name());
        }

        let deployment = Deployment {
            admin: nodes.dialer("admin"),
            nodes,
            contact: AtomicUsize::default(),
            processes: Mutex::default(),
            lasting_faults: Mutex::default(),
            zones: Mutex::new(ZONES),
            program: Mutex::new(program.clone()),
        };
        for (node, zone) in ZONES.into_iter().enumerate() {
            deployment.set_zone(node, zone);
        }
        deployment.restore_links();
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

    pub(crate) fn zone(&self, node: usize) -> char {
        self.zones.lock()[node]
    }

    /// Moves a stopped machine. Its links change with the next call of [`Self::restore_links`].
    pub(crate) fn set_zone(&self, node: usize, zone: char) {
        self.zones.lock()[node] = zone;
        self.nodes.store(node).set_flag("--labels", &format!("zone={zone}"));
    }

    /// Gives all links their normal shape.
    pub(crate) fn restore_links(&self) {
        self.shape_links_between_zones(
            LinkShape::default().round_trip_ms(4).megabits_per_second(200),
        );
    }

    /// Shapes each link between two zones, and makes the links within a zone perfect.
    pub(crate) fn shape_links_between_zones(&self, shape: LinkShape) {
        for one in 0..=NODES {
            for other in 0..one {
                let is_local = self.zone(one) == self.zone(other);
                self.nodes.shape_link(
                    one,
                    other,
                    if is_local { LinkShape::default() } else { shape },
                );
            }
        }
    }

    /// Uses this release for all later commands, and for all later starts of nodes.
    pub(crate) fn use_program(&self, program: &Path) {
        *self.program.lock() = program.to_path_buf();
        for node in self.nodes.stores() {
            node.set_launch(node.launch().program(program));
        }
    }

    fn launch(&self, verb: &str) -> Launcher {
        Launcher::new(verb).program(&self.program.lock())
    }

    pub(crate) fn etcd_address(&self, node: usize) -> SocketAddr {
        SocketAddr::new(self.nodes.store(node).host(), ETCD_PORT)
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
        let Some(output) = stop_or_kill(name, self.take(name)) else { return };
        if !output.status.success() {
            record().judge(
                "processes",
                false,
                format!("{name} has stopped with {}", output.status),
            );
        }
    }

    /// Returns how often the log of a node's present process has these words.
    pub(crate) fn count_in_log(&self, machine: &Instance, words: &str) -> usize {
        machine.log().matches(words).count()
    }

    /// Returns the name and the log of each process that runs.
    fn current_logs(&self) -> Vec<(String, String)> {
        let mut logs: Vec<_> =
            self.nodes.stores().map(|node| (node.name().to_string(), node.log())).collect();
        logs.extend(
            self.processes().iter().map(|(name, process)| (name.clone(), process.stderr())),
        );
        logs
    }

    /// Saves and judges the logs at the end of the run.
    pub(crate) fn save_logs(&self) {
        for (name, text) in self.current_logs() {
            save_log(&name, &text);
        }
    }

    /// Copies the logs of the running processes, so that a run that hangs or is killed can be examined too.
    pub(crate) fn copy_current_logs(&self) {
        let directory = SETTINGS.directory.join("running");
        fs::create_dir_all(&directory).expect("the directory is writable");
        for (name, text) in self.current_logs() {
            fs::write(directory.join(format!("{name}.log")), text)
                .expect("the directory is writable");
        }
    }

    /// Saves the archive of `ctl diagnose`, with whatever the cluster can still report.
    pub(crate) fn diagnose(&self, name: &str) {
        // A CPU profile would add to the nodes' memory.
        let launch = self.ctl("diagnose --profile-seconds 0").program(&SETTINGS.program);
        let mut process = launch.arg(SETTINGS.directory.join(format!("{name}.tar.gz"))).spawn();
        within(REPAIR_SECONDS, || !process.is_running());
        append_to_log("diagnose", &process.stderr());
    }

    /// Returns the numbers of the machines that run a node.
    pub(crate) fn running(&self) -> Vec<usize> {
        (0..=NODES).filter(|number| self.nodes.store(*number).is_started()).collect()
    }

    pub(crate) fn cert(&self, words: &str) {
        finish(&self.launch("cert").args(words).flag("--dir", self.path("certs")));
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
        self.launch("ctl")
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

    /// Returns a metric without labels, if the node reports it within a second.
    pub(crate) fn metric(&self, machine: &Instance, name: &str) -> Option<f64> {
        let get = async {
            let mut http = HttpConnection::open(&self.admin, machine.addresses().status).await?;
            http.request("GET /metrics", b"").await
        };
        let response = block_on(async { tokio::time::timeout(Duration::from_secs(1), get).await });
        let text = String::from_utf8(response.ok()?.ok()?.body).ok()?;
        text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok())
    }

    /// Waits until the cluster is healthy, consists of the running nodes, and may lose any of them. A late repair is
    /// a bad verdict. Panics only if nodes or replicas stay missing, because another fault could then destroy data.
    pub(crate) fn until_repaired(&self) {
        if within(REPAIR_SECONDS, || self.has_no_new_fault() && self.is_complete()) {
            return;
        }

        let printed = |words| {
            let ProcessOutput { stdout, stderr, .. } = self.ctl(words).run_to_end();
            (stdout + &stderr).lines().next().unwrap_or_default().to_string()
        };
        let state = ["health", "ready --replicas 3"].map(printed).join("; ");
        record().judge("repair", false, format!("no repair: {state}"));

        assert!(within(REPAIR_SECONDS, || self.is_complete()), "nodes or replicas stay missing");
        let faults = fault_titles(&self.get("/verdict"));
        self.lasting_faults.lock().extend(faults);
    }

    fn has_no_new_fault(&self) -> bool {
        let verdict = self.get("/verdict");
        let faults = fault_titles(&verdict);
        let are_known = !faults.is_empty() && faults.is_subset(&self.lasting_faults.lock());
        verdict["healthy"] == true || are_known
    }

    /// Whether the cluster consists of the running nodes, and every region has three replicas.
    fn is_complete(&self) -> bool {
        let running = self.running();
        let has_stores = |stores: Vec<Value>| {
            let states =
                stores.iter().map(|store| &store["state"]).filter(|state| *state != "Tombstone");
            states.eq(vec!["Up"; running.len()])
        };
        running.iter().all(|node| self.count_in_log(self.nodes.store(*node), "store serves") > 0)
            && has_stores(self.ask("store list"))
            && self.ask("scheduler members").len() == running.len()
            && self.ctl("ready --replicas 3").run_to_end().status.success()
    }
}

/// Returns the titles of the findings that make the cluster unhealthy.
fn fault_titles(verdict: &Value) -> BTreeSet<String> {
    let findings = verdict["findings"].as_array().into_iter().flatten();
    let faults = findings.filter(|finding| finding["level"] == "fault");
    faults.map(|finding| finding["title"].to_string()).collect()
}

pub(crate) fn configuration() -> String {
    format!("storage.memory-usage-limit = '{BUDGET_MIB}MiB'{CONFIGURATION}")
}

/// Runs a command that must succeed, and may take long.
#[track_caller]
pub(crate) fn finish(launch: &Launcher) -> ProcessOutput {
    let mut process = launch.spawn();
    within(REPAIR_SECONDS, || !process.is_running());
    let output = process.wait_for_exit();
    assert!(output.status.success(), "{output:?} of {launch:?}");
    output
}

/// Like [`finish`], but a failure is only a bad verdict. Returns whether the command has succeeded.
pub(crate) fn try_finish(launch: &Launcher) -> bool {
    attempt("commands", || finish(launch)).is_some()
}

/// Stops a process, and saves its log. Returns `None` if it had to be killed, which is a bad verdict.
pub(crate) fn stop_or_kill(name: &str, mut process: Process) -> Option<ProcessOutput> {
    process.request_stop();
    if !within(WAIT_TIMEOUT.as_secs_f64(), || !process.is_running()) {
        save_log(name, &process.stderr());
        record().judge("processes", false, format!("{name} does not stop"));
        process.kill();
        return None;
    }

    let output = process.wait_for_exit();
    save_log(name, &output.stderr);
    Some(output)
}

pub(crate) fn save_log(name: &str, text: &str) {
    append_to_log(name, text);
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
