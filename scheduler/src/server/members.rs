//! The leader's duties towards the members of its group: listing them, changing the roster, and handing over.

use std::sync::Arc;
use std::time::Duration;

use skerry_proto::memberpb::{Greeting, Seat};
use skerry_proto::pdpb::Member;
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::types::PeerId;
use skerry_raftstore::effects::RegionReport;

use super::{COMPATIBLE_VERSION, LeaderState};
use crate::cluster::Decision;
use crate::members::roster::is_healthy;
use crate::members::{Group, Roster};
use crate::persist::Change;
use crate::{Error, Result};

/// A new leader ignores priorities for this long. The Rust client does not survive two changes in quick succession.
const SETTLING: Duration = Duration::from_secs(10);

/// How long a hand-over may take, and how often it is checked.
const HAND_OVER_TIMEOUT: Duration = Duration::from_secs(1);
const HAND_OVER_POLL: Duration = Duration::from_millis(2);

/// A member as the leader sees it.
pub(crate) struct Listed {
    pub(crate) member: Member,
    pub(crate) leads: bool,
    pub(crate) votes: bool,
    pub(crate) is_healthy: bool,
}

impl Listed {
    pub(crate) fn role(&self) -> &'static str {
        match (self.leads, self.votes) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        }
    }
}

impl LeaderState {
    /// Lists the members by id. A single scheduler lists itself, at `address`.
    pub(crate) fn members(&self, address: &str) -> Vec<Listed> {
        let Ok((group, report)) = self.report() else {
            let member = self.to_wire(1, &self.config.name, address, 0);
            return vec![Listed { member, leads: true, votes: true, is_healthy: true }];
        };
        let members = self.cluster().roster().members.clone().into_iter();
        let listed = members.map(|(id, it)| Listed {
            member: self.to_wire(id, &it.name, &it.address, it.priority),
            leads: id == group.member_id,
            votes: report.region.peer_by_id(PeerId::new(id)).is_some_and(|peer| !peer.is_learner()),
            is_healthy: is_healthy(&report, id),
        });
        listed.collect()
    }

    /// Returns this member, which is at `address`. It is missing from the list between its removal and its hand-over.
    pub(crate) fn leader(&self, address: &str) -> Member {
        let listed = self.members(address).into_iter().find(|listed| listed.leads);
        let id = self.group().map_or(1, |(group, _)| group.member_id);
        listed
            .map_or_else(|| self.to_wire(id, &self.config.name, address, 0), |listed| listed.member)
    }

    /// Changes the roster durably.
    pub async fn edit_roster<T>(
        self: &Arc<Self>,
        edit: impl FnOnce(&mut Roster, &RegionReport) -> Result<T>,
    ) -> Result<T> {
        let decided = self.decide(|cluster, _| {
            let mut roster = cluster.roster().clone();
            let answer = edit(&mut roster, &self.report()?.1)?;
            let change = (roster != *cluster.roster()).then_some(Change::Roster(roster));
            Ok(Decision { answer, changes: Vec::from_iter(change) })
        });
        decided.await
    }

    /// Gives a new member its seat; see [`Roster::admit`].
    pub async fn admit(self: &Arc<Self>, newcomer: &Greeting) -> Result<Seat> {
        let cluster_id = self.id.get();
        self.edit_roster(|roster, _| {
            Ok(Seat {
                cluster_id,
                generation: roster.generation,
                member_id: roster.admit(newcomer),
            })
        })
        .await
    }

    /// Returns the change that the group needs next, for [`Group::change`]: of its peers, or else of its leader, in
    /// favour of a member of higher priority that is not slow.
    pub fn next_group_step(
        &self,
        is_slow: impl Fn(u64) -> bool,
    ) -> Option<(RegionReport, Command)> {
        let ((group, term), cluster) = (self.group()?, self.cluster());
        // In a later term, this leader state's roster may be out of date.
        let (report, roster) =
            (group.report().filter(|report| report.term == term.get())?, cluster.roster());
        let has_settled = self.now().since(cluster.began()) >= SETTLING;
        let is_better = |id| {
            has_settled && roster.priority(id) > roster.priority(group.member_id) && !is_slow(id)
        };
        let step = roster.next_step(&report).or_else(|| roster.transfer(&report, is_better))?;
        Some((report, step))
    }

    /// Hands leadership to the member of this name, or to any, and waits until this one has stepped down.
    pub async fn hand_over(&self, name: Option<&str>) -> Result<()> {
        let ((group, report), roster) = (self.report()?, self.cluster().roster().clone());
        let wanted = name.map(|name| roster.named(name)).transpose()?;
        if wanted == Some(group.member_id) {
            return Ok(());
        }
        let transfer = roster.transfer(&report, |id| wanted.is_none_or(|wanted| wanted == id));
        let failed =
            |reason| Error::InvalidValue(format!("leadership was not transferred: {reason}"));
        group
            .change(&report, transfer.ok_or_else(|| failed("only a healthy voter can take over"))?)
            .await?;
        let stepped_down = async {
            while group.led_term().is_some_and(|term| term.get() == report.term) {
                tokio::time::sleep(HAND_OVER_POLL).await;
            }
        };
        tokio::time::timeout(HAND_OVER_TIMEOUT, stepped_down)
            .await
            .map_err(|_| failed("the other member did not respond"))
    }

    fn report(&self) -> Result<(&Group, RegionReport)> {
        let single = || {
            Error::InvalidValue("this is the only scheduler; start others with --join".to_string())
        };
        let (group, _) = self.group().ok_or_else(single)?;
        Ok((group, group.report().expect("a leader state opens after a report")))
    }

    fn to_wire(&self, member_id: u64, name: &str, address: &str, leader_priority: i32) -> Member {
        let schemes = self.config.schemes.unwrap_or(&["http"]).iter();
        let urls: Vec<_> = schemes.map(|scheme| format!("{scheme}://{address}")).collect();
        Member {
            name: name.to_string(),
            member_id,
            peer_urls: urls.clone(),
            client_urls: urls,
            leader_priority,
            binary_version: format!("v{COMPATIBLE_VERSION}"),
            ..Member::default()
        }
    }
}
