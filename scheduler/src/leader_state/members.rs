//! How the leader manages its group: it lists the members, changes the member list, and transfers leadership.

use std::sync::Arc;
use std::time::Duration;

use skerry_proto::memberpb::{HelloMessage, MemberIdentity};
use skerry_proto::pdpb::Member;
use skerry_proto::raft_cmdpb::admin_request::Command;
use skerry_proto::types::PeerId;
use skerry_raftstore::message::effects::RegionReport;

use super::LeaderState;
use crate::cluster::Decision;
use crate::cluster::limits;
use crate::members::SchedulerGroup;
use crate::persist::Change;
use crate::state::member_list::{MemberList, is_healthy};
use crate::{Error, Result};

/// The PD version whose behaviour Skerry follows. Clients use it to enable features.
pub(crate) const COMPATIBLE_VERSION: &str = "8.5.5";
/// A new leader ignores priorities for this long. The Rust client does not survive two changes in quick succession.
const PRIORITY_TRANSFER_DELAY: Duration = Duration::from_secs(10);

/// The member id that a single scheduler reports for itself.
const SINGLE_MEMBER_ID: u64 = 1;

/// How long a leader transfer may take, and how often it is checked.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A member as the leader sees it.
pub(crate) struct MemberStatus {
    pub(crate) member: Member,
    pub(crate) is_leader: bool,
    pub(crate) is_voter: bool,
    pub(crate) is_healthy: bool,
}

impl MemberStatus {
    /// Returns the member's `host:port`.
    pub(crate) fn address(&self) -> &str {
        self.member.client_urls[0].split_once("://").map_or("", |(_scheme, address)| address)
    }

    pub(crate) fn role(&self) -> &'static str {
        if self.is_leader {
            "leader"
        } else if self.is_voter {
            "voter"
        } else {
            "learner"
        }
    }
}

impl LeaderState {
    /// Lists the members by id. A single scheduler lists itself, at `address`.
    pub(crate) fn members(&self, address: &str) -> Vec<MemberStatus> {
        let Ok((group, report)) = self.group_report() else {
            let member =
                self.member_to_wire(SINGLE_MEMBER_ID, self.config.member_name(), address, 0);
            return vec![MemberStatus {
                member,
                is_leader: true,
                is_voter: true,
                is_healthy: true,
            }];
        };

        let members = self.cluster().member_list().members.clone().into_iter();
        let statuses = members.map(|(id, member)| MemberStatus {
            member: self.member_to_wire(id, &member.name, &member.address, member.priority),
            is_leader: id == group.member_id,
            is_voter: report
                .region
                .peer_by_id(PeerId::new(id))
                .is_some_and(|peer| !peer.is_learner()),
            is_healthy: is_healthy(&report, id),
        });
        statuses.collect()
    }

    /// Returns this member, whose advertised address is `address`.
    pub(crate) fn leader(&self, address: &str) -> Member {
        if let Some(status) = self.members(address).into_iter().find(|status| status.is_leader) {
            return status.member;
        }

        // A leader that was removed is missing from the list until it has transferred its leadership.
        let id = self.group().map_or(SINGLE_MEMBER_ID, |(group, _)| group.member_id);
        self.member_to_wire(id, self.config.member_name(), address, 0)
    }

    /// Changes the member list durably.
    pub async fn edit_member_list<T>(
        self: &Arc<Self>,
        edit: impl FnOnce(&mut MemberList, &RegionReport) -> Result<T>,
    ) -> Result<T> {
        self.decide(|cluster, _| {
            let mut member_list = cluster.member_list().clone();
            let (_, report) = self.group_report()?;
            let response = edit(&mut member_list, &report)?;
            limits::check_members(cluster.member_list(), &member_list)?;

            let mut changes = Vec::new();
            if member_list != *cluster.member_list() {
                changes.push(Change::MemberList(member_list));
            }
            Ok(Decision { response, changes })
        })
        .await
    }

    /// Gives a new member its identity; see [`MemberList::admit`].
    pub async fn admit_member(self: &Arc<Self>, newcomer: &HelloMessage) -> Result<MemberIdentity> {
        let cluster_id = self.cluster_id.get();
        self.edit_member_list(|member_list, _| {
            Ok(MemberIdentity {
                cluster_id,
                generation: member_list.generation,
                member_id: member_list.admit(newcomer),
            })
        })
        .await
    }

    /// Returns the next command for [`SchedulerGroup::propose_admin`], if the group needs one. A change of peers comes
    /// first. Otherwise leadership moves to a member with a good disk and network, if that one has a higher priority or
    /// this one has a bad network.
    pub fn next_group_step(
        &self,
        is_slow: impl Fn(u64) -> bool,
    ) -> Option<(RegionReport, Command)> {
        let (group, term) = self.group()?;
        let links = self.member_links();
        let cluster = self.cluster();
        // In a later term, this leader state's member list may be out of date.
        let report = group.report().filter(|report| report.term == term.get())?;
        let member_list = cluster.member_list();

        let has_led_long_enough =
            self.now().since(cluster.placement.started_at()) >= PRIORITY_TRANSFER_DELAY;
        let must_leave = links.evicted.contains(&group.member_id);
        let is_preferred = |id| {
            has_led_long_enough
                && (must_leave || member_list.priority(id) > member_list.priority(group.member_id))
                && !links.avoided.contains(&id)
                && !is_slow(id)
        };
        let step = member_list
            .next_step(&report)
            .or_else(|| member_list.plan_leader_transfer(&report, is_preferred))?;
        Some((report, step))
    }

    /// Transfers leadership to the member called `name`, or to any member, and waits until this one has stepped down.
    pub async fn transfer_leader(&self, name: Option<&str>) -> Result<()> {
        let (group, report) = self.group_report()?;
        let member_list = self.cluster().member_list().clone();
        let target_id = name.map(|name| member_list.find_id(name)).transpose()?;
        if target_id == Some(group.member_id) {
            return Ok(());
        }

        let transfer_error =
            |reason| Error::InvalidValue(format!("leadership was not transferred: {reason}"));
        let transfer = member_list
            .plan_leader_transfer(&report, |id| target_id.is_none_or(|target_id| target_id == id))
            .ok_or_else(|| transfer_error("only a healthy voter can take over"))?;
        group.propose_admin(&report, transfer).await?;

        let stepped_down = async {
            while group.leader_term().is_some_and(|term| term.get() == report.term) {
                tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(TRANSFER_TIMEOUT, stepped_down)
            .await
            .map_err(|_| transfer_error("the other member did not respond"))
    }

    /// Returns the group and its latest raft report. Fails on a single scheduler.
    fn group_report(&self) -> Result<(&SchedulerGroup, RegionReport)> {
        let Some((group, _)) = self.group() else {
            let reason = "this is the only scheduler; start others with --join";
            return Err(Error::InvalidValue(reason.to_string()));
        };
        Ok((group, group.report().expect("a leader state opens after a report")))
    }

    fn member_to_wire(
        &self,
        member_id: u64,
        name: &str,
        address: &str,
        leader_priority: i32,
    ) -> Member {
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
