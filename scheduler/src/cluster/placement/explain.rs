//! Human-readable explanations of why a region is, or is not, being scheduled.
//!
//! The checkers are run again, so their part is always current. The rest comes from the history of balancers and
//! operators.

use std::time::Duration;

use skerry_proto::metapb::Peer;
use skerry_proto::types::{RegionId, StoreId};

use super::Placement;
use crate::schedule::checkers::CheckResult;
use crate::schedule::filter;
use crate::schedule::operator::{OperatorTask, catch_up_timeout};
use crate::schedule::rules::RegionFit;
use crate::state::moment::Moment;
use crate::state::region_tree::RegionRecord;
use crate::state::stores::StoreRecord;
use crate::{Error, Result};

/// The most finished operators listed for a region.
const FINISHED_MAX: usize = 5;

/// A learner is mentioned once it has waited this long for its data.
const LEARNER_OVERDUE_AFTER: Duration = Duration::from_secs(60);

impl Placement {
    /// Explains a region's state, one sentence per line.
    pub fn explain(&self, region: RegionId, now: Moment) -> Result<Vec<String>> {
        self.check_bootstrapped()?;
        let record = self.regions.get(region).ok_or(Error::UnknownRegion(region.get()))?;

        let mut lines = vec![describe(record)];
        lines.extend(self.view(now).fit(record).iter().flat_map(describe_fit));
        if self.schedule_settings.current().halt_scheduling {
            lines.push("scheduling is halted".to_string());
        }
        if !self.is_prepared {
            let reported = self.regions.reported_count();
            let total = self.regions.len();
            lines.push(format!(
                "waiting until most have reported: {reported} of {total} regions have"
            ));
        }

        // Without a quorum no replica can be replaced, so the details of each replica and the next action are omitted.
        let lost_quorum = self.explain_lost_quorum(record, now);
        let peer_problems = if lost_quorum.is_none() {
            self.explain_unresponsive_peers(record, now)
        } else {
            Vec::new()
        };
        let bad_boundary = crate::schedule::checkers::boundary::explain(&self.view(now), record);
        let has_problem =
            lost_quorum.is_some() || !peer_problems.is_empty() || bad_boundary.is_some();
        lines.extend(lost_quorum.iter().cloned().chain(peer_problems));

        match self.operators.get(region) {
            Some(operator) => {
                let seconds = now.since(operator.created_at).as_secs();
                lines.push(format!("under way for {seconds} s: {operator}"));
            }
            None if lost_quorum.is_some() => {}
            None => lines.extend(self.explain_next_action(record, has_problem, now)),
        }

        lines.extend(overdue_learners(record, now));
        lines.extend(bad_boundary);
        lines.extend(crate::schedule::checkers::merge::explain(&self.view(now), record));

        let prefix = format!("{region} ");
        for status in self.balancers.statuses(now) {
            for reason in status.report.reasons.iter().filter(|reason| reason.starts_with(&prefix))
            {
                lines.push(format!("{}: {reason}", status.spec.name.as_str()));
            }
        }

        let history =
            self.operators.history().filter(|finished| finished.operator.region == region);
        for finished in history.take(FINISHED_MAX) {
            let seconds = now.since(finished.finished_at).as_secs();
            lines.push(format!("{seconds} s ago: {}: {}", finished.operator, finished.status));
        }
        Ok(lines)
    }

    /// Explains that the region cannot elect a leader, if too many of its voters are on silent stores.
    fn explain_lost_quorum(&self, record: &RegionRecord, now: Moment) -> Option<String> {
        let voters: Vec<StoreId> = record.voters().map(|peer| peer.store()).collect();
        let is_silent = |id: &&StoreId| self.view(now).is_silent(**id);
        let silent: Vec<String> =
            voters.iter().filter(is_silent).map(ToString::to_string).collect();

        let quorum = voters.len() / 2 + 1;
        let missing = quorum.saturating_sub(voters.len() - silent.len());
        let (problem, condition) = match (missing, silent.len()) {
            (0, _) => return None,
            (_, 1) => ("is not responding", "it is back".to_string()),
            (1, _) => ("are not responding", "one of them is back".to_string()),
            (count, _) => ("are not responding", format!("{count} of them are back")),
        };
        let silent = silent.join(" and ");
        Some(format!("no leader: {silent} {problem}; nothing can be done before {condition}"))
    }

    /// Describes the unresponsive replicas, and when each will be replaced. Also names those that lag on full disks.
    fn explain_unresponsive_peers(&self, record: &RegionRecord, now: Moment) -> Vec<String> {
        let view = self.view(now);
        let mut sentences = Vec::new();
        for peer in &record.region.peers {
            let Some(store) = self.stores.get(peer.store()) else { continue };
            if store.has_full_disk() && record.pending_since(peer).is_some() {
                sentences.push(format!("{peer} lags because its disk is full"));
            }

            let Some((description, timeout)) =
                self.explain_unresponsive_peer(record, peer, store, now)
            else {
                continue;
            };
            let Some(timeout) = timeout else {
                sentences
                    .push(format!("{description}, but {peer} responds to its leader: it is kept"));
                continue;
            };

            let is_eligible = |other: &StoreRecord| {
                filter::check_placement(&view, record, other, Some(store.id())).is_ok()
            };
            let condition = if self.stores.iter().any(is_eligible) {
                ""
            } else {
                ", if there is another store for it then"
            };
            sentences.push(format!(
                "{description}; replaced after {}{condition}",
                format_short_duration(timeout)
            ));
        }
        sentences
    }

