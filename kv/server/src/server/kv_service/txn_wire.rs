//! Converts transactional requests to commands.
//!
//! [`TxnKeyCodec`] validates and encodes the keys. Fields that this store does not need are ignored. Invalid requests
//! fail with [`Error::Invalid`].

use std::collections::BTreeMap;

use bytes::Bytes;
use skerry_proto::kvrpcpb::prewrite_request::PessimisticAction;
use skerry_proto::kvrpcpb::{self, Assertion, AssertionLevel, IsolationLevel, Op};
use skerry_proto::types::Ts;
use skerry_storage::mvcc::{Isolation, Lock, ReadRules};
use skerry_storage::storage::ApiVersion;
use skerry_storage::txn::commands::pessimistic_lock::{LockMode, PessimisticLock};
use skerry_storage::txn::commands::prewrite::{CommitMode, Mutation, MutationOp, Prewrite};
use skerry_storage::txn::commands::scan::Scan;
use skerry_storage::txn::error::{Error, Result};
use skerry_storage::txn::key_codec::TxnKeyCodec;

/// Returns the rules for a read at `version`. Rejects the isolation level RCCheckTS, which requires reporting all newer
/// versions.
pub(super) fn read_rules(context: &Option<kvrpcpb::Context>, version: u64) -> Result<ReadRules> {
    let default_context = kvrpcpb::Context::default();
    let context = context.as_ref().unwrap_or(&default_context);
    let level = context.isolation_level;
    let isolation = match IsolationLevel::try_from(level) {
        Ok(IsolationLevel::Si) => Isolation::Snapshot,
        Ok(IsolationLevel::Rc) => Isolation::ReadCommitted,
        Ok(IsolationLevel::RcCheckTs) | Err(_) => {
            let text = format!("isolation level {level} is not supported: use 0 (SI) or 1 (RC)");
            return Err(Error::Invalid(text));
        }
    };

    Ok(ReadRules {
        ts: read_ts(version),
        isolation,
        resolved_locks: context.resolved_locks.iter().map(|ts| Ts::from(*ts)).collect(),
        committed_locks: context.committed_locks.iter().map(|ts| Ts::from(*ts)).collect(),
        bypassed_locks: None,
    })
}

/// Converts a request's version to a read timestamp. The largest number requests the newest version. In Java, which has
/// no unsigned numbers, that is `Long.MAX_VALUE`.
pub(super) fn read_ts(version: u64) -> Ts {
    if version == i64::MAX as u64 { Ts::MAX } else { Ts::from(version) }
}

/// Like [`read_rules`], but a read that needs commit timestamps cannot read through committed locks, which have none.
pub(super) fn read_rules_for_get(
    context: &Option<kvrpcpb::Context>,
    version: u64,
    need_commit_ts: bool,
) -> Result<ReadRules> {
    let mut rules = read_rules(context, version)?;
    if need_commit_ts {
        rules.committed_locks.clear();
    }
    Ok(rules)
}

/// Converts a scan request. A reverse scan has its upper bound in `start_key`.
pub(super) fn scan(request: kvrpcpb::ScanRequest, reply_bytes_max: usize) -> Result<Scan> {
    let rules = read_rules(&request.context, request.version)?;
    let kvrpcpb::ScanRequest { start_key, end_key, limit, reverse, key_only, sample_step, .. } =
        request;
    let (start, end) = if reverse { (end_key, start_key) } else { (start_key, end_key) };

    let mut scan = Scan::new(start, end, limit as usize, rules);
    scan.response_bytes_max = reply_bytes_max;
    scan.reverse = reverse;
    scan.key_only = key_only;
    scan.sample_step = sample_step as usize;
    Ok(scan)
}

