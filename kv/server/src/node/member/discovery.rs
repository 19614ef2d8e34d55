//! The calls between schedulers, apart from raft (`proto/proto/memberpb.proto`).
//!
//! A member probes all others every few seconds, and at once when a request finds no leader. Unlike raft's messages,
//! hello messages also reach a process that is not in the group yet, or not any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::MutexGuard;
use skerry_base::time::Clock;
use skerry_client_core::grpc::{describe_status, endpoint};
use skerry_net::pool::ConnectionPool;
use skerry_net::{Dialer, DialerExt as _};
use skerry_proto::memberpb::members_client::MembersClient;
use skerry_proto::memberpb::members_server::Members;
use skerry_proto::memberpb::{HelloMessage, MemberIdentity};
use skerry_proto::types::StoreId;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::members::discovery::{DiscoveryDecision, KnownSchedulers};
use skerry_scheduler::persist::Layout;
use slog::warn;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::SchedulerMember;
use super::replica::MemberReplica;
use crate::error::{Error, Result};

/// The longest and the shortest pause between rounds of discovery.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(5);
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(5);

const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// What a process knows of the other schedulers.
#[derive(Default)]
pub(super) struct DiscoveryState {
    /// This process's own identity. That of a single scheduler has member id 0.
    pub(super) identity: Option<MemberIdentity>,
    known_addresses: KnownSchedulers,
    /// The last hello message of each other member.
    hellos: BTreeMap<u64, HelloMessage>,
    channels: ConnectionPool<String>,
    dialer: Dialer,
}

impl DiscoveryState {
    pub(super) fn new(join: &[String], dialer: Dialer) -> DiscoveryState {
        DiscoveryState {
            known_addresses: KnownSchedulers::new(join.iter().cloned()),
            dialer,
            ..DiscoveryState::default()
        }
    }

    /// The members that should not lead.
    pub(super) fn slow_members(&self) -> BTreeSet<u64> {
        self.hellos.iter().filter(|(_, hello)| hello.is_slow).map(|(id, _)| *id).collect()
    }

    fn channel(&self, address: &str) -> Option<Channel> {
        let pooled = self.channels.get_or_connect(address, address, |address| {
            endpoint(address).map(|endpoint| self.dialer.connect_lazy(&endpoint))
        });
        Some(pooled.ok()?.connection().clone())
    }
}

#[tonic::async_trait]
impl Members for SchedulerMember {
    async fn hello(&self, request: Request<HelloMessage>) -> tonic::Result<Response<HelloMessage>> {
        self.on_hello(request.get_ref());
        let leads = match self.gateway.leader_state() {
            Some(leader_state) => leader_state.confirm_leadership().await.is_ok(),
            None => false,
        };
        Ok(Response::new(self.hello(leads)))
    }

    async fn join(
        &self,
        request: Request<HelloMessage>,
    ) -> tonic::Result<Response<MemberIdentity>> {
        let newcomer = request.into_inner();
        // Call back. This proves that the newcomer is reachable, and that any earlier member at its address is gone.
        let there = self.probe(&newcomer.address).await;
        if !there.is_some_and(|there| there.process == newcomer.process && there.identity.is_none())
        {
            let reason = format!(
                "the leader does not reach this process at {}; check --advertise-addr",
                newcomer.address
            );
            return Err(Status::failed_precondition(reason));
        }
        let leader_state = self
            .gateway
            .leader_state()
            .ok_or_else(|| Status::unavailable("the leader has changed"))?;
        if leader_state.group().is_none() {
            self.join_requested.notify_one();
            return Err(Status::unavailable("the scheduler is becoming a group"));
        }
        let identity = leader_state.admit_member(&newcomer).await;
        identity.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }
}

/// Why a request to join the group has failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum JoinError {
    #[error("{leader} is not responding")]
    Timeout { leader: String },

    #[error("{}", describe_status(.0))]
    Rpc(#[from] Status),
}

