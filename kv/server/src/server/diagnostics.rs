//! The `/diagnostics` page, which `skerry ctl diagnose` collects from every store and scheduler. A process builds the
//! page without contacting any other.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skerry_proto::redaction::Redaction;

use crate::logging;

/// The contents of the page.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnostics {
    /// The output of [`version`].
    pub version: Value,
    /// The effective configuration.
    pub config: Value,
    /// Whether this process hides or marks user keys in its logs and messages.
    pub redacts: bool,
    /// The most recent log lines.
    pub log: Vec<Value>,
    /// The addresses of all schedulers. Only a scheduler fills this in, from its local data.
    pub schedulers: Vec<String>,
    /// The status addresses of all stores. Only a scheduler fills this in, from its local data.
    pub stores: Vec<String>,
}

impl Diagnostics {
    /// Collects the fields that stores and schedulers have in common.
    pub(crate) fn new(config: Value) -> Diagnostics {
        Diagnostics {
            version: version(),
            config,
            redacts: Redaction::current() != Redaction::Shown,
            log: logging::recent_lines(),
            ..Diagnostics::default()
        }
    }
}

/// Describes this program and its machine.
pub fn version() -> Value {
    json!({
        "skerry": env!("CARGO_PKG_VERSION"),
        "git_hash": option_env!("SKERRY_GIT_HASH"),
        "os": std::env::consts::OS,
        "arch": std::env::consts::ARCH,
        "cores": skerry_base::time::cores(),
    })
}
