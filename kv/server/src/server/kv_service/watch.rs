//! The calls of a [watch](skerry_storage::watch).

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use skerry_proto::watchpb::*;
use skerry_raftstore::store::stored::StoredReplica;
use skerry_storage::error::{Error, Refusal};
use skerry_storage::storage::{account, check_store};
use skerry_storage::txn::resolved::ResolvedTs;
use skerry_storage::txn::{self, Result};
use skerry_storage::watch::{self, WatchRange};
use tonic::Request;

use super::call::{Call, finish_txn};
use super::{KvService, Reply};

/// The longest wait for a change. It is below the time after which a client repeats a request.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Turns a result into the reply of a call.
macro_rules! reply {
    ($response:ident, $result:expr) => {
        finish_txn(
            $result.and_then(charged),
            |it| it,
            |region_error, error| $response { region_error, error, ..Default::default() },
        )
    };
}

fn charged<T: Message>(response: T) -> Result<T> {
    account::charge(response.encoded_len())?;
    Ok(response)
}

fn admit(
    service: &KvService,
    call: &Call<'_>,
    subject: &Option<Subject>,
) -> Result<(WatchRange, Arc<ResolvedTs>)> {
    let txn = &service.store.txn;
    check_store(&call.context, service.store.store_id)?;
    txn.key_codec().version.check(call.context.api_version)?;
    Ok((
        WatchRange::new(subject.clone().unwrap_or_default(), txn.key_codec())?,
        txn.resolved_ts().ok_or_else(watches_unsupported)?.clone(),
    ))
}

fn watches_unsupported() -> txn::Error {
    txn::Error::Invalid("this store serves no watches".to_string())
}

pub(super) async fn regions(
    service: &KvService,
    request: Request<RegionsRequest>,
) -> Reply<RegionsResponse> {
    let (call, request) = Call::open(&service.setup, request)?;
    let admitted = admit(service, &call, &request.subject);
    // The call ends here, or every wait would count as a slow read.
    drop(call);
    let read = async {
        let (keys, resolved) = admitted?;
        let ask = |may_wait| resolved.region_states(keys.space, keys.bounds(), &request, may_wait);
        let (mut response, wait) = ask(true);
        if let Some(wait) = wait {
            drop(response);
            tokio::select! {
                biased;
                _ = wait => {}
                () = service.store.stopped() => return Err(txn::Error::from(Error::Stopping)),
                () = service.setup.sleep(LONG_POLL_TIMEOUT) => {}
            }
            response = ask(false).0;
        }
        Ok(RegionsResponse { cluster_id: service.setup.cluster_id, ..response })
    };
    reply!(RegionsResponse, read.await)
}

pub(super) async fn log(service: &KvService, request: Request<LogRequest>) -> Reply<LogResponse> {
    let (call, request) = Call::open(&service.setup, request)?;
    let read = async {
        let (keys, resolved) = admit(service, &call, &request.subject)?;
        let engine = service.store.engine.clone();
        let read = move || watch::log::read(&**resolved.replicas(), &*engine, &keys, &request);
        service.store.txn.run_on_read_pool(read).await
    };
    reply!(LogResponse, call.read(read).await)
}

pub(super) async fn page(
    service: &KvService,
    request: Request<PageRequest>,
) -> Reply<PageResponse> {
    let (call, request) = Call::open(&service.setup, request)?;
    let read = async {
        let (keys, resolved) = admit(service, &call, &request.subject)?;
        let now = service.raw.now_seconds();
        read_at_leader(service, &call, resolved, move |it| {
            watch::page::read(it, &keys, &request, now)
        })
        .await
    };
    reply!(PageResponse, call.read(read).await)
}

pub(super) async fn locks(
    service: &KvService,
    request: Request<LocksRequest>,
) -> Reply<LocksResponse> {
    let (call, request) = Call::open(&service.setup, request)?;
    let read = async {
        let (keys, resolved) = admit(service, &call, &request.subject)?;
        // Before the view: a lock leaves memory only once new views contain it.
        let in_memory = service.store.txn.concurrency().locks_in(&keys.data_range(keys.bounds()));
        read_at_leader(service, &call, resolved, move |it| {
            watch::locks::read(it, &keys, &request, &in_memory)
        })
        .await
    };
    reply!(LocksResponse, call.read(read).await)
}

pub(super) async fn deletions(
    service: &KvService,
    request: Request<DeletionsRequest>,
) -> Reply<DeletionsResponse> {
    let (call, request) = Call::open(&service.setup, request)?;
    let read = async {
        let (keys, _) = admit(service, &call, &request.subject)?;
        let log = service.store.txn.deletion_log().ok_or_else(watches_unsupported)?;
        keys.list_deletions(log, request.after_ts.into()).await
    };
    reply!(DeletionsResponse, call.read(read).await)
}

/// Runs `read` on a view that has all acknowledged writes, and whose position is known.
async fn read_at_leader<T: Send + 'static>(
    service: &KvService,
    call: &Call<'_>,
    resolved: Arc<ResolvedTs>,
    read: impl Fn(&StoredReplica) -> Result<T> + Send + 'static,
) -> Result<T> {
    let txn = &service.store.txn;
    let context = call.context;
    let region = txn.view(&context).await?.region;
    txn.run_on_read_pool(move || {
        let replica =
            resolved.replicas().replica(context.region_id)?.filter(|it| it.view.region == region);
        read(&replica.ok_or(Error::Refused(Refusal::Busy("the region has just changed")))?)
    })
    .await
}
