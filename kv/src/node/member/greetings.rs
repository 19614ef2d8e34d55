//! The calls between schedulers, apart from raft (`proto/proto/memberpb.proto`).
//!
//! A member greets all others every few seconds, and at once when a request finds no leader. Unlike raft's messages,
//! greetings also reach a process that is not in the group yet, or not any more.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use skerry_client::grpc::{describe, endpoint};
use skerry_proto::memberpb::members_client::MembersClient;
use skerry_proto::memberpb::members_server::Members;
use skerry_proto::memberpb::{Greeting, Seat};
use skerry_proto::types::StoreId;
use skerry_raftstore::time::Clock;
use skerry_scheduler::members::founding::{Known, Verdict};
use skerry_scheduler::persist::Layout;
use skerry_scheduler::server::LeaderState;
use skerry_security::Dialer;
use slog::warn;
use tokio::time::{sleep, timeout};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use super::Member;
use super::replica::Replica;
use crate::error::{Error, Result};

/// The longest and the shortest pause between rounds of greetings.
const PAUSE_MAX: Duration = Duration::from_secs(5);
const PAUSE_MIN: Duration = Duration::from_millis(5);

const HELLO_TIMEOUT: Duration = Duration::from_secs(1);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);

/// What a process knows of the other schedulers.
#[derive(Default)]
pub(super) struct Peers {
    /// This process's own seat. That of a single scheduler has member id 0.
    pub(super) seat: Option<Seat>,
    known: Known,
    /// The last greeting of each other member.
    greetings: BTreeMap<u64, Greeting>,
    channels: BTreeMap<String, Channel>,
    dialer: Dialer,
}

impl Peers {
    pub(super) fn new(join: &[String], dialer: Dialer) -> Peers {
        Peers { known: Known::new(join.iter().cloned()), dialer, ..Peers::default() }
    }

    /// The members that should not lead.
    pub(super) fn slow(&self) -> BTreeSet<u64> {
        self.greetings.iter().filter(|(_, greeting)| greeting.is_slow).map(|(id, _)| *id).collect()
    }

    fn channel(&mut self, address: &str) -> Option<Channel> {
        if !self.channels.contains_key(address) {
            self.channels.insert(address.to_string(), self.dialer.lazy(&endpoint(address).ok()?));
        }
        self.channels.get(address).cloned()
    }
}

#[tonic::async_trait]
impl Members for Member {
    async fn hello(&self, request: Request<Greeting>) -> tonic::Result<Response<Greeting>> {
        self.on_greeting(request.get_ref());
        let leads = match self.gateway.leader_state() {
            Some(leader_state) => leader_state.confirm().await.is_ok(),
            None => false,
        };
        Ok(Response::new(self.greeting(leads)))
    }

    async fn join(&self, request: Request<Greeting>) -> tonic::Result<Response<Seat>> {
        let newcomer = request.into_inner();
        // Call back. This proves that the newcomer is reachable, and that any earlier member at its address is gone.
        let there = self.greet(&newcomer.address).await;
        if !there.is_some_and(|there| there.process == newcomer.process && there.seat.is_none()) {
            let reason = format!(
                "the leader does not reach this process at {}; check --advertise-addr",
                newcomer.address
            );
            return Err(Status::failed_precondition(reason));
        }
        let leader_state =
            self.gateway.leader_state().ok_or_else(|| Status::unavailable("the leader has changed"))?;
        if leader_state.group().is_none() {
            self.grow.notify_one();
            return Err(Status::unavailable("the scheduler is becoming a group"));
        }
        let seat = leader_state.admit(&newcomer).await;
        seat.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }
}

