//! The TLS of this process: its dialer, and the refusal of unprotected ports.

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

/// The folder of certificates in the scratch directory of a benchmark or a demo.
const SCRATCH_CERTS: &str = "certs";

/// The open files that connections leave, however low the limit is.
const RESERVED_FILES_MIN: u32 = 256;

/// A command talks to one cluster at a time, and sets this before it does.
static DIALER: Mutex<Option<Dialer>> = Mutex::new(None);

/// Opens the security of a server process, which from now on dials as a node. Others dial it at `advertised`.
/// The roles follow the changes of `config_file`.
pub(crate) fn open(
    config: &Config,
    config_file: Option<&Path>,
    advertised: &[&str],
    logger: &Logger,
) -> Result<Security> {
    // An engine that finds no free file stops all writes.
    let files = u32::try_from(raise_open_files_limit()).unwrap_or(u32::MAX);
    let connections_max = config.security.connections_max.min(files / 2);
    let left = (files - connections_max).saturating_sub((files / 8).max(RESERVED_FILES_MIN));
    let etcd_connections_max = config.security.etcd_connections_max.min(left);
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

/// Refuses to serve a new `directory` to a network without TLS. An existing one gets a warning, so that an upgrade
/// stops no cluster.
pub(crate) fn check_ports<'a>(
    listeners: impl IntoIterator<Item = &'a TcpListener>,
    directory: &Path,
    config: &Config,
    logger: &Logger,
) -> Result<()> {
    let mut addresses = listeners.into_iter().filter_map(|listener| listener.local_addr().ok());
    let open = addresses.find(|address| !address.ip().to_canonical().is_loopback());
    let SecurityConfig { insecure, .. } = config.security;
    let is_settled = insecure || config.security.tls_mode() == Some(TlsMode::Require);
    let Some(address) = open.filter(|_| !is_settled) else { return Ok(()) };
    let danger = format!(
        "{address} is open to the network without TLS, so any machine there can read and destroy all data; require \
         TLS (`skerry cert create HOST`, then --certs), or add --insecure (in a container: SKERRY_INSECURE=true)"
    );
    if !directory.join(MANIFEST).exists() {
        return Err(Error(danger));
    }
    warn!(logger, "{danger}");
    Ok(())
}

/// Returns the scheme of the URLs to show to the user.
pub(crate) fn scheme(config: &Config) -> &'static str {
    if config.security.tls_mode().is_some() { "https" } else { "http" }
}

pub fn dialer() -> Dialer {
    DIALER.lock().clone().unwrap_or_default()
}

pub(crate) fn set_dialer(dialer: Dialer) {
    *DIALER.lock() = Some(dialer);
}

/// Adds to the error of a client's command that a certificate was refused, unless the error says so already.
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

/// Makes certificates for the servers that this process starts in `scratch`, and dials with them.
pub(crate) fn create_scratch_certs(scratch: &Path) -> Result<()> {
    let folder = cert::create(&scratch.join(SCRATCH_CERTS), &[], cert::DEFAULT_VALIDITY_DAYS)?;
    set_dialer(Dialer::with_folder(folder.path())?);
    Ok(())
}

/// Returns the flags with which a server uses those certificates, if there are any.
pub(crate) fn scratch_cert_flags(scratch: &Path) -> Vec<OsString> {
    let certs = scratch.join(SCRATCH_CERTS);
    if certs.exists() { vec!["--certs".into(), certs.into()] } else { Vec::new() }
}
