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

impl SchedulerClient {
    /// Adds an address to fall back on. Returns its index, or `None` if it is invalid.
    pub fn add_endpoint(&self, address: &str) -> Option<usize> {
        let mut endpoints = self.endpoints.write();
        endpoints.iter().position(|(known, _)| known == address).or_else(|| {
            endpoints
                .push((address.to_string(), self.dialer.connect_lazy(&endpoint(address).ok()?)));
            Some(endpoints.len() - 1)
        })
    }

    /// The index of the address that calls and streams go to first.
    pub fn current_index(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Asks all addresses at once for the leader, and goes there first from now on. Returns the leader's index.
    pub async fn update_leader(&self) -> Option<usize> {
        let ask = |(address, channel): (String, Channel)| {
            Box::pin(async move {
                let request = GetMembersRequest { header: self.header() };
                let response =
                    PdClient::new(channel).get_members(request).await.map_err(drop)?.into_inner();
                self.check_header(&address, response.header.unwrap_or_default()).map_err(drop)?;
                self.add_members(&response.members);
                match response.members.len() {
                    0 | 1 => Ok(response
                        .leader
                        .and_then(|leader| self.member_index(&leader))
                        .unwrap_or(self.current_index())),
                    _ => response.leader.and_then(|leader| self.add_member(&leader)).ok_or(()),
                }
            })
        };
        let calls = select_ok(self.endpoints.read().clone().into_iter().map(ask));
        let (leader, _) = timeout(RESPONSE_TIMEOUT, calls).await.ok()?.ok()?;
        self.current.store(leader, Ordering::Relaxed);
        Some(leader)
    }

    /// A single scheduler is reached by the address that was given, which may differ from the one it advertises.
    pub(super) fn add_members(&self, members: &[Member]) {
        for member in members.iter().filter(|_| members.len() > 1) {
            self.add_member(member);
        }
    }

    /// Returns the index of a member's address, if it is known already.
    fn member_index(&self, member: &Member) -> Option<usize> {
        let address = parse_addresses(member.client_urls.first()?).pop()?;
        self.endpoints.read().iter().position(|(known, _)| *known == address)
    }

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

    /// Gives up on a request to a stream that is slow, if there are other members to ask.
    pub(crate) async fn with_stall_timeout<T>(
        &self,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        let has_others = self.endpoints.read().len() > 1;
        if has_others { timeout(STALL_TIMEOUT, request).await.ok() } else { Some(request.await) }
    }
}