impl Member {
    pub(super) fn peers(&self) -> MutexGuard<'_, Peers> {
        self.peers.lock().expect("no holder panics")
    }

    pub(super) fn greeting(&self, leads: bool) -> Greeting {
        let peers = self.peers();
        Greeting {
            process: self.process,
            address: self.config.advertised().to_string(),
            name: self.config.name.clone(),
            seat: peers.seat,
            known: peers.known.first_hand(),
            leads,
            wall_ms: self.clock.wall_ms(),
            node: Some(self.clock.own_report(&self.security.dialer())),
            is_slow: self.replica.get().is_some_and(Replica::is_slow),
        }
    }

    async fn greet(&self, address: &str) -> Option<Greeting> {
        let mut client = MembersClient::new(self.peers().channel(address)?);
        let greeting = self.greeting(self.gateway.leader_state().is_some_and(|leader_state| !leader_state.is_over()));
        Some(timeout(HELLO_TIMEOUT, client.hello(greeting)).await.ok()?.ok()?.into_inner())
    }

    fn other_addresses(&self) -> Vec<String> {
        self.peers()
            .known
            .all()
            .into_iter()
            .filter(|address| *address != self.config.advertised())
            .collect()
    }

    /// Takes note of another process's greeting.
    fn on_greeting(&self, greeting: &Greeting) {
        let mut peers = self.peers();
        let Some(own) = peers.seat else { return peers.known.learn(greeting) };
        let is_fellow =
            |seat: &Seat| *seat != own && Seat { member_id: own.member_id, ..*seat } == own;
        let (Some(Seat { member_id, .. }), Some(replica)) =
            (greeting.seat.filter(is_fellow), self.replica.get())
        else {
            return;
        };
        self.clock.on_greeting(greeting);
        replica.resolver.learn(StoreId::new(member_id), &greeting.address);
        if greeting.leads
            && let Some(channel) = peers.channel(&greeting.address)
        {
            peers.known.learn(greeting);
            self.gateway.follow(member_id, &greeting.address, channel);
        }
        if peers
            .greetings
            .insert(member_id, greeting.clone())
            .is_none_or(|old| old.process != greeting.process)
        {
            self.news.notify_one();
        }
    }

    /// Greets all known addresses, for an empty process.
    pub(super) async fn founding_round(&self) -> Verdict {
        let greet = async |address: String| Some((address.clone(), self.greet(&address).await?));
        let answers = join_all(self.other_addresses().into_iter().map(greet)).await;
        // A founder begins alone, so its clock must be outvoted before.
        answers.iter().flatten().for_each(|(_, answer)| self.clock.on_greeting(answer));
        let own = self.greeting(false);
        let mut peers = self.peers();
        let verdict = peers.known.verdict(&own, &answers.into_iter().flatten().collect());
        if verdict == Verdict::Found {
            // From this moment, no other process may hear that this one is empty.
            peers.seat = Some(Seat::default());
        }
        verdict
    }

    pub(super) async fn ask_to_join(&self, leader: &str) -> std::result::Result<Seat, String> {
        let mut client = MembersClient::new(self.peers().channel(leader).expect("it has answered"));
        let answer = timeout(JOIN_TIMEOUT, client.join(self.greeting(false))).await;
        let answer = answer.map_err(|_| format!("{leader} does not answer"))?;
        answer.map(Response::into_inner).map_err(|status| describe(&status))
    }

    /// Greets the others for as long as this member runs. Returns only if it must not run any more.
    pub(super) async fn keep_greeting(&self, replica: &Replica) -> Result<()> {
        // One call per address at a time, so that a frozen member neither delays the others nor piles up calls.
        let (mut calls, mut busy, mut warned) =
            (FuturesUnordered::new(), BTreeSet::new(), BTreeSet::new());
        loop {
            self.read_roster(replica)?;
            for address in
                self.other_addresses().into_iter().filter(|address| busy.insert(address.clone()))
            {
                calls.push(async move { (self.greet(&address).await, address) });
            }
            let mut pause = std::pin::pin!(async {
                sleep(PAUSE_MIN).await;
                let _ = timeout(PAUSE_MAX, self.gateway.leader_doubted()).await;
            });
            loop {
                let (answer, address) = tokio::select! {
                    Some(ended) = calls.next() => ended,
                    () = &mut pause => break,
                };
                busy.remove(&address);
                let Some(answer) = answer else { continue };
                self.on_greeting(&answer);
                if let Some(problem) = self.problem_with(&answer)?
                    && warned.insert((answer.process, problem))
                {
                    warn!(self.logger, "{}", problem; "other" => address);
                }
            }
        }
    }

    /// Returns a warning about another process, or an error if its answer shows that this member must stop.
    fn problem_with(&self, answer: &Greeting) -> Result<Option<&'static str>> {
        let Some((own, other)) = self.peers().seat.zip(answer.seat) else { return Ok(None) };
        if other.cluster_id != own.cluster_id {
            return Ok(Some(
                "another scheduler belongs to a different cluster; remove its data to let it join",
            ));
        }
        if other.generation > own.generation {
            let (address, path) = (&answer.address, self.directory.path().display());
            return Err(Error::Startup(format!(
                "the scheduler at {address} was recovered without this one; remove {path} and start again with --join"
            )));
        }
        Ok(None)
    }

    /// Learns the members' addresses from the local rows, and forgets those of former members.
    fn read_roster(&self, replica: &Replica) -> Result<()> {
        let roster = Layout::Group.roster(&*self.engine)?;
        if roster.members.is_empty() {
            // This member has no rows yet, or was removed. It relies on the leader's greetings.
            return Ok(());
        }

        let Peers { known, greetings, channels, .. } = &mut *self.peers();
        greetings.retain(|id, _| !roster.has_removed(*id));
        let mut addresses: Vec<String> = self
            .config
            .join
            .iter()
            .chain(greetings.values().map(|it| &it.address))
            .cloned()
            .collect();
        for (id, member) in &roster.members {
            // A greeting is newer than the roster: the member may have moved.
            let address = greetings.get(id).map_or(&member.address, |greeting| &greeting.address);
            replica.resolver.learn(StoreId::new(*id), address);
            addresses.push(address.clone());
        }
        channels.retain(|address, _| addresses.contains(address));
        *known = Known::new(addresses);
        Ok(())
    }

    /// Writes the new addresses of members that have moved to the roster.
    pub(super) async fn save_addresses(
        &self,
        leader_state: &Arc<LeaderState>,
        own_id: u64,
    ) -> skerry_scheduler::Result<()> {
        let mut addresses: BTreeMap<_, _> =
            self.peers().greetings.iter().map(|(id, it)| (*id, it.address.clone())).collect();
        addresses.insert(own_id, self.config.advertised().to_string());
        let edited = leader_state.edit_roster(|roster, _| {
            for (id, address) in addresses {
                roster.members.entry(id).and_modify(|member| member.address = address);
            }
            Ok(())
        });
        edited.await
    }
}
