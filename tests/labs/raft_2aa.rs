//! Project 2AA, elections: the course's assertions about roles, terms, votes and timeouts, run against the raft crate.
//!
//! Tests named `test_` run without pre-vote and check-quorum, as the course does. The others enable both, as our stores
//! do.

use std::collections::BTreeSet;

use raft::StateRole::{Candidate, Follower, Leader, PreCandidate};
use raft::eraftpb::{HardState, Message, MessageType};
use raft::{INVALID_ID, StateRole};

use super::raft_network::*;

/// A message of this type from 2 to 1.
fn from_two(msg_type: MessageType, term: u64) -> Message {
    Message { msg_type, from: 2, to: 1, term, ..Message::default() }
}

/// A member in any role in term 1 that receives an append of term 2 becomes a follower in term 2.
fn a_newer_append_makes_a_follower_of(role: StateRole) {
    let mut member = Member::fresh(1, 3);
    member.assume(role);
    assert_eq!(member.role(), (role, 1));

    let append = Message { msg_type: MessageType::MsgAppend, term: 2, ..Message::default() };
    member.step(append).expect("an append is heard");
    assert_eq!(member.role(), (Follower, 2));
}

#[test]
fn test_follower_update_term_from_message_2aa() {
    a_newer_append_makes_a_follower_of(Follower);
}

#[test]
fn test_candidate_update_term_from_message_2aa() {
    a_newer_append_makes_a_follower_of(Candidate);
}

#[test]
fn test_leader_update_term_from_message_2aa() {
    a_newer_append_makes_a_follower_of(Leader);
}

#[test]
fn test_start_as_follower_2aa() {
    let member = Member::fresh(1, 3);
    assert_eq!((member.role(), member.leader_id), ((Follower, 0), INVALID_ID));
}

#[test]
fn test_leader_bcast_beat_2aa() {
    let mut leader = Member::fresh(1, 3);
    leader.assume(Leader);
    leader.step(proposal(1, b"")).expect("a leader takes proposals");
    leader.take_messages();

    leader.tick();
    let heartbeat = |to| Message {
        msg_type: MessageType::MsgHeartbeat,
        from: 1,
        to,
        term: 1,
        ..Message::default()
    };
    assert_eq!(leader.take_messages(), [heartbeat(2), heartbeat(3)]);
}

/// In one tick less than twice the election timeout, any randomised timeout fires exactly once.
fn a_silent_group_makes_a_campaign_of(role: StateRole) {
    let mut member = Member::fresh(1, 3);
    member.assume(role);
    member.wait(19);

    assert_eq!((member.role(), member.vote), ((Candidate, 2), 1));
    assert_eq!(member.prs().votes().get(&1), Some(&true), "it votes for itself");
    let request = |to| Message {
        msg_type: MessageType::MsgRequestVote,
        from: 1,
        to,
        term: 2,
        ..Message::default()
    };
    assert_eq!(member.take_messages(), [request(2), request(3)]);
}

#[test]
fn test_follower_start_election_2aa() {
    a_silent_group_makes_a_campaign_of(Follower);
}

#[test]
fn test_candidate_start_new_election_2aa() {
    a_silent_group_makes_a_campaign_of(Candidate);
}

#[test]
fn a_store_sends_pre_votes_before_an_election() {
    let mut member = Member::start(&store_config(1), &voters(3), HardState::default(), &[]);
    member.assume(Follower);
    member.wait(19);

    assert_eq!((member.role(), member.vote), ((PreCandidate, 1), INVALID_ID));
    let asked = member.take_messages();
    let asked = asked.iter().map(|message| (message.msg_type, message.to, message.term));
    let question = MessageType::MsgRequestPreVote;
    assert_eq!(asked.collect::<Vec<_>>(), [(question, 2, 2), (question, 3, 2)]);
}