/// Converts a prewrite request, and chooses its commit mode.
pub(super) fn prewrite(codec: TxnKeyCodec, request: kvrpcpb::PrewriteRequest) -> Result<Prewrite> {
    let constraints = &request.for_update_ts_constraints;
    let expected_for_update_ts: BTreeMap<usize, Ts> = constraints
        .iter()
        .map(|constraint| (constraint.index as usize, Ts::from(constraint.expected_for_update_ts)))
        .collect();

    let mut mutations = Vec::with_capacity(request.mutations.len());
    for (index, mutation) in request.mutations.into_iter().enumerate() {
        let action = request.pessimistic_actions.get(index).copied().unwrap_or_default();
        let pessimistic_action = PessimisticAction::try_from(action)
            .map_err(|_| Error::Invalid(format!("unknown pessimistic action {action}")))?;
        let key = codec.encode_key(&mutation.key)?;
        mutations.push(Mutation {
            assertion: parse_assertion(mutation.assertion)?,
            pessimistic_action,
            expected_for_update_ts: expected_for_update_ts.get(&index).copied(),
            ..Mutation::new(key, parse_mutation_op(mutation.op, mutation.value)?)
        });
    }

    let level = request.assertion_level;
    let assertion_level = AssertionLevel::try_from(level)
        .map_err(|_| Error::Invalid(format!("unknown assertion level {level}")))?;

    // Clients send the secondaries even when they do not ask for async commit.
    let commit_mode = if request.try_one_pc {
        CommitMode::OnePhase
    } else if request.use_async_commit {
        CommitMode::Async(validate_secondaries(codec, request.secondaries)?)
    } else {
        CommitMode::TwoPhase
    };

    // TiKV's Rust clients, which send no `min_commit_ts`, list a key that is only checked among the keys of an async
    // commit. Without a lock on that key, a resolver would roll back a transaction that they have acknowledged.
    if matches!(commit_mode, CommitMode::Async(_)) && request.min_commit_ts == 0 {
        for mutation in &mut mutations {
            if mutation.op == MutationOp::CheckNotExists {
                mutation.op = MutationOp::LockIfAbsent;
            }
        }
    }

    Ok(Prewrite {
        mutations,
        primary: validate_primary(codec, request.primary_lock)?,
        start_ts: Ts::from(request.start_version),
        ttl_ms: request.lock_ttl,
        txn_size: request.txn_size,
        for_update_ts: Ts::from(request.for_update_ts),
        min_commit_ts: Ts::from(request.min_commit_ts),
        max_commit_ts: Ts::from(request.max_commit_ts),
        assertion_level,
        commit_mode,
    })
}

/// Converts the flush of a pipelined transaction to a prewrite.
pub(super) fn flush(codec: TxnKeyCodec, request: kvrpcpb::FlushRequest) -> Result<Prewrite> {
    let generation = request.generation;
    if generation == 0 {
        return Err(Error::Invalid("the generation of a flush must be at least 1".to_string()));
    }

    let request = kvrpcpb::PrewriteRequest {
        mutations: request.mutations,
        primary_lock: request.primary_key,
        start_version: request.start_ts,
        lock_ttl: request.lock_ttl,
        // The size is not known yet. A large size makes clients resolve the locks by region instead of by key.
        txn_size: u64::MAX,
        // Without a `min_commit_ts`, readers could not push the commit above their timestamp and would wait for it.
        min_commit_ts: request.min_commit_ts.max(request.start_ts.saturating_add(1)),
        assertion_level: request.assertion_level,
        ..Default::default()
    };
    Ok(Prewrite { commit_mode: CommitMode::Pipelined { generation }, ..prewrite(codec, request)? })
}

/// Converts a lock request. Its mutations must be either all shared or all exclusive.
pub(super) fn pessimistic_lock(
    codec: TxnKeyCodec,
    request: kvrpcpb::PessimisticLockRequest,
) -> Result<PessimisticLock> {
    let is_shared = |mutation: &kvrpcpb::Mutation| mutation.op == Op::SharedPessimisticLock as i32;
    let (mode, op) = if request.mutations.first().is_some_and(is_shared) {
        (LockMode::SHARED, Op::SharedPessimisticLock)
    } else {
        (LockMode::Exclusive, Op::PessimisticLock)
    };

    let mut keys = Vec::with_capacity(request.mutations.len());
    for mutation in &request.mutations {
        if mutation.op != op as i32 {
            return Err(Error::Invalid(format!(
                "invalid mutation of kind {} in a lock request: all must be {op:?}",
                mutation.op
            )));
        }
        let key = codec.encode_key(&mutation.key)?;
        let must_not_exist = parse_assertion(mutation.assertion)? == Assertion::NotExist;
        keys.push((key, must_not_exist));
    }

    Ok(PessimisticLock {
        keys,
        primary: validate_primary(codec, request.primary_lock)?,
        start_ts: Ts::from(request.start_version),
        ttl_ms: request.lock_ttl,
        for_update_ts: Ts::from(request.for_update_ts),
        min_commit_ts: Ts::from(request.min_commit_ts),
        return_values: request.return_values,
        check_existence: request.check_existence,
        lock_only_if_exists: request.lock_only_if_exists,
        force: request.wake_up_mode
            == kvrpcpb::PessimisticLockWakeUpMode::WakeUpModeForceLock as i32,
        no_wait: request.wait_timeout < 0,
        mode,
    })
}

/// With API V2, removes the list of a shared lock's holders from `error`.
///
/// With keyspaces, the Go client does not strip the prefix from the keys in a shared lock's holder list. It would query
/// a nonexistent primary key and roll back a committed transaction. Without the list it resolves the holders one by
/// one.
pub(super) fn strip_shared_lock_holders(
    codec: TxnKeyCodec,
    mut error: kvrpcpb::KeyError,
) -> kvrpcpb::KeyError {
    if codec.version == ApiVersion::V2
        && let Some(locked) = &mut error.locked
    {
        locked.shared_lock_infos.clear();
    }
    error
}

