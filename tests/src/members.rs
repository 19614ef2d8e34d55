//! A group of real scheduler processes, and a client that checks the cluster while they fail.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::Value;
use skerry_base::time::spawn;
use skerry_client::blocking::{Client, block_on};
use skerry_client::grpc::SchedulerClient;

use crate::process::{Ended, Ground, Launch, Process, ctl};
use crate::wait::{Stopwatch, let_pass, until};

/// Processes that each run a scheduler, by their number from 0.
#[derive(Default)]
pub struct Members {
    pub launches: Vec<Launch>,
    processes: Vec<Option<Process>>,
}

impl Members {
    /// Returns the command lines of `count` schedulers, all with the first three in `--join`.
    pub fn schedulers(ground: &Ground, count: usize) -> Vec<Launch> {
        let launches: Vec<Launch> = (0..count)
            .map(|number| ground.scheduler().with("--data-dir", ground.path(&format!("m{number}"))))
            .collect();
        let join: Vec<String> =
            launches[..3].iter().map(|it| it.addresses().scheduler.to_string()).collect();
        launches.into_iter().map(|launch| launch.with("--join", join.join(","))).collect()
    }

    /// Starts more processes, and waits until the group has them all.
    pub fn add(&mut self, launches: &[Launch]) {
        self.processes.extend(launches.iter().map(|launch| Some(launch.start_until(""))));
        self.launches.extend_from_slice(launches);
        self.until_whole();
    }

    pub fn address(&self, number: usize) -> SocketAddr {
        self.launches[number].addresses().scheduler
    }

    pub fn process(&self, number: usize) -> &Process {
        self.processes[number].as_ref().expect("it runs")
    }

    /// Takes a process, to stop or kill it.
    pub fn take(&mut self, number: usize) -> Process {
        self.processes[number].take().expect("it runs")
    }

    pub fn revive(&mut self, number: usize) {
        self.processes[number] = Some(self.launches[number].start_until(""));
    }

    /// Runs `skerry ctl` against the last process that runs.
    pub fn ctl(&self, words: &str) -> Ended {
        ctl(
            self.address(self.processes.iter().rposition(Option::is_some).expect("one runs")),
            words,
        )
    }

    /// Returns the members, or none if there is no leader.
    pub fn list(&self) -> Vec<Value> {
        serde_json::from_str(&self.ctl("--json scheduler members").stdout).unwrap_or_default()
    }

    pub fn leader(&self) -> usize {
        until("there is a leader", || {
            let leader = self.list().into_iter().find(|member| member["role"] == "leader")?;
            (0..self.launches.len()).find(|number| {
                leader["client_urls"][0] == format!("http://{}", self.address(*number))
            })
        })
    }

    /// Waits until the members are exactly the running processes, healthy, and all but an even last one vote.
    pub fn until_whole(&self) {
        let count = self.processes.iter().flatten().count();
        until("the group is whole", || {
            let members = self.list();
            let learners = members.iter().filter(|member| member["role"] == "learner").count();
            (members.len() == count
                && members.iter().all(|it| it["health"] == true)
                && learners + count % 2 <= 1)
                .then_some(())
        });
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        for process in self.processes.iter().flatten().filter(|_| std::thread::panicking()) {
            eprintln!("---- {}\n{}", process.addresses().scheduler, process.stderr());
        }
    }
}

/// Takes timestamps and ids, which must rise, and commits transactions, which must stay.
pub struct Witness {
    client: Client,
    seen: Arc<Seen>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Seen {
    is_over: AtomicBool,
    longest_pause_us: AtomicU64,
    timestamps: AtomicU64,
    committed: Mutex<Vec<String>>,
    errors: Mutex<Vec<String>>,
}

impl Witness {
    pub fn start(scheduler: SocketAddr) -> Witness {
        let client = until("the cluster is ready", || Client::connect(&scheduler.to_string()).ok());
        let ids =
            block_on(SchedulerClient::connect(&[scheduler.to_string()])).expect("it has answered");
        let seen = Arc::new(Seen::default());
        let (stamping, writing) = ((seen.clone(), client.clone()), (seen.clone(), client.clone()));
        let threads = vec![
            spawn("timestamps", move || stamping.0.stamp(&stamping.1)),
            spawn("writer", move || writing.0.write(&writing.1, &ids)),
        ];
        Witness { client, seen, threads }
    }

    /// Waits until timestamps and commits go on. Returns the longest gap between timestamps since the last call.
    pub fn pause(&self) -> Duration {
        let progress = || {
            (
                self.seen.timestamps.load(Ordering::SeqCst),
                self.seen.committed.lock().expect("no panic").len(),
            )
        };
        let before = progress();
        until("clients are served", || {
            Some(progress()).filter(|now| now.0 > before.0 + 1 && now.1 > before.1 + 1)
        });
        Duration::from_micros(self.seen.longest_pause_us.swap(0, Ordering::SeqCst))
    }

    /// Checks everything, and returns the number of commits.
    pub fn stop(mut self) -> usize {
        self.seen.is_over.store(true, Ordering::SeqCst);
        self.threads.drain(..).for_each(|thread| thread.join().expect("it does not panic"));
        assert_eq!(*self.seen.errors.lock().expect("no panic"), [""; 0]);
        let committed = self.seen.committed.lock().expect("no panic");
        let found = self
            .client
            .begin()
            .and_then(|txn| txn.get_many(committed.iter()))
            .expect("the cluster is healthy");
        assert_eq!(found.len(), committed.len(), "acknowledged commits are lost");
        committed.len()
    }
}

impl Drop for Witness {
    fn drop(&mut self) {
        self.seen.is_over.store(true, Ordering::SeqCst);
    }
}

impl Seen {
    fn stamp(&self, client: &Client) {
        let (mut last, mut since) = (0, Stopwatch::start());
        while !self.is_over.load(Ordering::SeqCst) {
            let_pass(Duration::from_millis(1));
            let Ok(ts) = client.timestamp() else { continue };
            self.must_rise("timestamp", &mut last, ts.get());
            self.longest_pause_us.fetch_max(since.elapsed().as_micros() as u64, Ordering::SeqCst);
            self.timestamps.fetch_add(1, Ordering::SeqCst);
            since = Stopwatch::start();
        }
    }

    fn write(&self, client: &Client, scheduler: &SchedulerClient) {
        let mut last = 0;
        while !self.is_over.load(Ordering::SeqCst) {
            let_pass(Duration::from_millis(5));
            let Ok(ids) = block_on(scheduler.allocate_ids(1)) else { continue };
            self.must_rise("id", &mut last, ids[0]);
            let key = format!("witness-{last}");
            if client.transaction(|txn| txn.put(&key, "there")).is_ok() {
                self.committed.lock().expect("no panic").push(key);
            }
        }
    }

    fn must_rise(&self, what: &str, last: &mut u64, next: u64) {
        if next <= *last {
            self.errors.lock().expect("no panic").push(format!("{what} {next} after {last}"));
        }
        *last = next;
    }
}
