//! A scheduler and stores, each a process.

use std::fs::DirEntry;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use rustix::process::Signal;
use serde_json::Value;
use skerry_proto::metapb::PeerRole;
use skerry_proto::pdpb::{
    GetAllStoresRequest, GetStoreRequest, Region, RequestHeader, ScanRegionsRequest,
};
use skerry_server::metrics::resident_bytes_of;

use crate::client::{Answer, ApiVersion, Leader, cluster_id, http, scheduler};
use crate::director::Director;
use crate::process::{Ended, Ground, Launch, Process, ctl};
use crate::proxy::ProxySet;
use crate::slow_disk::SlowDisk;
use crate::wait;

/// One process of a cluster, running or not.
struct Member {
    launch: Launch,
    process: Option<Process>,
    /// The address that others connect to.
    advertised: SocketAddr,
}

impl Member {
    fn restart_as(&mut self, program: &Path) {
        self.process.take().expect("it runs").stop().assert_clean();
        self.launch = self.launch.clone().program(program);
        self.process = Some(self.launch.start());
    }
}

/// The name of a store's directory.
fn name_of(number: usize) -> String {
    format!("store-{}", number + 1)
}

/// Dropping it kills all processes.
pub struct Cluster {
    scheduler: Member,
    stores: Vec<Member>,
    /// Passed to every store.
    flags: Vec<(String, String)>,
    proxies: Option<ProxySet>,
    /// If set, the stores talk to it instead of the scheduler.
    director: Option<Director>,
    /// The stores' slow disks, if the cluster was started with them.
    disks: Vec<SlowDisk>,
    /// Last, because the processes write into it.
    ground: Ground,
}

impl Cluster {
    /// Starts a scheduler and `count` stores, and waits until every region has a replica on three of them.
    /// `flags` are for the stores.
    pub async fn start(count: usize, flags: &[(&str, &str)]) -> Cluster {
        Cluster::begin(count, flags, None, "", false).await
    }

    /// The same, with this configuration for the scheduler and the stores.
    pub async fn start_configured(count: usize, configuration: &str) -> Cluster {
        Cluster::begin(count, &[], None, configuration, false).await
    }

    /// The same with another release, which stores that are added run too.
    pub async fn start_as(program: &Path, count: usize) -> Cluster {
        let mut ground = Ground::new();
        ground.program = Some(program.to_path_buf());
        Cluster::begin_on(ground, Vec::new(), count, &[], None, "", false).await
    }

    /// The same with proxies between the stores, for partitions.
    pub async fn start_with_proxies(count: usize, configuration: &str) -> Cluster {
        Cluster::begin(count, &[], Some(ProxySet::new()), configuration, false).await
    }

    /// The same with a [`Director`] that places replicas.
    pub async fn start_with_director(count: usize, flags: &[(&str, &str)]) -> Cluster {
        Cluster::begin(count, flags, None, "", true).await
    }

    /// The same on [`SlowDisk`]s. Returns `None` if this machine does not support them.
    pub async fn start_on_slow_disks(count: usize, configuration: &str) -> Option<Cluster> {
        let ground = Ground::new();
        let disk = |number: usize| SlowDisk::new(ground.path(&format!("disk-{}", number + 1)));
        let disks = (0..count).map(disk).collect::<Option<Vec<SlowDisk>>>()?;
        Some(Cluster::begin_on(ground, disks, count, &[], None, configuration, false).await)
    }

    /// Returns a store's slow disk. Panics if it has none.
    pub fn disk(&self, number: usize) -> &SlowDisk {
        &self.disks[number]
    }

    async fn begin(
        count: usize,
        flags: &[(&str, &str)],
        proxies: Option<ProxySet>,
        configuration: &str,
        has_director: bool,
    ) -> Cluster {
        let ground = Ground::new();
        Cluster::begin_on(ground, Vec::new(), count, flags, proxies, configuration, has_director)
            .await
    }

