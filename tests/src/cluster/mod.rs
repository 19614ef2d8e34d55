//! A cluster of real processes, for tests that kill, partition or slow down some of them.
//!
//! ```ignore
//! let cluster = Cluster::builder().proxies().start();
//! let workload = Workload::builder(cluster.address()).start();
//! cluster.isolate(cluster.leader());
//! workload.wait_for_writes(100);
//! cluster.heal_partitions();
//! workload.finish();
//! ```
//!
//! 1. A [`ClusterBuilder`] chooses the topology, labels, TLS, disks, clocks and network.
//! 2. Each process is an [`Instance`], which keeps its addresses, disk and clock across restarts. Stores and schedulers
//!    are each numbered from 0. A node is both: `store(1)` and `scheduler(1)` return the same instance.
//! 3. The [`Cluster`] has the operations that involve several instances: partitions, `ctl`, and waits.
//!
//! All methods block, and may also be called from an async test. Threads can share a cluster.
//!
//! It injects no fault by itself, and sends no load: see [`crate::workload`].

mod builder;
mod instance;
mod placement;

use std::net::SocketAddr;

use serde_json::Value;
use skerry_client::Dialer;
use skerry_client_core::blocking::block_on;
use skerry_client_core::grpc::endpoint;
use skerry_net::DialerExt as _;
use skerry_proto::codec::encode_bytes;
use skerry_proto::metapb::{PeerRole, Store};
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::{GetAllStoresRequest, Region, RequestHeader, ScanRegionsRequest};

pub use builder::ClusterBuilder;
pub use instance::Instance;
pub use placement::{Placement, RegionPlacement, get_pd_json, split_evenly};

use self::instance::Role;
use crate::client::{RequestResult, cluster_id};
use crate::link_shape::LinkShape;
use crate::network::Network;
use crate::process::{ProcessOutput, TestEnv};
use crate::proxy::ProxySet;
use crate::scheduler_proxy::SchedulerProxy;
use crate::wait::{WAIT_TIMEOUT, until};

/// How the instances reach each other.
enum Links {
    Direct,
    Proxies(ProxySet),
    Namespaces(Network),
}

/// A cluster of processes. Dropping it kills them all, and prints their logs if the test has failed.
pub struct Cluster {
    instances: Vec<Instance>,
    links: Links,
    scheduler_proxy: Option<SchedulerProxy>,
    /// Kept for instances that are added later.
    options: ClusterBuilder,
    /// Dropped last, because the processes write into it.
    env: TestEnv,
}

impl Cluster {
    /// Returns a builder for three `skerry node`s on the loopback interface.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    /// Starts all instances. Waits until every region has three replicas, or one on each store if there are fewer.
    pub fn start(&self) {
        // No member of a group is ready before the others run.
        for scheduler in self.schedulers() {
            scheduler.spawn();
        }
        for scheduler in self.schedulers() {
            scheduler.wait_until_ready();
        }
        if self.schedulers().count() > 1 {
            self.wait_until_schedulers_healthy();
        }

        for store in self.stores() {
            store.start();
        }
        let stores = self.stores().count();
        if stores > 0 {
            self.wait_until_replicated(stores.min(3));
        }
    }

    /// Stops all instances with SIGTERM, separate schedulers last. Each must exit cleanly.
    pub fn stop(&self) {
        for instance in self.stores().chain(self.schedulers()) {
            instance.stop();
        }
    }

    /// Adds a `skerry server`, which the caller then starts.
    #[must_use]
    pub fn add_store(&mut self) -> &Instance {
        self.add(Role::Store)
    }

    /// Adds a `skerry scheduler`, which the caller then starts. It is given only the address of the newest member.
    #[must_use]
    pub fn add_scheduler(&mut self) -> &Instance {
        let newest = self.schedulers().last().expect("there is a scheduler").scheduler_address();
        let scheduler = self.add(Role::Scheduler);
        scheduler.set_flag("--join", &newest.to_string());
        scheduler
    }

