//! The TLS setup of this process: its global dialer, and the check for ports that are exposed without TLS.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use skerry_net::{Dialer, Security, SecurityConfig, TlsMode};
use skerry_raftstore::engine::directory::MANIFEST;
use skerry_server::config::{Config, load};
use skerry_server::node::limits::raise_open_files_limit;
use slog::{Logger, warn};
use tokio::net::TcpListener;

use crate::cert;
use crate::error::{Error, Result};

/// The environment variable that supplies the default for a client's `--certs`.
pub(crate) const CERTS_VARIABLE: &str = "SKERRY_CERTS";

/// The certificate directory inside the scratch directory of a benchmark or a demo.
const SCRATCH_CERTS: &str = "certs";

/// The minimum number of file descriptors that etcd connections must leave to the engines.
const RESERVED_FILES_MIN: u32 = 256;

/// The dialer for all outgoing connections. A command talks to one cluster at a time, and sets this beforehand.
static DIALER: Mutex<Option<Dialer>> = Mutex::new(None);

/// Loads the certificates and roles of a server, and makes this process connect to others as a node. The certificate
/// must be valid for the `advertised` addresses. The roles are reloaded when `config_file` changes.
pub(crate) fn open(
    config: &Config,
    config_file: Option<&Path>,
    advertised: &[&str],
    logger: &Logger,
) -> Result<Security> {
    // Connections must not use up the file descriptors, because an engine that cannot open a file stops all writes.
    let files_max = u32::try_from(raise_open_files_limit()).unwrap_or(u32::MAX);
    // The main ports get at most half, and etcd connections must leave an eighth to the engines.
    let connections_max = config.security.connections_max.min(files_max / 2);
    let reserved_files = (files_max / 8).max(RESERVED_FILES_MIN);
    let remaining_files = (files_max - connections_max).saturating_sub(reserved_files);
    let etcd_connections_max = config.security.etcd_connections_max.min(remaining_files);
    let config =
        SecurityConfig { connections_max, etcd_connections_max, ..config.security.clone() };

    let hosts: Vec<_> = advertised.iter().map(|address| cert::bare_host(address)).collect();
    let security = Security::open(&config, &hosts, logger.clone())?;
    // A pipe cannot be read a second time.
    if let Some(path) = config_file.filter(|path| path.is_file()) {
        security.reload_roles_from(path, |name, text| Ok(load::parse(name, text)?.config.security));
    }

    set_dialer(security.dialer());
    Ok(security)
}

/// Refuses to serve a new `directory` to the network without TLS. For an existing directory it only logs a warning, so
/// that an upgrade does not stop a cluster.
pub(crate) fn check_ports<'a>(
    listeners: impl IntoIterator<Item = &'a TcpListener>,
    directory: &Path,
    config: &Config,
    logger: &Logger,
) -> Result<()> {
    if config.security.insecure || config.security.tls_mode() == Some(TlsMode::Require) {
        return Ok(());
    }

    let exposed_address = listeners
        .into_iter()
        .filter_map(|listener| listener.local_addr().ok())
        .find(|address| !address.ip().to_canonical().is_loopback());
    let Some(address) = exposed_address else { return Ok(()) };

    let message = format!(
        "{address} is open to the network without TLS, so any machine there can read and destroy all data; require \
         TLS (`skerry cert create HOST`, then --certs), or add --insecure (in a container: SKERRY_INSECURE=true)"
    );
    if !directory.join(MANIFEST).exists() {
        return Err(Error(message));
    }
    warn!(logger, "{message}");
    Ok(())
}

/// Returns the scheme of the URLs to show to the user.
pub(crate) fn scheme(config: &Config) -> &'static str {
    if config.security.tls_mode().is_some() { "https" } else { "http" }
}

/// Returns the dialer of this process. It has no TLS until a command has set one.
pub fn dialer() -> Dialer {
    DIALER.lock().clone().unwrap_or_default()
}

pub(crate) fn set_dialer(dialer: Dialer) {
    *DIALER.lock() = Some(dialer);
}

/// Adds the reason for a recently refused certificate to `error`, unless the message already contains it.
pub(crate) fn with_tls_refusal(error: Error) -> Error {
    match dialer().recent_refusals().pop_first() {
        Some((server, reason)) if !error.0.contains(&reason) => {
            Error(format!("{server}: {reason} ({error})"))
        }
        _ => error,
    }
}

/// Reads [`CERTS_VARIABLE`], for a command whose other flags decide whether it applies.
pub(crate) fn certs_from_env() -> Option<PathBuf> {
    std::env::var_os(CERTS_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// Creates certificates for the servers that this process starts in `scratch`, and uses them for its own connections.
pub(crate) fn create_scratch_certs(scratch: &Path) -> Result<()> {
    let certs = cert::create(&scratch.join(SCRATCH_CERTS), &[], cert::DEFAULT_VALIDITY_DAYS)?;
    set_dialer(Dialer::with_directory(certs.path())?);
    Ok(())
}

/// Returns the flags that make a server use the certificates in `scratch`, if there are any.
pub(crate) fn scratch_cert_flags(scratch: &Path) -> Vec<OsString> {
    let certs = scratch.join(SCRATCH_CERTS);
    if certs.exists() { vec!["--certs".into(), certs.into()] } else { Vec::new() }
}
