//! Drill: disks fill up. No process dies, every request is answered, and writes resume after data is deleted.
//!
//! Three stores have small disks of their own, one of them smaller than the others, and clients write until they are
//! refused: the smallest disk must stop them, whichever store leads. In `make verify` the disks have a few hundred
//! megabytes; `DRILL_DISK_MIB=700` sets their size, `DRILL_ROUNDS=5` how often they are filled and emptied.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use skerry_base::time::splitmix64;
use skerry_tests::chaos::value_of;
use skerry_tests::client::{Answer, Failure, RawClient};
use skerry_tests::process::{Ground, Launch, Process, ctl};
use skerry_tests::small_disk::SmallDisk;
use skerry_tests::wait::{self, Stopwatch};
use skerry_tests::{not_tested, number_from_environment};

/// The default size of the largest disk.
const DISK_MIB: u64 = 320;
/// Clients that write at the same time.
const WRITERS: u64 = 4;
const VALUE_BYTES: usize = 64 << 10;
/// Refusals in a row after which a client believes that the disk is full: old logs are still being cleared.
const REFUSALS: u32 = 16;
/// The pause after a refusal.
const PAUSE: Duration = Duration::from_millis(200);
/// How soon every call must be answered, even on a busy machine.
const ANSWER_MAX: Duration = Duration::from_secs(20);
/// How soon writes must resume after a quarter of the data is deleted.
const RELIEF_MAX: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Written {
    Done,
    /// A disk is full.
    Refused,
}

/// A client that looks its region up again when it moves or splits, and checks that every call is answered in time.
struct Client {
    scheduler: SocketAddr,
    region: Option<RawClient>,
}

impl Client {
    fn of(scheduler: SocketAddr) -> Client {
        Client { scheduler, region: None }
    }

    /// Puts a value, or deletes the key if there is none.
    async fn write(&mut self, key: &Bytes, value: Option<Bytes>) -> Written {
        let watch = Stopwatch::start();
        loop {
            let written = match (self.region(key).await, value.clone()) {
                (Err(failure), _) => Err(failure),
                (Ok(region), Some(value)) => region.put(key, value).await,
                (Ok(region), None) => region.delete(key).await,
            };
            match written {
                Ok(()) => return Written::Done,
                Err(Failure::Region(error)) if error.disk_full.is_some() => {
                    return Written::Refused;
                }
                Err(failure) => self.miss(&watch, &failure).await,
            }
        }
    }

    async fn read(&mut self, key: &Bytes) -> Option<Bytes> {
        let watch = Stopwatch::start();
        loop {
            let found = match self.region(key).await {
                Ok(region) => region.get(key).await,
                Err(failure) => Err(failure),
            };
            match found {
                Ok(found) => return found,
                Err(failure) => self.miss(&watch, &failure).await,
            }
        }
    }

    async fn region(&mut self, key: &Bytes) -> Answer<RawClient> {
        if let Some(region) = &self.region {
            return Ok(region.clone());
        }
        let region = RawClient::leading(self.scheduler, key).await?;
        Ok(self.region.insert(region).clone())
    }

    /// The region is elsewhere, or between two leaders.
    async fn miss(&mut self, watch: &Stopwatch, failure: &Failure) {
        assert!(watch.elapsed() < ANSWER_MAX, "no answer for {ANSWER_MAX:?}: {failure}");
        self.region = None;
        wait::let_pass_async(Duration::from_millis(2)).await;
    }
}

/// Three stores with disks of their own.
struct Cluster {
    scheduler: Process,
    launches: Vec<Launch>,
    stores: Vec<Process>,
    _disks: Vec<SmallDisk>,
    /// Numbers of pairs that are there.
    present: Vec<u64>,
    /// The first unused number.
    next: u64,
    /// Dropped last, because everything else lives in it.
    _ground: Ground,
}

/// The key of a number: anywhere among those of its writer, which stay in few regions.
fn key(number: u64) -> Bytes {
    Bytes::from(format!("{}{:016x}", number % WRITERS, splitmix64(number)))
}

impl Cluster {
    /// Returns `None` if disks cannot be mounted.
    fn start(ground: Ground, mebibytes: [u64; 3]) -> Option<Cluster> {
        let scheduler = ground.scheduler().start();
        let address = scheduler.addresses().scheduler;
        let (mut launches, mut stores, mut disks) = (Vec::new(), Vec::new(), Vec::new());
        for (number, mebibytes) in (1..).zip(mebibytes) {
            let disk =
                SmallDisk::mount(ground.path(&format!("disk-{number}")), &format!("{mebibytes}m"))?;
            let data = disk.path().join("store");
            let launch = ground.member(address, "unused").with("--data-dir", data);
            stores.push(launch.start());
            launches.push(launch);
            disks.push(disk);
        }
        wait::until("the cluster is whole", || {
            ctl(address, "health").status.success().then_some(())
        });
        let present = Vec::new();
        Some(Cluster {
            scheduler,
            launches,
            stores,
            _disks: disks,
            present,
            next: 0,
            _ground: ground,
        })
    }

    fn address(&self) -> SocketAddr {
        self.scheduler.addresses().scheduler
    }

    /// Clients write until each is refused again and again.
    async fn fill(&mut self) {
        let address = self.address();
        let writer = |writer: u64, first: u64| async move {
            let mut client = Client::of(address);
            let (mut done, mut refused, mut number) = (Vec::new(), 0, first + writer);
            while refused < REFUSALS {
                match client.write(&key(number), Some(value_of(number, VALUE_BYTES))).await {
                    Written::Done => {
                        done.push(number);
                        refused = 0;
                    }
                    Written::Refused => {
                        refused += 1;
                        wait::let_pass_async(PAUSE).await;
                    }
                }
                number += WRITERS;
            }
            (done, number)
        };
        let first = self.next;
        let writers: Vec<_> = (0..WRITERS).map(|it| tokio::spawn(writer(it, first))).collect();
        for writer in writers {
            let (done, next) = writer.await.expect("a client does not panic");
            self.present.extend(done);
            self.next = self.next.max(next + WRITERS);
        }
        // Sort by key, so that later passes go region by region.
        self.present.sort_by_cached_key(|number| key(*number));
        self.assert_alive();
    }