    async fn begin_on(
        ground: Ground,
        disks: Vec<SlowDisk>,
        count: usize,
        flags: &[(&str, &str)],
        proxies: Option<ProxySet>,
        configuration: &str,
        has_director: bool,
    ) -> Cluster {
        let mut launch = ground.scheduler();
        let flags = flags.iter().map(|(flag, value)| (flag.to_string(), value.to_string()));
        let mut flags: Vec<(String, String)> = flags.collect();
        // All stores share the machine's disk, which may have little space. Reserves that come and go would look like
        // data to the scheduler.
        let no_reserve = match configuration.contains("[storage]") {
            true => "",
            false => "\n[storage]\ndisk-reserve-size = \"0B\"\ndisk-free-min = \"512MiB\"\n",
        };
        // A test may have a file of its own.
        if !flags.iter().any(|(flag, _)| flag == "--config") {
            let file = ground.file("skerry.toml", &format!("{configuration}{no_reserve}"));
            let file = file.display().to_string();
            launch = launch.with("--config", &file);
            flags.push(("--config".to_string(), file));
        }
        let advertised = launch.addresses().scheduler;
        let scheduler = Member { process: Some(launch.start()), launch, advertised };
        let director = has_director.then(|| Director::start(advertised));
        let mut cluster =
            Cluster { scheduler, stores: Vec::new(), flags, proxies, director, disks, ground };
        (0..count).for_each(|_| cluster.add_store());
        cluster.until_whole(count.min(3)).await;
        cluster
    }

    /// One more store joins.
    pub fn add_store(&mut self) {
        let name = name_of(self.stores.len());
        let asked = self.director.as_ref().map_or(self.scheduler(), Director::address);
        let launch =
            self.flags.iter().fold(self.ground.member(asked, &name), |launch, (flag, value)| {
                launch.with(flag, value)
            });
        let listening = launch.addresses().store;
        let proxy = self.proxies.as_ref().map(|it| it.open(self.ground.path(&name), listening));
        let advertised = proxy.unwrap_or(listening);
        let launch = launch.with("--advertise-addr", advertised.to_string());
        let disk = self.disks.get(self.stores.len()).map(SlowDisk::environment);
        let launch = launch.environment(disk.into_iter().flatten());
        self.stores.push(Member { process: Some(launch.start()), launch, advertised });
    }

    /// Blocks traffic from one store to another.
    pub fn cut(&self, from: usize, to: usize) {
        self.proxies.as_ref().expect("the cluster has proxies").cut(Some(from), Some(to));
    }

    /// Blocks traffic to a store from the scheduler, and from clients.
    pub fn cut_from_outside(&self, to: usize) {
        self.proxies.as_ref().expect("the cluster has proxies").cut(None, Some(to));
    }

    /// Pauses the balancers, and has the store with this index lead the region of a transactional key.
    pub async fn lead(&self, key: &str, number: usize) {
        let (at, store) = (self.scheduler(), self.store_id(number).await.expect("it is known"));
        ctl(at, "scheduler pause all 600").assert_clean();
        wait::until_async("the store leads", async || {
            let leader = Leader::of(at, key.as_bytes(), ApiVersion::V1).await.ok()?;
            if leader.store_id() != store {
                let region = leader.context.region_id;
                ctl(at, &format!("operator add transfer-leader {region} {store}"));
            }
            (leader.store_id() == store).then_some(())
        })
        .await;
    }

    /// Heals all partitions.
    pub fn repair(&self) {
        self.proxies.iter().for_each(ProxySet::repair);
    }

    /// Panics if the cluster was started without a director.
    pub fn director(&self) -> &Director {
        self.director.as_ref().expect("the cluster was started with a director")
    }

    pub fn scheduler(&self) -> SocketAddr {
        self.scheduler.launch.addresses().scheduler
    }

    /// How many stores there are.
    pub fn stores(&self) -> usize {
        self.stores.len()
    }

    /// Waits until every region has a leader, at least `replicas` voters and no pending peers.
    pub async fn until_whole(&self, replicas: usize) {
        wait::until_async("every region has its replicas", async || {
            let regions = self.regions().await.ok()?;
            let is_whole = |region: &Region| {
                let peers = region.region.iter().flat_map(|region| &region.peers);
                let voters = peers.filter(|peer| peer.role() == PeerRole::Voter).count();
                voters >= replicas
                    && region.pending_peers.is_empty()
                    && region.leader.is_some_and(|leader| leader.id != 0)
            };
            (regions.len() > 1 && regions.iter().all(is_whole)).then_some(())
        })
        .await;
    }

