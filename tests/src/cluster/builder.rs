//! The options of a [`Cluster`], and how they become the command lines of its instances.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use toml::Table;

use super::instance::{Instance, Role};
use super::{Cluster, Links};
use crate::network::Network;
use crate::process::{Addresses, Launcher, TestEnv};
use crate::proxy::ProxySet;
use crate::report_skipped;
use crate::scheduler_proxy::SchedulerProxy;
use crate::skewed_clock::SkewedClock;
use crate::slow_disk::SlowDisk;
use crate::small_disk::SmallDisk;

enum Topology {
    Nodes(usize),
    Separate { schedulers: usize, stores: usize },
}

impl Default for Topology {
    fn default() -> Topology {
        Topology::Nodes(3)
    }
}

#[derive(Default)]
enum Disks {
    #[default]
    Shared,
    /// The size of each store's disk in MiB.
    Memory(Vec<u64>),
    /// The size of every store's disk in MiB.
    Ext4(u64),
}

#[derive(Default)]
enum LinkKind {
    #[default]
    Direct,
    Proxies,
    Namespaces,
}

/// Configures a [`Cluster`]. Options for stores also apply to nodes, and to stores that are added later.
#[derive(Default)]
#[must_use]
pub struct ClusterBuilder {
    topology: Topology,
    config: Table,
    labels: Vec<String>,
    program: Option<PathBuf>,
    disks: Disks,
    links: LinkKind,
    pub(super) has_tls: bool,
    has_slow_disks: bool,
    has_skewed_clocks: bool,
    has_scheduler_proxy: bool,
}

impl ClusterBuilder {
    /// Runs `count` processes of `skerry node`, each a store and a scheduler.
    pub fn nodes(self, count: usize) -> Self {
        Self { topology: Topology::Nodes(count), ..self }
    }

    /// Runs schedulers and stores as separate processes, so that they can fail separately.
    pub fn separate_processes(self, schedulers: usize, stores: usize) -> Self {
        Self { topology: Topology::Separate { schedulers, stores }, ..self }
    }

    /// Sets the configuration file of all instances.
    pub fn config(self, toml: &str) -> Self {
        Self { config: toml.parse().expect("the configuration is TOML"), ..self }
    }

    /// Sets the labels of the stores in order, such as `["zone=a,rack=1", "zone=b"]`.
    pub fn labels(self, labels: &[&str]) -> Self {
        Self { labels: labels.iter().map(ToString::to_string).collect(), ..self }
    }

    /// Runs another build than the one under test.
    pub fn program(self, path: &Path) -> Self {
        Self { program: Some(path.to_path_buf()), ..self }
    }

    /// Requires TLS, with certificates in the directory `certs`. Clients connect with [`Cluster::dialer`].
    pub fn tls(self) -> Self {
        Self { has_tls: true, ..self }
    }

    /// Gives the stores disks of these sizes, in memory. The test must run [as root](crate::root).
    pub fn small_disks(self, sizes_mib: &[u64]) -> Self {
        Self { disks: Disks::Memory(sizes_mib.to_vec()), ..self }
    }

    /// Gives each store an ext4 disk of this size. This needs root and loop devices.
    pub fn ext4_disks(self, size_mib: u64) -> Self {
        Self { disks: Disks::Ext4(size_mib), ..self }
    }

    /// Enables [`Instance::slow_disk`]. The disks start without a delay.
    pub fn slow_disks(self) -> Self {
        Self { has_slow_disks: true, ..self }
    }

    /// Enables [`Instance::clock`]. The clocks start at the right time.
    pub fn skewed_clocks(self) -> Self {
        Self { has_skewed_clocks: true, ..self }
    }

    /// Puts the stores behind [proxies](crate::proxy), for [`Cluster::block_link`] and [`Cluster::shape_link`].
    pub fn proxies(self) -> Self {
        Self { links: LinkKind::Proxies, ..self }
    }

    /// Gives each instance a [network namespace](crate::network), so that [`Cluster::block_link`] drops packets. The
    /// test must run [as root](crate::root). Implies TLS, which servers require on other addresses than the loopback.
    pub fn namespaces(self) -> Self {
        Self { links: LinkKind::Namespaces, ..self.tls() }
    }

