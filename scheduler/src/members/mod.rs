//! Several schedulers as one: the *members* replicate the scheduler's [rows](crate::persist) in a raft group, and its
//! leader is the scheduler. `docs/operate/schedulers.md` describes their use.
//!
//! ```text
//!   client ─► any member's gateway ─┬─ leader: LeaderState ── rows, term ─► SchedulerGroup ─► raftstore, one region
//!                                   └─ follower: forwards the call to the leader
//! ```
//!
//! | file | purpose |
//! | --- | --- |
//! | [`group`] | writes and reads the rows through a raftstore of the member's own |
//! | [`MemberList`] | the list of members, and the raft changes that follow from it |
//! | [`discovery`] | whether a process without data bootstraps a cluster or joins one |
//! | [`identity`] | a member's identity on disk; from a single scheduler to a group, and back |
//! | [`clock`] | the cluster's time, by a majority of the machines' clocks |
//!
//! Nothing here needs a runtime, so the simulator runs all of it, together with [`crate::leader_state::LeaderState`].
//! `kv/server/src/node/member/` adds the threads and the network.
//!
//! **Invariant.** The leader decides and the followers copy rows. Nothing is computed when an entry is applied, so
//! members cannot diverge. Checked by `the_batch_of_a_group_alone_yields_the_rows`.
//!
//! **Invariant.** A member id belongs to one disk. A wiped member has forgotten its votes, so it gets a new id.
//! Checked by `a_wiped_member_keeps_its_name_but_not_its_id`.

pub mod clock;
pub mod discovery;
pub mod group;
pub mod identity;
#[cfg(test)]
mod tests;

pub use self::group::SchedulerGroup;
pub use crate::state::member_list::MemberList;
