//! Resolves all locks of a range up to a timestamp, for watches and backups, and lists and aborts them for operators.
//!
//! 1. Read the locks page by page. Resolve the locks of transactions that have ended. *Push* the other transactions, so
//!    that they can commit only above the timestamp. An ordinary watch stops here, and stays below the transactions
//!    that cannot be pushed.
//! 2. A backup waits for those transactions, all at the same time. After [`ABORT_AFTER`] it ends them at their primary
//!    keys, as if they had expired. So each commits completely or not at all.
//! 3. The backup reads the locks again, to resolve the locks of the transactions from step 2.
//!
//! The leaders' `max_ts` has reached the timestamp before step 1. So a lock that is written later commits above it,
//! whatever its start timestamp, and a client gains nothing by locking again.
//!
//! **Invariant.** A transaction is aborted only after it was itself seen to block for [`ABORT_AFTER`]. Neither its age
//! nor the locks of others count. Checked by `a_backup_aborts_only_the_transaction_that_it_has_waited_for`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use skerry_proto::backuppb::Space;
use skerry_proto::kvrpcpb::{LockInfo, ScanLockRequest};
use skerry_proto::region::is_before_end;
use skerry_proto::txn_status::{TxnStatus, txn_status};
use skerry_proto::types::Ts;
use skerry_proto::watchpb::{Cursor, LocksRequest, LocksResponse, Subject};

use crate::call::RegionTarget;
use crate::client::{Client, ClientExt as _};
use crate::error::{Error, Result};
use crate::locks::{check_key_error, lock_details};
use crate::planted::planted_bug;
use crate::scan::PAGE_SHRINK_FACTOR;

/// How long a backup waits for a transaction before aborting it. A continuous backup lags by up to twice this time,
/// which is less than the minute of lag that counts as a fault.
pub(crate) const ABORT_AFTER: Duration = Duration::from_secs(20);
/// The pause between two status checks of a blocking transaction.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The memory limit for the transactions that are waited for together.
const BLOCKING_BYTES_MAX: usize = 16 << 20;
/// The estimated memory of one blocking transaction, without its keys.
const TRANSACTION_BYTES: usize = 256;
/// The number of locks that one `ScanLock` request reads.
const PAGE_LOCKS: u32 = 1_024;

/// What to do about a live transaction that cannot be pushed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnBlocking {
    /// Resolve the range only up to the transaction's start timestamp.
    StayBelow,
    /// Wait for the transaction, and abort it after [`ABORT_AFTER`].
    WaitAndAbort,
    /// Skip the transaction. This is for the second scan, which can meet only transactions that locked after the first.
    Ignore,
}

/// Resolves the locks of one or more regions up to `target_ts`.
struct RangeResolver<'a> {
    client: &'a Client,
    target_ts: Ts,
    /// The result so far. It begins at `target_ts`, and is lowered for each lock that may still commit at or below
    /// that.
    resolved_ts: Ts,
    /// One lock of each blocking transaction, by start timestamp and primary key. The timestamp alone is not enough,
    /// because any client can use another's.
    blocking: BTreeMap<(u64, Bytes), LockInfo>,
    blocking_bytes: usize,
    /// The ranges that had blocking locks, and must be scanned again after the wait.
    blocked_ranges: Vec<LocksRequest>,
    /// Whether commits up to `resolved_ts` may lie beyond the raft log position of the first page.
    needs_new_position: bool,
}

