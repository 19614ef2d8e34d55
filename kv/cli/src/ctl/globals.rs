//! The global options of `skerry ctl`, and the clients of the cluster that they name. Used by its subcommands.

use std::path::PathBuf;

use skerry_admin::AdminClient;

use crate::error::Result;
use crate::http::HttpClient;
use crate::security::dialer;

pub(super) struct Globals {
    pub(super) schedulers: Vec<String>,
    /// The directory of `--certs`.
    pub(super) certs: Option<PathBuf>,
    pub(super) is_json: bool,
    pub(super) http: HttpClient,
}

impl Globals {
    /// Connects the client that backups, restores, imports and exports use.
    pub(super) async fn connect_admin(&self) -> Result<AdminClient> {
        Ok(AdminClient::connect(&self.schedulers, dialer()).await?)
    }
}
