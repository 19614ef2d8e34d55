//! Learners that stand without an operator, as a restart of the scheduler leaves them.
//!
//! 1. One that has the data, on a store that is up, gets its vote if the region has fewer voters than it should.
//!    Under placement rules [`super::rule`] decides that.
//! 2. One whose store is down or being emptied, or that its leader does not hear for as long, goes: it would be waited
//!    for without end.
//! 3. So does one that has not got its data in the time that its size needs; its store is given a rest
//!    ([`crate::stores::Intake`]), and the region gets its replica elsewhere. One that somebody has asked for by hand
//!    stays.
//!
//! What it does not do: a learner that still needs its data is waited for until then; one that nobody needs is the
//! business of [`super::replica`].

use skerry_proto::metapb::Peer;

use super::Verdict;
use crate::operator::{Goal, Kind, Plan, Priority, Step, Task};
use crate::picture::Picture;
use crate::planted::Planted;
use crate::region_tree::RegionRecord;

/// What it is called when a learner is given up.
pub const GIVE_UP: &str = "remove-starved-learner";

/// See the module.
pub fn check(picture: &Picture<'_>, record: &RegionRecord) -> Verdict {
    let learners = || record.region.peers.iter().filter(|peer| peer.is_learner());
    let plan = |name, task| {
        let (kind, priority) = (Kind::Replica, Priority::Repair);
        Verdict::Do(Plan { region: record.id(), name, kind, priority, task })
    };
    let is_seen = |peer: &Peer| {
        record.is_well(peer) || picture.planted == Some(Planted::LearnerPromotedUnseen)
    };
    let is_ready = |peer: &&Peer| is_seen(peer) && picture.is_up(peer.store());
    let lacks_voters = record.voters().count() < picture.replicas_max && picture.is_plain(record);
    if let Some(ready) = learners().find(is_ready).filter(|_| lacks_voters) {
        return plan("promote-learner", Task::Do(Step::Promote(*ready)));
    }
    // For a learner one witness is enough: nothing rests on it.
    let is_hopeless = |peer: &&Peer| {
        picture.must_leave(record, peer) || record.silence_of(peer) > picture.patience.down
    };
    if let Some(hopeless) = learners().find(is_hopeless) {
        let goal = Goal::as_it_is(record).without(hopeless.store());
        return plan("remove-lost-learner", Task::Reach(goal));
    }
    let is_starved =
        |peer: &&Peer| picture.is_starved(record, peer) && !picture.is_kept(record, peer);
    if let Some(starved) = learners().find(is_starved) {
        let goal = Goal::as_it_is(record).without(starved.store());
        return plan(GIVE_UP, Task::Reach(goal));
    }
    Verdict::Well
}
