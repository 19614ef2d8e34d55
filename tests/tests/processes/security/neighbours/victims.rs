//! The workloads of the two victims, which check every response.
//!
//! Like real clients, they repeat a call that the server was too busy for, and the test prints how often they did. Any
//! other error fails the test, and so does a call that has not succeeded within [`WAIT_TIMEOUT`].

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};

use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::{
    ApiVersion, CommitRequest, Context, GetRequest, Mutation, PrewriteRequest,
};
use skerry_proto::pdpb::{GetMembersRequest, GetRegionRequest, RequestHeader, TsoRequest};
use skerry_proto::types::Ts;
use tokio_stream::wrappers::ReceiverStream;

use super::*;

/// Much shorter than the test, so that the lease depends on its keep-alives.
const LEASE_TTL_S: i64 = 30;
/// A victim opens a new connection once in this many rounds.
const ROUNDS_PER_CONNECTION: u64 = 3;
/// These rounds include small and large writes, and both kinds of login.
pub(super) const ROUNDS_OF_ALL_KINDS: u64 = 2 * ROUNDS_PER_CONNECTION;
/// Slower calls are printed.
const SLOW_CALL: Duration = Duration::from_secs(3);
const ROUND_PAUSE: Duration = Duration::from_millis(200);
/// The most that both victims write together, given their values and [`ROUND_PAUSE`].
pub(super) const BYTES_PER_SECOND_MAX: u64 = 1_500_000;

/// What a victim has done so far.
#[derive(Default)]
pub(super) struct Progress {
    pub(super) rounds: AtomicU64,
    pub(super) repeated_calls: AtomicU64,
    pub(super) must_stop: AtomicBool,
}

/// Returns the value that a victim writes in `round`.
pub(super) fn value_of(round: u64) -> Bytes {
    numbered_value(round, if round.is_multiple_of(2) { 16 } else { 200_000 })
}

impl Progress {
    /// Counts a finished round, and returns the number of the next one unless the victim must stop.
    async fn next_round(&self) -> Option<u64> {
        sleep_for_async(ROUND_PAUSE).await;
        (!self.must_stop.load(SeqCst)).then(|| self.rounds.fetch_add(1, SeqCst) + 1)
    }

    async fn call<T, F: Future<Output = Result<T>>>(&self, what: &str, call: impl Fn() -> F) -> T {
        let repeating = async {
            loop {
                let status = match call().await {
                    Ok(response) => return response,
                    Err(status) => status,
                };
                let is_busy = status.code() == Code::ResourceExhausted
                    || status.message() == "etcdserver: request timed out";
                assert!(is_busy && !is_disconnection(&status), "a victim's {what}: {status:?}");

                println!("a victim repeats its {what}: {}", status.message());
                self.repeated_calls.fetch_add(1, SeqCst);
                sleep_for_async(ROUND_PAUSE).await;
            }
        };
        let stopwatch = Stopwatch::start();
        let response = timeout(WAIT_TIMEOUT, repeating).await;
        if stopwatch.elapsed() > SLOW_CALL {
            println!("a victim's {what} took {:.1?}", stopwatch.elapsed());
        }
        response.unwrap_or_else(|_| panic!("a victim's {what} was never served"))
    }
}

