//! The guarantees that replicas give each other and their clients. Each test says what would break without one.

use super::*;

mod commands;
mod ends;
mod leases;
mod members;
mod reads;
mod reports;
mod restarts;
mod slow;
mod slow_views;
mod snapshots;

impl Cluster {
    /// Sends an admin command to a region's leader without waiting for the outcome.
    fn begin_admin(
        &mut self,
        region_id: u64,
        request: admin_request::Command,
    ) -> Receiver<Outcome<AdminResult>> {
        let context = self.context(region_id);
        let store = self.leader(region_id).0;
        let (reply, answers) = self.reply();
        self.send(store, context, CommandKind::Admin { request, reply });
        answers
    }

    /// Stalls the region's apply worker on this store.
    fn stop_applying(&mut self, store: u64, region_id: u64) {
        self.hanging = Some((store, self.applier_of(store, region_id)));
    }

    /// No disk counts as hanging, and actors take one message at a time.
    fn with_slow_steps() -> Cluster {
        let mut cluster = Cluster::with_leader(3, 3);
        cluster.reopen_all(&RaftConfig {
            hang_ticks: 1_000,
            hang_ticks_max: 0,
            batch_messages_max: 1,
            ..config()
        });
        cluster
    }

    fn begin_get(&mut self, store: u64, from: Consistency) -> Receiver<Outcome<RegionView>> {
        let context = self.context(1);
        let (reply, answers) = self.reply();
        self.send(store, context, CommandKind::Read { consistency: from, reply });
        answers
    }

    /// Reads as a client thread does, bypassing the raft worker.
    fn read_by_lease(&self, store: u64, context: &RequestContext, key: &str) -> Option<String> {
        let read = self.machines[&store].store.handle().reader().read(context)?;
        let value = read.expect("it is no refusal").data.get(RAW, &data_key(key.as_bytes()));
        let value = value.expect("in memory").expect("it was written");
        Some(String::from_utf8(value.to_vec()).expect("text"))
    }
}

/// The command that splits a three-replica region in two.
fn split_command(key: &'static str, new_region_id: u64) -> admin_request::Command {
    let new_peer_ids = (1..=3).map(|peer| new_region_id * 10 + peer).collect();
    let split = SplitRequest { split_key: key.into(), new_region_id, new_peer_ids };
    admin_request::Command::Splits(BatchSplitRequest { requests: vec![split], right_derive: true })
}

/// The command that changes one member.
fn change_one(kind: ConfChangeType, peer: metapb::Peer) -> admin_request::Command {
    let change = ChangePeerRequest { change_type: kind.into(), peer: Some(peer) };
    admin_request::Command::ChangePeerV2(ChangePeerV2Request { changes: vec![change] })
}
