//! The one verdict on a cluster's health. `ctl health`, the page, `/metrics` and the alerts all show it.
//!
//! 1. [`Facts`] are copied out of the cluster under its mutex. The server adds the regions, each with its
//!    [`Condition`] (`survey`), and what it knows of members, clocks and certificates.
//! 2. [`Facts::verdict`] turns them into findings, each with advice (`findings`).
//!
//! The cluster is *healthy* if no finding is a [fault](Level::Fault).
//!
//! **Invariant.** If the verdict has been healthy for a minute, every key can be read and, within its quota, written,
//! and the newest scheduled backup could be restored when it was checked. `docs/operate/faults.md` lists what leaves no
//! evidence. Checked by `lasting_seeds_hold`.
//!
//! What it does not do: it probes nothing, and so does not know whether a client can reach the stores.

pub mod backups;
mod boundaries;
mod findings;
mod survey;
#[cfg(test)]
mod tests;
mod zones;

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skerry_proto::nodepb::{NodeReport, OldLock, RawBoundaries};
use skerry_proto::types::StoreId;
use skerry_security::validity::Validity;

pub use self::survey::{Condition, Survey};
use crate::cluster::alarms::Alarm;
use crate::cluster::collection::GcStatus;
use crate::cluster::corruption::Corruption;
use crate::cluster::quotas::TenantUsage;
use crate::cluster::saved_time::Dispute;
use crate::cluster::summaries::StoreSummary;
use crate::cluster::{Cluster, StuckRepairs};
use crate::state::backup::BackupState;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::{Liveness, StoreTimeouts};

#[derive(Debug, Serialize)]
pub struct Verdict {
    pub healthy: bool,
    /// The worst first.
    pub findings: Vec<Finding>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Data is unavailable or less safe than it should be.
    Fault,
    #[default]
    #[serde(other)]
    Warning,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    /// The name of the check that found it.
    #[serde(skip_deserializing)]
    pub check: &'static str,
    /// Names a problem whose title changes while it lasts, so that the events do not report its end too early.
    #[serde(skip)]
    pub subject: Option<String>,
    pub level: Level,
    /// Has no running time in it, because a screen reader announces every change.
    pub title: String,
    pub advice: String,
    /// Some of the affected regions.
    pub regions: Vec<u64>,
    pub command: Option<Command>,
}

/// A `ctl` line for the operator to copy.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Command {
    pub purpose: String,
    /// The arguments after `skerry ctl`. The reader adds the address at which it reaches the scheduler.
    pub words: String,
}

pub(crate) fn command(purpose: impl Into<String>, words: impl Into<String>) -> Command {
    Command { purpose: purpose.into(), words: words.into() }
}

/// All that the verdict depends on.
pub struct Facts {
    /// In the order of keys.
    pub regions: Vec<(Arc<RegionRecord>, Condition)>,
    /// The members that do not answer their leader, such as `scheduler-2 at db2:2379`.
    pub silent_members: Vec<String>,
    /// For each scheduler that votes, the stores on its machine.
    pub stores_beside_schedulers: Vec<Vec<StoreId>>,
    /// The nodes that respond, such as `store 4 at db1:20160`, each with its report as of now.
    pub nodes: Vec<(String, NodeReport)>,
    pub knows_time: bool,
    pub time_dispute: Option<Dispute>,
    pub backups: BackupState,
    leading_since_ms: u64,
    pub(crate) now: Moment,
    /// Without tombstones.
    pub(crate) stores: Vec<StoreSummary>,
    pub(crate) collection: Option<GcStatus>,
    pub(crate) tenants: Vec<TenantUsage>,

    patience: StoreTimeouts,
    replicas_wanted: usize,
    location_labels: Vec<String>,
    is_halted: bool,
    raw_boundaries: RawBoundaries,
    timestamp_limit_ms: u64,
    stuck: StuckRepairs,
    corruptions: Vec<Corruption>,
    alarms: Vec<Alarm>,
    oldest_lock: Option<OldLock>,
    foreign_etcd_keys: usize,
}