#[test]
fn test_leader_election_in_one_round_rpc_2aa() {
    /// The group size, the responses (member, granted), and the resulting role.
    type Case = (u64, &'static [(u64, bool)], StateRole);

    let cases: [Case; 10] = [
        // Won with a majority.
        (1, &[], Leader),
        (3, &[(2, true), (3, true)], Leader),
        (3, &[(2, true)], Leader),
        (5, &[(2, true), (3, true), (4, true), (5, true)], Leader),
        (5, &[(2, true), (3, true), (4, true)], Leader),
        (5, &[(2, true), (3, true)], Leader),
        // Undecided as long as a majority is still possible.
        (3, &[], Candidate),
        (5, &[(2, true)], Candidate),
        (5, &[(2, false), (3, false)], Candidate),
        (5, &[], Candidate),
    ];

    for case @ (size, votes, role) in cases {
        let mut member = Member::fresh(1, size);
        member.step(local(1, MessageType::MsgHup)).expect("a follower campaigns");
        for (from, granted) in votes {
            let answer = from_two(MessageType::MsgRequestVoteResponse, 1);
            member
                .step(Message { from: *from, reject: !granted, ..answer })
                .expect("a vote is counted");
        }

        assert_eq!(member.role(), (role, 1), "{case:?}");
    }
}

#[test]
fn test_follower_vote_2aa() {
    // (voted for in this term, asked by, refused)
    let cases = [
        (INVALID_ID, 1, false),
        (INVALID_ID, 2, false),
        (1, 1, false),
        (2, 2, false),
        (1, 2, true),
        (2, 1, true),
    ];
    for case @ (vote, candidate, reject) in cases {
        let mut member = Member::with_log(1, hard_state(1, vote, 0), &[]);
        let request = from_two(MessageType::MsgRequestVote, 1);
        member.step(Message { from: candidate, ..request }).expect("a request is answered");

        let response = Message {
            msg_type: MessageType::MsgRequestVoteResponse,
            from: 1,
            to: candidate,
            term: 1,
            reject,
            ..Message::default()
        };
        assert_eq!(member.take_messages(), [response], "{case:?}");
    }
}

#[test]
fn test_candidate_fallback_2aa() {
    for term in [1, 2] {
        let mut member = Member::fresh(1, 3);
        member.step(local(1, MessageType::MsgHup)).expect("a follower campaigns");
        assert_eq!(member.role(), (Candidate, 1));

        member.step(from_two(MessageType::MsgAppend, term)).expect("an append is heard");
        assert_eq!((member.role(), member.leader_id), ((Follower, term), 2));
    }
}

fn every_election_timeout_occurs_in(role: StateRole) {
    let mut member = Member::fresh(1, 3);
    let mut timeouts = BTreeSet::new();

    for _ in 0..500 {
        let next = member.term + 1;
        match role {
            Candidate => member.become_candidate(),
            _ => member.become_follower(next, 2),
        }
        assert_eq!(member.role(), (role, next));
        member.take_messages();
        timeouts.insert(member.wait_until(|member| !member.msgs.is_empty()));
    }

    assert_eq!(timeouts, (10..20).collect(), "every timeout, and no other");
}

#[test]
fn test_follower_election_timeout_randomized_2aa() {
    every_election_timeout_occurs_in(Follower);
}

#[test]
fn test_candidate_election_timeout_randomized_2aa() {
    every_election_timeout_occurs_in(Candidate);
}

/// Five members draw one of ten timeouts each: 23% of draws have no single earliest. 5,000 rounds keep
/// chance far from the limit of 30%.
fn rarely_do_two_time_out_together_in(role: StateRole) {
    const ROUNDS: usize = 5_000;

    let mut members: Vec<Member> = (1..=5).map(|id| Member::fresh(id, 5)).collect();
    let mut conflicts = 0;

    for _ in 0..ROUNDS {
        for member in &mut members {
            match role {
                Candidate => member.become_candidate(),
                _ => {
                    let next = member.term + 1;
                    member.become_follower(next, INVALID_ID);
                }
            }
        }

        let campaigns =
            |member: &mut Member| usize::from(member.tick() && !member.take_messages().is_empty());
        let mut tick_all = || members.iter_mut().map(campaigns).sum::<usize>();
        let at_once = std::iter::repeat_with(&mut tick_all).take(20).find(|count| *count > 0);
        assert!(at_once.is_some(), "no member times out");
        conflicts += usize::from(at_once > Some(1));
    }

    assert!(conflicts * 10 <= ROUNDS * 3, "{conflicts} conflicts in {ROUNDS} rounds");
    assert!(conflicts > 0, "that many draws without a tie: they are not drawn one by one");
}

#[test]
fn test_followers_election_timeout_nonconflict_2aa() {
    rarely_do_two_time_out_together_in(Follower);
}

#[test]
fn test_candidates_election_timeout_nonconflict_2aa() {
    rarely_do_two_time_out_together_in(Candidate);
}

#[test]
fn test_leader_election_2aa() {
    let cases: [(u64, &[u64], StateRole); 5] = [
        (3, &[], Leader),
        (3, &[3], Leader),
        (3, &[2, 3], Candidate),
        (4, &[2, 3], Candidate),
        (5, &[2, 3], Leader),
    ];
    for case @ (size, dead, role) in cases {
        let mut network = Network::fresh(size).without(dead);
        network.campaign(1);
        assert_eq!(network[1].role(), (role, 1), "{case:?}");
    }
}

#[test]
fn test_leader_cycle_2aa() {
    let mut network = Network::fresh(3);
    for candidate in 1..=3 {
        network.campaign(candidate);
        for member in network.members() {
            let role = if member.id == candidate { Leader } else { Follower };
            assert_eq!(member.role(), (role, candidate), "of {}", member.id);
        }
    }
}

#[test]
fn test_vote_from_any_state_2aa() {
    for role in [Follower, Candidate, PreCandidate, Leader] {
        let mut member = Member::with_log(1, hard_state(1, INVALID_ID, 0), &[]);
        member.assume(role);
        member.take_messages();
        let next = member.term + 1;

        let request = from_two(MessageType::MsgRequestVote, next);
        member.step(Message { log_term: next, index: 42, ..request }).expect("a vote is given");
        let responses = member.take_messages();
        let responses =
            responses.iter().map(|response| (response.msg_type, response.to, response.reject));
        let granted = (MessageType::MsgRequestVoteResponse, 2, false);
        assert_eq!(responses.collect::<Vec<_>>(), [granted], "{role:?}");
        assert_eq!((member.role(), member.vote), ((Follower, next), 2), "{role:?}");
    }
}

#[test]
fn a_store_that_hears_its_leader_gives_no_vote_to_another() {
    let mut member = Member::start(&store_config(1), &voters(3), HardState::default(), &[]);
    member.become_follower(1, 3);
    let request = Message { index: 42, log_term: 2, ..from_two(MessageType::MsgRequestVote, 2) };

    member.wait(9);
    member.step(request.clone()).expect("a request is heard");
    assert_eq!((member.role(), member.vote), ((Follower, 1), INVALID_ID));
    assert_eq!(member.take_messages(), [], "not even a refusal: it would carry a term");

    // After an election timeout without hearing from its leader, it grants the same request.
    member.set_randomized_election_timeout(19);
    member.tick();
    member.step(request).expect("a request is heard");
    assert_eq!((member.role(), member.vote), ((Follower, 2), 2));
}

#[test]
fn test_single_node_candidate_2aa() {
    let mut network = Network::fresh(1);
    network.campaign(1);
    assert_eq!(network[1].role(), (Leader, 1));
}

/// A candidate comes back from a partition to a leader of a later term.
fn a_candidate_obeys_a_later_leader(msg_type: MessageType) {
    let mut network = Network::fresh(3);
    network.campaign(1);
    let roles: Vec<_> = network.members().map(|member| member.role()).collect();
    assert_eq!(roles, [(Leader, 1), (Follower, 1), (Follower, 1)]);

    network.isolate(3);
    network.campaign(2);
    network.campaign(1);
    assert_eq!((network[1].role(), network[2].role()), ((Leader, 3), (Follower, 3)));
    network[3].wait_until(|member| member.state != Follower);
    assert_eq!(network[3].role(), (Candidate, 2));

    network.recover();
    network.send([Message { msg_type, from: 1, to: 3, term: 3, ..Message::default() }]);
    assert_eq!((network[3].role(), network[3].leader_id), ((Follower, 3), 1));
    assert_eq!(network[1].role(), (Leader, 3));
}

#[test]
fn test_candidate_reset_term_message_type_msg_heartbeat_2aa() {
    a_candidate_obeys_a_later_leader(MessageType::MsgHeartbeat);
}

#[test]
fn test_candidate_reset_term_message_type_msg_append_2aa() {
    a_candidate_obeys_a_later_leader(MessageType::MsgAppend);
}

/// Three members in term 1; 1 is elected, in term 2, and 3 then hears nothing of it in time.
fn a_group_whose_leader_is_late(config: impl Fn(u64) -> raft::Config) -> Network {
    let mut network = Network::configured(3, config);
    for id in 1..=3 {
        network[id].become_follower(1, INVALID_ID);
    }
    network.campaign(1);
    let roles: Vec<_> = network.members().map(|member| member.role()).collect();
    assert_eq!(roles, [(Leader, 2), (Follower, 2), (Follower, 2)]);

    network[3].wait_until(|member| member.state != Follower);
    network
}

/// A heartbeat that 1 sent before 3 timed out.
fn late_heartbeat() -> Message {
    Message { msg_type: MessageType::MsgHeartbeat, from: 1, to: 3, term: 2, ..Message::default() }
}

/// Its requests for votes, still unsent when the heartbeat arrives, are what deposes the leader.
#[test]
fn test_disruptive_follower_2aa() {
    let mut network = a_group_whose_leader_is_late(course_config);
    let roles: Vec<_> = network.members().map(|member| member.role()).collect();
    assert_eq!(roles, [(Leader, 2), (Follower, 2), (Candidate, 3)]);

    network.send([late_heartbeat()]);
    assert_eq!(network[1].role(), (Follower, 3));
}

#[test]
fn with_pre_vote_a_returning_follower_deposes_no_leader() {
    let mut network = a_group_whose_leader_is_late(store_config);
    assert_eq!(network[3].role(), (PreCandidate, 2));

    network.send([late_heartbeat()]);
    let roles: Vec<_> = network.members().map(|member| member.role()).collect();
    assert_eq!(roles, [(Leader, 2), (Follower, 2), (Follower, 2)]);
    assert_eq!(network[3].leader_id, 1);
}

#[test]
fn a_store_cut_off_for_long_has_not_raised_its_term() {
    let mut network = Network::configured(3, store_config);
    network.campaign(1);
    network.isolate(3);
    for _ in 0..100 {
        for id in [1, 3] {
            network.tick(id);
        }
    }
    assert_eq!((network[3].role(), network[3].vote), ((PreCandidate, 1), 1));

    network.recover();
    for _ in 0..100 {
        network.tick(1);
    }
    let roles: Vec<_> = network.members().map(|member| member.role()).collect();
    assert_eq!(roles, [(Leader, 1), (Follower, 1), (Follower, 1)]);
}

#[test]
fn a_leading_store_steps_down_without_a_quorum() {
    let mut network = Network::configured(5, store_config);
    network.campaign(1);
    // With one follower away, and another, it still has a quorum and leads.
    network.isolate(5);
    network.isolate(4);
    for _ in 0..50 {
        network.tick(1);
    }
    assert_eq!(network[1].role(), (Leader, 1));

    network.isolate(3);
    for _ in 0..20 {
        network.tick(1);
    }
    assert_eq!((network[1].role(), network[1].leader_id), ((Follower, 1), INVALID_ID));
}

/// Without check-quorum, an isolated leader leads forever.
#[test]
fn a_leader_of_the_course_never_steps_down_by_itself() {
    let mut network = Network::fresh(5);
    network.campaign(1);
    network.isolate(1);
    for _ in 0..200 {
        network.tick(1);
    }
    assert_eq!(network[1].role(), (Leader, 1));
}

#[test]
fn test_recv_message_type_msg_beat_2aa() {
    for (role, count) in [(Leader, 2), (Candidate, 0), (Follower, 0)] {
        let mut member = Member::with_log(1, HardState::default(), &log_of(&[0, 1]));
        member.assume(role);
        member.take_messages();

        member.step(local(1, MessageType::MsgBeat)).expect("a beat is heard");
        let types = member.take_messages().into_iter().map(|message| message.msg_type);
        assert_eq!(types.collect::<Vec<_>>(), vec![MessageType::MsgHeartbeat; count], "{role:?}");
    }
}

#[test]
fn test_campaign_while_leader_2aa() {
    let config = raft::Config { election_tick: 5, ..course_config(1) };
    let mut member = Member::start(&config, &voters(1), HardState::default(), &[]);
    assert_eq!(member.role(), (Follower, 0));
    member.step(local(1, MessageType::MsgHup)).expect("a follower campaigns");
    assert_eq!(member.role(), (Leader, 1));

    member.step(local(1, MessageType::MsgHup)).expect("a leader ignores it");
    assert_eq!(member.role(), (Leader, 1));
}

#[test]
fn test_split_vote_2aa() {
    let mut network = Network::fresh(3);
    for id in 1..=3 {
        network[id].become_follower(1, INVALID_ID);
    }
    network.campaign(1);

    network.isolate(1);
    network.send([local(2, MessageType::MsgHup), local(3, MessageType::MsgHup)]);
    assert_eq!((network[2].role(), network[3].role()), ((Candidate, 3), (Candidate, 3)));

    network.campaign(2);
    assert_eq!((network[2].role(), network[3].role()), ((Leader, 4), (Follower, 4)));
}
