//! The stores and the sample load of a running playground, and the actions that change them.

use std::path::{Path, PathBuf};

use skerry_net::{IsolationSwitch, Security};
use skerry_server::config::Config;
use skerry_server::node::engines::StoreEngines;
use skerry_server::node::multi_store::{self, StartOptions, StoreSpec};
use skerry_server::node::{Connectivity, Listeners, Node, PortFlags};
use slog::Logger;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::controls::{Action, LoadStatus, LoadSwitch, Status, StoreState, StoreStatus};
use super::plan::{STORES_MAX, store_config, store_directory};
use super::sample_load;
use crate::error::{Error, Result};

const PORT_FLAGS: PortFlags = PortFlags { store: "--store-addr", status: "--status-addr" };

/// What the playground remembers about a store, also while it is stopped.
struct Store {
    id: u64,
    /// Has the ports that were bound, so that a restart keeps them.
    config: Config,
}

pub(super) struct Stores {
    /// The first store's configuration before its ports were bound. The others are derived from it.
    template: Config,
    data_dir: PathBuf,
    security: Security,
    logger: Logger,
    /// The stores that have ever started, in the order of their directories.
    stores: Vec<Store>,
    /// The switch of each possible store, in the same order.
    switches: [IsolationSwitch; STORES_MAX as usize],
    /// The stores that are running, in any order.
    pub(super) nodes: Vec<Node>,
    /// Has one task while the sample load is on.
    load: JoinSet<()>,
    status: watch::Sender<Status>,
}

