//! The one verdict on a cluster's health. `ctl health`, the web UI, `/metrics` and the alerts all show it.
//!
//! 1. [`HealthInputs`] are copied out of the cluster under its mutex. The server adds the regions, each with its
//!    [`RegionCondition`] (`region_condition`), and what it knows about members, clocks and certificates.
//! 2. [`HealthInputs::evaluate`] turns them into findings, each with advice (`findings`).
//! 3. The server keeps what it has derived from the regions, and shares it among requests (`survey`).
//!
//! The cluster is *healthy* if no finding is a [fault](FindingLevel::Fault). Every region can then
//! [lose one more voter](crate::cluster::placement::fault_tolerance), unless it has too few stores or is not meant to.
//!
//! **Invariant.** If the verdict has been healthy for a minute, every key can be read and, within its quota, written,
//! and the newest scheduled backup could be restored when it was checked. `docs/operate/faults.md` lists what leaves no
//! evidence. Checked by `lasting_seeds_hold`.
//!
//! The checks send no probes, so they cannot tell whether a client can reach the stores.

pub mod backups;
mod boundaries;
mod catch_up;
mod etcd_clients;
mod findings;
mod links;
mod region_condition;
pub(crate) mod survey;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skerry_net::validity::Validity;
use skerry_proto::nodepb::{NodeReport, OldLock, RawBoundaries};
use skerry_proto::types::StoreId;

pub use self::region_condition::{RegionClassifier, RegionCondition};
use self::survey::RegionSurvey;
use crate::cluster::alarms::Alarm;
use crate::cluster::corruption::CorruptionReport;
use crate::cluster::gc::GcStatus;
use crate::cluster::placement::fault_tolerance::{FaultTolerance, LAG_GRACE_PERIOD};
use crate::cluster::placement::summaries::StoreSummary;
use crate::cluster::quotas::QuotaUsage;
use crate::cluster::saved_time::ClockConflict;
use crate::cluster::{Cluster, StuckRepairs};
use crate::state::backup::BackupState;
use crate::state::links::{Diagnosis, LinkMonitor};
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::{Liveness, StoreTimeouts};

/// The verdict on a cluster, with the findings that it is based on.
#[derive(Debug, Serialize)]
pub struct HealthReport {
    pub healthy: bool,
    /// All findings, with the faults before the warnings.
    pub findings: Vec<Finding>,
}

/// How serious a finding is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FindingLevel {
    /// Data is unavailable or less safe than it should be.
    Fault,
    /// Something needs attention, but the cluster still counts as healthy.
    #[default]
    #[serde(other)]
    Warning,
}

/// One problem, with advice on how to fix it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    /// The name of the check that produced this finding.
    #[serde(skip_deserializing)]
    pub check: &'static str,
    /// Identifies a problem whose title changes while it lasts, so that the event log does not end it too early.
    #[serde(skip)]
    pub subject: Option<String>,
    pub level: FindingLevel,
    /// A one-line summary. It contains no elapsed time, because a screen reader announces every change.
    pub title: String,
    pub advice: String,
    /// Some of the affected regions.
    pub regions: Vec<u64>,
    pub command: Option<SuggestedCommand>,
}

/// A `ctl` line for the operator to copy.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SuggestedCommand {
    pub purpose: String,
    /// The arguments after `skerry ctl`. The reader adds the address at which it reaches the scheduler.
    pub words: String,
}

pub(crate) fn suggest(purpose: impl Into<String>, words: impl Into<String>) -> SuggestedCommand {
    SuggestedCommand { purpose: purpose.into(), words: words.into() }
}

/// Returns a title such as "2 regions have no leader", unless the count is 0.
fn count_phrase(count: usize, singular: &str, plural: &str) -> Option<String> {
    match count {
        0 => None,
        1 => Some(format!("1 {singular}")),
        count => Some(format!("{count} {plural}")),
    }
}