/// Validates the primary key, which is queried to resolve any of the transaction's locks.
fn validate_primary(codec: TxnKeyCodec, primary: Bytes) -> Result<Bytes> {
    codec.encode_key(&primary)?;
    Ok(primary)
}

/// Validates the secondary keys of an async commit, which are queried to determine the transaction's outcome.
fn validate_secondaries(codec: TxnKeyCodec, secondaries: Vec<Bytes>) -> Result<Vec<Bytes>> {
    let bytes = Lock::secondaries_bytes(&secondaries);
    let limit = Lock::SECONDARIES_BYTES_MAX;
    if bytes > limit {
        // Fail instead of falling back to two-phase commit, which not every client would notice.
        return Err(Error::Invalid(format!(
            "secondary keys of {bytes} bytes are over the limit of {limit} bytes: commit without async commit"
        )));
    }

    secondaries.into_iter().map(|key| validate_primary(codec, key)).collect()
}

fn parse_mutation_op(op: i32, value: Bytes) -> Result<MutationOp> {
    match Op::try_from(op) {
        Ok(Op::Put) => Ok(MutationOp::Put(value)),
        Ok(Op::Insert) => Ok(MutationOp::Insert(value)),
        Ok(Op::Del) => Ok(MutationOp::Delete),
        Ok(Op::Lock) => Ok(MutationOp::Lock),
        Ok(Op::SharedLock) => Ok(MutationOp::SharedLock),
        Ok(Op::CheckNotExists) => Ok(MutationOp::CheckNotExists),
        Ok(Op::CheckUnchanged) => Ok(MutationOp::CheckUnchanged),
        _ => Err(Error::Invalid(format!("invalid mutation of kind {op} in a prewrite"))),
    }
}

fn parse_assertion(assertion: i32) -> Result<Assertion> {
    Assertion::try_from(assertion)
        .map_err(|_| Error::Invalid(format!("unknown assertion {assertion}")))
}

#[cfg(test)]
mod tests {
    use skerry_proto::kvrpcpb::prewrite_request::ForUpdateTsConstraint;
    use skerry_storage::mvcc::{Key, Lock, LockKind};

    use super::*;

    const KEYS: TxnKeyCodec = TxnKeyCodec { version: ApiVersion::V1, key_bytes_max: 100 };

    /// The Go client sends a `min_commit_ts`, and neither lists nor commits such a key.
    #[test]
    fn a_checked_key_is_locked_only_for_an_async_commit_of_a_rust_client() {
        let change = |use_async_commit, min_commit_ts| {
            let op = Op::CheckNotExists.into();
            let request = kvrpcpb::PrewriteRequest {
                mutations: vec![kvrpcpb::Mutation { op, key: "a".into(), ..Default::default() }],
                primary_lock: "p".into(),
                use_async_commit,
                min_commit_ts,
                ..Default::default()
            };
            prewrite(KEYS, request).expect("it is served").mutations.remove(0).op
        };

        assert_eq!(change(true, 0), MutationOp::LockIfAbsent);
        assert_eq!(change(true, 5), MutationOp::CheckNotExists);
        assert_eq!(change(false, 0), MutationOp::CheckNotExists);
    }

