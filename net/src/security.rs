//! What all ports of a server process share: certificates, roles, connection limits and counters.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use skerry_base::key_scope::KeyScopes;
use slog::{Discard, Logger, error, info, o, warn};

use crate::Result;
use crate::config::{LimitedClient, SecurityConfig, TlsMode};
use crate::counters::{OpenConnections, SecurityCounters, SecurityEvent};
use crate::credentials::Credentials;
use crate::dial::Dialer;
use crate::isolation::IsolationSwitch;
use crate::limits::ConnectionLimiter;
use crate::role_file::{ParseSection, RoleFile};

/// The security of all ports of a process. Clones share it. The default has no TLS.
#[derive(Clone)]
pub struct Security(pub(crate) Arc<SecurityInner>);

#[derive(Clone)]
pub(crate) struct SecurityInner {
    /// The settings at startup. For the current roles, see [`Security::current_config`].
    pub(crate) config: SecurityConfig,
    /// `None` without TLS.
    pub(crate) credentials: Option<Arc<Credentials>>,
    pub(crate) limiter: Arc<ConnectionLimiter>,
    pub(crate) etcd_limiter: Arc<ConnectionLimiter>,
    pub(crate) counters: Arc<SecurityCounters>,
    pub(crate) logger: Logger,
    pub(crate) isolation: Option<IsolationSwitch>,
}

impl Default for Security {
    fn default() -> Security {
        Security::open(&SecurityConfig::default(), &[], Logger::root(Discard, o!()))
            .expect("the default configuration reads no files")
    }
}

impl Security {
    /// Reads the files of `config`, and checks that other nodes would accept this one at `hosts`.
    pub fn open(config: &SecurityConfig, hosts: &[String], logger: Logger) -> Result<Security> {
        let event_logger = logger.clone();
        let counters =
            Arc::new(SecurityCounters::new(move |event| log_event(&event_logger, event)));
        let credentials = match config.tls_mode() {
            Some(_) => Some(Credentials::open(config, Some(hosts.to_vec()), counters.clone())?),
            None => None,
        };

        Ok(Security(Arc::new(SecurityInner {
            config: config.clone(),
            credentials,
            limiter: ConnectionLimiter::new(config),
            etcd_limiter: ConnectionLimiter::for_etcd(config),
            counters,
            logger,
            isolation: None,
        })))
    }

    /// Returns a clone whose connections, both accepted and dialled, are controlled by `switch`.
    pub fn with_isolation(&self, switch: IsolationSwitch) -> Security {
        Security(Arc::new(SecurityInner {
            isolation: Some(switch),
            ..SecurityInner::clone(&self.0)
        }))
    }

    /// Reloads the roles from the configuration file at `path` from now on. Does nothing without TLS.
    pub fn reload_roles_from(&self, path: &Path, parse: ParseSection) {
        if let Some(credentials) = &self.0.credentials {
            *credentials.role_file.lock() = Some(RoleFile::new(path.to_path_buf(), parse));
        }
    }

    /// Looks up each keyspace that `limited-clients` names, and updates the rights of those clients. `look_up` returns
    /// `None` for a name that no keyspace has. If it fails, nothing changes.
    pub async fn update_keyspace_ids<E, F: Future<Output = Result<Option<u32>, E>>>(
        &self,
        look_up: impl Fn(String) -> F,
    ) -> Result<(), E> {
        let Some(credentials) = &self.0.credentials else { return Ok(()) };
        let _looking_up = credentials.lookup_lock.lock().await;
        let config = self.current_config();
        let names: BTreeSet<&String> =
            config.limited_clients.iter().filter_map(LimitedClient::keyspace_name).collect();
        if names.is_empty() && config.keyspace_ids.is_empty() {
            return Ok(());
        }

        let mut ids = BTreeMap::new();
        for name in names {
            if let Some(id) = look_up(name.clone()).await? {
                ids.insert(name.clone(), id);
            }
        }

        // This fails only if the node's own certificate has become invalid, which the reload task reports.
        let credentials = credentials.clone();
        let _ = tokio::task::spawn_blocking(move || credentials.set_keyspace_ids(ids)).await;
        Ok(())
    }

    /// Returns the settings with the roles that are in use now.
    pub fn current_config(&self) -> Arc<SecurityConfig> {
        match &self.0.credentials {
            Some(credentials) => credentials.current().config.clone(),
            None => Arc::new(self.0.config.clone()),
        }
    }

    /// Returns the mode, or `None` without TLS.
    pub fn tls_mode(&self) -> Option<TlsMode> {
        self.0.config.tls_mode()
    }

    /// Returns the keys of all [limited clients](crate::LimitedClient).
    pub fn scopes(&self) -> KeyScopes {
        match &self.0.credentials {
            Some(credentials) => credentials.scopes.clone(),
            None => KeyScopes::default(),
        }
    }

    /// Returns the schemes of this process's URLs. Clients that ignore schemes take the first.
    pub fn schemes(&self) -> &'static [&'static str] {
        match self.tls_mode() {
            None => &["http"],
            Some(TlsMode::Accept | TlsMode::Prefer) => &["http", "https"],
            Some(TlsMode::Require) => &["https"],
        }
    }

    /// Returns the dialer for connections to other nodes.
    pub fn dialer(&self) -> Dialer {
        let plain = Dialer { isolation: self.0.isolation.clone(), ..Dialer::default() };
        if self.tls_mode() == Some(TlsMode::Accept) {
            return plain;
        }
        Dialer { credentials: self.0.credentials.clone(), ..plain }
    }

    /// Returns the connections, refusals and certificates of the process, as text for `/metrics`.
    pub fn metrics(&self) -> String {
        let context = self.0.credentials.as_ref().map(|credentials| credentials.current());
        let validity = context.and_then(|context| context.validity());

        let etcd = self.0.etcd_limiter.open_counts();
        let other = self.0.limiter.open_counts();
        let open = OpenConnections { plain: etcd.plain + other.plain, tls: etcd.tls + other.tls };
        self.0.counters.metrics(open, validity)
    }
}

fn log_event(logger: &Logger, event: SecurityEvent<'_>) {
    match event {
        SecurityEvent::PeerRefused { reason, peer, detail, count } => {
            warn!(logger, "a peer was refused"; "reason" => reason,
                "peer" => %peer, "detail" => %detail, "so_far" => count);
        }
        SecurityEvent::RefusedByPeer { reason, peer } => {
            error!(logger, "another node refuses this node's certificate"; "reason" => reason, "peer" => %peer);
        }
        SecurityEvent::Reloaded { changed } => info!(logger, "the changed {changed} are in use"),
        SecurityEvent::ReloadFailed { reason } => {
            error!(logger, "the changed TLS files or roles cannot be used; keeping the old ones"; "reason" => reason);
        }
    }
}