/// A copy of all state that the verdict depends on.
pub struct HealthInputs {
    /// All regions in key order, each with its condition. Empty if a survey stands in for them.
    pub regions: Vec<(Arc<RegionRecord>, RegionCondition)>,
    /// The schedulers that do not respond to their leader, such as `scheduler-2 at db2:2379`.
    pub silent_members: Vec<String>,
    /// For each scheduler that votes, the stores on its machine.
    pub colocated_stores: Vec<Vec<StoreId>>,
    /// The nodes that respond, such as `store 4 at db1:20160`, each with its report as of now.
    pub nodes: Vec<(String, NodeReport)>,
    /// False while the scheduler waits for another machine to confirm its clock.
    pub is_time_settled: bool,
    pub clock_conflict: Option<ClockConflict>,
    pub backups: BackupState,
    /// When this scheduler became the leader, in Unix milliseconds.
    leading_since_ms: u64,
    pub(crate) now: Moment,
    /// All stores except tombstones.
    pub(crate) stores: Vec<StoreSummary>,
    pub(crate) gc: Option<GcStatus>,
    pub(crate) quota_usages: Vec<QuotaUsage>,
    /// The names of the etcd tenants that do not serve because their load has not ended.
    loading_tenants: Vec<String>,
    pub(crate) location_labels: Vec<String>,
    /// The links between stores.
    pub(crate) links: LinkMonitor,
    /// The bad links of schedulers that share no machine with a store.
    pub(crate) member_links: Diagnosis,
    /// What the schedulers have measured of each other.
    pub(crate) member_monitor: LinkMonitor,
    pub(crate) member_names: BTreeMap<u64, String>,
    /// The most replicas that were behind on each store during its current catch-up, as of the previous survey.
    pub(crate) catch_up_peaks: BTreeMap<StoreId, usize>,

    tolerance: FaultTolerance,
    store_timeouts: StoreTimeouts,
    expected_replicas: usize,
    /// Whether the setting `halt-scheduling` is on.
    is_halted: bool,
    raw_boundaries: RawBoundaries,
    timestamp_limit_ms: u64,
    stuck_repairs: StuckRepairs,
    corruptions: Vec<CorruptionReport>,
    alarms: Vec<Alarm>,
    oldest_lock: Option<OldLock>,
    etcd_admission: etcd_clients::EtcdAdmission,
}

fn loading_tenants(cluster: &Cluster) -> Vec<String> {
    let tenants = cluster.etcd_tenants();
    let loading = tenants.iter().filter(|tenant| {
        !tenant.is_deleted && tenants.usage(tenant).is_some_and(|usage| usage.is_loading)
    });
    loading.map(|tenant| tenant.name.clone()).collect()
}

/// Returns the oldest lock that a responding store reports, with its quota scopes named for operators.
fn oldest_lock(cluster: &Cluster, now: Moment) -> Option<OldLock> {
    let timeouts = cluster.placement.store_timeouts();
    let responding =
        cluster.placement.stores().ok()?.filter(|store| !store.is_silent(now, timeouts));
    let reported = responding.filter_map(|store| store.report.oldest_lock.clone());
    let oldest = reported.min_by_key(|lock| lock.start_ts)?;
    let scopes = oldest.tenants.iter().map(|id| cluster.quota_scope_name(id)).collect();
    Some(OldLock { tenants: scopes, ..oldest })
}

impl HealthInputs {
    /// Copies the inputs from `cluster`. The cluster knows nothing about members and nodes, so the caller fills in
    /// those fields.
    pub fn new(
        cluster: &Cluster,
        regions: Vec<(Arc<RegionRecord>, RegionCondition)>,
        now: Moment,
    ) -> HealthInputs {
        let placement = &cluster.placement;
        let settings = placement.schedule_settings().current();
        // These queries fail only before bootstrap, when there is nothing to list.
        let mut stores = placement.store_summaries(now).unwrap_or_default();
        stores.retain(|summary| summary.liveness != Liveness::Tombstone);

        HealthInputs {
            regions,
            silent_members: Vec::new(),
            colocated_stores: Vec::new(),
            nodes: Vec::new(),
            is_time_settled: true,
            clock_conflict: None,
            backups: cluster.backup_state(),
            leading_since_ms: placement.started_at().wall_ms,
            now,
            stores,
            gc: cluster.gc_status(now).ok(),
            quota_usages: cluster.quota_usages(now),
            loading_tenants: loading_tenants(cluster),
            links: placement.links().clone(),
            member_links: Diagnosis::default(),
            member_monitor: LinkMonitor::default(),
            member_names: BTreeMap::new(),
            catch_up_peaks: BTreeMap::new(),
            tolerance: placement.fault_tolerance(LAG_GRACE_PERIOD, now),
            store_timeouts: placement.store_timeouts(),
            expected_replicas: placement.meta().map_or(0, |meta| meta.max_peer_count as usize),
            location_labels: settings.location_labels.clone(),
            is_halted: settings.halt_scheduling,
            raw_boundaries: placement.raw_boundaries(now),
            timestamp_limit_ms: cluster.timestamp_limit_ms(),
            stuck_repairs: placement.stuck_repairs(now),
            corruptions: cluster.corruptions(now).collect(),
            alarms: cluster.alarms(now),
            oldest_lock: oldest_lock(cluster, now),
            etcd_admission: etcd_clients::EtcdAdmission::new(cluster),
        }
    }