    /// Lets the test place the replicas of separate stores, through [`Cluster::scheduler_proxy`].
    pub fn scheduler_proxy(self) -> Self {
        Self { has_scheduler_proxy: true, ..self }
    }

    /// Builds and [starts](Cluster::start) a cluster whose options work on every machine.
    pub fn start(self) -> Cluster {
        let cluster = self.build();
        cluster.start();
        cluster
    }

    /// Like [`Self::start`]. If this machine cannot provide the disks, clocks or namespaces, reports the test as
    /// skipped and returns `None`.
    pub fn try_start(self) -> Option<Cluster> {
        self.try_build().inspect(Cluster::start)
    }

    /// Like [`Self::start`], but starts no process, so that the test can adjust single instances first.
    pub fn build(self) -> Cluster {
        self.try_build().expect("this machine supports the cluster's options")
    }

    /// Like [`Self::try_start`], but starts no process.
    pub fn try_build(self) -> Option<Cluster> {
        let mut env = TestEnv::new();
        env.program = self.program.clone();
        let links = match self.links {
            LinkKind::Direct => Links::Direct,
            LinkKind::Proxies => Links::Proxies(ProxySet::new()),
            LinkKind::Namespaces => Links::Namespaces(
                Network::new().inspect_err(|reason| report_skipped("namespaces", reason)).ok()?,
            ),
        };
        let (role, schedulers, stores) = match self.topology {
            Topology::Nodes(count) => (Role::Node, count, 0),
            Topology::Separate { schedulers, stores } => (Role::Scheduler, schedulers, stores),
        };
        let mut cluster =
            Cluster { instances: Vec::new(), links, scheduler_proxy: None, options: self, env };

        // The schedulers come first, because all command lines need their addresses.
        for _ in 0..schedulers {
            cluster.instances.push(cluster.new_instance(role)?);
        }
        if role == Role::Node || schedulers > 1 {
            for member in cluster.schedulers() {
                member.set_flag("--join", &cluster.endpoints());
            }
        }
        cluster.scheduler_proxy =
            cluster.options.has_scheduler_proxy.then(|| SchedulerProxy::start(cluster.address()));

        for _ in 0..stores {
            cluster.instances.push(cluster.new_instance(Role::Store)?);
        }
        cluster.issue_certificates();
        Some(cluster)
    }
}

impl Cluster {
    /// Prepares the next instance of a role. Returns `None` if this machine does not support an option.
    pub(super) fn new_instance(&self, role: Role) -> Option<Instance> {
        let store_number = self.stores().count();
        let (verb, name) = match role {
            Role::Node => ("node", format!("node-{}", store_number + 1)),
            Role::Store => ("server", format!("store-{}", store_number + 1)),
            Role::Scheduler => {
                ("scheduler", format!("scheduler-{}", self.schedulers().count() + 1))
            }
        };
        let mut launch = self.env.launch(verb);

        let mut directory = self.env.path(&name);
        let mut small_disk = None;
        if role != Role::Scheduler {
            small_disk = self
                .mount_disk(directory.clone(), store_number)
                .inspect_err(|error| report_skipped("small disks", &error.to_string()))
                .ok()?;
            if let Some(labels) = self.options.labels.get(store_number) {
                launch = launch.flag("--labels", labels);
            }
        }
        if small_disk.is_some() {
            // A mount point cannot be deleted, and tests put other files beside the data.
            directory.push("skerry");
        }

        let mut slow_disk = None;
        if self.options.has_slow_disks {
            let disk = SlowDisk::new(self.env.path(&format!("{name}.syncs")))?;
            launch = launch.environment(slow_disk.insert(disk).environment());
        }
        let mut clock = None;
        if self.options.has_skewed_clocks {
            let own = SkewedClock::named(&self.env, &format!("{name}.clock"))?;
            launch = clock.insert(own).apply_to(launch);
        }

        let launch = self.with_addresses(launch, role).flag("--data-dir", &directory);
        let mut instance = Instance {
            role,
            index: self.instances.len(),
            name,
            advertised: launch.addresses(),
            launch: Mutex::new(launch),
            process: Mutex::default(),
            directory,
            small_disk,
            slow_disk,
            clock,
        };
        self.configure(&mut instance);
        Some(instance)
    }

