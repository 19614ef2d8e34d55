//! Warns about etcd tenants whose TLS clients cannot reach them, or are admitted by a common name alone.

use skerry_net::etcd_clients::NO_TENANT_REMEDY;
use skerry_proto::etcd::ALLOW_COMMON_NAME;
use skerry_proto::metapb::Store;
use skerry_proto::nodepb::EtcdTlsReport;

use super::findings::EXAMPLES_MAX;
use super::{Finding, HealthInputs, suggest};
use crate::cluster::Cluster;

/// The tenants that these checks concern.
#[derive(Default)]
pub(super) struct EtcdAdmission {
    with_own_ca: Vec<String>,
    /// The tenants that admit by common name, each with its other allowed names.
    by_common_name: Vec<(String, Vec<String>)>,
}

impl EtcdAdmission {
    pub(super) fn new(cluster: &Cluster) -> EtcdAdmission {
        let mut admission = EtcdAdmission::default();
        for tenant in cluster.etcd_tenants().iter().filter(|tenant| !tenant.is_deleted) {
            if !tenant.trusted_ca.is_empty() {
                admission.with_own_ca.push(tenant.name.clone());
            }

            let mut names = tenant.allowed_names();
            if names.iter().any(|name| name == ALLOW_COMMON_NAME) {
                names.retain(|name| name != ALLOW_COMMON_NAME);
                admission.by_common_name.push((tenant.name.clone(), names));
            }
        }
        admission
    }
}

pub(super) fn findings(inputs: &HealthInputs) -> Vec<Finding> {
    // Stores without TLS, and those of 0.2.0, send no such report and need no change.
    let responding = inputs.stores.iter().filter(|summary| !inputs.is_silent(summary));
    let stores: Vec<_> = responding
        .filter_map(|summary| {
            Some((&summary.record.store, summary.record.report.etcd_tls.as_ref()?))
        })
        .collect();
    if stores.is_empty() {
        return Vec::new();
    }

    let EtcdAdmission { with_own_ca, by_common_name } = &inputs.etcd_admission;
    own_ca(with_own_ca, &stores).into_iter().chain(common_names(by_common_name)).collect()
}

/// Warns if the clients of a tenant's own CA have no way to name their tenant, or do not use it.
fn own_ca(tenants: &[String], stores: &[(&Store, &EtcdTlsReport)]) -> Option<Finding> {
    let is_reachable = |tenant: &str| {
        stores.iter().any(|(store, report)| {
            let has_name = report.named_tenants.iter().any(|name| name == "*" || name == tenant);
            store.etcd_tenant_addresses.contains_key(tenant)
                || (has_name && !store.etcd_address.is_empty())
        })
    };
    let unreachable: Vec<_> = tenants.iter().filter(|tenant| !is_reachable(tenant)).collect();
    let refusing = stores.iter().find(|(_, report)| report.has_refused_unnamed_client);

    let title = if !unreachable.is_empty() {
        format!("Clients with their own CA cannot reach the etcd {}", list(&unreachable))
    } else if !tenants.is_empty() {
        format!("Store {} refuses etcd clients that name no tenant", refusing?.0.id)
    } else {
        return None;
    };
    let advice = format!(
        "{NO_TENANT_REMEDY}. `skerry cert create` renews the certificates with such names."
    );
    let command = suggest(
        "Show a tenant's endpoints",
        format!("etcd show {}", unreachable.first().unwrap_or(&&tenants[0])),
    );
    Some(Finding::warning(title, advice).with_subject("own CA").with_command(command))
}

fn common_names(tenants: &[(String, Vec<String>)]) -> Option<Finding> {
    let (first, other_names) = tenants.first()?;
    let names: Vec<_> = tenants.iter().map(|(name, _)| name).collect();
    let title = format!("A common name alone opens the etcd {}", list(&names));
    let advice = "Whoever can choose the common name in a certificate of the cluster's CA can get in. Give the \
                  clients new certificates from `ctl etcd cert`, and then remove @common-name from each tenant's \
                  allowed names.";
    let words = format!("etcd set {first} --allowed-names '{}'", other_names.join(","));
    let command = suggest("When its clients have new certificates", words);
    Some(Finding::warning(title, advice).with_subject("common names").with_command(command))
}

/// Names the first few of these tenants.
fn list(tenants: &[&String]) -> String {
    let examples: Vec<_> = tenants.iter().take(EXAMPLES_MAX).map(|name| name.as_str()).collect();
    let noun = if tenants.len() == 1 { "tenant" } else { "tenants" };
    let rest = if tenants.len() > examples.len() { " and others" } else { "" };
    format!("{noun} {}{rest}", examples.join(", "))
}
