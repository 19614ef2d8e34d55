//! Finds the data that an export, or an import from a running cluster, does not copy. Both read one keyspace through
//! TiKV's protocol, and an operator must not mistake that for the whole cluster.

use std::fmt;

use skerry_client_core::{BackupExt as _, ColumnFamilyExt as _};
use skerry_proto::etcd::{TenantId, is_reserved};

use crate::cluster::Admin;
use crate::error::{Error, Result};
use crate::etcd::{is_unused_default, live_tenants};
use crate::range::KeySelection;

/// Data that a copy leaves out. Its message also tells the operator how to copy that data.
#[derive(Debug)]
pub enum Omission {
    Keyspace(String),
    ColumnFamily(&'static str),
    EtcdTenant(String),
    /// The cluster has had tenants, and the caller may not list them.
    UnknownEtcdTenants,
}

impl fmt::Display for Omission {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Omission::Keyspace(name) => {
                write!(formatter, "the keyspace {name}; copy it with --keyspace {name}")
            }
            Omission::ColumnFamily(name) => {
                write!(formatter, "the raw keys in the column family {name}; a backup has them")
            }
            Omission::EtcdTenant(name) => write!(
                formatter,
                "the etcd tenant {name}; a backup has it, and `etcdctl get '' --prefix -w json` prints it"
            ),
            Omission::UnknownEtcdTenants => formatter.write_str(
                "all etcd tenants, which this certificate may not list; a backup has them",
            ),
        }
    }
}

/// Returns what a copy of `keys` in the default keyspace leaves out. A copy of a range is not meant to have other
/// keyspaces or tenants, so those are listed only for a copy of all keys.
pub async fn find(
    cluster: &dyn Admin,
    keys: &KeySelection,
    with_raw: bool,
) -> Result<Vec<Omission>> {
    let client = cluster.client();
    let mut omissions = Vec::new();

    // Only API version 1 has further column families. TiKV, which reports no format, keeps its transactions in them.
    if with_raw && client.keyspace().is_none() && cluster.format() > 0 {
        for family in ["lock", "write"] {
            if client.has_keys_in(family, &keys.start, &keys.end).await? {
                omissions.push(Omission::ColumnFamily(family));
            }
        }
    }

    if !keys.start.is_empty() || !keys.end.is_empty() {
        return Ok(omissions);
    }

    if let Some(copied) = client.keyspace() {
        let keyspaces = cluster.keyspaces().await?.keyspaces;
        let others = keyspaces.into_iter().filter(|(_, id)| *id != copied.get());
        omissions.extend(others.map(|(name, _)| Omission::Keyspace(name)));
    }
    omissions.extend(etcd_tenants(cluster).await?);
    Ok(omissions)
}

/// Returns an omission for each etcd tenant that may have data.
async fn etcd_tenants(cluster: &dyn Admin) -> Result<Vec<Omission>> {
    // Listing tenants needs a role, so first check whether a region was ever split off for one, which anyone can see.
    let last_region = cluster.client().look_up_region(&TenantId::END.start_key()).await?;
    if !is_reserved(&last_region.start_key) {
        return Ok(Vec::new());
    }

    let tenants = match live_tenants(cluster).await {
        Err(Error::Denied(_)) => return Ok(vec![Omission::UnknownEtcdTenants]),
        result => result?,
    };

    let mut omissions = Vec::new();
    for tenant in tenants {
        // A tenant that does not respond may have data, and must not keep the other keys from being copied.
        if !is_unused_default(cluster, &tenant).await.unwrap_or(false) {
            omissions.push(Omission::EtcdTenant(tenant.name));
        }
    }
    Ok(omissions)
}
