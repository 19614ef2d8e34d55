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
//! If the scheduler is unreachable, the store starts unchecked. A copy whose original is not running goes undetected:
//! that is a move, which is safe if the original never comes back.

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

/// The timeout for each response from the store's previous address.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks that this store is not a copy, then registers `store`. Returns false if the scheduler is unreachable.
pub(crate) async fn register_store(
    cluster_id: u64,
    store: metapb::Store,
    engine: &dyn Engine,
    scheduler: &SchedulerClient,
) -> Result<bool> {
    let id = store.id;
    let address = store.address.clone();

    // If the scheduler does not know this id, there is no previous address to probe.
    let registered = scheduler.store(StoreId::new(id)).await.map(|record| record.address);
    let old_address = registered.ok().filter(|old| !old.is_empty() && *old != address);
    if let Some(old_address) = &old_address
        && is_store_running(scheduler.dialer(), cluster_id, id, old_address).await
    {
        return Err(Error::Startup(format!(
            "store {id} of this cluster is running at {old_address}: this data directory is a copy of that store's, \
             and two stores with the same id would destroy each other's data. Choose another --data-dir; if the \
             store was moved, stop the old one first"
        )));
    }

    let failure = match scheduler.put_store(store).await {
        Ok(()) => return Ok(true),
        Err(SchedulerError::Unreachable(_)) => return Ok(false),
        Err(failure) => failure,
    };
    check_old_copy(&failure)?;

    let (error_type, cause) = match &failure {
        SchedulerError::Refused(error) => (Some(error.r#type()), error.message.clone()),
        other => (None, other.to_string()),
    };
    let reason = format!("the scheduler refuses this store as store {id} at {address}: {cause}");
    if error_type == Some(ErrorType::DuplicatedEntry) {
        return Err(Error::AddressTaken(reason));
    }

    let advice = advice(&failure, old_address.is_some());
    let is_drained = error_type == Some(ErrorType::StoreTombstone)
        && repair::affected_regions(engine, |_| true)?.is_empty();
    if is_drained {
        return Err(Error::Drained(format!("{reason}{advice}, as it does with --rejoin")));
    }
    Err(Error::Startup(format!("{reason}{advice}")))
}

/// Returns advice about the data directory, which the scheduler's own error cannot give.
fn advice(failure: &SchedulerError, has_moved: bool) -> &'static str {
    match failure {
        SchedulerError::Refused(error) if error.r#type() == ErrorType::StoreTombstone => {
            // Do not advise deleting it: a store that was declared lost may have writes that no other store has.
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
    let handshake = timeout(PROBE_TIMEOUT, framing::open(dialer, address, cluster_id, "")).await;
    let mut connection = match handshake {
        Ok(Ok((connection, Some(Ack::Ok)))) => connection,
        // A stopping store does not identify itself, and may still send messages. Assume that it is store `id`.
        Ok(Ok((_, ack))) => return ack == Some(Ack::Stopping),
        _ => return false,
    };

    // Every store of the cluster accepts the handshake, but only store `id` accepts a message addressed to it. It
    // acknowledges the message only if the acknowledgement interval has passed.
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
    async fn a_store_that_has_moved_does_not_wait_long_for_its_old_address() {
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
            result = register_store(CLUSTER_ID, store("here:1"), &engine, &client) => {
                assert!(result.expect("the old address is not responding"));
            }
            () = time.advance(Duration::from_secs(8)) => panic!("registration took too long"),
        }

        assert_eq!(scheduler.state().stores[&1].address, "here:1");
    }
}