    /// Runs all checks.
    pub fn evaluate(&self) -> HealthReport {
        self.complete_report(&self.region_findings())
    }

    /// Like [`HealthInputs::evaluate`], but takes the findings about regions from `survey`.
    pub(crate) fn evaluate_with(&self, survey: &RegionSurvey) -> HealthReport {
        self.complete_report(&survey.findings)
    }

    /// Runs the checks that visit all regions.
    fn region_findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (check, run) in findings::CHECKS {
            if findings::REGION_CHECKS.contains(&check) {
                findings.extend(run(self).into_iter().map(|finding| Finding { check, ..finding }));
            }
        }
        findings
    }

    /// Runs the other checks, and merges their findings with `region_findings`.
    fn complete_report(&self, region_findings: &[Finding]) -> HealthReport {
        let mut findings = Vec::new();
        for (check, run) in findings::CHECKS {
            if findings::REGION_CHECKS.contains(&check) {
                findings
                    .extend(region_findings.iter().filter(|found| found.check == check).cloned());
            } else {
                findings.extend(run(self).into_iter().map(|finding| Finding { check, ..finding }));
            }
        }
        // The sort is stable, so findings of one level stay in the order of their checks' urgency.
        findings.sort_by_key(|finding| finding.level);

        HealthReport {
            healthy: findings.iter().all(|finding| finding.level != FindingLevel::Fault),
            findings,
        }
    }

    /// Returns the certificate of each node, and the most urgent one of their authorities, each with its holder.
    pub(crate) fn certificates(&self) -> Vec<(&str, Validity)> {
        let mut certificates = Vec::new();
        let mut authorities = Vec::new();
        for (node, report) in &self.nodes {
            // An expiry of 0 means that the node has no certificate.
            if report.certificate_expiry_s == 0 {
                continue;
            }

            let validity = Validity {
                expiry_s: report.certificate_expiry_s,
                lifetime_s: report.certificate_lifetime_s,
            };
            certificates.push((&node[..], validity));
            authorities.push(Validity {
                expiry_s: report.authority_expiry_s,
                lifetime_s: report.authority_lifetime_s,
            });
        }

        let now_s = self.now.wall_ms / 1_000;
        let authority = authorities.into_iter().min_by_key(|validity| validity.urgency(now_s));
        certificates.extend(authority.map(|validity| ("the authority", validity)));
        certificates
    }

    /// Returns the ids of the regions in this condition.
    fn region_ids(&self, condition: RegionCondition) -> Vec<u64> {
        let matching = self.regions.iter().filter(|(_, actual)| *actual == condition);
        matching.map(|(record, _)| record.region.id).collect()
    }

    /// Returns the ids of the replicas whose leaders have found that their snapshots do not fit.
    fn peers_without_snapshot_space(&self) -> BTreeSet<u64> {
        let responding = self.stores.iter().filter(|store| !self.is_silent(store));
        responding
            .flat_map(|store| &store.record.report.peers_without_snapshot_space)
            .copied()
            .collect()
    }

    pub(crate) fn is_silent(&self, summary: &StoreSummary) -> bool {
        summary.record.is_silent(self.now, self.store_timeouts)
    }
}

impl HealthReport {
    /// Returns each check with the level of its worst finding.
    pub fn checks(&self) -> impl Iterator<Item = (&'static str, Option<FindingLevel>)> {
        let worst = |check| {
            self.findings.iter().find(|finding| finding.check == check).map(|finding| finding.level)
        };
        findings::CHECKS.map(|(check, _)| (check, worst(check))).into_iter()
    }
}
