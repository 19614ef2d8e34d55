//! Provokes every error that a request can cause, with canaries in its keys and values.

use std::collections::BTreeSet;

use bytes::Bytes;
use skerry_proto::backuppb::CutRequest;
use skerry_proto::kvrpcpb::*;
use skerry_proto::tikvpb::tikv_client::TikvClient;
use skerry_tests::client::RegionLeader;
use skerry_tests::process::ctl;

use super::*;

/// The enums of all errors that a store sends to clients.
const ENUMS: [(&str, &str); 3] = [
    (include_str!("../../../../../kv/storage/src/mvcc/error.rs"), "pub enum Error {"),
    (include_str!("../../../../../kv/storage/src/error.rs"), "pub enum Error {"),
    (include_str!("../../../../../raftstore/src/message/reply.rs"), "pub enum Refusal {"),
];

/// The errors that no request to a healthy store causes, with what their texts are made of.
const NOT_PROVOKED: [(&str, &str); 12] = [
    ("Other", "wraps the store's errors"),
    ("Refused", "wraps the replica's"),
    ("NotLeader", "ids"),
    ("DiskFull", "ids"),
    ("QuotaExceeded", "a constant"),
    ("Busy", "a constant"),
    ("ServerIsBusy", "a constant"),
    ("Stopping", "a constant"),
    ("Unknown", "a constant"),
    ("DeadlineExceeded", "a constant"),
    ("Scheduler", "addresses, and the scheduler's refusal"),
    ("Store", "paths, and keys through `Redacted`"),
];

/// Sends requests, and keeps the texts of their responses.
pub(super) struct Provoker {
    store: TikvClient,
    context: Context,
    /// The names of the errors so far.
    provoked: BTreeSet<&'static str>,
    pub(super) texts: Vec<String>,
}

/// Sends a request. With `=> Name "words"`, its response must contain the words, and counts as that error.
macro_rules! send {
    (
        $self:ident.$method:ident($request:ident { $($field:ident: $value:expr),* })
        $(=> $error:ident $words:literal)?
    ) => {{
        #[allow(clippy::needless_update)]
        let request = $request { context: Some($self.context.clone()), $($field: $value,)* ..Default::default() };
        let _response = $self.note(format!("{:?}", $self.store.clone().$method(request).await));
        $($self.count(stringify!($error), $words, &_response);)?
    }};
}

fn key(name: &str) -> Bytes {
    format!("canary-{name}").into()
}

fn mutations(op: Op, name: &str) -> Vec<Mutation> {
    vec![Mutation { op: op.into(), key: key(name), value: key("value"), ..Default::default() }]
}

impl Provoker {
    /// Sends to the leader of the region at `boundary`.
    pub(super) async fn at(
        scheduler: SocketAddr,
        boundary: &[u8],
        version: ApiVersion,
    ) -> Provoker {
        let leader = async || RegionLeader::for_key(scheduler, boundary, version).await.ok();
        let RegionLeader { store, context, .. } = until_async("a leader", leader).await;
        Provoker { store, context, provoked: BTreeSet::new(), texts: Vec::new() }
    }

    /// Provokes the errors of a cluster of API V1, and checks that `of_v2` had all the others.
    pub(super) async fn everything(&mut self, scheduler: SocketAddr, of_v2: &Provoker) {
        self.optimistic().await;
        self.pessimistic().await;
        self.malformed().await;
        self.misrouted().await;
        ctl(scheduler, "gc run").assert_success();
        let request = GetRequest {
            context: Some(self.context.clone()),
            key: key("x"),
            version: 12,
            ..Default::default()
        };
        let refused = async || {
            let response = format!("{:?}", self.store.clone().kv_get(request.clone()).await);
            response.contains("GC life time").then_some(response)
        };
        let response = until_async("old versions are collected", refused).await;
        let response = self.note(response);
        self.count("TooOld", "below the safe point", &response);

        let listed = NOT_PROVOKED.map(|(name, _)| name);
        let known = self.provoked.iter().chain(&of_v2.provoked).chain(&listed).copied();
        assert_eq!(known.collect::<BTreeSet<_>>(), ENUMS.into_iter().flat_map(variants).collect());
    }

    /// A client of API V1 at a cluster of API V2: where the keyspace should be, its keys have user data.
    pub(super) async fn without_keyspace(&mut self) {
        send!(self.raw_get(RawGetRequest { key: key("x") }) => InvalidKeyMode "starts with 'r'");
        send!(self.raw_scan(RawScanRequest { start_key: key("x"), end_key: key("y"), limit: 1 }) => InvalidRangeMode "goes from");
        send!(self.kv_get(GetRequest { key: key("x"), version: 12 }) => InvalidKeyMode "starts with 'x'");
    }