    /// Clients write until `health` reports a full disk. A store may still be clearing old logs when they first give
    /// up, and then rightly has space again.
    async fn fill_until_reported(&mut self) {
        self.fill().await;
        let watch = Stopwatch::start();
        loop {
            let health = ctl(self.address(), "health");
            if health.stdout.contains("has a full disk") && !health.status.success() {
                return;
            }
            assert!(watch.elapsed() < wait::PATIENCE, "writes are refused, yet: {}", health.stdout);
            self.fill().await;
        }
    }

    /// Every fourth pair is deleted, so that no table loses all that it has. That is never refused.
    async fn delete_a_quarter(&mut self) {
        let mut client = Client::of(self.address());
        for (place, number) in std::mem::take(&mut self.present).into_iter().enumerate() {
            if place % 4 > 0 {
                self.present.push(number);
                continue;
            }
            let deleted = client.write(&key(number), None).await;
            assert_eq!(deleted, Written::Done, "a delete is refused");
        }
        self.assert_alive();
    }

    /// Every pair is there.
    async fn assert_kept(&mut self) {
        let mut client = Client::of(self.address());
        for number in &self.present {
            let found = client.read(&key(*number)).await;
            let found = found.unwrap_or_else(|| panic!("acknowledged and lost: {number}"));
            assert!(found == value_of(*number, VALUE_BYTES), "changed: {number}");
        }
    }

    fn assert_alive(&mut self) {
        for store in &mut self.stores {
            assert!(store.is_running(), "a store has died: {}", store.stderr());
        }
    }

    /// Waits until a put is done.
    async fn until_writable(&mut self) -> Duration {
        let (mut client, watch) = (Client::of(self.address()), Stopwatch::start());
        let number = self.next;
        self.next += WRITERS;
        while client.write(&key(number), Some(value_of(number, VALUE_BYTES))).await != Written::Done
        {
            assert!(
                watch.elapsed() < RELIEF_MAX,
                "a quarter was deleted, and nothing may be written"
            );
            wait::let_pass_async(Duration::from_millis(50)).await;
        }
        self.present.push(number);
        watch.elapsed()
    }

    fn kill_all(&mut self) {
        for store in self.stores.drain(..) {
            store.kill();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_fill_three_disks_and_every_store_lives_on() {
    if !skerry_tests::root::goes_on_as_root() {
        return;
    }
    let large = number_from_environment("DRILL_DISK_MIB").unwrap_or(DISK_MIB);
    let rounds = number_from_environment("DRILL_ROUNDS").unwrap_or(1);
    let Some(mut cluster) = Cluster::start(Ground::new(), [large, large * 3 / 4, large]) else {
        not_tested("full disks of stores", "mounting is not allowed");
        return;
    };
    for round in 1..=rounds {
        let watch = Stopwatch::start();
        cluster.fill_until_reported().await;
        let (filled, pairs) = (watch.elapsed(), cluster.present.len());
        cluster.assert_kept().await;
        cluster.delete_a_quarter().await;
        let relief = cluster.until_writable().await;
        println!(
            "round {round}: {pairs} pairs after {filled:?}, space {relief:?} after the deletes"
        );
        assert!(pairs as u64 * VALUE_BYTES as u64 > large << 17, "full after only {pairs} pairs");
    }
    cluster.fill().await;
    cluster.kill_all();
    cluster.stores = cluster.launches.iter().map(Launch::start).collect();
    cluster.assert_kept().await;
    cluster.delete_a_quarter().await;
    cluster.until_writable().await;
}

/// Another program, not a client, takes all the free space, and the stores are killed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_store_and_a_scheduler_start_on_disks_without_a_free_byte() {
    if !skerry_tests::root::goes_on_as_root() {
        return;
    }
    let ground = Ground::new();
    let disks =
        ["scheduler-disk", "store-disk"].map(|name| SmallDisk::mount(ground.path(name), "96m"));
    let [Some(first), Some(second)] = disks else {
        not_tested("starts on full disks", "mounting is not allowed");
        return;
    };
    let scheduler = ground.scheduler().with("--data-dir", first.path().join("data"));
    let running = scheduler.start();
    let address = running.addresses().scheduler;
    let store = ground.server(address).with("--data-dir", second.path().join("data"));
    let served = store.start();
    let reserves = [&first, &second].map(|disk| disk.path().join("data/reserve"));
    wait::until("both keep a reserve", || reserves.iter().all(|it| it.exists()).then_some(()));
    ctl(address, "raw put apple red").assert_clean();
    running.kill();
    served.kill();
    let others = [first.fill(), second.fill()];
    let (running, served) = (scheduler.start(), store.start());
    assert_eq!(ctl(address, "raw get apple").stdout, "red");
    ctl(address, "tso").assert_clean();
    ctl(address, "raw put pear green").assert_failed(&["out of disk space"]);
    ctl(address, "raw delete apple").assert_clean();
    // Once the space is freed, the reserves are created again.
    others.iter().for_each(|other| std::fs::remove_file(other).expect("it is there"));
    wait::until("both keep a reserve again", || {
        reserves.iter().all(|it| it.exists()).then_some(())
    });
    wait::until("there is space", || {
        ctl(address, "raw put pear green").status.success().then_some(())
    });
    served.stop().assert_clean();
    running.stop().assert_clean();
}