    /// Describes a replica that is unresponsive but not yet dead, with the timeout for replacing it. There is no
    /// timeout if the replica will be kept.
    fn explain_unresponsive_peer(
        &self,
        record: &RegionRecord,
        peer: &Peer,
        store: &StoreRecord,
        now: Moment,
    ) -> Option<(String, Option<Duration>)> {
        let timeouts = self.store_timeouts();
        let silence = store.heartbeat_age(now);
        if self.view(now).is_dead(record, peer) || store.is_tombstone() {
            return None;
        }

        let is_reported_down = record.is_peer_down(peer);
        if store.is_silent(now, timeouts) {
            let seconds = silence.as_secs();
            let description = if store.has_stopped() {
                format!("{} stopped {seconds} s ago", store.id())
            } else {
                format!("{} not responding for {seconds} s", store.id())
            };

            // Past the timeout, a replica that still responds to its leader is not replaced.
            let is_kept = silence > timeouts.down && !is_reported_down;
            if !is_kept {
                return Some((description, Some(timeouts.down)));
            }
            if record.has_leader_on(store.id()) {
                return None;
            }
            return Some((description, None));
        }

        if !is_reported_down {
            return None;
        }
        let seconds = record.down_time(peer).as_secs();
        let description = format!(
            "{peer} has not responded to its leader for {seconds} s, although its store sends heartbeats"
        );
        Some((description, Some(self.view(now).peer_down_timeout(store.id()))))
    }

    /// Describes the checkers' verdict. Returns `None` if they find nothing and a problem was already listed
    /// (`has_problem`).
    fn explain_next_action(
        &self,
        record: &RegionRecord,
        has_problem: bool,
        now: Moment,
    ) -> Option<String> {
        let Some(leader) = record.leader else {
            return Some("nothing can be done before its leader reports".to_string());
        };
        if !self.view(now).is_reachable(leader.store()) {
            return Some(format!(
                "nothing can be done before {} or another leader reports",
                leader.store()
            ));
        }

        Some(match self.run_checkers(record, now) {
            CheckResult::Healthy if has_problem => return None,
            CheckResult::Healthy if !self.is_prepared => "nothing to do until then".to_string(),
            CheckResult::Healthy => "nothing is wrong with it".to_string(),
            CheckResult::Blocked(blocked) => format!("stuck: {blocked}"),
            CheckResult::Schedule(plan) => match plan.task {
                OperatorTask::Step(step) => format!("next: {}, {step}", plan.name),
                OperatorTask::Merge(_, target) => {
                    format!("next: {}, into {}", plan.name, target.region_id())
                }
                OperatorTask::Placement(placement) => {
                    let voters: Vec<String> =
                        placement.voters.iter().map(ToString::to_string).collect();
                    format!("next: {}, to voters on {}", plan.name, voters.join(", "))
                }
            },
        })
    }
}

/// Describes each placement rule of a region, with the stores that satisfy it.
fn describe_fit(fit: &RegionFit<'_>) -> Vec<String> {
    let lines = fit.assignments().map(|(rule, stores)| {
        let role = format!("{:?}", rule.role).to_lowercase();
        let names: String = stores.iter().map(|store| format!(", {}", store.id())).collect();
        format!("{rule} ({role}): {} of {}{names}", stores.len(), rule.count)
    });
    lines.collect()
}

/// Describes the learners whose data is overdue.
fn overdue_learners(record: &RegionRecord, now: Moment) -> Vec<String> {
    let timeout_seconds = catch_up_timeout(record.size_mib).as_secs();
    let mut lines = Vec::new();
    for peer in record.region.peers.iter().filter(|peer| peer.is_learner()) {
        let Some(pending_since) = record.pending_since(peer) else { continue };
        let wait = now.since(pending_since);
        if wait > LEARNER_OVERDUE_AFTER {
            let seconds = wait.as_secs();
            lines.push(format!(
                "{peer} has waited for its data for {seconds} s; given up after {timeout_seconds} s"
            ));
        }
    }
    lines
}

/// Formats a duration in its largest whole unit.
pub(crate) fn format_short_duration(duration: Duration) -> String {
    match duration.as_secs() {
        seconds if seconds > 0 && seconds % 3_600 == 0 => format!("{}h", seconds / 3_600),
        seconds if seconds > 0 && seconds % 60 == 0 => format!("{}m", seconds / 60),
        seconds => format!("{seconds}s"),
    }
}

/// Returns the first line of an explanation: the region, its size and its leader.
fn describe(record: &RegionRecord) -> String {
    let leader = record.leader.map_or("no replica yet".to_string(), |leader| leader.to_string());
    format!("{} of {} MiB, led by {leader}", record.region, record.size_mib)
}
