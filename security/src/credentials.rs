//! Keeps the [`Trust`] current, for `acceptor` and `dial`.
//!
//! 1. A task reads all files at an interval and compares their contents: file times mislead when links are swapped.
//! 2. If they differ and can be used together, new handshakes use them. Otherwise the old ones stay in use.
//! 3. If the authorities or revocation lists have changed, every open connection is checked again, and cut if it fails.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use rustls::AlertDescription;
use slog::{error, info};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::config::SecurityConfig;
use crate::counters::Counters;
use crate::trust::{Files, Shown, Trust, explained};
use crate::{Result, locked};

pub(crate) struct Credentials {
    config: SecurityConfig,
    /// The hosts that a node advertises. `None` for a client.
    pub(crate) node_hosts: Option<Vec<String>>,
    current: Mutex<Arc<Trust>>,
    /// The last failure to reload, and how often in a row it was seen.
    failure: Mutex<(String, u32)>,
    standings: Mutex<Vec<Weak<Standing>>>,
    watcher: Mutex<Option<JoinHandle<()>>>,
    pub(crate) counters: Arc<Counters>,
}

/// Whether the peer of an open connection is still trusted.
pub(crate) struct Standing {
    shown: Shown,
    address: SocketAddr,
    pub(crate) is_lost: AtomicBool,
    /// Wakes the connection's reader when the standing is lost.
    pub(crate) reader: AtomicWaker,
    counters: Arc<Counters>,
}

impl Standing {
    /// Logs a read error that says why a server refuses this node. With TLS 1.3 that follows the client's handshake.
    pub(crate) fn log_refusal(&self, error: &std::io::Error) {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        let Some(rustls::Error::AlertReceived(alert)) = cause else { return };
        let reason = match alert {
            AlertDescription::CertificateRevoked => "it is revoked",
            AlertDescription::CertificateExpired => "it has expired, or is not valid yet",
            AlertDescription::UnknownCA => "its authority is not trusted there",
            AlertDescription::CertificateUnknown => "its name may have no role there",
            _ => return,
        };
        self.counters.refused_by(self.address, reason);
    }
}

impl Credentials {
    pub(crate) fn open(
        config: &SecurityConfig,
        node_hosts: Option<Vec<String>>,
        counters: Arc<Counters>,
    ) -> Result<Arc<Credentials>> {
        let trust = load(Files::read(config)?, config, node_hosts.as_deref())?;
        Ok(Arc::new(Credentials {
            config: config.clone(),
            node_hosts,
            current: Mutex::new(trust),
            failure: Mutex::default(),
            standings: Mutex::default(),
            watcher: Mutex::default(),
            counters,
        }))
    }

    pub(crate) fn current(&self) -> Arc<Trust> {
        locked(&self.current).clone()
    }

    /// Starts the task that reloads, unless it runs. A client's may have ended with the runtime of its first call.
    pub(crate) fn watch(self: &Arc<Self>) {
        let mut watcher = locked(&self.watcher);
        if watcher.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let interval = Duration::from_millis(self.config.reload_interval_ms.into());
        let credentials = Arc::downgrade(self);
        *watcher = Some(tokio::spawn(async move {
            loop {
                tokio::time::sleep(interval).await;
                let Some(credentials) = credentials.upgrade() else { return };
                // An error means that the runtime is stopping.
                let _ = spawn_blocking(move || credentials.reload()).await;
            }
        }));
    }

    /// Blocks on the disk.
    pub(crate) fn reload(&self) {
        let Counters { failed_reloads, logger, .. } = &*self.counters;
        let reason = self.take_changes().err().map(|error| error.to_string()).unwrap_or_default();
        let mut failure = locked(&self.failure);
        let times = if failure.0 == reason { failure.1.saturating_add(1) } else { 1 };
        // A certificate and its key are not replaced at the same moment, so the first failure means nothing.
        if times == 2 && !reason.is_empty() {
            failed_reloads.fetch_add(1, Ordering::Relaxed);
            error!(logger, "the changed TLS files cannot be used; keeping the old ones"; "reason" => &reason);
        }
        *failure = (reason, times);
    }

    /// Returns why the changed files are not in use.
    pub(crate) fn reload_error(&self) -> Option<String> {
        let (reason, times) = locked(&self.failure).clone();
        (times >= 2 && !reason.is_empty()).then_some(reason)
    }

    fn take_changes(&self) -> Result<()> {
        let (old, files) = (self.current(), Files::read(&self.config)?);
        if files == old.files {
            return Ok(());
        }
        let new = load(files, &self.config, self.node_hosts.as_deref())?;
        *locked(&self.current) = new.clone();
        if !new.files.trust_the_same(&old.files) {
            let open: Vec<_> = locked(&self.standings).iter().filter_map(Weak::upgrade).collect();
            open.iter().for_each(|standing| self.review(standing, &new));
        }
        self.counters.reloads.fetch_add(1, Ordering::Relaxed);
        info!(self.counters.logger, "the changed TLS files are in use");
        Ok(())
    }

    /// Registers a connection whose handshake used `used`.
    pub(crate) fn enrol(&self, shown: Shown, address: SocketAddr, used: &Trust) -> Arc<Standing> {
        let standing = Arc::new(Standing {
            shown,
            address,
            is_lost: false.into(),
            reader: AtomicWaker::new(),
            counters: self.counters.clone(),
        });
        let mut standings = locked(&self.standings);
        if standings.len() == standings.capacity() {
            standings.retain(|standing| standing.strong_count() > 0);
        }
        standings.push(Arc::downgrade(&standing));
        drop(standings);
        // A reload during the handshake has not seen this connection.
        let current = self.current();
        if !current.files.trust_the_same(&used.files) {
            self.review(&standing, &current);
        }
        standing
    }

    fn review(&self, standing: &Standing, trust: &Trust) {
        if let Err(error) = trust.check(&standing.shown) {
            let (reason, sentence) = explained(&error);
            self.counters.refuse(reason, standing.address, &sentence);
            standing.is_lost.store(true, Ordering::SeqCst);
            standing.reader.wake();
        }
    }
}

fn load(
    files: Files,
    config: &SecurityConfig,
    node_hosts: Option<&[String]>,
) -> Result<Arc<Trust>> {
    let trust = Trust::new(files, config)?;
    if let Some(hosts) = node_hosts {
        trust.check_as_node(&config.cert_path, hosts)?;
    }
    Ok(Arc::new(trust))
}
