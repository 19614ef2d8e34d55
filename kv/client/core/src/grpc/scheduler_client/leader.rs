//! Finds the members of a scheduler group, and its leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::select_ok;
use skerry_net::DialerExt as _;
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::{GetMembersRequest, Member};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::{RESPONSE_TIMEOUT, SchedulerClient, parse_addresses};
use crate::grpc::endpoint;

/// A member that is silent for this long may be frozen or cut off, which closes no connection.
const STALL_TIMEOUT: Duration = Duration::from_millis(300);
/// The most extra time that a distant member gets.
const LATENCY_ALLOWANCE_MAX: Duration = Duration::from_secs(1);

impl SchedulerClient {
    /// Adds an address to fall back on. Returns its index, or `None` if it is invalid.
    pub fn add_endpoint(&self, address: &str) -> Option<usize> {
        let mut endpoints = self.endpoints.write();
        if let Some(index) = endpoints.iter().position(|(known, _)| known == address) {
            return Some(index);
        }

        let channel = self.dialer.connect_lazy(&endpoint(address).ok()?);
        endpoints.push((address.to_string(), channel));
        Some(endpoints.len() - 1)
    }

    /// The index of the address that calls and streams go to first.
    pub fn current_index(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Queries all addresses at once for the leader, and sends later calls there first. Returns the leader's index.
    pub async fn update_leader(&self) -> Option<usize> {
        let query = |(address, channel): (String, Channel)| {
            Box::pin(async move { self.query_leader(&address, channel).await.ok_or(()) })
        };
        let calls = select_ok(self.endpoints.read().clone().into_iter().map(query));
        let (leader, _) = timeout(RESPONSE_TIMEOUT, calls).await.ok()?.ok()?;
        self.current.store(leader, Ordering::Relaxed);
        Some(leader)
    }

    /// Fetches the members from one scheduler. Returns the index of the leader that it reports.
    async fn query_leader(&self, address: &str, channel: Channel) -> Option<usize> {
        let request = GetMembersRequest { header: self.header() };
        let response = PdClient::new(channel).get_members(request).await.ok()?.into_inner();
        self.check_header(address, response.header.unwrap_or_default()).ok()?;

        self.add_members(&response.members);
        if response.members.len() > 1 {
            return self.add_member(&response.leader?);
        }

        // The address that a single scheduler advertises is used only if it is known already.
        let known_index = response.leader.and_then(|leader| self.member_index(&leader));
        Some(known_index.unwrap_or(self.current_index()))
    }

    /// Adds the addresses of a group's members as fallbacks.
    pub(super) fn add_members(&self, members: &[Member]) {
        // A single scheduler is reached by the configured address, which may differ from the one it advertises.
        if members.len() <= 1 {
            return;
        }
        for member in members {
            self.add_member(member);
        }
    }

    /// Returns the index of a member's address, if it is known already.
    fn member_index(&self, member: &Member) -> Option<usize> {
        let address = parse_addresses(member.client_urls.first()?).pop()?;
        self.endpoints.read().iter().position(|(known, _)| *known == address)
    }

    /// Adds a member's address. Returns its index, or `None` if the member has no valid address.
    fn add_member(&self, member: &Member) -> Option<usize> {
        self.add_endpoint(parse_addresses(member.client_urls.first()?).first()?)
    }

    /// Resolves once the address at `index` has been slow, and another one is known to lead.
    pub(super) async fn wait_for_other_leader(&self, index: usize) {
        loop {
            sleep(STALL_TIMEOUT).await;
            let has_others = self.endpoints.read().len() > 1;
            if has_others
                && Box::pin(self.update_leader()).await.is_some_and(|leader| leader != index)
            {
                return;
            }
        }
    }

    /// Waits for a request on a stream. Returns `None` if it stalls and there are other members to try.
    /// `latency` is how long such a request is expected to take.
    pub(crate) async fn with_stall_timeout<T>(
        &self,
        latency: Duration,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let has_others = self.endpoints.read().len() > 1;
        let limit = STALL_TIMEOUT + (2 * latency).min(LATENCY_ALLOWANCE_MAX);
        if has_others { timeout(limit, request).await.ok() } else { Some(request.await) }
    }
}
