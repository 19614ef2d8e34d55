//! Matches proposals to applied entries, and holds their replies until the batch is written.
//!
//! **Invariant.** A proposal succeeded if the entry at its index has its term. It certainly failed if that entry has
//! another term, or if an entry of a later term is applied first, since a log's terms never decrease. Nothing else
//! settles it. Checked by `a_proposal_is_done_only_by_the_entry_of_its_index_and_term` and
//! `one_entry_settles_every_proposal_up_to_its_index_with_the_right_outcome`.

use std::collections::VecDeque;

use raft::eraftpb::Entry;
use skerry_base::time::MonotonicTime;
use skerry_proto::types::{RegionId, Term};

use crate::message::reply::Refusal;
use crate::message::{AdminResult, Proposal, Waiters, WriteReceipt};
use crate::region_map::RegionMap;

/// The outcome of a proposal. It is `Ok(None)` if the entry wrote data or was empty.
type ProposalResult = Result<Option<AdminResult>, Refusal>;

/// A proposal whose outcome is known, but whose reply has not been sent yet.
#[derive(Debug)]
struct SettledProposal {
    proposal: Proposal,
    outcome: ProposalResult,
    /// When the entry that settled the proposal was committed.
    committed_at: MonotonicTime,
}

/// Proposals that wait for their entry, and replies that wait for the batch to be written.
#[derive(Debug, Default)]
pub(super) struct PendingReplies {
    /// Each region's unsettled proposals, oldest first. Only regions that have some are listed.
    waiting: RegionMap<VecDeque<Proposal>>,
    settled: Vec<SettledProposal>,
    /// Proposals that no entry will settle here.
    abandoned: Vec<Proposal>,
}

impl PendingReplies {
    /// Adds the proposals of the next apply task. They wait until an entry settles them or the region is removed: a
    /// replica applies no entries after its own removal.
    pub(super) fn register(&mut self, region_id: RegionId, proposals: Vec<Proposal>) {
        if !proposals.is_empty() {
            self.waiting.entry(region_id).or_default().extend(proposals);
        }
    }

    /// Settles the proposals that an applied entry decides.
    pub(super) fn settle(
        &mut self,
        region_id: RegionId,
        entry: &Entry,
        outcome: ProposalResult,
        committed_at: MonotonicTime,
    ) {
        let Some(waiting) = self.waiting.get_mut(&region_id) else { return };
        let is_settled =
            |proposal: &Proposal| proposal.index <= entry.index || proposal.term < entry.term;

        let mut entry_outcome = Some(outcome);
        while waiting.front().is_some_and(is_settled) {
            let proposal = waiting.pop_front().expect("the queue is not empty");
            let outcome = if proposal.index == entry.index && proposal.term == entry.term {
                entry_outcome.take().unwrap_or(Err(Refusal::StaleCommand))
            } else {
                // Another leader has overwritten the proposal's entry.
                Err(Refusal::StaleCommand)
            };
            self.settled.push(SettledProposal { proposal, outcome, committed_at });
        }

        if waiting.is_empty() {
            self.waiting.remove(&region_id);
        }
    }

    /// Sends the queued replies. Called after the batch is written.
    pub(super) fn send(&mut self) {
        for settled in self.settled.drain(..) {
            send_reply(settled);
        }
        for proposal in self.abandoned.drain(..) {
            proposal.waiters.unknown("the replica was removed before the command was applied");
        }
    }

    /// Queues the reply *unknown* for proposals that will never be settled.
    pub(super) fn abandon(&mut self, proposals: Vec<Proposal>) {
        self.abandoned.extend(proposals);
    }

    /// Replies *unknown* to the proposals of a region that this worker no longer serves.
    pub(super) fn remove_region(&mut self, region_id: RegionId) {
        let waiting = self.waiting.remove(&region_id).unwrap_or_default();
        self.abandon(waiting.into());
        self.send();
    }
}