    async fn optimistic(&mut self) {
        let x = || key("x");
        let y = || key("y");
        let put = || mutations(Op::Put, "x");

        send!(self.kv_prewrite(PrewriteRequest {
            mutations: put(),
            primary_lock: y(),
            start_version: 10,
            min_commit_ts: 13
        }));
        send!(self.kv_prewrite(PrewriteRequest { mutations: put(), primary_lock: y(), start_version: 11 }) => Locked "locked: Some");
        send!(self.kv_get(GetRequest { key: x(), version: 14 }) => Locked "locked: Some");

        send!(self.kv_check_txn_status(CheckTxnStatusRequest { primary_key: x(), lock_ts: 10, verify_is_primary: true }) => PrimaryMismatch "primary_mismatch: Some");

        send!(self.kv_commit(CommitRequest { keys: vec![y()], start_version: 10, commit_version: 13 }) => TxnLockNotFound "not locked");
        send!(self.kv_commit(CommitRequest { keys: vec![x()], start_version: 10, commit_version: 11 }) => CommitTsExpired "commit_ts_expired: Some");
        send!(self.kv_commit(CommitRequest { keys: vec![x()], start_version: 10, commit_version: 9 }) => Invalid "not after the start");
        send!(self.kv_commit(CommitRequest {
            keys: vec![x()],
            start_version: 10,
            commit_version: 13
        }));

        send!(self.kv_batch_rollback(BatchRollbackRequest { keys: vec![x()], start_version: 10 }) => Committed "has committed key");
        send!(self.kv_prewrite(PrewriteRequest { mutations: put(), primary_lock: x(), start_version: 12 }) => WriteConflict "write conflict");
        send!(self.kv_prewrite(PrewriteRequest { mutations: mutations(Op::Insert, "x"), primary_lock: x(), start_version: 14 }) => AlreadyExists "already_exist: Some");

        let absent = vec![Mutation { assertion: Assertion::NotExist.into(), ..put().remove(0) }];
        send!(self.kv_prewrite(PrewriteRequest { mutations: absent, primary_lock: x(), start_version: 15, assertion_level: AssertionLevel::Strict.into() }) => AssertionFailed "assertion_failed: Some");

        send!(self.kv_txn_heart_beat(TxnHeartBeatRequest { primary_lock: x(), start_version: 99 }) => TxnNotFound "txn_not_found: Some");
        send!(self.kv_get(GetRequest { key: x(), version: u64::MAX / 4 }) => TsNotIssued "has not issued");
    }

    async fn pessimistic(&mut self) {
        let context = self.context.clone();
        let lock = |op, name: &str, ts| PessimisticLockRequest {
            context: Some(context.clone()),
            mutations: mutations(op, name),
            primary_lock: key(name),
            start_version: ts,
            for_update_ts: ts.max(20),
            lock_ttl: 60_000,
            wait_timeout: 1_000,
            ..Default::default()
        };

        let exclusive = Op::PessimisticLock;
        let shared = Op::SharedPessimisticLock;
        let store = self.store.clone();
        let ask = async |request| format!("{:?}", store.clone().kv_pessimistic_lock(request).await);

        for request in [
            lock(exclusive, "a", 30),
            lock(exclusive, "b", 31),
            lock(shared, "s", 32),
            lock(shared, "s", 33),
        ] {
            self.note(ask(request).await);
        }

        let both = tokio::join!(ask(lock(exclusive, "b", 30)), ask(lock(exclusive, "a", 31)));
        for (error, words, response) in [
            ("Deadlock", "deadlock: Some", both.0 + &both.1),
            ("TxnAlreadyEnded", "is over at key", ask(lock(exclusive, "x", 10)).await),
            ("LockStillShared", "is shared with", ask(lock(exclusive, "s", 32)).await),
        ] {
            let response = self.note(response);
            self.count(error, words, &response);
        }
        send!(self.kv_prewrite(PrewriteRequest { mutations: mutations(Op::Put, "a"), primary_lock: key("a"), start_version: 30 }) => LockKindMismatch "of another kind");

        let checked = vec![prewrite_request::PessimisticAction::DoPessimisticCheck.into()];
        send!(self.kv_prewrite(PrewriteRequest { mutations: mutations(Op::Put, "a"), primary_lock: key("a"), start_version: 34, for_update_ts: 34, pessimistic_actions: checked }) => PessimisticLockNotFound "is gone");
    }