impl<'a> RangeResolver<'a> {
    fn new(client: &'a Client, ts: Ts) -> RangeResolver<'a> {
        RangeResolver {
            client,
            target_ts: ts,
            resolved_ts: ts,
            blocking: BTreeMap::new(),
            blocking_bytes: 0,
            blocked_ranges: Vec::new(),
            needs_new_position: false,
        }
    }

    /// Resolves or pushes the locks in the first region of `range`, page by page. Returns the cursor of the last page,
    /// which ends where the scan did.
    async fn scan_region(
        &mut self,
        range: &LocksRequest,
        on_blocking: OnBlocking,
    ) -> Result<Cursor> {
        let mut request = range.clone();
        let mut is_blocked = false;
        loop {
            let page = self.client.fetch_locks_page(&request).await?;
            let resolutions = if page.locks.is_empty() {
                Vec::new()
            } else {
                self.client.resolve_locks(&page.locks, self.target_ts).await?
            };

            let mut has_ended = false;
            for resolution in resolutions {
                let lock = resolution.lock;
                let must_stay_below =
                    on_blocking == OnBlocking::StayBelow || resolution.refusal.is_some();
                match resolution.status {
                    TxnStatus::Ended(_) => has_ended = true,
                    TxnStatus::Alive if must_stay_below => {
                        self.resolved_ts = self.resolved_ts.min(lock.lock_version.into());
                    }
                    TxnStatus::Alive if on_blocking == OnBlocking::WaitAndAbort => {
                        is_blocked = true;
                        self.add_blocking(lock);
                    }
                    TxnStatus::Alive | TxnStatus::Pushed => {}
                }
            }

            planted_bug!(LockDroppedOnAnswer, let has_ended = false);
            self.needs_new_position |= has_ended || is_blocked || !page.next.is_empty();
            if self.blocking_bytes > BLOCKING_BYTES_MAX {
                self.wait_and_abort().await?;
            }

            self.resolved_ts = self.resolved_ts.min(page.ts.into());

            let cursor = page.cursor.clone().unwrap_or_default();
            request.end = cursor.end.clone();
            if page.next.is_empty() {
                if is_blocked {
                    let end = Bytes::copy_from_slice(&cursor.end);
                    self.blocked_ranges.push(LocksRequest { end, ..range.clone() });
                }
                return Ok(cursor);
            }
            request.start = page.next.clone();
        }
    }

    /// Remembers the transaction that holds `lock`, to wait for it later.
    fn add_blocking(&mut self, lock: &LockInfo) {
        // A slice of the response would keep all of it in memory.
        let copy = LockInfo {
            key: Bytes::copy_from_slice(&lock.key),
            primary_lock: Bytes::copy_from_slice(&lock.primary_lock),
            secondaries: Vec::new(),
            ..lock.clone()
        };
        if self.blocking.insert((copy.lock_version, copy.primary_lock.clone()), copy).is_none() {
            self.blocking_bytes += TRANSACTION_BYTES + lock.key.len() + lock.primary_lock.len();
        }
    }

    /// Waits for all blocking transactions together, and aborts those that still block after [`ABORT_AFTER`].
    async fn wait_and_abort(&mut self) -> Result<()> {
        let client = self.client;
        let deadline = client.runtime().now() + ABORT_AFTER;
        while !self.blocking.is_empty() {
            client.runtime().sleep(CHECK_INTERVAL).await;
            let now = client.timestamp().await?;
            for (transaction, lock) in std::mem::take(&mut self.blocking) {
                // The transaction may have ended, or its primary lock may have arrived and can be pushed.
                let status = txn_status::<Error>(client, &lock, self.target_ts, now).await?;
                if status != TxnStatus::Alive {
                    continue;
                }

                if client.runtime().now() < deadline {
                    self.blocking.insert(transaction, lock);
                    continue;
                }

                // At `Ts::MAX` every lock has expired, so this check ends the transaction.
                let status = txn_status::<Error>(client, &lock, Ts::ZERO, Ts::MAX).await?;
                if status == TxnStatus::Alive {
                    return Err(Error::Busy(lock_details(&lock, client.txn_codec())));
                }
            }
        }

        self.blocking_bytes = 0;
        Ok(())
    }

    /// Waits for or aborts the blocking transactions, and then scans their ranges again to resolve their locks.
    async fn finish(&mut self) -> Result<()> {
        self.wait_and_abort().await?;

        for mut range in std::mem::take(&mut self.blocked_ranges) {
            // The region may have split meanwhile.
            loop {
                range.start = self.scan_region(&range, OnBlocking::Ignore).await?.end;
                if range.start == range.end {
                    break;
                }
            }
        }
        Ok(())
    }
}

impl Client {
    /// Resolves the locks in the first region of a watch's range. Returns a range with a raft log position, and a
    /// timestamp: the log up to that position has all commits of the range up to that timestamp.
    pub(crate) async fn resolve_region_locks(
        &self,
        request: LocksRequest,
        on_blocking: OnBlocking,
    ) -> Result<(Cursor, Ts)> {
        let mut resolver = RangeResolver::new(self, request.ts.into());
        let mut cursor = resolver.scan_region(&request, on_blocking).await?;
        resolver.finish().await?;

        if resolver.needs_new_position {
            // A request with timestamp 0 fetches only the position.
            let request = LocksRequest { end: cursor.end, ts: 0, ..request };
            cursor = self.fetch_locks_page(&request).await?.cursor.unwrap_or_default();
        }
        Ok((cursor, resolver.resolved_ts))
    }

