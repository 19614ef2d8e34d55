//! Optimistic transactions as TiKV's Go client runs them. Unlike Skerry's client, it gives up at the first conflict,
//! rolls back all keys in the background, and does not pause before the application retries.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::{join_all, try_join_all};
use skerry_client_core::message::{Request, Response};
use skerry_client_core::{Client, ClientExt as _, CommitMode, Error};
use skerry_proto::codec::encode_bytes;
use skerry_proto::kvrpcpb::*;

const LOCK_TTL_MS: u64 = 3_000;
/// The first pauses after a live lock. They double with each attempt.
const READ_PAUSE: Duration = Duration::from_millis(2);
const PREWRITE_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Conflict;

/// One attempt at a transaction. Its [`Client`] serves only as the transport.
#[derive(Clone)]
pub(super) struct GoTxn {
    client: Client,
    start_ts: u64,
}

enum LockStatus {
    Resolved,
    Pushed,
    Alive,
}

impl GoTxn {
    pub(super) async fn begin(client: &Client) -> GoTxn {
        let start_ts = client.timestamp().await.expect("there are no faults").get();
        GoTxn { client: client.clone(), start_ts }
    }

    pub(super) async fn get(&self, key: &Bytes) -> Option<Vec<u8>> {
        let mut resolved_locks = Vec::new();
        let mut pause = READ_PAUSE;
        loop {
            let request = BatchGetRequest {
                context: Some(Context {
                    resolved_locks: resolved_locks.clone(),
                    ..Default::default()
                }),
                keys: vec![key.clone()],
                version: self.start_ts,
                ..Default::default()
            };
            let pair = self.send::<BatchGetResponse>(key, request).await.pairs.pop()?;
            let Some(error) = pair.error else { return Some(pair.value.into()) };

            let lock = error.locked.expect("only locks block a read");
            match self.resolve(&lock).await {
                LockStatus::Resolved => {}
                LockStatus::Pushed => resolved_locks.push(lock.lock_version),
                LockStatus::Alive => self.back_off(&mut pause).await,
            }
        }
    }

    pub(super) async fn commit(
        self,
        writes: &BTreeMap<Bytes, Bytes>,
        mode: CommitMode,
    ) -> Result<(), Conflict> {
        // A key's first letter names its region.
        let keys: Vec<Bytes> = writes.keys().cloned().collect();
        let batches: Vec<Vec<Bytes>> =
            keys.chunk_by(|one, other| one[0] == other[0]).map(<[Bytes]>::to_vec).collect();
        let is_async = mode == CommitMode::Async;
        let is_one_phase = is_async && batches.len() == 1;
        let min_commit_ts = 1 + if is_async { self.timestamp().await } else { self.start_ts };

        let mutation = |key: &Bytes| Mutation {
            key: key.clone(),
            value: writes[key].clone(),
            ..Default::default()
        };
        let prewrites = batches.iter().map(|batch| {
            self.prewrite(PrewriteRequest {
                mutations: batch.iter().map(mutation).collect(),
                primary_lock: keys[0].clone(),
                secondaries: if batch[0] == keys[0] { keys[1..].to_vec() } else { Vec::new() },
                start_version: self.start_ts,
                lock_ttl: LOCK_TTL_MS,
                txn_size: batch.len() as u64,
                min_commit_ts,
                use_async_commit: is_async,
                try_one_pc: is_one_phase,
                ..Default::default()
            })
        });

        match try_join_all(prewrites).await {
            result if is_one_phase => return result.map(drop),
            Err(conflict) => {
                self.finish_in_background(batches, None);
                return Err(conflict);
            }
            Ok(lower_bounds) if is_async => {
                self.finish_in_background(batches, lower_bounds.into_iter().max());
            }
            Ok(_) => {
                let commit_ts = self.commit_primary(&batches[0]).await;
                self.finish_in_background(batches[1..].to_vec(), Some(commit_ts));
            }
        }
        Ok(())
    }

    /// Builds the prewrite of one key of an async commit.
    pub(super) fn request(
        &self,
        op: Op,
        key: &'static str,
        primary: &'static str,
    ) -> PrewriteRequest {
        PrewriteRequest {
            mutations: vec![Mutation { op: op.into(), key: key.into(), ..Default::default() }],
            primary_lock: primary.into(),
            start_version: self.start_ts,
            min_commit_ts: self.start_ts + 1,
            lock_ttl: LOCK_TTL_MS,
            use_async_commit: true,
            ..Default::default()
        }
    }