impl SchedulerMember {
    pub(super) fn discovery(&self) -> MutexGuard<'_, DiscoveryState> {
        self.discovery.lock()
    }

    pub(super) fn hello(&self, leads: bool) -> HelloMessage {
        let peers = self.discovery();
        HelloMessage {
            process: self.process_id,
            address: self.config.advertised_address().to_string(),
            name: self.config.member_name().to_string(),
            identity: peers.identity,
            known: peers.known_addresses.direct_addresses(),
            leads,
            wall_ms: self.clock.wall_ms(),
            node: Some(self.clock.own_report(&self.security.dialer())),
            is_slow: self.replica.get().is_some_and(MemberReplica::is_slow),
        }
    }

    async fn probe(&self, address: &str) -> Option<HelloMessage> {
        let mut client = MembersClient::new(self.discovery().channel(address)?);
        let hello = self.hello(
            self.gateway.leader_state().is_some_and(|leader_state| !leader_state.has_ended()),
        );
        Some(timeout(HELLO_TIMEOUT, client.hello(hello)).await.ok()?.ok()?.into_inner())
    }

    /// Returns the response of each other known address, if it has one.
    pub(super) async fn probe_others(&self) -> Vec<Option<HelloMessage>> {
        let addresses = self.other_addresses();
        join_all(addresses.iter().map(|address| self.probe(address))).await
    }

    fn other_addresses(&self) -> Vec<String> {
        self.discovery()
            .known_addresses
            .all()
            .into_iter()
            .filter(|address| *address != self.config.advertised_address())
            .collect()
    }

    /// Takes note of another process's hello message.
    fn on_hello(&self, hello: &HelloMessage) {
        let mut peers = self.discovery();
        let Some(own) = peers.identity else { return peers.known_addresses.learn(hello) };
        let is_fellow = |identity: &MemberIdentity| {
            *identity != own && MemberIdentity { member_id: own.member_id, ..*identity } == own
        };
        let (Some(MemberIdentity { member_id, .. }), Some(replica)) =
            (hello.identity.filter(is_fellow), self.replica.get())
        else {
            return;
        };
        self.clock.on_hello(hello);
        replica.resolver.set_address(StoreId::new(member_id), &hello.address);
        if hello.leads
            && let Some(channel) = peers.channel(&hello.address)
        {
            peers.known_addresses.learn(hello);
            self.gateway.follow(member_id, &hello.address, channel);
        }
        if peers
            .hellos
            .insert(member_id, hello.clone())
            .is_none_or(|old| old.process != hello.process)
        {
            self.group_changed.notify_one();
        }
    }

    /// Probes all known addresses, for an empty process.
    pub(super) async fn bootstrap_round(&self) -> DiscoveryDecision {
        let probe = async |address: String| Some((address.clone(), self.probe(&address).await?));
        let answers = join_all(self.other_addresses().into_iter().map(probe)).await;
        // A founder begins alone, so its clock must be outvoted before.
        for (_, answer) in answers.iter().flatten() {
            self.clock.on_hello(answer);
        }
        let own = self.hello(false);
        let mut peers = self.discovery();
        let verdict = peers.known_addresses.decide(&own, &answers.into_iter().flatten().collect());
        if verdict == DiscoveryDecision::Bootstrap {
            // From this moment, no other process may hear that this one is empty.
            peers.identity = Some(MemberIdentity::default());
        }
        verdict
    }

    pub(super) async fn request_join(
        &self,
        leader: &str,
    ) -> std::result::Result<MemberIdentity, JoinError> {
        let mut client =
            MembersClient::new(self.discovery().channel(leader).expect("it has answered"));
        let answer = timeout(JOIN_TIMEOUT, client.join(self.hello(false))).await;
        let answer = answer.map_err(|_| JoinError::Timeout { leader: leader.to_string() })?;
        Ok(answer?.into_inner())
    }

    /// Probes the others for as long as this member runs. Returns only if it must not run any more.
    pub(super) async fn run_discovery(&self, replica: &MemberReplica) -> Result<()> {
        // One call per address at a time, so that a frozen member neither delays the others nor piles up calls.
        let mut calls = FuturesUnordered::new();
        let mut busy = BTreeSet::new();
        let mut warned = BTreeSet::new();
        loop {
            self.read_member_list(replica)?;
            for address in
                self.other_addresses().into_iter().filter(|address| busy.insert(address.clone()))
            {
                calls.push(async move { (self.probe(&address).await, address) });
            }
            let mut pause = std::pin::pin!(async {
                sleep(PROBE_INTERVAL_MIN).await;
                let _ = timeout(PROBE_INTERVAL_MAX, self.gateway.leader_refresh_requested()).await;
            });
            loop {
                let (answer, address) = tokio::select! {
                    Some(ended) = calls.next() => ended,
                    () = &mut pause => break,
                };
                busy.remove(&address);
                let Some(answer) = answer else { continue };
                self.on_hello(&answer);
                if let Some(problem) = self.check_hello(&answer)?
                    && warned.insert((answer.process, problem))
                {
                    warn!(self.logger, "{}", problem; "other" => address);
                }
            }
        }
    }

    /// Returns a warning about another process, or an error if its answer shows that this member must stop.
    fn check_hello(&self, answer: &HelloMessage) -> Result<Option<&'static str>> {
        let Some((own, other)) = self.discovery().identity.zip(answer.identity) else {
            return Ok(None);
        };
        // A process with the cluster id 0 has no cluster yet.
        if other.cluster_id != own.cluster_id && other.cluster_id != 0 {
            return Ok(Some(
                "another scheduler belongs to a different cluster; check --join, or move its data directory aside \
                 to let it join",
            ));
        }
        if other.generation > own.generation {
            let address = &answer.address;
            let path = self.directory.path().display();
            return Err(Error::Startup(format!(
                "the scheduler at {address} was recovered without this one; move {path} aside and start again \
                 with --join"
            )));
        }
        Ok(None)
    }

    /// Learns the members' addresses from the local rows, and forgets those of former members.
    fn read_member_list(&self, replica: &MemberReplica) -> Result<()> {
        let member_list = Layout::Group.member_list(&*self.engine)?;
        if member_list.members.is_empty() {
            // This member has no rows yet, or was removed. It relies on the leader's hello messages.
            return Ok(());
        }

        let DiscoveryState { known_addresses, hellos, channels, .. } = &mut *self.discovery();
        hellos.retain(|id, _| !member_list.has_removed(*id));
        let mut addresses: Vec<String> =
            self.config.join.iter().chain(hellos.values().map(|it| &it.address)).cloned().collect();
        for (id, member) in &member_list.members {
            // A hello message is newer than the member list: the member may have moved.
            let address = hellos.get(id).map_or(&member.address, |hello| &hello.address);
            replica.resolver.set_address(StoreId::new(*id), address);
            addresses.push(address.clone());
        }
        channels.retain(|address| addresses.contains(address));
        *known_addresses = KnownSchedulers::new(addresses);
        Ok(())
    }

    /// Writes the new addresses of members that have moved to the member list.
    pub(super) async fn save_addresses(
        &self,
        leader_state: &Arc<LeaderState>,
        own_id: u64,
    ) -> skerry_scheduler::Result<()> {
        let mut addresses: BTreeMap<_, _> =
            self.discovery().hellos.iter().map(|(id, it)| (*id, it.address.clone())).collect();
        addresses.insert(own_id, self.config.advertised_address().to_string());
        let edited = leader_state.edit_member_list(|member_list, _| {
            for (id, address) in addresses {
                member_list.set_address(id, address);
            }
            Ok(())
        });
        edited.await
    }
}
