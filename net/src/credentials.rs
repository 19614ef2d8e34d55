//! Keeps the [`TlsContext`] current, for `acceptor` and `dial`.
//!
//! 1. A task reads all files at an interval and compares their contents: file times mislead when links are swapped.
//! 2. If they differ and can be used together, new handshakes use them. Otherwise the old ones stay in use.
//! 3. If the authorities or revocation lists have changed, open connections that fail a new check are closed.
//! 4. The roles in the configuration file are reloaded in the same way. A connection whose roles have changed is
//!    closed, so that its open streams end. The peer gets its new roles when it connects again.
//! 5. The same happens when the keyspaces that the roles name get other ids.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use parking_lot::Mutex;
use skerry_base::key_scope::KeyScopes;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::certificates::parse_certificate;
use crate::config::SecurityConfig;
use crate::counters::{RefusalReason, SecurityCounters, SecurityEvent};
use crate::diagnosis::{explain_tls_error, refusal_by_server};
use crate::role_file::RoleFile;
use crate::roles::{CertNames, Identities};
use crate::tls_context::{PresentedChain, TlsContext, TlsFiles};
use crate::{Result, now_s};

/// A reload failure is reported once it has occurred this many times in a row. A certificate and its key are not
/// replaced at the same moment, so a single failure is normal.
const FAILURES_TO_REPORT: u32 = 2;

/// The certificates and roles of a process, and the open connections that depend on them.
pub(crate) struct Credentials {
    /// `None` if the roles are fixed.
    pub(crate) role_file: Mutex<Option<RoleFile>>,
    /// The key ranges of all [limited clients](crate::LimitedClient).
    pub(crate) scopes: KeyScopes,
    /// The hosts that a node advertises. `None` for a client.
    pub(crate) node_hosts: Option<Vec<String>>,
    current: Mutex<Arc<TlsContext>>,
    /// Held while a new context is derived from the current one, so that no change undoes another.
    update_lock: Mutex<()>,
    /// Held from a lookup of keyspaces until its result is in use, so that no older result replaces a newer one.
    pub(crate) lookup_lock: tokio::sync::Mutex<()>,
    reload_failure: Mutex<ReloadFailure>,
    connections: Mutex<Vec<Weak<PeerTrust>>>,
    reload_task: Mutex<Option<JoinHandle<()>>>,
    pub(crate) counters: Arc<SecurityCounters>,
}

/// The outcome of the latest reload.
#[derive(Clone, Default)]
struct ReloadFailure {
    /// The error message, or empty if the reload succeeded.
    reason: String,
    /// How many reloads in a row have had this outcome.
    count: u32,
}

/// Whether the peer of an open connection is still trusted.
pub(crate) struct PeerTrust {
    presented: PresentedChain,
    address: SocketAddr,
    pub(crate) identities: Arc<Mutex<Identities>>,
    pub(crate) is_revoked: AtomicBool,
    /// Wakes the connection's reader when `is_revoked` is set.
    pub(crate) read_waker: AtomicWaker,
    counters: Arc<SecurityCounters>,
}

impl PeerTrust {
    pub(crate) fn new(
        presented: PresentedChain,
        address: SocketAddr,
        counters: Arc<SecurityCounters>,
    ) -> Arc<PeerTrust> {
        let mut identities = Identities::default();
        if let Some(leaf) = presented.chain.first().and_then(parse_certificate) {
            identities.add(&CertNames::from_certificate(&leaf));
        }

        Arc::new(PeerTrust {
            presented,
            address,
            identities: Arc::new(Mutex::new(identities)),
            is_revoked: false.into(),
            read_waker: AtomicWaker::new(),
            counters,
        })
    }

    /// Fails if the peer is no longer trusted.
    pub(crate) fn check(&self) -> std::io::Result<()> {
        if self.is_revoked.load(Ordering::SeqCst) {
            return Err(std::io::Error::other("the peer's certificate is no longer trusted"));
        }
        Ok(())
    }

    /// Closes the connection unless `new` accepts its peer with the same roles as `old`.
    fn revalidate(&self, old: &TlsContext, new: &TlsContext) {
        if !new.has_same_authorities(old)
            && let Err(error) = new.verify(&self.presented)
        {
            let (reason, message) = explain_tls_error(&error);
            self.revoke(reason, &message);
        } else if new.config != old.config
            && self.identities.lock().have_changed(&old.config, &new.config)
        {
            self.revoke(
                RefusalReason::Role,
                "the roles of a certificate on this connection have changed",
            );
        }
    }

    /// Makes all further reads and writes of the connection fail.
    pub(crate) fn revoke(&self, reason: RefusalReason, message: &str) {
        self.counters.record_refusal(reason, self.address, &message);
        self.is_revoked.store(true, Ordering::SeqCst);
        self.read_waker.wake();
    }

    /// Logs a read error that says why a server refuses this node. With TLS 1.3 that follows the client's handshake.
    pub(crate) fn log_refusal(&self, error: &std::io::Error) {
        if let Some(reason) = refusal_by_server(error) {
            self.counters.record_remote_refusal(self.address, reason);
        }
    }
}

impl Credentials {
    /// Reads and validates the TLS files that `config` names.
    pub(crate) fn open(
        config: &SecurityConfig,
        node_hosts: Option<Vec<String>>,
        counters: Arc<SecurityCounters>,
    ) -> Result<Arc<Credentials>> {
        let tls = load(TlsFiles::read(config)?, config, node_hosts.as_deref())?;
        Ok(Arc::new(Credentials {
            role_file: Mutex::default(),
            scopes: KeyScopes::new(config.named_scopes()),
            node_hosts,
            current: Mutex::new(tls),
            update_lock: Mutex::default(),
            lookup_lock: Default::default(),
            reload_failure: Mutex::default(),
            connections: Mutex::default(),
            reload_task: Mutex::default(),
            counters,
        }))
    }

