//! A member's identity on its disk, and the two conversions that create and remove it.
//!
//! | the engine holds | the process is |
//! | --- | --- |
//! | nothing | new, or wiped |
//! | rows in [`Layout::Single`] | a single scheduler |
//! | an identity | a member |
//!
//! **Invariant.** The identity and the layout of the rows change in one synced batch, so a crash leaves no other state.
//! Checked by `member_seeds_hold`.

use prost::Message as _;
use skerry_proto::memberpb::{HelloMessage, MemberIdentity};
use skerry_proto::metapb::{Peer, Region};
use skerry_raftstore::CorruptionKind;
use skerry_raftstore::Error as EngineError;
use skerry_raftstore::engine::log::LogEngine;
use skerry_raftstore::engine::{ColumnFamily, Durability, Engine, KeyRange, WriteBatch};
use skerry_raftstore::store::bootstrap::bootstrap;

use super::group::{EPOCH, REGION};
use crate::persist::{self, Change, Layout};
use crate::recovery::rebuild::{TIMESTAMP_MARGIN_MS, assume_deleted_before};
use crate::state::backup::STANDBY_RESTORE;
use crate::state::records::{Alarm, LOST_MAJORITY, Record};
use crate::{Error, Result};

/// The key of the identity. It sorts above raftstore's keys, and below the rows of a single scheduler.
const IDENTITY_KEY: &[u8] = b"Seat";

/// The margin for ids that the lost majority issued after the survivor last heard from it.
const ID_MARGIN: u64 = 1 << 32;

/// Returns the identity in `engine`, or `None` if this process is not a member of a group.
pub fn read(engine: &dyn Engine) -> Result<Option<MemberIdentity>> {
    let Some(bytes) = engine.get(ColumnFamily::Raft, IDENTITY_KEY)? else { return Ok(None) };
    let identity = MemberIdentity::decode(bytes).map_err(|error| {
        EngineError::corrupted(CorruptionKind::Record, "the member's identity", error)
    })?;
    Ok(Some(identity))
}

/// Saves the identity of a member that joins. This must precede its first raft message.
pub fn save(engine: &dyn Engine, identity: MemberIdentity) -> Result<()> {
    save_with(engine, identity, WriteBatch::new())
}

/// Writes the identity and `batch` atomically.
fn save_with(engine: &dyn Engine, identity: MemberIdentity, mut batch: WriteBatch) -> Result<()> {
    batch.put(ColumnFamily::Raft, IDENTITY_KEY, identity.encode_to_vec());
    Ok(engine.write(batch, Durability::Synced)?)
}

/// Turns a single scheduler, which must have stopped writing, into a group of one.
pub fn become_group(
    engine: &dyn Engine,
    log: &dyn LogEngine,
    own_hello: &HelloMessage,
) -> Result<MemberIdentity> {
    let mut rows = Layout::Single.load(&*engine.view())?;
    let mut member_list = Layout::Single.member_list(engine)?;
    let cluster_id = persist::cluster_id(&rows).expect("the rows include the cluster id").get();
    let identity = MemberIdentity {
        cluster_id,
        generation: member_list.generation,
        member_id: member_list.admit(own_hello),
    };

    let peers =
        vec![Peer { id: identity.member_id, store_id: identity.member_id, ..Peer::default() }];
    let region = Region { id: REGION.get(), region_epoch: Some(EPOCH), peers, ..Region::default() };
    // If the process crashes before it saves the identity, this region is ignored, and the next attempt overwrites it.
    bootstrap(engine, log, &region)?;

    rows.push(Change::MemberList(member_list));
    let mut batch = Layout::Group.batch(&rows);
    Layout::Single.clear(&mut batch);
    save_with(engine, identity, batch)?;
    Ok(identity)
}

