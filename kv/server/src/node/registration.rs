//! Registers a replicated store before its replicas start, and fails if its data directory is a copy.
//!
//! A data directory holds its store's identity. Copying it creates two stores with the same id, and a raft group that
//! hears from both may elect two leaders. So before starting its replicas, a store
//!
//! 1. asks the scheduler for the last address of its store id;
//! 2. if that address differs, probes it: if a store with this id still runs there, this one is a copy;
//! 3. registers. The scheduler rejects an address that belongs to another store. This catches swapped directories, and
//!    a new directory at the address of a store that is still needed. The scheduler's error then explains why that
//!    store is needed and what to do if its disk is lost. It also rejects an old copy of the directory.
//!
//! What it does not do: if the scheduler is unreachable, the store starts unchecked. Nor does it detect a copy whose
//! original is not running: that is a move, which is safe if the original never comes back.

use std::time::Duration;

use skerry_net::Dialer;
use skerry_proto::metapb;
use skerry_proto::pdpb::ErrorType;
use skerry_proto::raft_serverpb::RaftMessage;
use skerry_proto::tikvpb::BatchRaftMessage;
use skerry_proto::types::StoreId;
use skerry_raftstore::engine::Engine;
use skerry_raftstore::store::repair;
use tokio::io::AsyncWriteExt as _;
use tokio::time::{sleep, timeout};

use crate::error::{Error, Result};
use crate::scheduler_client::{SchedulerClient, SchedulerError, check_old_copy};
use crate::transport::framing::{self, ACK_INTERVAL, Ack};

/// Timeout for each answer from the previous address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that this store is not a copy, then registers `store`. Returns whether the scheduler has answered.
pub(crate) async fn register_store(
    cluster_id: u64,
    store: metapb::Store,
    engine: &dyn Engine,
    scheduler: &SchedulerClient,
) -> Result<bool> {
    let id = store.id;
    let address = store.address.clone();
    // If the scheduler does not know this id, there is no previous address to probe.
    let known = scheduler.store(StoreId::new(id)).await.map(|known| known.address);
    let before = known.ok().filter(|before| !before.is_empty() && *before != address);
    if let Some(before) = &before
        && is_store_running(scheduler.dialer(), cluster_id, id, before).await
    {
        return Err(Error::Startup(format!(
            "store {id} of this cluster is running at {before}: this data directory is a copy of that store's, \
             and two stores with the same id would destroy each other's data. Choose another --data-dir; if the \
             store was moved, stop the old one first"
        )));
    }
    match scheduler.put_store(store).await {
        Ok(()) => Ok(true),
        Err(SchedulerError::Unreachable(_)) => Ok(false),
        Err(failure) => {
            check_old_copy(&failure)?;
            let advice = advice(&failure, before.is_some());
            let cause = match &failure {
                SchedulerError::Refused(error) => error.message.clone(),
                other => other.to_string(),
            };
            let reason =
                format!("the scheduler refuses this store as store {id} at {address}: {cause}");
            let is =
                |kind| matches!(&failure, SchedulerError::Refused(error) if error.r#type() == kind);
            if is(ErrorType::DuplicatedEntry) {
                return Err(Error::AddressTaken(reason));
            }
            if is(ErrorType::StoreTombstone)
                && repair::affected_regions(engine, |_| true)?.is_empty()
            {
                return Err(Error::Drained(format!("{reason}{advice}, as it does with --rejoin")));
            }
            Err(Error::Startup(format!("{reason}{advice}")))
        }
    }
}

/// Returns advice about the data directory, which the scheduler's own error cannot give.
fn advice(failure: &SchedulerError, has_moved: bool) -> &'static str {
    match failure {
        SchedulerError::Refused(error) if error.r#type() == ErrorType::StoreTombstone => {
            // A store that was declared lost may have writes that no other store has.
            ". Move its data directory aside: with an empty one it joins as a new store"
        }
        _ if has_moved => {
            ". If its data directory was copied from another store or exchanged with it, put it back or choose \
             another --data-dir"
        }
        _ => "",
    }
}

/// Whether store `id` accepts raft messages at `address`. Probes with an empty message without a sender.
pub(crate) async fn is_store_running(
    dialer: &Dialer,
    cluster_id: u64,
    id: u64,
    address: &str,
) -> bool {
    let opened = timeout(PROBE_TIMEOUT, framing::open(dialer, address, cluster_id, "")).await;
    let mut connection = match opened {
        Ok(Ok((connection, Some(Ack::Ok)))) => connection,
        // A store that stops does not say which one it is, and may still send messages.
        Ok(Ok((_, answer))) => return answer == Some(Ack::Stopping),
        _ => return false,
    };
    // Every store of the cluster accepts the handshake. Only this one accepts the message, and says so after a pause.
    sleep(ACK_INTERVAL).await;
    let to_peer = Some(metapb::Peer { store_id: id, ..metapb::Peer::default() });
    let msgs = vec![RaftMessage { to_peer, ..RaftMessage::default() }];
    let mut frame = Vec::new();
    framing::encode(&BatchRaftMessage { msgs, ..BatchRaftMessage::default() }, &mut frame);
    let probe = async {
        connection.write_all(&frame).await.ok()?;
        connection.flush().await.ok()?;
        Ack::read(&mut connection).await
    };
    matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Some(Ack::Ok | Ack::Stopping)))
}

#[cfg(test)]
mod tests {
    use skerry_raftstore::engine::memory::MemoryEngine;

    use super::*;
    use crate::fixtures::{CLUSTER_ID, FakeScheduler, PausedTime, bind_free_port};

    /// The old machine hangs, or another program has taken the port.
    #[tokio::test]
    async fn a_store_that_has_moved_does_not_wait_for_long_for_what_was_there_before() {
        let (_silent, before) = bind_free_port().await;
        let store = |address: &str| metapb::Store {
            id: 1,
            address: address.to_string(),
            ..metapb::Store::default()
        };
        let scheduler = FakeScheduler::default();
        scheduler.state().stores.insert(1, store(&before));
        let client = scheduler.client().await;
        let time = PausedTime::new();
        let engine = MemoryEngine::new();
        tokio::select! {
            claimed = register_store(CLUSTER_ID, store("here:1"), &engine, &client) => assert!(claimed.expect("the old address is not responding")),
            () = time.advance(Duration::from_secs(8)) => panic!("its regions lack a replica"),
        }
        assert_eq!(scheduler.state().stores[&1].address, "here:1");
    }
}
