//! `/diagnostics`: what a store or scheduler contributes to `skerry ctl diagnose`. It needs no other process.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skerry_proto::redaction::Redaction;

use crate::logging;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Diagnostics {
    pub version: Value,
    pub config: Value,
    /// Whether keys in this process's texts are hidden or marked.
    pub redacts: bool,
    pub log: Vec<Value>,
    /// From a scheduler's own rows: the addresses of the schedulers, and the status addresses of the stores.
    pub schedulers: Vec<String>,
    pub stores: Vec<String>,
}

impl Diagnostics {
    pub(crate) fn new(config: Value) -> Diagnostics {
        let redacts = Redaction::current() != Redaction::Shown;
        Diagnostics {
            version: version(),
            config,
            redacts,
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