    /// All regions as the scheduler knows them.
    pub async fn regions(&self) -> Answer<Vec<Region>> {
        let mut scheduler = scheduler(self.scheduler());
        let cluster_id = cluster_id(&mut scheduler).await?;
        let header = Some(RequestHeader { cluster_id, ..RequestHeader::default() });
        let request = ScanRegionsRequest { header, limit: 1 << 20, ..Default::default() };
        Ok(scheduler.scan_regions(request).await?.into_inner().regions)
    }

    /// Returns the index of the store that leads the first region.
    pub async fn leader(&self) -> Option<usize> {
        let regions = self.regions().await.ok()?;
        let leader = regions.first()?.leader?;
        let mut scheduler = scheduler(self.scheduler());
        let cluster_id = cluster_id(&mut scheduler).await.ok()?;
        let header = Some(RequestHeader { cluster_id, ..RequestHeader::default() });
        let request = GetStoreRequest { header, store_id: leader.store_id };
        let store = scheduler.get_store(request).await.ok()?.into_inner().store?;
        let is_there = |member: &Member| member.advertised.to_string() == store.address;
        self.stores.iter().position(is_there)
    }

    /// Returns a store's id, unless it is unknown to the scheduler or tombstoned.
    pub async fn store_id(&self, number: usize) -> Option<u64> {
        let mut scheduler = scheduler(self.scheduler());
        let cluster_id = cluster_id(&mut scheduler).await.ok()?;
        let header = Some(RequestHeader { cluster_id, ..RequestHeader::default() });
        let request = GetAllStoresRequest { header, exclude_tombstone_stores: true };
        let stores = scheduler.get_all_stores(request).await.ok()?.into_inner().stores;
        let address = self.stores[number].advertised.to_string();
        stores.into_iter().find(|store| store.address == address).map(|store| store.id)
    }

    /// Kills a store, if it runs.
    pub fn kill(&mut self, number: usize) {
        if let Some(process) = self.stores[number].process.take() {
            process.kill();
        }
    }

    /// Stops a store as an operator would, if it runs.
    pub fn stop_store(&mut self, number: usize) {
        if let Some(process) = self.stores[number].process.take() {
            process.stop().assert_clean();
        }
    }

    /// Restarts a store. Returns how it exited if it refuses to start.
    pub fn try_revive(&mut self, number: usize) -> Option<Ended> {
        let member = &mut self.stores[number];
        match member.launch.try_start() {
            Ok(process) => member.process = Some(process),
            Err(ended) => return Some(ended),
        }
        None
    }

    /// Returns how a store exited, if it did so by itself.
    pub fn ended(&mut self, number: usize) -> Option<Ended> {
        let process = &mut self.stores[number].process;
        match process.as_mut().is_some_and(|process| !process.is_running()) {
            true => process.take().map(Process::end),
            false => None,
        }
    }

    /// Returns a running store's stderr so far.
    pub fn said(&self, number: usize) -> String {
        self.stores[number].process.as_ref().map(Process::stderr).unwrap_or_default()
    }

    pub fn etcd_address(&self, number: usize) -> SocketAddr {
        self.stores[number].process.as_ref().expect("it runs").etcd_address()
    }

    /// How a store is started.
    pub fn launch(&self, number: usize) -> &Launch {
        &self.stores[number].launch
    }

    /// The data directory of a store.
    pub fn directory(&self, number: usize) -> PathBuf {
        self.ground.path(&name_of(number))
    }

    /// The cluster's temporary directory.
    pub fn ground(&self) -> &Ground {
        &self.ground
    }

    /// Starts a store that was killed, if it does not run.
    pub fn revive(&mut self, number: usize) {
        let member = &mut self.stores[number];
        if member.process.is_none() {
            member.process = Some(member.launch.start());
        }
    }

