//! Finds the members of a scheduler group, and its leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::select_ok;
use skerry_proto::pdpb::pd_client::PdClient;
use skerry_proto::pdpb::{GetMembersRequest, Member};
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;

use super::{RESPONSE_TIMEOUT, SchedulerClient, addresses};
use crate::grpc::endpoint::endpoint;

/// A member that is silent for this long may be frozen or cut off, which closes no connection.
const DOUBT: Duration = Duration::from_millis(300);

impl SchedulerClient {
    /// Adds an address to fall back on. Returns its index, or `None` if it is invalid.
    pub fn learn(&self, address: &str) -> Option<usize> {
        let mut endpoints = self.endpoints.write().expect("no holder panics");
        endpoints.iter().position(|(known, _)| known == address).or_else(|| {
            endpoints.push((address.to_string(), self.dialer.lazy(&endpoint(address).ok()?)));
            Some(endpoints.len() - 1)
        })
    }

    /// The index of the address that calls and streams go to first.
    pub fn current(&self) -> usize {
        self.current.load(Ordering::Relaxed)
    }

    /// Asks all addresses at once for the leader, and goes there first from now on. Returns the leader's index.
    pub async fn follow_leader(&self) -> Option<usize> {
        let ask = |(address, channel): (String, Channel)| {
            Box::pin(async move {
                let request = GetMembersRequest { header: self.header() };
                let response =
                    PdClient::new(channel).get_members(request).await.map_err(drop)?.into_inner();
                self.check(&address, response.header.unwrap_or_default()).map_err(drop)?;
                self.learn_members(&response.members);
                match response.members.len() {
                    0 | 1 => Ok(response
                        .leader
                        .and_then(|leader| self.find(&leader))
                        .unwrap_or(self.current())),
                    _ => response.leader.and_then(|leader| self.learn_member(&leader)).ok_or(()),
                }
            })
        };
        let calls = select_ok(self.endpoints().clone().into_iter().map(ask));
        let (leader, _) = timeout(RESPONSE_TIMEOUT, calls).await.ok()?.ok()?;
        self.current.store(leader, Ordering::Relaxed);
        Some(leader)
    }

    /// A single scheduler is reached by the address that was given, which may differ from the one it advertises.
    pub(super) fn learn_members(&self, members: &[Member]) {
        for member in members.iter().filter(|_| members.len() > 1) {
            self.learn_member(member);
        }
    }

    /// Returns the index of a member's address, if it is known already.
    fn find(&self, member: &Member) -> Option<usize> {
        let address = addresses(member.client_urls.first()?).pop()?;
        self.endpoints().iter().position(|(known, _)| *known == address)
    }

    fn learn_member(&self, member: &Member) -> Option<usize> {
        self.learn(addresses(member.client_urls.first()?).first()?)
    }

    /// Resolves once the address at `index` has been slow, and another one is known to lead.
    pub(super) async fn until_bypassed(&self, index: usize) {
        loop {
            sleep(DOUBT).await;
            let has_others = self.endpoints().len() > 1;
            if has_others
                && Box::pin(self.follow_leader()).await.is_some_and(|leader| leader != index)
            {
                return;
            }
        }
    }

    /// Gives up on a request to a stream that is slow, if there are other members to ask.
    pub(crate) async fn unless_stalled<T>(&self, request: impl Future<Output = T>) -> Option<T> {
        let has_others = self.endpoints().len() > 1;
        if has_others { timeout(DOUBT, request).await.ok() } else { Some(request.await) }
    }
}