    pub(crate) fn current(&self) -> Arc<TlsContext> {
        self.current.lock().clone()
    }

    /// Starts the reload task unless it is running. In a client, the task may have ended with the runtime that made the
    /// first call.
    pub(crate) fn ensure_reload_task(self: &Arc<Self>) {
        let mut reload_task = self.reload_task.lock();
        if reload_task.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }

        let interval = Duration::from_millis(self.current().config.reload_interval_ms.into());
        let credentials = Arc::downgrade(self);
        *reload_task = Some(tokio::spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                let Some(credentials) = credentials.upgrade() else { return };
                // An error means that the runtime is stopping.
                let _ = spawn_blocking(move || credentials.reload()).await;
            }
        }));
    }

    /// Reloads the TLS files and roles, and reports a failure that persists. Blocks on disk I/O.
    pub(crate) fn reload(&self) {
        let reason = self.try_reload().err().map(|error| error.to_string()).unwrap_or_default();

        let mut failure = self.reload_failure.lock();
        let count = if failure.reason == reason { failure.count.saturating_add(1) } else { 1 };
        if count == FAILURES_TO_REPORT && !reason.is_empty() {
            self.counters.failed_reloads.fetch_add(1, Ordering::Relaxed);
            self.counters.log(SecurityEvent::ReloadFailed { reason: &reason });
        }
        *failure = ReloadFailure { reason, count };
    }

    /// Returns why the changed files are not in use.
    pub(crate) fn reload_error(&self) -> Option<String> {
        let ReloadFailure { reason, count } = self.reload_failure.lock().clone();
        (count >= FAILURES_TO_REPORT && !reason.is_empty()).then_some(reason)
    }

    /// Uses these ids for the keyspaces that limited clients are granted by name.
    pub(crate) fn set_keyspace_ids(&self, keyspace_ids: BTreeMap<String, u32>) -> Result<()> {
        let _updating = self.update_lock.lock();
        let old = self.current();
        let config = SecurityConfig {
            keyspace_ids,
            has_keyspace_ids: true,
            ..SecurityConfig::clone(&old.config)
        };
        self.install(&old.files, &config)
    }

    /// Installs as much of the changed files and roles as can be used, and fails if any part cannot.
    fn try_reload(&self) -> Result<()> {
        let _updating = self.update_lock.lock();
        let old = self.current();
        let files = TlsFiles::read(&old.config);
        let config = match &mut *self.role_file.lock() {
            Some(role_file) => role_file.poll(&old.config),
            None => Ok(SecurityConfig::clone(&old.config)),
        };

        // Try the new files and roles together first: a certificate with a new name needs the role for that name.
        let new_files = files.as_ref().unwrap_or(&old.files);
        let new_config = config.as_ref().unwrap_or(&old.config);
        let installed = self.install(new_files, new_config);

        // A mistake in the roles must not hold up a renewal, nor a bad certificate the removal of a role.
        let have_both_changed = *new_files != old.files && *new_config != *old.config;
        if installed.is_err() && have_both_changed {
            self.install(new_files, &old.config)
                .or_else(|_| self.install(&old.files, new_config))?;
        }

        // Errors from reading are reported only now, after the usable parts were installed.
        files.and(config).and(installed)
    }

    /// Uses these files and roles from now on, unless they are in use already or cannot be used.
    fn install(&self, files: &TlsFiles, config: &SecurityConfig) -> Result<()> {
        let old = self.current();
        if *files == old.files && *config == *old.config && !old.is_outdated(now_s()) {
            return Ok(());
        }
        let new = load(files.clone(), config, self.node_hosts.as_deref())?;

        // The store must isolate a new limited client before its first request.
        self.scopes.replace(config.named_scopes());
        *self.current.lock() = new.clone();
        let connections: Vec<_> =
            self.connections.lock().iter().filter_map(Weak::upgrade).collect();
        for peer_trust in connections {
            peer_trust.revalidate(&old, &new);
        }

        self.counters.reloads.fetch_add(1, Ordering::Relaxed);
        let changed = if new.config == old.config { "TLS files" } else { "roles" };
        self.counters.log(SecurityEvent::Reloaded { changed });
        Ok(())
    }

    /// Registers a connection, so that each reload checks its peer again.
    pub(crate) fn register_connection(
        &self,
        presented: PresentedChain,
        address: SocketAddr,
        handshake_tls: &TlsContext,
    ) -> Arc<PeerTrust> {
        let peer_trust = PeerTrust::new(presented, address, self.counters.clone());

        let mut connections = self.connections.lock();
        // Remove closed connections only when the vector would otherwise grow.
        if connections.len() == connections.capacity() {
            connections.retain(|peer_trust| peer_trust.strong_count() > 0);
        }
        connections.push(Arc::downgrade(&peer_trust));
        drop(connections);

        // A reload during the handshake has not seen this connection.
        let current = self.current();
        if !std::ptr::eq(&*current, handshake_tls) {
            peer_trust.revalidate(handshake_tls, &current);
        }
        peer_trust
    }
}

/// Builds a TLS context. For a node, it also checks that other nodes would accept the certificate.
fn load(
    files: TlsFiles,
    config: &SecurityConfig,
    node_hosts: Option<&[String]>,
) -> Result<Arc<TlsContext>> {
    let tls = TlsContext::new(files, config)?;
    if let Some(hosts) = node_hosts {
        tls.check_as_node(&config.cert_path, hosts)?;
    }
    Ok(Arc::new(tls))
}
