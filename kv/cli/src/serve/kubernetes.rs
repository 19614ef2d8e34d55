//! `--zone-from-node`: reads the zone of a Kubernetes node from the API server. The store does this itself, because the
//! downward API does not expose node labels, and the image has no shell for an init container.

use std::error::Error as StdError;
use std::path::Path;
use std::time::Duration;
use std::{env, fs, iter};

use reqwest::{Certificate, Client};
use serde_json::Value;
use skerry_raftstore::engine::directory::owner_of;
use skerry_server::config::ServerConfig;
use slog::{Logger, warn};

use crate::error::{Error, Result};

const SERVICE_ACCOUNT_DIRECTORY: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";
const TIMEOUT: Duration = Duration::from_secs(10);

/// Labels the store in `directory` with the zone of `node`. An existing store starts even if the API server is
/// unreachable, because the scheduler remembers its labels.
pub(crate) async fn label_zone(
    config: &mut ServerConfig,
    node: &str,
    directory: &Path,
    logger: &Logger,
) -> Result<()> {
    match fetch_zone(node).await {
        Ok(Some(zone)) => {
            config.labels.insert("zone".to_string(), zone);
        }
        Ok(None) => warn!(logger, "the Kubernetes node {node} has no label {ZONE_LABEL}"),
        Err(error) => {
            let causes = iter::successors(Some(&error as &dyn StdError), |error| (*error).source());
            let causes = causes.map(ToString::to_string).collect::<Vec<_>>().join(": ");
            let problem = format!("cannot read the zone of the Kubernetes node {node}: {causes}");

            let is_new_store = owner_of(directory).is_none();
            if is_new_store {
                return Err(Error(problem));
            }
            warn!(logger, "{problem}; the store keeps its zone");
        }
    }
    Ok(())
}

/// Why the zone cannot be read. It is displayed together with its sources.
#[derive(Debug, thiserror::Error)]
enum ZoneError {
    #[error("{0} is not set, so this is not a pod")]
    MissingVariable(&'static str),

    #[error("{path}")]
    Read { path: String, source: std::io::Error },

    #[error(transparent)]
    Http(#[from] reqwest::Error),

    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// Fetches the zone label of `node`, with the credentials of the pod's service account.
async fn fetch_zone(node: &str) -> Result<Option<String>, ZoneError> {
    let read_variable = |name: &'static str| {
        let value = env::var_os(name).and_then(|value| value.into_string().ok());
        value.ok_or(ZoneError::MissingVariable(name))
    };
    let read_file = |name| {
        let path = format!("{SERVICE_ACCOUNT_DIRECTORY}/{name}");
        fs::read_to_string(&path).map_err(|source| ZoneError::Read { path, source })
    };

    let host = read_variable("KUBERNETES_SERVICE_HOST")?;
    let port = read_variable("KUBERNETES_SERVICE_PORT")?;
    let host = if host.contains(':') { format!("[{host}]") } else { host };

    // This fails only if the backup code has installed the provider already.
    #[allow(deprecated, reason = "ring has no post-quantum key exchange")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let authorities = Certificate::from_pem_bundle(read_file("ca.crt")?.as_bytes())?;
    let client =
        Client::builder().tls_certs_only(authorities).no_proxy().timeout(TIMEOUT).build()?;

    let request = client.get(format!("https://{host}:{port}/api/v1/nodes/{node}"));
    let response =
        request.bearer_auth(read_file("token")?.trim()).send().await?.error_for_status()?;
    let node: Value = serde_json::from_slice(&response.bytes().await?)?;
    Ok(node["metadata"]["labels"][ZONE_LABEL].as_str().map(String::from))
}
