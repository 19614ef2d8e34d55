//! What each action does to the model's state. A function that returns `None` has found its action impossible.

use super::*;

/// Uses up one event of a budget.
fn spend(remaining: &mut u8) -> Option<()> {
    *remaining = remaining.checked_sub(1)?;
    Some(())
}

impl Replica {
    /// Whether the replica may vote, for itself or for another.
    fn may_vote(&self) -> bool {
        self.restart_wait.is_none_or(|wait| wait.is_over(self.clock))
            && !self.promise.holds(|_| self.support.epoch())
    }
}

impl State {
    fn send(&mut self, message: Message) {
        if let Err(position) = self.network.binary_search(&message) {
            self.network.insert(position, message);
        }
    }

    /// Ends the holder's leadership, and releases its followers.
    fn step_down(&mut self) {
        if self.lease.take().is_some() {
            self.send(Message::Release { term: self.replicas[HOLDER].term });
        }
    }

    /// Raises a replica's term to that of a message. Returns `None` if the message is from an earlier term.
    fn enter_term(&mut self, store: usize, term: u64) -> Option<()> {
        let own_term = self.replicas[store].term;
        if term < own_term {
            return None;
        }

        if term > own_term && store == HOLDER {
            self.step_down();
        }
        self.replicas[store].term = term;
        Some(())
    }

    fn restart(&mut self, store: usize) {
        if store == HOLDER {
            self.step_down();
            self.grants = Default::default();
        }

        let replica = &mut self.replicas[store];
        replica.incarnation += 1;
        replica.clock = Duration::ZERO;
        replica.support = Support::new(replica.incarnation, SUPPORT_DURATION);
        replica.promise = Promise::default();

        // The holder has promised nothing. Without the wait, it needs no time steps to be elected again.
        if store != HOLDER {
            replica.restart_wait = Some(RestartWait::new(replica.clock, SUPPORT_DURATION));
        }
    }
}

impl LeaseModel {
    pub(super) fn perform(&self, state: &mut State, action: Action) -> Option<()> {
        match action {
            Action::PassTime => {
                spend(&mut state.remaining.time_steps)?;
                for replica in &mut state.replicas {
                    replica.clock += TIME_STEP;
                }
                state.replicas[HOLDER].clock -= TIME_STEP * self.scenario.drift_percent / 100;
            }
            Action::Deliver(store, message) => self.deliver(state, store, message)?,
            Action::ExpireSupport(store) => {
                let replica = &mut state.replicas[store];
                replica.support.expire(replica.clock);
            }
            Action::Campaign(store) => self.campaign(state, store, false)?,
            Action::Restart(store) => {
                spend(&mut state.remaining.restarts)?;
                state.restart(store);
            }
            Action::StepDown => {
                spend(&mut state.remaining.handovers)?;
                state.lease.as_ref()?;
                state.step_down();
            }
            Action::Transfer => {
                spend(&mut state.remaining.handovers)?;
                state.lease.as_mut()?.revoke();
                state.send(Message::TimeoutNow { term: state.replicas[HOLDER].term });
            }
            Action::Replicate(store) => {
                state.lease.as_ref()?;
                let Replica { term, last_index, .. } = state.replicas[HOLDER];
                state.enter_term(store, term)?;

                // A change arrives with the commit of the previous one, and raft applies that before it campaigns.
                let replica = &mut state.replicas[store];
                replica.last_index = last_index;
                replica.applied = replica.applied.max(last_index - 1);
            }
            Action::ApplyChange(store) => {
                let applied = state.replicas[store].applied;
                let has_change = |store: usize| state.replicas[store].last_index > applied;
                if !has_change(store) || !self.is_quorum(applied, has_change) {
                    return None;
                }
                state.replicas[store].applied += 1;
            }
        }
        Some(())
    }