    async fn malformed(&mut self) {
        let x = || key("x");
        let y = || key("y");
        let large = |bytes: usize| Bytes::from(CANARY.repeat(bytes / CANARY.len()));

        send!(self.raw_put(RawPutRequest { key: large(50_000), value: x() }) => KeyTooLong "a key of");
        send!(self.raw_put(RawPutRequest { key: x(), value: large(12 << 20) }) => EntryTooLarge "a write of");
        send!(self.raw_get(RawGetRequest { key: x(), cf: "other".into() }) => UnknownColumnFamily "is not served");

        let pairs = vec![KvPair { key: x(), value: large(2 << 20), ..Default::default() }];
        send!(self.raw_batch_put(RawBatchPutRequest { pairs: pairs.clone(), ttls: vec![1, 2] }) => TtlCountMismatch "2 TTLs");
        send!(self.raw_batch_put(RawBatchPutRequest { pairs: pairs }));
        send!(self.raw_batch_get(RawBatchGetRequest { keys: vec![x(); 40] }) => ResponseTooLarge "ask for fewer");

        let ranges = vec![KeyRange { start_key: x(), end_key: y() }];
        send!(self.raw_checksum(RawChecksumRequest { ranges: ranges, algorithm: 7 }) => UnknownAlgorithm "algorithm 7");

        let many = (0..5_000).map(|number| key(&number.to_string())).collect();
        send!(self.split_region(SplitRegionRequest { split_keys: many }) => Admin "too many to split");

        send!(self.cut(CutRequest { cut: 1, step: 1 }) => CutNotFound "no such cut");
        send!(self.kv_delete_range(DeleteRangeRequest { start_key: y(), end_key: x() }));
        send!(self.unsafe_destroy_range(UnsafeDestroyRangeRequest { start_key: y(), end_key: x() }) => Invalid "must start before");
    }

    async fn misrouted(&mut self) {
        let outside = || Bytes::from("a-canary-of-another-region");

        send!(self.raw_get(RawGetRequest { key: outside() }) => KeyNotInRegion "key_not_in_region: Some");
        send!(self.raw_scan(RawScanRequest { start_key: outside(), end_key: key("x"), limit: 1 }));
        send!(
            self.raw_delete_range(RawDeleteRangeRequest {
                start_key: outside(),
                end_key: key("x")
            })
        );
        send!(self.split_region(SplitRegionRequest { split_key: outside() }));

        type Mistake = fn(&mut Context);
        let mistakes: [(&str, &str, Mistake); 6] = [
            ("RegionNotFound", "region_not_found: Some", |context| context.region_id += 99),
            ("EpochNotMatch", "epoch_not_match: Some", |context| context.region_epoch = None),
            ("PeerMismatch", "mismatch_peer_id: Some", |context| {
                context.peer.get_or_insert_default().id += 99
            }),
            ("StoreMismatch", "store_not_match: Some", |context| context.peer = None),
            ("StaleCommand", "stale_command: Some", |context| context.term = 1),
            ("ApiVersionNotMatch", "bootstrapped with", |context| context.api_version = 2),
        ];

        for (error, words, mistake) in mistakes {
            let mut context = self.context.clone();
            mistake(&mut context);
            let request = RawPutRequest {
                context: Some(context),
                key: key("x"),
                value: key("x"),
                ..Default::default()
            };
            let response = self.note(format!("{:?}", self.store.clone().raw_put(request).await));
            self.count(error, words, &response);
        }
    }

    /// Keeps the texts of a response. Fields of type bytes give the caller its own keys back, but texts may end up in
    /// any log.
    fn note(&mut self, response: String) -> String {
        let strings = response.replace("\\\"", "'");
        let strings = strings.split(": \"").skip(1).filter_map(|rest| rest.split('"').next());
        self.texts.extend(strings.filter(|text| !text.is_empty()).map(String::from));
        response
    }

    fn count(&mut self, error: &'static str, words: &str, response: &str) {
        assert!(response.contains(words), "this is no {error}: {response:.1000}");
        self.provoked.insert(error);
    }
}

/// Returns the variants of the enum that begins with `head` in `source`.
fn variants((source, head): (&'static str, &str)) -> impl Iterator<Item = &'static str> + use<> {
    let (_, rest) = source.split_once(head).expect("the enum is there");
    let lines =
        rest.lines().take_while(|line| *line != "}").filter_map(|line| line.strip_prefix("    "));
    let lines = lines.filter(|line| line.starts_with(|first: char| first.is_ascii_uppercase()));
    lines.filter_map(|line| line.split([' ', '(', ',']).next())
}