/// Runs the workload of the user `app`, who can connect with a password and with a certificate.
pub(super) async fn run_user(with_password: Party, with_certificate: Party, victim: Arc<Progress>) {
    let log_in = async || {
        let connection = victim.call("connection", || with_password.connect()).await;
        let token = victim.call("login", || connection.log_in("app", PASSWORD)).await;
        Connection { token, ..connection }
    };
    let etcd = log_in().await;
    let mut watch = etcd.watch("app/value", 1).await.expect("a watch");
    let lease = etcd.grant(LEASE_TTL_S).await.expect("a lease");
    etcd.put("app/leased", "alive".into(), lease).await.expect("a put");
    let mut keep_alive = std::pin::pin!(keep_alive(&etcd, lease));

    let rounds = async {
        while let Some(round) = victim.next_round().await {
            victim.call("write", || write_once(&etcd, round)).await;
            let response = timeout(WAIT_TIMEOUT, next(&mut watch)).await.expect("an event");
            let events = response.expect("the victim's watch goes on").events;
            let written = events.into_iter().filter_map(|event| Event::decode(event).ok()?.kv);
            let written: Vec<_> = written.map(|pair| (pair.version as u64, pair.value)).collect();
            assert!(written == [(round, value_of(round))], "the event of round {round}");

            let newcomer = match round % ROUNDS_OF_ALL_KINDS {
                0 => log_in().await,
                ROUNDS_PER_CONNECTION => victim.call("dial", || with_certificate.connect()).await,
                _ => continue,
            };
            let found = victim.call("read", || newcomer.get("app/")).await;
            let leased = ("app/leased".into(), "alive".into(), lease);
            assert!(found == [leased, ("app/value".into(), value_of(round), 0)], "round {round}");

            // This many watchers need a reservation of memory.
            victim.call("new watch", || newcomer.watch("app/idle", 20)).await;
            let new_lease = victim.call("new lease", || newcomer.grant(600)).await;
            victim.call("revocation", || newcomer.revoke(new_lease)).await;
        }
    };
    tokio::select! {
        () = rounds => {}
        failure = &mut keep_alive => panic!("the victim's keep-alives have ended: {failure:?}"),
    }

    // The restored tenant is compared with this one much later, so it must have no key that can expire.
    etcd.revoke(lease).await.expect("the lease has lasted");
}

/// Writes the value of `round`, unless an attempt that timed out has done so.
async fn write_once(etcd: &Connection, round: u64) -> Result<()> {
    let key = Bytes::from("app/value");
    let target_union = Some(compare::TargetUnion::Version(round as i64 - 1));
    let is_unwritten = Compare { key: key.clone(), target_union, ..Default::default() };
    let success = vec![put_op(PutRequest { key, value: value_of(round), ..Default::default() })];
    let txn = TxnRequest { compare: vec![is_unwritten], success, failure: Vec::new() };
    etcd.kv().txn(etcd.request(txn)).await.map(drop)
}

/// Renews a lease every second on one stream, until that fails.
pub(super) async fn keep_alive(etcd: &Connection, id: i64) -> Result<()> {
    let (sender, requests) = tokio::sync::mpsc::channel(1);
    sender.send(LeaseKeepAliveRequest { id }).await.expect("the receiver exists");
    let requests = etcd.request(ReceiverStream::new(requests));
    let mut responses = etcd.leases().lease_keep_alive(requests).await?.into_inner();

    while next(&mut responses).await?.ttl > 0 {
        sleep_for_async(Duration::from_secs(1)).await;
        // If the stream is broken, its next response says why.
        let _ = sender.send(LeaseKeepAliveRequest { id }).await;
    }
    Err(Status::not_found("the lease has expired"))
}

/// Runs the workload of the limited client `bank`. Each transaction reads two keys and replaces both.
pub(super) async fn run_bank(scheduler: Party, store: Party, victim: Arc<Progress>) {
    let connect = || TxnClient::connect(&scheduler, &store);
    let bank = victim.call("connection", connect).await;
    let keys = [key_in(BANK, "alice"), key_in(BANK, "bob")];

    while let Some(round) = victim.next_round().await {
        let start_ts = victim.call("timestamp", || bank.timestamp()).await;
        let reader = match round % ROUNDS_PER_CONNECTION {
            0 => victim.call("connection", connect).await,
            _ => bank.clone(),
        };
        let expected = if round == 1 { Bytes::new() } else { value_of(round - 1) };
        for key in &keys {
            let found = victim.call("get", || reader.get(key, start_ts)).await;
            assert!(found == expected, "{key:?} in round {round}");
        }
        victim.call("prewrite", || bank.prewrite(&keys, value_of(round), start_ts)).await;
        let commit_ts = victim.call("timestamp", || bank.timestamp()).await;
        victim.call("commit", || bank.commit(&keys, start_ts, commit_ts)).await;
    }
}

