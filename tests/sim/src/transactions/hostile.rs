//! A limited client that attacks the honest clients. Its keys lie between theirs, so that they share regions.
//!
//! 1. The hostile client locks, waits, commits and rolls back under the start timestamps of recent honest transactions,
//!    with arbitrary primary and secondary keys. It resolves whole regions, and reads slightly in the future.
//! 2. The honest clients have no limits. They sometimes read its keys ([`maybe_read_key`]), and so learn false outcomes
//!    of transactions.
//!
//! **Invariant.** Outside the hostile client's keys all other invariants hold, garbage collection finishes, and no
//! deadlock mixes its keys with others.

use bytes::Bytes;
use skerry_base::key_scope::KeyScopes;
use skerry_base::random::Rng;
use skerry_client_core::message::{Request, Response};
use skerry_net::{LimitedClient, Peer, SecurityConfig};
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::*;
use skerry_proto::tikvpb::tikv_server::Tikv;
use skerry_proto::types::Ts;
use skerry_storage::mvcc::Key;

use super::client::{App, Txn};
use super::server::{Message, request_context};
use crate::trace::MILLISECOND;

/// The name in the hostile client's certificate.
const NAME: &str = "hostile";
/// The keys that the hostile client may access.
const KEYS: [&str; 6] = ["a/h", "d/h", "h/h", "l/h", "p/h", "t/h"];

/// The number of recent transactions whose start timestamps the attacks use.
const VICTIMS: usize = 8;
/// The number of attacks that run at the same time.
const CONCURRENT_ATTACKS: usize = 3;
const REQUESTS_PER_ATTACK: usize = 5;
/// The percentage of honest transactions that first read one of the hostile client's keys.
const VISIT_PERCENT: u64 = 40;

/// Returns the configuration that limits the hostile client to a small range at each of its keys.
fn limits() -> Vec<LimitedClient> {
    let limit = |key: &str| LimitedClient {
        name: NAME.into(),
        start: key.into(),
        end: format!("{key}0"),
        ..Default::default()
    };
    KEYS.map(limit).into()
}

/// Returns the hostile client's key ranges in the form that stores use.
pub(super) fn scopes() -> KeyScopes {
    let config = SecurityConfig { limited_clients: limits(), ..SecurityConfig::default() };
    KeyScopes::new(config.named_scopes())
}

/// Whether a user key belongs to the hostile client.
pub(super) fn owns(user_key: &[u8]) -> bool {
    KEYS.iter().any(|key| key.as_bytes() == user_key)
}

/// Whether an encoded key belongs to the hostile client.
pub(crate) fn owns_key(key: &Key) -> bool {
    key.user_key().is_ok_and(|user_key| owns(&user_key))
}

/// Whether an honest request concerns the hostile client's keys, so that its response guarantees nothing.
pub(super) fn touches_hostile_keys(request: &Request) -> bool {
    match request {
        Request::BatchGet(request) => request.keys.iter().any(|key| owns(key)),
        Request::Secondaries(request) => request.keys.iter().any(|key| owns(key)),
        Request::Status(request) => owns(&request.primary_key),
        _ => false,
    }
}

/// Sometimes makes an honest transaction read a key of the hostile client, where it may meet a forged lock.
pub(super) async fn maybe_read_key(app: &mut App, txn: &Txn) {
    if !app.rng.percent(VISIT_PERCENT) {
        return;
    }

    let key = random_key(&mut app.rng);
    if txn.get_unrecorded(&key).await.is_ok() {
        app.link.count("hostile: key read by another client");
    }
}

/// The hostile client's main loop.
pub(super) async fn run(mut app: App) {
    let rngs = [(); CONCURRENT_ATTACKS].map(|()| Rng::for_purpose(app.rng.next_u64(), NAME));
    let app = &app;
    let attacks = rngs.map(|mut rng| async move {
        loop {
            app.link.outbox.sleep(rng.between(MILLISECOND, 100 * MILLISECOND)).await;
            if app.link.shared.has_active_clients.get() {
                attack(app, &mut rng).await;
                app.progress.finished_txns.update(|count| count + 1);
            }
        }
    });
    futures_util::future::join_all(attacks).await;
}