    fn add(&mut self, role: Role) -> &Instance {
        let instance = self.new_instance(role).expect("this machine supports the other instances");
        self.instances.push(instance);
        self.issue_certificates();
        self.instances.last().expect("it was just added")
    }

    /// Returns all instances in the order of their creation, running or not.
    pub fn instances(&self) -> &[Instance] {
        &self.instances
    }

    pub fn stores(&self) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(|instance| instance.role != Role::Scheduler)
    }

    pub fn schedulers(&self) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(|instance| instance.role != Role::Store)
    }

    pub fn store(&self, number: usize) -> &Instance {
        self.stores().nth(number).expect("the cluster has this store")
    }

    pub fn scheduler(&self, number: usize) -> &Instance {
        self.schedulers().nth(number).expect("the cluster has this scheduler")
    }

    /// Returns the address of the first scheduler, for clients.
    pub fn address(&self) -> SocketAddr {
        self.scheduler(0).scheduler_address()
    }

    /// Returns the addresses of all schedulers, separated by commas.
    pub fn endpoints(&self) -> String {
        let addresses = self.schedulers().map(|member| member.scheduler_address().to_string());
        addresses.collect::<Vec<_>>().join(",")
    }

    /// Returns the temporary directory, which the test may use too.
    pub fn env(&self) -> &TestEnv {
        &self.env
    }

    pub fn scheduler_proxy(&self) -> &SchedulerProxy {
        self.scheduler_proxy.as_ref().expect("the cluster was built with a scheduler proxy")
    }

    /// Returns a dialer with the certificate of `holder`, such as `client` or `admin`, or a plain one without TLS.
    pub fn dialer(&self, holder: &str) -> Dialer {
        if !self.options.has_tls {
            return Dialer::default();
        }
        let file = |name, extension| self.env.path(&format!("certs/{name}.{extension}"));
        Dialer::with_files(file("ca", "crt"), file(holder, "crt"), file(holder, "key"))
            .expect("the certificate was issued")
    }

    /// Panics if a process has exited by itself.
    pub fn assert_alive(&self) {
        for instance in &self.instances {
            if let Some(output) = instance.take_exit() {
                panic!("{} has died with {}: {}", instance.name(), output.status, output.stderr);
            }
        }
    }

    // ---- Partitions ---------------------------------------------------------------------------------

    /// Blocks traffic from one store or node to another.
    pub fn block_link(&self, from: usize, to: usize) {
        match &self.links {
            Links::Direct => panic!("a partition needs proxies or namespaces"),
            Links::Proxies(proxies) => proxies.block_link(Some(from), Some(to)),
            Links::Namespaces(network) => {
                network.block_link(self.store(from).index, self.store(to).index)
            }
        }
    }

    /// Blocks traffic between one store or node and all others. Clients still reach it.
    pub fn isolate(&self, store: usize) {
        for other in (0..self.stores().count()).filter(|other| *other != store) {
            self.block_link(store, other);
            self.block_link(other, store);
        }
    }

    /// Blocks traffic to a store from clients and from separate schedulers.
    pub fn block_external_traffic(&self, store: usize) {
        self.proxies().block_link(None, Some(store));
    }

    /// Ends all partitions.
    pub fn heal_partitions(&self) {
        match &self.links {
            Links::Direct => {}
            Links::Proxies(proxies) => proxies.heal_partitions(),
            Links::Namespaces(network) => network.heal_partitions(),
        }
    }

    // ---- Delay, bandwidth and loss ------------------------------------------------------------------

    /// Shapes both directions between two stores or nodes. [`LinkShape::default`] restores the link.
    pub fn shape_link(&self, one: usize, other: usize, shape: LinkShape) {
        self.shape_direction(Some(one), Some(other), shape);
        self.shape_direction(Some(other), Some(one), shape);
    }

    /// Shapes what one store or node sends to another. `None` stands for the clients.
    pub fn shape_direction(&self, from: Option<usize>, to: Option<usize>, shape: LinkShape) {
        if let Links::Namespaces(network) = &self.links {
            let [from, to] = [from, to].map(|end| end.map(|store| self.store(store).index));
            network.shape_link(from, to, shape);
        } else {
            self.proxies().shape_link(from, to, shape);
        }
    }

    /// Shapes the links between one store or node and all others. Its clients are not affected.
    pub fn shape_links_of(&self, store: usize, shape: LinkShape) {
        for other in (0..self.stores().count()).filter(|other| *other != store) {
            self.shape_link(store, other, shape);
        }
    }

    /// Shapes the links between all stores or nodes. Clients are not affected.
    pub fn shape_all_links(&self, shape: LinkShape) {
        for store in 0..self.stores().count() {
            self.shape_links_of(store, shape);
        }
    }

    /// Shapes the link between a store or node and all its clients.
    pub fn shape_client_link(&self, store: usize, shape: LinkShape) {
        self.shape_direction(None, Some(store), shape);
        self.shape_direction(Some(store), None, shape);
    }

    /// Returns how many packets the links have dropped since they got their present shapes.
    pub fn dropped_packets(&self) -> u64 {
        let Links::Namespaces(network) = &self.links else {
            panic!("only namespaces drop packets")
        };
        network.dropped_packets()
    }

    fn proxies(&self) -> &ProxySet {
        let Links::Proxies(proxies) = &self.links else { panic!("this fault needs proxies") };
        proxies
    }

    // ---- Requests to the last scheduler that runs ---------------------------------------------------

    fn running_scheduler_address(&self) -> SocketAddr {
        let running = self.schedulers().filter(|member| member.is_started()).last();
        running.map_or(self.address(), Instance::scheduler_address)
    }

    /// Runs `skerry ctl` with these space-separated arguments.
    #[track_caller]
    pub fn ctl(&self, words: &str) -> ProcessOutput {
        let mut ctl = self
            .env
            .launch("ctl")
            .flag("--scheduler-addr", self.running_scheduler_address().to_string());
        if self.options.has_tls {
            ctl = ctl.flag("--certs", self.env.path("certs"));
        }
        ctl.args(words).run_to_end()
    }

    /// Runs a `ctl` command that must succeed, and returns its output.
    #[track_caller]
    pub fn ctl_ok(&self, words: &str) -> String {
        let output = self.ctl(words);
        output.assert_success();
        output.stdout.trim().to_string()
    }

    /// Like [`Cluster::ctl_ok`], with `--json`.
    #[track_caller]
    pub fn ctl_json(&self, words: &str) -> Value {
        serde_json::from_str(&self.ctl_ok(&format!("--json {words}"))).expect("it prints JSON")
    }

    /// Waits until the scheduler returns a timestamp.
    pub fn timestamp(&self) -> u64 {
        until("there are timestamps", || {
            self.ctl("tso").stdout.split_whitespace().next()?.parse().ok()
        })
    }

    async fn connect(&self) -> RequestResult<(PdClient, Option<RequestHeader>)> {
        let endpoint = endpoint(&self.running_scheduler_address().to_string())
            .expect("it is a socket address");
        let mut scheduler =
            PdClient::new(self.dialer("admin").connect_lazy(&endpoint.timeout(WAIT_TIMEOUT)));
        let cluster_id = cluster_id(&mut scheduler).await?;
        Ok((scheduler, Some(RequestHeader { cluster_id, ..RequestHeader::default() })))
    }

    /// Returns all regions as the scheduler knows them.
    pub fn regions(&self) -> RequestResult<Vec<Region>> {
        block_on(async {
            let (mut scheduler, header) = self.connect().await?;
            let request = ScanRegionsRequest { header, limit: 1 << 20, ..Default::default() };
            Ok(scheduler.scan_regions(request).await?.into_inner().regions)
        })
    }

    fn registered_stores(&self) -> RequestResult<Vec<Store>> {
        block_on(async {
            let (mut scheduler, header) = self.connect().await?;
            let request = GetAllStoresRequest { header, exclude_tombstone_stores: true };
            Ok(scheduler.get_all_stores(request).await?.into_inner().stores)
        })
    }

    /// Returns the id of the newest store at a store's address that is not a tombstone.
    pub fn try_store_id(&self, store: usize) -> Option<u64> {
        let address = self.store(store).store_address().to_string();
        let registered = self.registered_stores().ok()?.into_iter();
        registered.filter(|store| store.address == address).map(|store| store.id).max()
    }

    /// Waits until [`Cluster::try_store_id`] returns an id.
    pub fn store_id(&self, store: usize) -> u64 {
        until("the store has joined", || self.try_store_id(store))
    }

    /// Waits until the scheduler knows the leader of the first region, and returns the number of its store.
    pub fn leader(&self) -> usize {
        until("a leader is known", || {
            let id = self.regions().ok()?.first()?.leader?.store_id;
            let leader = self.registered_stores().ok()?.into_iter().find(|store| store.id == id)?;
            self.stores().position(|store| store.store_address().to_string() == leader.address)
        })
    }

    /// Pauses the balancers, and makes a store lead the region of a transactional key.
    pub fn transfer_leader(&self, key: &str, store: usize) {
        self.transfer_leaders(Some(&encode_bytes(key.as_bytes())), store);
    }

    /// Pauses the balancers, and makes a store lead all regions.
    pub fn transfer_all_leaders(&self, store: usize) {
        self.transfer_leaders(None, store);
    }

    fn transfer_leaders(&self, key: Option<&[u8]>, store: usize) {
        let store_id = self.store_id(store);
        self.ctl_ok("scheduler pause all 600");

        until("the store leads", || {
            let regions = self.regions().ok().filter(|regions| !regions.is_empty())?;
            for Region { region, leader, .. } in regions {
                let region = region?;
                let is_selected = key.is_none_or(|key| region.contains_key(key));
                if is_selected && leader?.store_id != store_id {
                    self.ctl(&format!("operator add transfer-leader {} {store_id}", region.id));
                    return None;
                }
            }
            Some(())
        });
    }

    /// Waits until every region has a leader, at least `replicas` voters and no pending peers.
    pub fn wait_until_replicated(&self, replicas: usize) {
        let is_replicated = |region: &Region| {
            let peers = region.region.iter().flat_map(|region| &region.peers);
            let voters = peers.filter(|peer| peer.role() == PeerRole::Voter).count();
            voters >= replicas
                && region.pending_peers.is_empty()
                && region.leader.is_some_and(|leader| leader.id != 0)
        };
        until("every region has its replicas", || {
            let regions = self.regions().ok()?;
            // A new cluster splits its first region just after bootstrap.
            (regions.len() > 1 && regions.iter().all(is_replicated)).then_some(())
        });
    }

    /// Returns the members of the group of schedulers, or none if it has no leader.
    pub fn members(&self) -> Vec<Value> {
        serde_json::from_str(&self.ctl("--json scheduler members").stdout).unwrap_or_default()
    }

    /// Waits until a scheduler leads, and returns its number.
    pub fn scheduler_leader(&self) -> usize {
        until("a scheduler leads", || {
            let leader = self.members().into_iter().find(|member| member["role"] == "leader")?;
            let (_scheme, address) = leader["client_urls"][0].as_str()?.split_once("://")?;
            self.schedulers().position(|member| member.scheduler_address().to_string() == address)
        })
    }

    /// Waits until there are as many members as running schedulers, and all are healthy.
    pub fn wait_until_schedulers_healthy(&self) {
        let running = self.schedulers().filter(|member| member.is_started()).count();
        // The group keeps its number of voters odd.
        let learners_max = 1 - running % 2;

        until("all schedulers are healthy", || {
            let members = self.members();
            let learners = members.iter().filter(|member| member["role"] == "learner").count();
            let are_healthy = members.iter().all(|member| member["health"] == true);
            (members.len() == running && are_healthy && learners <= learners_max).then_some(())
        });
    }
}