pub(super) fn key_in(keyspace: u8, key: &str) -> Bytes {
    [&[b'x', 0, 0, keyspace], key.as_bytes()].concat().into()
}

/// The steps of a transaction, on one connection to the scheduler and one to the store.
#[derive(Clone)]
pub(super) struct TxnClient {
    scheduler: Connection,
    pub(super) store: Connection,
    header: Option<RequestHeader>,
}

/// Turns a region error, which a client answers by trying again, into a status that says so.
fn check_region(error: Option<impl std::fmt::Debug>) -> Result<()> {
    error.map_or(Ok(()), |error| Err(Status::resource_exhausted(format!("{error:?}"))))
}

impl TxnClient {
    pub(super) async fn connect(scheduler: &Party, store: &Party) -> Result<TxnClient> {
        let scheduler = scheduler.connect().await?;
        let members = scheduler.pd().get_members(GetMembersRequest::default()).await?.into_inner();
        let cluster_id = members.header.expect("a header").cluster_id;
        let header = Some(RequestHeader { cluster_id, ..Default::default() });
        Ok(TxnClient { scheduler, store: store.connect().await?, header })
    }

    pub(super) async fn timestamp(&self) -> Result<u64> {
        let request = TsoRequest { header: self.header.clone(), count: 1 };
        let mut responses = self.scheduler.pd().tso(tokio_stream::once(request)).await?;
        let timestamp = next(responses.get_mut()).await?.timestamp.expect("a timestamp");
        Ok(Ts::compose(timestamp.physical as u64, timestamp.logical as u64).get())
    }

    pub(super) async fn context(&self, key: &[u8]) -> Result<Option<Context>> {
        let region_key = encode_bytes(key).into();
        let request = GetRegionRequest { header: self.header.clone(), region_key };
        let found = self.scheduler.pd().get_region(request).await?.into_inner();
        let region = found.region.ok_or_else(|| Status::resource_exhausted("no region yet"))?;
        Ok(Some(Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: found.leader,
            api_version: ApiVersion::V2.into(),
            ..Default::default()
        }))
    }

    pub(super) async fn get(&self, key: &Bytes, version: u64) -> Result<Bytes> {
        let context = self.context(key).await?;
        let get = GetRequest { context, key: key.clone(), version, ..Default::default() };
        let response = self.store.tikv().kv_get(get).await?.into_inner();
        check_region(response.region_error)?;
        assert_eq!(response.error, None);
        Ok(response.value)
    }

    pub(super) async fn prewrite(&self, keys: &[Bytes], value: Bytes, start_ts: u64) -> Result<()> {
        let put =
            |key: &Bytes| Mutation { key: key.clone(), value: value.clone(), ..Default::default() };
        let prewrite = PrewriteRequest {
            context: self.context(&keys[0]).await?,
            mutations: keys.iter().map(put).collect(),
            primary_lock: keys[0].clone(),
            start_version: start_ts,
            lock_ttl: WAIT_TIMEOUT.as_millis() as u64,
            ..Default::default()
        };
        let response = self.store.tikv().kv_prewrite(prewrite).await?.into_inner();
        assert_eq!(response.errors, []);
        check_region(response.region_error)
    }

    pub(super) async fn commit(&self, keys: &[Bytes], start_ts: u64, commit_ts: u64) -> Result<()> {
        let commit = CommitRequest {
            context: self.context(&keys[0]).await?,
            keys: keys.to_vec(),
            start_version: start_ts,
            commit_version: commit_ts,
            ..Default::default()
        };
        let response = self.store.tikv().kv_commit(commit).await?.into_inner();
        assert_eq!(response.error, None);
        check_region(response.region_error)
    }
}
