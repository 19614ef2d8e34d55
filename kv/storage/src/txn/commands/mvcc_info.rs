//! MvccGetByKey and MvccGetByStartTs: everything stored about a key, for debugging.

use std::collections::BTreeSet;

use skerry_proto::kvrpcpb::{MvccInfo, MvccLimit, MvccLock, MvccValue, MvccWrite, Op};
use skerry_proto::types::Ts;
use skerry_raftstore::engine::{ColumnFamily, Cursor};

use crate::account;
use crate::mvcc::key::split_version;
use crate::mvcc::{Key, Lock, MvccReader, RecordKind, RecordRef};
use crate::storage::{RegionView, check_key};
use crate::txn::error::{Result, lock_op};
use crate::txn::in_memory_locks::scan_locks_until;
use crate::txn::range_in_region;

/// Returns everything that the view holds for `key`, newest first. Does not raise `max_ts`.
pub(crate) fn by_key(view: &RegionView, key: &Key) -> Result<MvccInfo> {
    let mut info = with_lock_only(view, key)?;
    for_each_version(view, key, ColumnFamily::Write, |commit_ts, value| {
        info.writes.push(write_to_wire(commit_ts, RecordRef::decode(value)?));
        Ok(())
    })?;
    for_each_version(view, key, ColumnFamily::Default, |start_ts, value| {
        let value = value.to_vec().into();
        info.values.push(MvccValue { start_ts: start_ts.get(), value });
        Ok(())
    })?;
    Ok(info)
}

/// Returns the lock of `key`, and its newest versions with their values. The whole history of a frequently written
/// key may not fit into a response.
pub(crate) fn newest_by_key(view: &RegionView, key: &Key, limit: MvccLimit) -> Result<MvccInfo> {
    let mut info = with_lock_only(view, key)?;
    let mut value_bytes = 0;

    let mut writes = view.data.cursor(ColumnFamily::Write, &key.versions_range())?;
    scan_until(&mut *writes, |version, encoded_record| {
        if info.writes.len() as u64 >= limit.versions || value_bytes >= limit.value_bytes {
            info.has_more = true;
            return Ok(true);
        }

        account::charge(account::PAIR_BYTES + encoded_record.len())?;
        let record = RecordRef::decode(encoded_record)?;
        if let Some(value) = record.short_value {
            value_bytes += value.len() as u64;
        } else if let Some(value) =
            view.data.get(ColumnFamily::Default, &key.with_ts(record.start_ts))?
        {
            account::charge(account::PAIR_BYTES + value.len())?;
            value_bytes += value.len() as u64;
            info.values.push(MvccValue { start_ts: record.start_ts.get(), value });
        }

        let (_, commit_ts) = split_version(version)?;
        info.writes.push(write_to_wire(commit_ts, record));
        Ok(false)
    })?;
    Ok(info)
}

/// Returns the lock of `key`, if it has one, and no versions.
fn with_lock_only(view: &RegionView, key: &Key) -> Result<MvccInfo> {
    check_key(&view.region, key.as_bytes())?;

    let mut info = MvccInfo::default();
    if let Some(bytes) = MvccReader::for_leader(view).lock_entry(key)? {
        account::charge(bytes.len())?;
        info.lock = Some(lock_to_wire(Lock::decode(&bytes)?));
    }
    Ok(info)
}

/// Returns everything stored about the first key in the region that transaction `start_ts` touched, if any. May scan
/// the whole region.
pub(crate) fn by_start_ts(view: &RegionView, start_ts: Ts) -> Result<Option<(Key, MvccInfo)>> {
    let Some(range) = range_in_region(view, b"", b"") else { return Ok(None) };
    let mut touched_keys = BTreeSet::new();

    // The transaction's first key may have either a lock or a record, so find the first of each.
    scan_locks_until(view, &range, |key, value| {
        let holders = Lock::decode_all_without_large_secondaries(value)?;
        let is_match = holders.iter().any(|lock| lock.start_ts == start_ts);
        if is_match {
            touched_keys.insert(Key::from_encoded(key));
        }
        Ok(is_match)
    })?;

    let mut writes = view.data.cursor(ColumnFamily::Write, &range)?;
    scan_until(&mut *writes, |version, value| {
        let is_match = RecordRef::decode(value)?.start_ts == start_ts;
        if is_match {
            let (key, _) = split_version(version)?;
            touched_keys.insert(Key::from_encoded(key));
        }
        Ok(is_match)
    })?;

    let Some(first_key) = touched_keys.pop_first() else { return Ok(None) };
    let info = by_key(view, &first_key)?;
    Ok(Some((first_key, info)))
}

/// Iterates from the start until `visit` returns `true`.
fn scan_until(
    cursor: &mut dyn Cursor,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<bool>,
) -> Result<()> {
    let mut is_valid = cursor.seek_to_first()?;
    while is_valid && !visit(cursor.key(), cursor.value())? {
        is_valid = cursor.next()?;
    }
    Ok(())
}

/// Calls `visit` with the timestamp and value of each version of `key` in `family`, newest first.
fn for_each_version(
    view: &RegionView,
    key: &Key,
    family: ColumnFamily,
    mut visit: impl FnMut(Ts, &[u8]) -> Result<()>,
) -> Result<()> {
    let mut cursor = view.data.cursor(family, &key.versions_range())?;
    scan_until(&mut *cursor, |version, value| {
        account::charge(account::PAIR_BYTES + value.len())?;
        let (_, ts) = split_version(version)?;
        visit(ts, value)?;
        Ok(false)
    })
}

fn lock_to_wire(lock: Lock) -> MvccLock {
    MvccLock {
        r#type: lock_op(lock.kind).into(),
        start_ts: lock.start_ts.get(),
        primary: lock.primary,
        short_value: lock.short_value.unwrap_or_default(),
        ttl: lock.ttl_ms,
        for_update_ts: lock.for_update_ts.get(),
        txn_size: lock.txn_size,
        use_async_commit: lock.use_async_commit,
        secondaries: lock.secondaries,
        ..MvccLock::default()
    }
}

fn write_to_wire(commit_ts: Ts, record: RecordRef<'_>) -> MvccWrite {
    let op = match record.kind {
        RecordKind::Put => Op::Put,
        RecordKind::Delete => Op::Del,
        RecordKind::Lock => Op::Lock,
        RecordKind::Rollback => Op::Rollback,
    };

    // TiKV's tools expect a protected rollback to have the value "p".
    let marker = if record.protected { &b"p"[..] } else { &b""[..] };
    MvccWrite {
        r#type: op.into(),
        start_ts: record.start_ts.get(),
        commit_ts: commit_ts.get(),
        short_value: record.short_value.unwrap_or(marker).to_vec().into(),
        has_overlapped_rollback: record.overlapped_rollback,
        ..MvccWrite::default()
    }
}