/// The plan for turning the survivor of a lost majority into a single scheduler.
#[derive(Debug)]
pub struct MemberRecovery {
    /// The names and addresses of the other members.
    pub dropped_members: Vec<String>,
    /// New timestamps begin here, in Unix milliseconds.
    pub limit_ms: u64,
    /// New ids begin above this.
    pub id_bound: u64,
    /// All rows of the recovered scheduler.
    rows: Vec<Change>,
}

impl MemberRecovery {
    /// Plans the recovery from the engine of a member that is not running. Changes nothing.
    pub fn plan(
        engine: &dyn Engine,
        identity: MemberIdentity,
        now_ms: u64,
    ) -> Result<MemberRecovery> {
        let mut rows = Layout::Group.load(&*engine.view())?;
        let mut member_list = Layout::Group.member_list(engine)?;
        if member_list.members.remove(&identity.member_id).is_none() {
            return Err(Error::Recover(
                "this member was removed, or has never received the data".to_string(),
            ));
        }

        let others = std::mem::take(&mut member_list.members).into_values();
        let dropped_members =
            others.map(|member| format!("{} at {}", member.name, member.address)).collect();
        // A new generation shuts out the old members, should they come back. It rises even if the clock is behind.
        member_list.generation = now_ms.max(member_list.generation + 1);

        let saved_id_bound = rows.iter().find_map(|row| match row {
            Change::IdBound(bound) => Some(*bound),
            _ => None,
        });
        // This member may have missed the last writes, so ids and timestamps skip a margin.
        let id_bound = saved_id_bound.unwrap_or(0) + ID_MARGIN;
        let limit_ms = persist::timestamp_limit(&rows).max(now_ms) + TIMESTAMP_MARGIN_MS;

        // Drop the rows that a single scheduler would never update.
        rows.retain(|row| {
            !matches!(
                row,
                Change::LastLeader(..) | Change::SilentSince(..) | Change::TemporarySettings(_)
            )
        });

        // A restore may have ended since, and resuming it would overwrite what clients have written after that.
        rows.retain(|row| match row {
            Change::Record(Record::Restore(name, _)) => name == STANDBY_RESTORE,
            _ => true,
        });

        // A standby may have been promoted since.
        for row in &mut rows {
            if let Change::Record(Record::Standby(Some(standby))) = row {
                standby.checks_promotion = true;
            }
        }

        rows.extend([
            Change::MemberList(member_list),
            Change::IdBound(id_bound),
            Change::TimestampLimit(limit_ms),
            alarm_row(),
            // This member may have missed records of range deletions too.
            assume_deleted_before(limit_ms),
            Change::Watermark(limit_ms),
        ]);
        Ok(MemberRecovery { dropped_members, limit_ms, id_bound, rows })
    }

    /// Replaces the member's state in `engine` with that of a single scheduler, in one synced batch.
    pub fn apply(&self, engine: &dyn Engine) -> Result<()> {
        let mut batch = Layout::Single.batch(&self.rows);
        Layout::Group.clear(&mut batch);
        // Raftstore's state goes in the same batch, so that a later group does not inherit it.
        batch.delete_range(ColumnFamily::Raft, KeyRange::new(&b"\0"[..], IDENTITY_KEY));
        batch.delete(ColumnFamily::Raft, IDENTITY_KEY);
        Ok(engine.write(batch, Durability::Synced)?)
    }
}

fn alarm_row() -> Change {
    let alarm = Alarm {
        name: LOST_MAJORITY.to_string(),
        title: "The scheduler was recovered from one member, and may have lost changes".to_string(),
        advice: "Check the backup schedule with `skerry ctl backup status`. If its location is refused, back up to a \
                 NEW location, and keep the old one for restores. Check placement rules and removed stores. Compare \
                 quotas, online settings and keyspaces with `skerry ctl --json backup describe LOCATION`. A restore \
                 or import that was under way cannot be resumed."
            .to_string(),
    };
    Change::Record(Record::Alarm(alarm.name.clone(), Some(alarm)))
}