    /// Resolves the locks of all regions for a backup at `ts`. Returns the timestamp up to which every commit has all
    /// its records, so that a read may ignore locks.
    pub(crate) async fn resolve_cluster_locks(&self, ts: Ts) -> Result<Ts> {
        let subject = Some(Subject { space: Space::Transactional.into(), ..Default::default() });
        let mut rest = LocksRequest { subject, ts: ts.get(), is_paged: true, ..Default::default() };
        let mut resolver = RangeResolver::new(self, ts);

        loop {
            // This read raises the leader's `max_ts`. For a watch, the store's resolved timestamp has done that.
            let read = ScanLockRequest { max_version: ts.get(), limit: 1, ..Default::default() };
            let reply = self.call(RegionTarget::At(&rest.start), |_| read.clone()).await?;
            check_key_error(reply.response.error)?;

            rest.start = resolver.scan_region(&rest, OnBlocking::WaitAndAbort).await?.end;
            if rest.start.is_empty() {
                break;
            }
        }
        resolver.finish().await?;
        Ok(resolver.resolved_ts)
    }

    async fn fetch_locks_page(&self, request: &LocksRequest) -> Result<LocksResponse> {
        let mut page =
            self.call(RegionTarget::At(&request.start), |_| request.clone()).await?.response;
        check_key_error(page.error.take())?;
        Ok(page)
    }
}

/// Lists and aborts locks for operators. Only for Skerry's own crates.
#[allow(async_fn_in_trait, reason = "no caller is generic over this trait")]
pub trait LocksExt {
    /// Returns the first locks between two wire keys, and the start of the next page if there is one.
    async fn scan_locks(&self, start: Bytes, end: Bytes) -> Result<(Vec<LockInfo>, Option<Bytes>)>;

    /// Ends the one transaction that holds `locks` as if it had expired, and resolves them. Returns its commit
    /// timestamp if it had committed already.
    async fn abort_locks(&self, locks: &[LockInfo]) -> Result<Option<Ts>>;
}

impl LocksExt for Client {
    async fn scan_locks(&self, start: Bytes, end: Bytes) -> Result<(Vec<LockInfo>, Option<Bytes>)> {
        let codec = self.txn_codec();
        let boundary = codec.to_boundary(&start).into_owned();
        let mut request = ScanLockRequest {
            max_version: Ts::MAX.get(),
            start_key: start,
            end_key: end.clone(),
            limit: PAGE_LOCKS,
            ..Default::default()
        };

        let reply = loop {
            let result = match self.call(RegionTarget::At(&boundary), |_| request.clone()).await {
                Ok(mut reply) => check_key_error(reply.response.error.take()).map(|()| reply),
                Err(error) => Err(error),
            };
            match result {
                // A store refuses a response that would be too large.
                Err(Error::Invalid(_)) if request.limit > 1 => {
                    request.limit = request.limit.div_ceil(PAGE_SHRINK_FACTOR as u32);
                }
                result => break result?,
            }
        };

        let mut locks = reply.response.locks;
        let mut next_key = codec.first_key_from(&reply.region.end_key);
        if locks.len() >= request.limit as usize {
            // The page may end among the holders of a shared lock, so its last key is read again, with a `limit` of 0
            // (unlimited).
            let last_key = locks[locks.len() - 1].key.clone();
            next_key = [&last_key[..], &[0]].concat().into();
            locks.retain(|lock| lock.key != last_key);
            let request = ScanLockRequest {
                start_key: last_key,
                end_key: next_key.clone(),
                limit: 0,
                ..request
            };
            let holders = self.call_for_key(codec, &request.start_key, &request).await?;
            check_key_error(holders.error)?;
            locks.extend(holders.locks);
        }

        let has_more = !next_key.is_empty() && is_before_end(&next_key, &end);
        Ok((locks, has_more.then_some(next_key)))
    }

    async fn abort_locks(&self, locks: &[LockInfo]) -> Result<Option<Ts>> {
        let mut committed = None;
        for resolution in self.resolve_locks_with_expiry(locks, Ts::ZERO, Ts::MAX).await? {
            match resolution.status {
                // The transaction has rolled back.
                TxnStatus::Ended(Ts::ZERO) => {}
                TxnStatus::Ended(commit_ts) => committed = Some(commit_ts),
                TxnStatus::Alive | TxnStatus::Pushed => {
                    return Err(Error::Busy(resolution.details(self.txn_codec())));
                }
            }
        }
        Ok(committed)
    }
}