impl Stores {
    pub(super) fn new(
        template: Config,
        data_dir: &Path,
        security: &Security,
        logger: &Logger,
    ) -> Stores {
        Stores {
            template,
            data_dir: data_dir.to_path_buf(),
            security: security.clone(),
            logger: logger.clone(),
            stores: Vec::new(),
            switches: Default::default(),
            nodes: Vec::new(),
            load: JoinSet::new(),
            status: watch::Sender::new(Status::default()),
        }
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    /// Binds the ports of the store at `index`, and records them in `config`.
    pub(super) async fn bind(
        &self,
        index: usize,
        config: &mut Config,
        flags: PortFlags,
    ) -> Result<StoreSpec> {
        let security = self.security.with_isolation(self.switches[index].clone());
        let listeners = Listeners::bind(config, flags, &security).await?;
        Ok(StoreSpec {
            directory: self.data_dir.join(store_directory(index + 1)),
            connectivity: Connectivity::Network(listeners),
            logger: self.logger.new(slog::o!("at" => config.server.addr.clone())),
            config: config.clone(),
        })
    }

    /// Starts the stores, unless that is cancelled. New ones must come in the order of their directories.
    pub(super) async fn start(
        &mut self,
        opened: Vec<(StoreSpec, StoreEngines)>,
        options: &StartOptions,
    ) -> Result<()> {
        let configs: Vec<Config> = opened.iter().map(|(spec, _)| spec.config.clone()).collect();
        // `multi_store::start` appends the new nodes, in the order of `opened`.
        let running_before = self.nodes.len();
        multi_store::start(opened, options, &mut self.nodes).await?;

        for (node, config) in self.nodes[running_before..].iter().zip(configs) {
            node.enable_backup_jobs(skerry_admin::worker::start);
            let id = node.store_id();
            let address = &config.server.addr;
            match self.stores.iter_mut().find(|store| store.config.server.addr == *address) {
                // A store whose directory was deleted comes back with another id.
                Some(store) => store.id = id,
                None => self.stores.push(Store { id, config }),
            }
        }
        self.publish_status();
        Ok(())
    }

    /// Stops the load and all running stores.
    pub(super) async fn stop(mut self) -> Result<()> {
        self.load.shutdown().await;
        Ok(multi_store::stop(self.nodes).await?)
    }

    /// Carries out an action. It succeeds without effect if the playground is already in the requested state.
    pub(super) async fn apply(&mut self, action: Action, options: &StartOptions) -> Result<()> {
        let result = match action {
            Action::Stop { store } => self.stop_store(store).await,
            Action::Start { store } => self.restart_store(store, options).await,
            Action::Isolate { store } => self.set_isolated(store, true),
            Action::Reconnect { store } => self.set_isolated(store, false),
            Action::Add => self.add_store(options).await,
            Action::Load { switch } => {
                self.switch_load(switch).await;
                Ok(())
            }
        };
        self.publish_status();
        result
    }

    async fn stop_store(&mut self, id: u64) -> Result<()> {
        self.index_of(id)?;
        if let Some(position) = self.nodes.iter().position(|node| node.store_id() == id) {
            self.nodes.remove(position).stop().await?;
        }
        Ok(())
    }

    async fn restart_store(&mut self, id: u64, options: &StartOptions) -> Result<()> {
        let index = self.index_of(id)?;
        if self.is_running(id) {
            return Ok(());
        }

        // The store may have been stopped while it was isolated, and cannot start without the scheduler.
        self.switches[index].set_isolated(false);
        self.open_and_start(index, self.stores[index].config.clone(), options).await
    }

    async fn add_store(&mut self, options: &StartOptions) -> Result<()> {
        let index = self.stores.len();
        if index >= usize::from(STORES_MAX) {
            return Err(Error(format!("a playground has at most {STORES_MAX} stores")));
        }

        // The store gets the ports that it will also have when the playground is next started.
        let mut config = store_config(&self.template, index as u16)?;
        let first = &self.stores[0].config;
        config.scheduler = first.scheduler.clone();
        config.server.scheduler_addr = first.server.scheduler_addr.clone();
        self.open_and_start(index, config, options).await
    }

    async fn open_and_start(
        &mut self,
        index: usize,
        mut config: Config,
        options: &StartOptions,
    ) -> Result<()> {
        let spec = self.bind(index, &mut config, PORT_FLAGS).await?;
        let opened = multi_store::open(vec![spec]).await?;
        self.start(opened, options).await
    }

    fn set_isolated(&self, id: u64, is_isolated: bool) -> Result<()> {
        let index = self.index_of(id)?;
        if !self.is_running(id) {
            return Err(Error(format!("store {id} is stopped; start it first")));
        }
        self.switches[index].set_isolated(is_isolated);
        Ok(())
    }

    async fn switch_load(&mut self, switch: LoadSwitch) {
        match switch {
            LoadSwitch::On if self.load.is_empty() => {
                self.status.send_modify(|status| status.load = Some(LoadStatus::default()));
                let schedulers = self.stores[0].config.server.schedulers();
                self.load.spawn(sample_load::run(schedulers, self.status.clone()));
            }
            LoadSwitch::On => {}
            LoadSwitch::Off => {
                self.load.shutdown().await;
                self.status.send_modify(|status| status.load = None);
            }
        }
    }

    fn index_of(&self, id: u64) -> Result<usize> {
        self.stores.iter().position(|store| store.id == id).ok_or_else(|| {
            let ids: Vec<String> = self.stores.iter().map(|store| store.id.to_string()).collect();
            Error(format!("this playground has no store {id}; its stores are {}", ids.join(", ")))
        })
    }

    fn is_running(&self, id: u64) -> bool {
        self.nodes.iter().any(|node| node.store_id() == id)
    }

    fn publish_status(&self) {
        let stores = self.stores.iter().zip(&self.switches).map(|(store, switch)| {
            let state = if !self.is_running(store.id) {
                StoreState::Stopped
            } else if switch.is_isolated() {
                StoreState::Isolated
            } else {
                StoreState::Running
            };
            StoreStatus {
                id: store.id,
                address: store.config.server.advertised().to_string(),
                state,
            }
        });
        self.status.send_modify(|status| status.stores = stores.collect());
    }
}