    /// Sets every request field, each to a distinct value.
    #[test]
    fn every_field_of_a_lock_request_reaches_the_command() {
        let wire = |op: Op, key: &'static str, assertion: Assertion| kvrpcpb::Mutation {
            op: op.into(),
            key: key.into(),
            value: "v".into(),
            assertion: assertion.into(),
        };
        let constraint = ForUpdateTsConstraint { index: 1, expected_for_update_ts: 44 };
        let request = kvrpcpb::PrewriteRequest {
            mutations: vec![
                wire(Op::Del, "a", Assertion::Exist),
                wire(Op::Insert, "b", Assertion::NotExist),
            ],
            pessimistic_actions: vec![PessimisticAction::DoPessimisticCheck.into()],
            for_update_ts_constraints: vec![constraint],
            primary_lock: "p".into(),
            secondaries: vec!["a".into(), "b".into()],
            use_async_commit: true,
            start_version: 40,
            lock_ttl: 41,
            txn_size: 42,
            for_update_ts: 43,
            min_commit_ts: 45,
            max_commit_ts: 46,
            assertion_level: AssertionLevel::Strict.into(),
            ..Default::default()
        };
        let command = prewrite(KEYS, request.clone()).expect("all of it is served");
        let [first, second] = &command.mutations[..] else { panic!("{command:?}") };
        assert_eq!((&first.key, &first.op), (&Key::from_user_key(b"a"), &MutationOp::Delete));
        assert_eq!(
            (&second.key, &second.op),
            (&Key::from_user_key(b"b"), &MutationOp::Insert("v".into()))
        );
        assert_eq!([first.assertion, second.assertion], [Assertion::Exist, Assertion::NotExist]);
        let checks =
            [PessimisticAction::DoPessimisticCheck, PessimisticAction::SkipPessimisticCheck];
        assert_eq!([first.pessimistic_action, second.pessimistic_action], checks);
        let expected = [first.expected_for_update_ts, second.expected_for_update_ts];
        assert_eq!(expected, [None, Some(Ts::from(44))]);
        assert_eq!((command.start_ts.get(), command.ttl_ms, command.txn_size), (40, 41, 42));
        let bounds = [command.for_update_ts, command.min_commit_ts, command.max_commit_ts];
        assert_eq!(bounds, [43, 45, 46].map(Ts::from));
        assert_eq!(command.primary, "p");
        assert_eq!(command.assertion_level, AssertionLevel::Strict);
        assert_eq!(command.commit_mode, CommitMode::Async(vec!["a".into(), "b".into()]));
        let one_phase = kvrpcpb::PrewriteRequest { try_one_pc: true, ..request };
        assert_eq!(
            prewrite(KEYS, one_phase).expect("it is served").commit_mode,
            CommitMode::OnePhase
        );

        let request = kvrpcpb::PessimisticLockRequest {
            mutations: vec![
                wire(Op::PessimisticLock, "a", Assertion::None),
                wire(Op::PessimisticLock, "b", Assertion::NotExist),
            ],
            primary_lock: "p".into(),
            start_version: 40,
            lock_ttl: 41,
            for_update_ts: 43,
            min_commit_ts: 45,
            ..Default::default()
        };
        let command = pessimistic_lock(KEYS, request).expect("all of it is served");
        let keys = [(Key::from_user_key(b"a"), false), (Key::from_user_key(b"b"), true)];
        assert_eq!(command.keys, keys);
        assert_eq!((&command.primary[..], command.ttl_ms), (&b"p"[..], 41));
        let times = [command.start_ts, command.for_update_ts, command.min_commit_ts];
        assert_eq!(times, [40, 43, 45].map(Ts::from));
    }

    #[test]
    fn holders_of_a_shared_lock_are_listed_only_without_keyspaces() {
        let holder = Lock::new(LockKind::Lock, "p".into(), Ts::from(5), 0);
        let locked = Error::locked(&Key::from_user_key(b"k"), &Lock { is_shared: true, ..holder });
        for (version, listed) in [(ApiVersion::V1, 1), (ApiVersion::V2, 0)] {
            let error = strip_shared_lock_holders(
                TxnKeyCodec { version, ..KEYS },
                locked.to_wire().unwrap(),
            );
            let info = error.locked.expect("it is locked");
            assert_eq!((info.lock_version, info.shared_lock_infos.len()), (5, listed));
        }
    }

    #[test]
    fn a_flush_has_a_generation_and_locks_that_readers_can_push() {
        let request = |generation| kvrpcpb::FlushRequest {
            primary_key: "p".into(),
            start_ts: 40,
            lock_ttl: 7,
            generation,
            assertion_level: AssertionLevel::Strict.into(),
            ..Default::default()
        };
        assert!(matches!(flush(KEYS, request(0)), Err(Error::Invalid(_))));

        let command = flush(KEYS, request(3)).expect("it is served");
        assert_eq!(
            (command.commit_mode, command.assertion_level),
            (CommitMode::Pipelined { generation: 3 }, AssertionLevel::Strict)
        );
        assert_eq!(
            (command.min_commit_ts.get(), command.ttl_ms, command.txn_size),
            (41, 7, u64::MAX)
        );
    }

    /// The reader sees the new value of a committed transaction's lock, and the old value under any other lock.
    #[test]
    fn resolved_and_committed_locks_of_the_context_reach_the_read_rules() {
        let context = kvrpcpb::Context {
            resolved_locks: vec![7, 8],
            committed_locks: vec![9],
            isolation_level: IsolationLevel::Rc.into(),
            ..Default::default()
        };
        let command = read_rules(&Some(context), 50).expect("it is served");

        let expected = ReadRules {
            ts: Ts::from(50),
            isolation: Isolation::ReadCommitted,
            resolved_locks: [7, 8].map(Ts::from).into(),
            committed_locks: [Ts::from(9)].into(),
            bypassed_locks: None,
        };
        assert_eq!(command, expected);

        assert_eq!(read_rules(&None, 50).expect("it is served"), ReadRules::at(Ts::from(50)));
    }
}