/// Returns the oldest lock that a responding store reports, with its tenants named for operators.
fn oldest_lock(cluster: &Cluster, now: Moment) -> Option<OldLock> {
    let responding =
        cluster.stores().ok()?.filter(|store| !store.is_silent(now, cluster.patience()));
    let reported = responding.filter_map(|store| store.report.oldest_lock.clone());
    let oldest = reported.min_by_key(|lock| lock.start_ts)?;
    let tenants = oldest.tenants.iter().map(|id| cluster.tenant_name(id)).collect();
    Some(OldLock { tenants, ..oldest })
}

impl Facts {
    /// Copies what the cluster knows, which is nothing of members and nodes.
    pub fn of(
        cluster: &Cluster,
        regions: Vec<(Arc<RegionRecord>, Condition)>,
        now: Moment,
    ) -> Facts {
        // These queries fail only before bootstrap, when there is nothing to list.
        let mut stores = cluster.summaries(now).unwrap_or_default();
        stores.retain(|summary| summary.liveness != Liveness::Tombstone);
        Facts {
            regions,
            silent_members: Vec::new(),
            stores_beside_schedulers: Vec::new(),
            nodes: Vec::new(),
            knows_time: true,
            time_dispute: None,
            backups: cluster.backup_state(),
            leading_since_ms: cluster.began().wall_ms,
            now,
            stores,
            collection: cluster.gc_status(now).ok(),

            tenants: cluster.tenants(now),
            patience: cluster.patience(),
            replicas_wanted: cluster.settings().map_or(0, |it| it.max_peer_count as usize),
            location_labels: cluster.schedule().current().location_labels.clone(),
            is_halted: cluster.schedule().current().halt_scheduling,
            raw_boundaries: cluster.raw_boundaries(now),
            timestamp_limit_ms: cluster.timestamp_limit_ms(),
            stuck: cluster.stuck_repairs(now),
            corruptions: cluster.corruptions(now).collect(),
            alarms: cluster.alarms(now),
            oldest_lock: oldest_lock(cluster, now),
            foreign_etcd_keys: cluster.foreign_etcd_keys().count(),
        }
    }

    pub fn verdict(&self) -> Verdict {
        let mut findings = Vec::new();
        for (check, run) in findings::CHECKS {
            findings.extend(run(self).into_iter().map(|finding| Finding { check, ..finding }));
        }
        findings.sort_by_key(|finding| finding.level);
        Verdict { healthy: findings.iter().all(|it| it.level != Level::Fault), findings }
    }

    /// Returns the certificate of each node, and the most urgent one of their authorities, each with its holder.
    pub(crate) fn certificates(&self) -> Vec<(&str, Validity)> {
        let mut certificates = Vec::new();
        let mut authorities = Vec::new();
        for (node, report) in
            self.nodes.iter().filter(|(_, report)| report.certificate_expiry_s > 0)
        {
            let own = Validity {
                expiry_s: report.certificate_expiry_s,
                lifetime_s: report.certificate_lifetime_s,
            };
            certificates.push((&node[..], own));

            // Release 0.1.0 reports no lifetime, and the earliest expiry of all roots, even of unused ones.
            if report.authority_lifetime_s > 0 {
                authorities.push(Validity {
                    expiry_s: report.authority_expiry_s,
                    lifetime_s: report.authority_lifetime_s,
                });
            }
        }

        let now_s = self.now.wall_ms / 1_000;
        let authority = authorities.into_iter().min_by_key(|validity| validity.urgency(now_s));
        certificates.extend(authority.map(|validity| ("the authority", validity)));
        certificates
    }

    /// Returns the ids of the regions in this condition.
    pub(crate) fn ids(&self, wanted: Condition) -> impl Iterator<Item = u64> {
        let found = self.regions.iter().filter(move |(_, condition)| *condition == wanted);
        found.map(|(record, _)| record.region.id)
    }

    pub(crate) fn is_silent(&self, summary: &StoreSummary) -> bool {
        summary.record.is_silent(self.now, self.patience)
    }
}

impl Verdict {
    /// Returns each check with the level of its worst finding.
    pub fn checks(&self) -> impl Iterator<Item = (&'static str, Option<Level>)> {
        let worst = |check| self.findings.iter().find(|it| it.check == check).map(|it| it.level);
        findings::CHECKS.map(|(check, _)| (check, worst(check))).into_iter()
    }
}