fn send_reply(settled: SettledProposal) {
    let SettledProposal { proposal, outcome, committed_at } = settled;
    let Proposal { index, term, proposed_at, waiters } = proposal;

    match (waiters, outcome) {
        (Waiters::Write(replies), Ok(None)) => {
            let receipt = WriteReceipt { index, term: Term::new(term), proposed_at, committed_at };
            for reply in replies {
                reply.done(receipt);
            }
        }
        (Waiters::Admin(Some(reply)), Ok(Some(result))) => reply.done(result),
        (Waiters::Admin(None), _) => {}
        (waiters, Err(refusal)) => waiters.refuse(refusal),
        // Raft replaces a membership change that it rejects with an empty entry.
        (waiters, _) => waiters.refuse(Refusal::Busy("another membership change is in progress")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Receiver, sync_channel};
    use std::time::Duration;

    use super::*;
    use crate::message::reply::{Outcome, ReplyTracker};

    const REGION: RegionId = RegionId::new(1);
    const COMMITTED_AT: Duration = Duration::from_secs(1);

    /// A write proposed at this index and term, with a proposal time derived from both.
    fn proposal(index: u64, term: u64) -> (Proposal, Receiver<Outcome<WriteReceipt>>) {
        let (sender, receiver) = sync_channel(1);
        let reply = ReplyTracker::new()
            .reply(move |outcome| sender.send(outcome).expect("the receiver lives"));
        let proposed_at = Duration::from_millis(index * 100 + term);
        let waiters = Waiters::Write(vec![reply]);
        (Proposal { index, term, proposed_at, waiters }, receiver)
    }

    #[test]
    fn a_pending_proposal_gets_its_outcome_when_its_region_is_removed() {
        let (proposal, receiver) = proposal(7, 6);
        let mut pending = PendingReplies::default();
        pending.register(REGION, vec![proposal]);
        // Another region's entries are applied meanwhile.
        pending.register(RegionId::new(2), Vec::new());
        pending.settle(RegionId::new(2), &Entry::default(), Ok(None), COMMITTED_AT);
        pending.send();
        assert!(receiver.try_recv().is_err(), "nothing is decided");
        pending.remove_region(REGION);
        let reply = receiver.try_recv();
        assert!(matches!(reply, Ok(Outcome::Unknown(why)) if why.contains("removed")), "{reply:?}");
    }

    /// Another leader's entry may take the proposal's index. The lost write must not be reported as done.
    #[test]
    fn a_proposal_is_done_only_by_the_entry_of_its_index_and_term() {
        enum Expected {
            Done,
            Refused,
            Pending,
        }

        // The index and term of the applied entry, and what becomes of a proposal at index 7 in term 6.
        let cases = [
            (7, 6, Expected::Done),
            (7, 7, Expected::Refused),
            (5, 7, Expected::Refused),
            (8, 6, Expected::Refused),
            (6, 6, Expected::Pending),
        ];
        for (index, term, expected) in cases {
            let (proposal, receiver) = proposal(7, 6);
            let mut pending = PendingReplies::default();
            pending.register(REGION, vec![proposal]);

            let entry = Entry { index, term, ..Entry::default() };
            pending.settle(REGION, &entry, Ok(None), COMMITTED_AT);
            assert!(receiver.try_recv().is_err(), "before the batch is written");

            pending.send();
            let reply = receiver.try_recv();
            let is_expected = match expected {
                Expected::Done => matches!(reply, Ok(Outcome::Done(_))),
                Expected::Refused => matches!(reply, Ok(Outcome::Refused(Refusal::StaleCommand))),
                Expected::Pending => reply.is_err(),
            };
            assert!(is_expected, "{reply:?} after entry {index} of term {term}");

            pending.remove_region(REGION);
        }
    }

    #[test]
    fn one_entry_settles_every_proposal_up_to_its_index_with_the_right_outcome() {
        let (lost, reply_lost) = proposal(7, 5);
        let (own, reply_own) = proposal(7, 6);
        let (later, reply_later) = proposal(8, 6);
        let mut pending = PendingReplies::default();
        pending.register(REGION, vec![lost, own, later]);

        let entry = Entry { index: 7, term: 6, ..Entry::default() };
        pending.settle(REGION, &entry, Ok(None), COMMITTED_AT);
        pending.send();

        assert!(matches!(reply_lost.try_recv(), Ok(Outcome::Refused(Refusal::StaleCommand))));
        let Ok(Outcome::Done(receipt)) = reply_own.try_recv() else { panic!("it is done") };
        assert_eq!((receipt.index, receipt.term), (7, Term::new(6)));
        let times = (receipt.proposed_at, receipt.committed_at);
        assert_eq!(times, (Duration::from_millis(706), COMMITTED_AT));
        assert!(reply_later.try_recv().is_err());

        pending.remove_region(REGION);
    }
}
