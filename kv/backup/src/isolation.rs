//! Keeps one etcd tenant from stopping a job that serves all: a backup, a restore, a standby or a promotion.
//!
//! 1. An operation on one tenant runs in `etcd::attribute`, which decides whose fault a failure is.
//! 2. The job passes the result to [`TenantFailures::isolate`]. That records a fault of the tenant, which the job then
//!    skips and finally reports. Any other error ends the job, so that it is resumed or retried as a whole.
//!
//! **Invariant.** A tenant is not blamed for an outage of the cluster or of the location. Checked by
//! `disaster_seeds_hold`.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::error::{Error, Result};
use crate::text::join_truncated;

/// The tenants that a job has left out, by name, each with its first failure.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TenantFailures(pub BTreeMap<String, String>);

impl TenantFailures {
    /// Records a fault of the tenant `name`, and returns `None` for it. Other errors are passed on.
    pub(crate) fn isolate<T>(&mut self, name: &str, result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(Error::Tenant(error)) => {
                self.0.entry(name.to_string()).or_insert_with(|| error.to_string());
                Ok(None)
            }
            other => other.map(Some),
        }
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Lists the first few tenants with their failures.
impl fmt::Display for TenantFailures {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tenants = self.0.iter().map(|(name, reason)| format!("{name} ({reason})"));
        formatter.write_str(&join_truncated(tenants))
    }
}

/// Marks the refusal of a request about one tenant as the fault of that tenant.
pub(crate) fn attribute_refusal(error: Error) -> Error {
    use skerry_client::Error::Invalid;
    match error {
        Error::Refused(_) | Error::Cluster(Invalid(_)) => Error::Tenant(error.into()),
        other => other,
    }
}