/// Sends a few requests under the start timestamp of one victim.
async fn attack(app: &App, rng: &mut Rng) {
    let link = &app.link;
    let victims: Vec<_> =
        link.shared.history.borrow().iter().rev().take(VICTIMS).map(|txn| txn.start_ts).collect();
    let Some(start_ts) = rng.choose(&victims) else { return };
    let keys = [random_key(rng), random_key(rng)];

    for _ in 0..REQUESTS_PER_ATTACK {
        let key = keys[rng.index(2)].clone();
        let route = link.outbox.look_up_region(encode_bytes(&key)).await;
        let Some((region, Some(leader))) = route else { return };

        let primary = keys[usize::from(rng.percent(20))].clone();
        let mut request =
            forge_request(rng, key, primary, start_ts.get(), link.outbox.timestamp().await);
        *request.context() = request_context(&region, leader);

        match link.outbox.send(Message::Hostile(request)).await {
            Ok(Response::Prewrite(response))
                if response.region_error.is_none() && response.errors.is_empty() =>
            {
                link.count("hostile: lock forged")
            }
            Ok(Response::Commit(response)) if response.commit_version != 0 => {
                link.count("hostile: commit forged")
            }
            Ok(Response::Lock(response)) => {
                let deadlocks = response.errors.iter().flat_map(|error| &error.deadlock);
                let mut edges = deadlocks.flat_map(|deadlock| &deadlock.wait_chain);
                if edges.any(|edge| !owns(&edge.key)) {
                    link.report_violation(format!(
                        "a deadlock reveals other keys to the hostile client: {response:?}"
                    ));
                }
            }
            _ => {}
        }
    }
}

/// Returns a random request for `key` that claims to be from the transaction with `start_version`.
fn forge_request(
    rng: &mut Rng,
    key: Bytes,
    primary_lock: Bytes,
    start_version: u64,
    now: Ts,
) -> Request {
    let future_ts = now.get() + Ts::compose(rng.below(950), 0).get();
    let ts =
        rng.choose(&[0, start_version + 1, now.get(), future_ts]).expect("the list is not empty");
    let lock_ttl = rng.choose(&[0, 100, 1_000]).expect("the list is not empty");
    let mutations =
        |op: Op| vec![Mutation { op: op.into(), key: key.clone(), ..Default::default() }];

    match rng.below(10) {
        0..4 => Request::from(PrewriteRequest {
            mutations: mutations(Op::Put),
            primary_lock,
            start_version,
            lock_ttl,
            min_commit_ts: ts,
            use_async_commit: rng.percent(30),
            secondaries: vec![random_key(rng)],
            ..Default::default()
        }),
        4 => Request::from(PessimisticLockRequest {
            mutations: mutations(Op::PessimisticLock),
            primary_lock,
            start_version,
            lock_ttl,
            for_update_ts: ts.max(now.get()),
            wait_timeout: 300,
            ..Default::default()
        }),
        5..8 => Request::from(CommitRequest {
            keys: vec![key],
            start_version,
            commit_version: now.get(),
            ..Default::default()
        }),
        8 => Request::from(ResolveLockRequest {
            start_version,
            commit_version: ts,
            ..Default::default()
        }),
        _ => Request::from(BatchGetRequest {
            keys: vec![key],
            version: future_ts,
            ..Default::default()
        }),
    }
}

fn random_key(rng: &mut Rng) -> Bytes {
    KEYS[rng.index(KEYS.len())].into()
}

/// Serves a request as if it had come with the hostile client's certificate.
pub(super) async fn serve(request: Request, service: &impl Tikv) -> tonic::Result<Response> {
    let config = SecurityConfig { limited_clients: limits(), ..SecurityConfig::default() };
    macro_rules! by_method {
        ($($name:ident $method:ident),*) => {
            match request {
                $(Request::$name(request) => {
                    let mut request = tonic::Request::new(*request);
                    let peer = Peer::from_name(NAME, &config).expect("a limited client has a role");
                    request.extensions_mut().insert(peer);
                    Ok(Response::$name(service.$method(request).await?.into_inner().into()))
                })*
                other => panic!("the hostile client sends no {}", other.name()),
            }
        };
    }
    by_method!(
        Prewrite kv_prewrite, Lock kv_pessimistic_lock, Commit kv_commit, Resolve kv_resolve_lock, BatchGet kv_batch_get
    )
}
