//! Lets schedulers find each other and join a group, through the calls in `proto/proto/memberpb.proto`.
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
use skerry_scheduler::state::moment::Moment;
use slog::warn;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::SchedulerMember;
use super::replica::MemberReplica;
use crate::error::{Error, Result};

/// The time between two rounds of discovery, unless a request needs a leader sooner.
const PROBE_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// The minimum time between two rounds of discovery.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(5);

const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// A process's view of the other schedulers.
#[derive(Default)]
pub(super) struct DiscoveryState {
    /// This process's identity, or `None` while it is *empty*, which means that it has no data. A scheduler that serves
    /// alone, without raft, has member id 0.
    pub(super) identity: Option<MemberIdentity>,
    known_addresses: KnownSchedulers,
    /// The last hello message of each other member, by member id.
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

    /// Returns the members that should not lead, because they report a slow disk.
    pub(super) fn slow_members(&self) -> BTreeSet<u64> {
        self.hellos.iter().filter(|(_, hello)| hello.is_slow).map(|(id, _)| *id).collect()
    }

    /// Returns a pooled channel to `address`, or `None` if the address is invalid.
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
        Ok(Response::new(HelloMessage { leads, ..self.own_hello() }))
    }

    async fn join(
        &self,
        request: Request<HelloMessage>,
    ) -> tonic::Result<Response<MemberIdentity>> {
        let newcomer = request.into_inner();
        // Call back. This proves that the newcomer is reachable, and that any earlier member at its address is gone.
        let response = self.probe(&newcomer.address).await;
        let is_reachable = response
            .is_some_and(|hello| hello.process == newcomer.process && hello.identity.is_none());
        if !is_reachable {
            let reason = format!(
                "the leader cannot reach this process at {}; check --advertise-addr",
                newcomer.address
            );
            return Err(Status::failed_precondition(reason));
        }

        let leader_state = self
            .gateway
            .leader_state()
            .ok_or_else(|| Status::unavailable("the leader has changed"))?;
        if leader_state.group().is_none() {
            // A single scheduler must first become a group of one. The newcomer will retry.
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

    /// Builds this process's hello message. The message does not claim leadership.
    pub(super) fn own_hello(&self) -> HelloMessage {
        let discovery = self.discovery();
        HelloMessage {
            process: self.process_id,
            address: self.config.advertised_address().to_string(),
            name: self.config.member_name().to_string(),
            identity: discovery.identity,
            known: discovery.known_addresses.direct_addresses(),
            leads: false,
            wall_ms: self.clock.wall_ms(),
            node: Some(self.clock.own_report(&self.security.dialer())),
            is_slow: self.replica.get().is_some_and(MemberReplica::is_slow),
            links: self.replica.get().map(|replica| replica.group.link_stats()).unwrap_or_default(),
        }
    }

    /// Exchanges hello messages with `address`. Returns `None` on any failure.
    async fn probe(&self, address: &str) -> Option<HelloMessage> {
        let mut client = MembersClient::new(self.discovery().channel(address)?);
        let leads = self.gateway.leader_state().is_some_and(|state| !state.has_ended());
        let hello = HelloMessage { leads, ..self.own_hello() };

        match timeout(HELLO_TIMEOUT, client.hello(hello)).await {
            Ok(Ok(response)) => Some(response.into_inner()),
            _ => None,
        }
    }

    /// Probes all other known addresses at once. Returns `None` for each one that does not respond.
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

    /// Learns addresses, the leader and the sender's clock from another process's hello message.
    fn on_hello(&self, hello: &HelloMessage) {
        let mut discovery = self.discovery();
        let Some(local) = discovery.identity else {
            // An empty process only collects addresses to probe.
            discovery.known_addresses.learn(hello);
            return;
        };

        // A member trusts only the other members of its own group.
        let Some(sender) = hello.identity else { return };
        let Some(replica) = self.replica.get() else { return };
        let member_id = sender.member_id;
        let is_same_group =
            sender.cluster_id == local.cluster_id && sender.generation == local.generation;
        if !is_same_group || member_id == local.member_id {
            return;
        }

        self.clock.on_hello(hello);
        let now = Moment::now(&*self.clock);
        replica.group.link_monitor().record(member_id, hello.links.clone(), now);
        replica.resolver.set_address(StoreId::new(member_id), &hello.address);
        if hello.leads
            && let Some(channel) = discovery.channel(&hello.address)
        {
            discovery.known_addresses.learn(hello);
            self.gateway.follow(member_id, &hello.address, channel);
        }

        let previous = discovery.hellos.insert(member_id, hello.clone());
        let is_new_process = previous.is_none_or(|previous| previous.process != hello.process);
        if is_new_process {
            self.group_changed.notify_one();
        }
    }

    /// Probes all known addresses, and decides whether this empty process bootstraps a cluster, joins one or waits.
    pub(super) async fn bootstrap_round(&self) -> DiscoveryDecision {
        let probe = async |address: String| Some((address.clone(), self.probe(&address).await?));
        let responses = join_all(self.other_addresses().into_iter().map(probe)).await;

        // The process that bootstraps starts alone, so the others must get to outvote a wrong clock before that.
        for (_, response) in responses.iter().flatten() {
            self.clock.on_hello(response);
        }

        let own_hello = self.own_hello();
        let mut discovery = self.discovery();
        let decision = discovery
            .known_addresses
            .decide(&own_hello, &responses.into_iter().flatten().collect());
        if decision == DiscoveryDecision::Bootstrap {
            // From this moment, no other process may hear that this one is empty.
            discovery.identity = Some(MemberIdentity::default());
        }
        decision
    }

    /// Requests admission to the group from the leader at this address. Returns the identity that it assigns.
    pub(super) async fn request_join(
        &self,
        leader: &str,
    ) -> std::result::Result<MemberIdentity, JoinError> {
        let mut client = MembersClient::new(
            self.discovery().channel(leader).expect("the leader was just probed"),
        );
        let response = timeout(JOIN_TIMEOUT, client.join(self.own_hello())).await;
        let response = response.map_err(|_| JoinError::Timeout { leader: leader.to_string() })?;
        Ok(response?.into_inner())
    }

    /// Probes the other schedulers for as long as this member runs. Returns only with an error that must stop it.
    pub(super) async fn run_discovery(&self, replica: &MemberReplica) -> Result<()> {
        // One call per address at a time, so that a frozen member neither delays the others nor piles up calls.
        let mut probes = FuturesUnordered::new();
        let mut in_flight = BTreeSet::new();
        let mut logged_warnings = BTreeSet::new();

        loop {
            self.read_member_list(replica)?;
            for address in self.other_addresses() {
                if in_flight.insert(address.clone()) {
                    probes.push(async move { (self.probe(&address).await, address) });
                }
            }

            // Handle responses until the next round is due. Unfinished probes carry over.
            let mut next_round = std::pin::pin!(async {
                sleep(PROBE_INTERVAL_MIN).await;
                let _ = timeout(PROBE_INTERVAL_MAX, self.gateway.leader_refresh_requested()).await;
            });
            loop {
                let (response, address) = tokio::select! {
                    Some(outcome) = probes.next() => outcome,
                    () = &mut next_round => break,
                };
                in_flight.remove(&address);

                let Some(response) = response else { continue };
                self.on_hello(&response);
                if let Some(problem) = self.check_hello(&response)?
                    && logged_warnings.insert((response.process, problem))
                {
                    warn!(self.logger, "{}", problem; "other" => address);
                }
            }
        }
    }

    /// Returns a warning about another process, or an error if its response shows that this member must stop.
    fn check_hello(&self, response: &HelloMessage) -> Result<Option<&'static str>> {
        let Some((local, other)) = self.discovery().identity.zip(response.identity) else {
            return Ok(None);
        };

        // A process with the cluster id 0 has no cluster yet.
        if other.cluster_id != local.cluster_id && other.cluster_id != 0 {
            return Ok(Some(
                "another scheduler belongs to a different cluster; check --join, or move its data directory aside \
                 to let it join",
            ));
        }

        if other.generation > local.generation {
            let address = &response.address;
            let path = self.directory.path().display();
            return Err(Error::Startup(format!(
                "the scheduler at {address} was recovered without this one; move {path} aside and start again \
                 with --join"
            )));
        }
        Ok(None)
    }

    /// Learns the members' addresses from the local copy of the scheduler's state, and forgets those of former members.
    fn read_member_list(&self, replica: &MemberReplica) -> Result<()> {
        let member_list = Layout::Group.member_list(&*self.engine)?;
        if member_list.members.is_empty() {
            // This member has no data yet, or was removed. It relies on the leader's hello messages.
            return Ok(());
        }

        let DiscoveryState { known_addresses, hellos, channels, .. } = &mut *self.discovery();
        hellos.retain(|id, _| !member_list.has_removed(*id));
        let mut addresses = self.config.join.clone();
        addresses.extend(hellos.values().map(|hello| hello.address.clone()));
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
        let mut addresses: BTreeMap<_, _> = self
            .discovery()
            .hellos
            .iter()
            .map(|(id, hello)| (*id, hello.address.clone()))
            .collect();
        addresses.insert(own_id, self.config.advertised_address().to_string());

        leader_state
            .edit_member_list(|member_list, _| {
                for (id, address) in addresses {
                    member_list.set_address(id, address);
                }
                Ok(())
            })
            .await
    }
}