    fn mount_disk(&self, path: PathBuf, store: usize) -> std::io::Result<Option<SmallDisk>> {
        let disk = match &self.options.disks {
            Disks::Shared => return Ok(None),
            Disks::Memory(sizes_mib) => SmallDisk::mount(path, &format!("{}m", sizes_mib[store])),
            Disks::Ext4(size_mib) => SmallDisk::mount_ext4(path, &format!("{size_mib}M")),
        };
        disk.map(Some).ok_or_else(|| std::io::Error::other("mounting is not allowed"))
    }

    /// Chooses where an instance listens, and gives it the certificate for that host.
    fn with_addresses(&self, mut launch: Launcher, role: Role) -> Launcher {
        let mut certs = self.env.path("certs");
        let own = if let Links::Namespaces(network) = &self.links {
            let (namespace, host) = network.add_member().expect("the bridge could be created");
            launch = launch.in_namespace(namespace);
            certs.push(format!("nodes/{host}"));
            let port = |number| SocketAddr::new(host, number);
            Addresses { scheduler: port(2379), store: port(20160), status: port(20180) }
        } else {
            Addresses::free()
        };
        if self.options.has_tls {
            launch = launch.flag("--certs", certs);
        }

        let flags = match role {
            // As in production, a node on a host of its own finds its address in `--join`.
            Role::Node if matches!(self.links, Links::Namespaces(_)) => Vec::new(),
            Role::Node => vec![
                ("--addr", own.scheduler),
                ("--store-addr", own.store),
                ("--status-addr", own.status),
            ],
            Role::Scheduler => vec![("--addr", own.scheduler)],
            Role::Store => vec![
                ("--addr", own.store),
                ("--status-addr", own.status),
                (
                    "--scheduler-addr",
                    self.scheduler_proxy.as_ref().map_or(self.address(), SchedulerProxy::address),
                ),
            ],
        };
        for (flag, address) in flags {
            launch = launch.flag(flag, address.to_string());
        }
        launch.with_addresses(own)
    }

    /// Opens an instance's proxies, and writes its configuration file.
    fn configure(&self, instance: &mut Instance) {
        let mut config = self.options.config.clone();
        if instance.small_disk.is_none() {
            // The shared disk may have little space, and reserves that come and go would look like data to the
            // scheduler.
            set_default(&mut config, "storage", "disk-reserve-size", "0B");
            set_default(&mut config, "storage", "disk-free-min", "512MiB");
        }

        if let Links::Proxies(proxies) = &self.links
            && instance.role != Role::Scheduler
        {
            let own = instance.addresses();
            let store = proxies.open(instance.directory(), own.store);
            instance.advertised.store = store;
            set_default(&mut config, "server", "advertise-addr", &store.to_string());

            if instance.role == Role::Node {
                let scheduler = proxies.open(instance.directory(), own.scheduler);
                instance.advertised.scheduler = scheduler;
                instance.set_flag("--advertise-addr", &scheduler.to_string());
            }
        }

        let file = self.env.write_file(&format!("{}.toml", instance.name), &config.to_string());
        instance.set_flag("--config", &file.to_string_lossy());
    }

    pub(super) fn issue_certificates(&self) {
        if !self.options.has_tls {
            return;
        }
        let mut create = self.env.launch("cert").arg("create");
        if matches!(self.links, Links::Namespaces(_)) {
            for instance in &self.instances {
                create = create.arg(instance.host().to_string());
            }
        }
        create.flag("--dir", self.env.path("certs")).run_to_end().assert_success();
    }
}

/// Sets a value unless the test has set it.
fn set_default(config: &mut Table, section: &str, key: &str, value: &str) {
    let section = config.entry(section).or_insert(Table::new().into());
    section.as_table_mut().expect("a section is a table").entry(key).or_insert(value.into());
}