    /// Sends and proposes all that the holder can. That omits no behaviour, because none of it has to arrive.
    pub(super) fn run_holder(&self, state: &mut State) {
        let Replica { incarnation, clock, term, applied, .. } = state.replicas[HOLDER];
        state.send(Message::Heartbeat(Heartbeat { incarnation, sent_at: clock }));
        if state.lease.is_none() {
            return;
        }

        for &to in self.scenario.supporters {
            if let Some(epoch) = state.grants[to].epoch() {
                state.send(Message::PromiseRequest { to, term, epoch });
            }
        }

        // Raft allows one unapplied membership change at a time.
        state.replicas[HOLDER].last_index = (applied + 1).min(self.regions.len() - 1);
    }

    fn deliver(&self, state: &mut State, store: usize, message: Message) -> Option<()> {
        let replica = &mut state.replicas[store];
        match message {
            Message::Heartbeat(heartbeat) => {
                replica.support.on_heartbeat(heartbeat, replica.clock);
                let acknowledgement = replica.support.acknowledgement()?;
                state.send(Message::Acknowledgement { from: store, acknowledgement });
            }
            Message::Acknowledgement { from, acknowledgement } => {
                state.grants[from].on_acknowledgement(
                    acknowledgement,
                    replica.incarnation,
                    replica.clock,
                );
            }
            Message::PromiseRequest { term, epoch, .. } => {
                state.enter_term(store, term)?;
                let Replica { promise, support, .. } = &mut state.replicas[store];
                promise.release(term - 1);
                promise.on_request(term, StoreId::new(HOLDER as u64), epoch, support.epoch());
                if let Some(epoch) = promise.epoch_in(term) {
                    state.send(Message::Promise { from: store, term, epoch });
                }
            }
            Message::Promise { from, term, epoch } if term == replica.term => {
                state.lease.as_mut()?.on_promise(PeerId::new(from as u64), epoch);
            }
            Message::Release { term } => replica.promise.release(term),
            Message::TimeoutNow { term } => {
                state.enter_term(store, term)?;
                state.replicas[store].promise.release(term);
                self.campaign(state, store, true)?;
            }
            Message::VoteRequest(candidacy) => self.on_vote_request(state, store, candidacy)?,
            Message::Promise { .. } | Message::Vote { .. } => return None,
        }
        Some(())
    }

    fn campaign(&self, state: &mut State, candidate: usize, is_transfer: bool) -> Option<()> {
        let replica = &state.replicas[candidate];
        let Replica { term, last_index, applied, .. } = *replica;
        if !replica.may_vote() || CONFIGURATIONS[applied][candidate] == PeerRole::Learner {
            return None;
        }
        spend(&mut state.remaining.campaigns)?;

        let candidacy = Candidacy { candidate, term: term + 1, last_index, applied, is_transfer };
        state.send(Message::VoteRequest(candidacy));
        self.on_vote_request(state, candidate, candidacy)
    }

    fn on_vote_request(&self, state: &mut State, voter: usize, candidacy: Candidacy) -> Option<()> {
        // Even a bound follower enters the term. This stands for all other ways in which it may learn of one.
        state.enter_term(voter, candidacy.term)?;

        let replica = &mut state.replicas[voter];
        if candidacy.is_transfer || candidacy.candidate == HOLDER {
            replica.promise.release(candidacy.term - 1);
        }
        if replica.may_vote()
            && replica.voted_in < candidacy.term
            && replica.last_index <= candidacy.last_index
        {
            replica.voted_in = candidacy.term;
            state.send(Message::Vote { from: voter, candidacy });
            self.count_votes(state, candidacy);
        }
        Some(())
    }

    fn count_votes(&self, state: &mut State, candidacy: Candidacy) {
        let has_voted = |from| state.network.contains(&Message::Vote { from, candidacy });
        if !self.is_quorum(candidacy.applied, has_voted) {
            return;
        }
        state.elected_term = state.elected_term.max(candidacy.term);

        // A late vote does not restore a leadership that has ended.
        if candidacy.candidate == HOLDER
            && state.replicas[HOLDER].term == candidacy.term
            && !state.has_stepped_down(candidacy.term)
        {
            state.lease.get_or_insert_default();
        }
    }
}
