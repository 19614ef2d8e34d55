//! The faults of `docs/operate/faults.md` that leave every process running: none may give wrong data while `ctl health`
//! says that the cluster is healthy. This file has what the scenarios share.

mod clocks;
mod old_copies;
mod verdict;

use std::net::SocketAddr;
use std::path::PathBuf;

use serde_json::Value;
use skerry_tests::chaos::{Placement, get};
use skerry_tests::process::{Ground, Launch, Process, ctl};
use skerry_tests::wait::until;

const QUICK: &str = "[server]\nstore-heartbeat-interval-ms = 200\nregion-heartbeat-interval-ms = 1000\n\
    [storage]\ndisk-reserve-size = \"0B\"\n";

/// The number of the scheduler. The stores follow.
const SCHEDULER: usize = 0;

struct Nodes<'a> {
    ground: &'a Ground,
    at: SocketAddr,
    launches: Vec<Launch>,
    processes: Vec<Option<Process>>,
}

impl<'a> Nodes<'a> {
    /// Starts a scheduler and `stores`, each as `adjust` says, and stops the balancers.
    fn start(
        ground: &'a Ground,
        stores: usize,
        adjust: impl Fn(usize, Launch) -> Launch,
    ) -> Nodes<'a> {
        let (scheduler, config) = (ground.scheduler(), ground.file("quick.toml", QUICK));
        let at = scheduler.addresses().scheduler;
        let mut nodes = Nodes { ground, at, launches: Vec::new(), processes: Vec::new() };
        let members = (0..stores).map(|_| ground.member(at, "unused"));
        for (number, launch) in [scheduler].into_iter().chain(members).enumerate() {
            let launch = adjust(
                number,
                launch.with("--config", &config).with("--data-dir", nodes.directory(number)),
            );
            nodes.processes.push(Some(launch.start()));
            nodes.launches.push(launch);
        }
        nodes.run(&format!("ready --wait 60 --replicas {stores}"));
        nodes.run("scheduler pause all 600");
        nodes
    }

    fn directory(&self, number: usize) -> PathBuf {
        self.ground.path(&format!("node-{number}"))
    }

    fn kill(&mut self, number: usize) {
        self.processes[number].take().expect("it runs").kill();
    }

    fn revive(&mut self, number: usize) {
        self.processes[number] = Some(self.launches[number].start());
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    fn run(&self, words: &str) -> String {
        let ended = ctl(self.at, words);
        ended.assert_clean();
        ended.stdout.trim().to_string()
    }

    #[track_caller]
    fn json(&self, words: &str) -> Value {
        serde_json::from_str(&self.run(&format!("--json {words}"))).expect("it prints JSON")
    }

    fn timestamp(&self) -> u64 {
        until("there are timestamps", || {
            ctl(self.at, "tso").stdout.split_whitespace().next()?.parse().ok()
        })
    }

    fn store_id(&self, number: usize) -> u64 {
        let (listed, address) =
            (get(self.at, "/stores"), self.launches[number].addresses().store.to_string());
        let mut stores = listed["stores"].as_array().into_iter().flatten().map(|it| &it["store"]);
        stores
            .rfind(|it| it["address"] == address)
            .and_then(|it| it["id"].as_u64())
            .expect("it has joined")
    }

    /// Makes a store lead all regions.
    fn lead_from(&self, number: usize) {
        let id = self.store_id(number);
        until("it leads", || {
            let regions = Placement::of(self.at).regions;
            let Some(region) = regions.iter().find(|it| it.leader != Some(id)) else {
                return Some(());
            };
            ctl(self.at, &format!("operator add transfer-leader {} {id}", region.id));
            None
        });
    }
}

/// Waits until the first line of `ctl health` has these words, and the exit code is as given. Returns all lines.
#[track_caller]
fn until_health(at: SocketAddr, is_healthy: bool, words: &str) -> String {
    until(words, || {
        let ended = ctl(at, "health");
        (ended.status.success() == is_healthy && ended.stdout.lines().next()?.contains(words))
            .then_some(ended.stdout)
    })
}