    /// Stops a store as an operator would, and starts it with another release.
    pub fn restart_as(&mut self, number: usize, program: &Path) {
        self.stores[number].restart_as(program);
    }

    /// The same for the scheduler.
    pub fn restart_scheduler_as(&mut self, program: &Path) {
        self.scheduler.restart_as(program);
    }

    /// Suspends a store without warning, like a machine that is swapping.
    pub fn freeze(&self, number: usize) {
        self.signal(number, Signal::STOP);
    }

    /// Resumes a frozen store.
    pub fn thaw(&self, number: usize) {
        self.signal(number, Signal::CONT);
    }

    fn signal(&self, number: usize, signal: Signal) {
        self.stores[number].process.iter().for_each(|process| process.signal(signal));
    }

    /// Memory of a running store that is in RAM.
    pub fn resident_bytes(&self, number: usize) -> u64 {
        let process = self.stores[number].process.as_ref();
        process.and_then(|process| resident_bytes_of(process.id())).unwrap_or(0)
    }

    /// The total size of a store's files.
    pub fn disk_bytes(&self, number: usize) -> u64 {
        bytes_below(&self.directory(number))
    }

    /// Returns how many replicas the running stores report as far behind.
    pub fn replicas_behind(&self) -> usize {
        let running = self.stores.iter().filter(|member| member.process.is_some());
        let of_store = |member: &Member| {
            let (code, page) = http(member.launch.addresses().status, "GET", "/status");
            assert_eq!(code, 200, "{page}");
            let status: Value = serde_json::from_str(&page).expect("the page is JSON");
            status["replicas_behind"].as_array().map_or(0, Vec::len)
        };
        running.map(of_store).sum()
    }

    pub fn kill_scheduler(&mut self) {
        if let Some(process) = self.scheduler.process.take() {
            process.kill();
        }
    }

    pub fn revive_scheduler(&mut self) {
        if self.scheduler.process.is_none() {
            self.scheduler.process = Some(self.scheduler.launch.start());
        }
    }

    /// Kills the scheduler and deletes its data.
    pub fn lose_scheduler(&mut self) {
        self.kill_scheduler();
        std::fs::remove_dir_all(self.ground.path("scheduler")).expect("it had data");
    }

    /// Starts a new scheduler at the same address, recovered from the running stores. `lost` are stores that will not
    /// come back. Returns how it exited if it refuses to start.
    pub fn recover_scheduler(&mut self, lost: &[u64]) -> Option<Ended> {
        let running = self.stores.iter().filter(|member| member.process.is_some());
        let statuses = running.map(|member| member.launch.addresses().status.to_string());
        let statuses = statuses.collect::<Vec<_>>().join(",");
        let mut launch = self.scheduler.launch.clone().with("--recover", statuses);
        if !lost.is_empty() {
            let lost: Vec<String> = lost.iter().map(u64::to_string).collect();
            launch = launch.with("--lost", lost.join(","));
        }
        match launch.try_start() {
            Ok(process) => self.scheduler.process = Some(process),
            Err(ended) => return Some(ended),
        }
        None
    }

    /// Panics with a store's stderr if it has exited by itself.
    pub fn assert_alive(&mut self) {
        for (number, member) in self.stores.iter_mut().enumerate() {
            if let Some(process) = &mut member.process {
                assert!(
                    process.is_running(),
                    "store {} has died: {}",
                    number + 1,
                    process.stderr()
                );
            }
        }
    }

    /// Stops all processes as an operator would; each must exit cleanly.
    pub fn stop(mut self) {
        for member in self.stores.iter_mut().chain([&mut self.scheduler]) {
            if let Some(process) = member.process.take() {
                process.stop().assert_clean();
            }
        }
    }
}

/// Returns the total size of the files below a directory, skipping those that disappear meanwhile.
fn bytes_below(directory: &Path) -> u64 {
    let Ok(entries) = std::fs::read_dir(directory) else { return 0 };
    let size = |entry: DirEntry| match entry.metadata() {
        Ok(data) if data.is_dir() => bytes_below(&entry.path()),
        Ok(data) => data.len(),
        Err(_) => 0,
    };
    entries.filter_map(Result::ok).map(size).sum()
}