    /// Returns the lowest commit timestamp that the store allows.
    pub(super) async fn prewrite(&self, request: PrewriteRequest) -> Result<u64, Conflict> {
        let mut pause = PREWRITE_PAUSE;
        loop {
            let mut response: PrewriteResponse =
                self.send(&request.mutations[0].key, request.clone()).await;
            let Some(error) = response.errors.pop() else { return Ok(response.min_commit_ts) };
            let older_lock = error.locked.filter(|lock| lock.lock_version < self.start_ts);
            if !matches!(
                self.resolve(older_lock.as_ref().ok_or(Conflict)?).await,
                LockStatus::Resolved
            ) {
                self.back_off(&mut pause).await;
            }
        }
    }

    async fn commit_primary(&self, keys: &[Bytes]) -> u64 {
        loop {
            let commit_ts = self.timestamp().await;
            match self.commit_keys(keys, commit_ts).await {
                None => return commit_ts,
                Some(error) => assert!(error.commit_ts_expired.is_some(), "{error:?}"),
            }
        }
    }

    pub(super) async fn commit_keys(
        &self,
        keys: &[Bytes],
        commit_version: u64,
    ) -> Option<KeyError> {
        let request = CommitRequest {
            keys: keys.to_vec(),
            start_version: self.start_ts,
            commit_version,
            ..Default::default()
        };
        self.send::<CommitResponse>(&keys[0], request).await.error
    }

    /// Commits the `batches`, or without a timestamp rolls them back.
    fn finish_in_background(&self, batches: Vec<Vec<Bytes>>, commit_ts: Option<u64>) {
        let finish = |keys: Vec<Bytes>| {
            let txn = self.clone();
            async move {
                let error = if let Some(commit_ts) = commit_ts {
                    txn.commit_keys(&keys, commit_ts).await
                } else {
                    let start_version = txn.start_ts;
                    let request =
                        BatchRollbackRequest { context: None, keys: keys.clone(), start_version };
                    txn.send::<BatchRollbackResponse>(&keys[0], request).await.error
                };
                assert_eq!(error, None);
            }
        };
        self.client.runtime().spawn(join_all(batches.into_iter().map(finish)).map(drop).boxed());
    }

    async fn resolve(&self, lock: &LockInfo) -> LockStatus {
        // While the primary key has nothing, the client does not look at the lock again.
        let mut pause = READ_PAUSE;
        let status = loop {
            let request = CheckTxnStatusRequest {
                primary_key: lock.primary_lock.clone(),
                lock_ts: lock.lock_version,
                caller_start_ts: self.start_ts,
                current_ts: self.timestamp().await,
                ..Default::default()
            };
            let status: CheckTxnStatusResponse = self.send(&lock.primary_lock, request).await;
            if status.error.is_none() {
                break status;
            }
            assert!(pause < Duration::from_secs(1), "the client waits until the lock expires");
            self.back_off(&mut pause).await;
        };

        if status.action() == Action::MinCommitTsPushed {
            return LockStatus::Pushed;
        }
        if status.lock_info.is_some() {
            return LockStatus::Alive;
        }
        let request = ResolveLockRequest {
            keys: vec![lock.key.clone()],
            start_version: lock.lock_version,
            commit_version: status.commit_version,
            ..Default::default()
        };
        self.send::<ResolveLockResponse>(&lock.key, request).await;
        LockStatus::Resolved
    }

    async fn back_off(&self, pause: &mut Duration) {
        self.client.runtime().sleep(*pause).await;
        *pause *= 2;
    }

    async fn timestamp(&self) -> u64 {
        self.client.timestamp().await.expect("there are no faults").get()
    }

    async fn send<R: TryFrom<Response, Error = Error>>(
        &self,
        key: &[u8],
        request: impl Into<Request>,
    ) -> R {
        let transport = self.client.transport();
        let (region, _) = transport.region(&encode_bytes(key)).await.expect("there are no faults");
        let mut request: Request = request.into();
        let context = request.context();
        context.region_id = region.id;
        context.region_epoch = region.region_epoch;
        context.peer = Some(region.peers[0]);

        let mut response =
            transport.send(region.peers[0].store(), request).await.expect("there are no faults");
        assert_eq!(*response.region_error(), None);
        response.try_into().expect("the response matches the request")
    }
}
