//! The requests of a serializable commit, also beside stores of 0.2.0 and stores with limited clients.

use super::*;
use crate::{ErrorKind, Isolation};

/// Reads the keys `read`, finds none of them, and writes the keys `written`.
fn read_and_write(client: &Client, read: &[&str], written: &[&str]) -> Result<Ts> {
    let mut txn = block_on(client.begin())?;
    block_on(txn.get_many(read))?;
    txn.put_many(written.iter().map(|key| (key, "v")))?;
    block_on(txn.commit())
}

fn request_names(script: &Script) -> Vec<&'static str> {
    script.state().sent.iter().map(|(_, request)| request.name()).collect()
}

/// Returns the operations of each prewrite, and whether it asked for a one-phase commit.
fn prewrites(script: &Script) -> Vec<(Vec<Op>, bool)> {
    let summary = |(_, request): &(u64, Request)| match request {
        Request::Prewrite(request) => {
            Some((request.mutations.iter().map(Mutation::op).collect(), request.try_one_pc))
        }
        _ => None,
    };
    script.state().sent.iter().filter_map(summary).collect()
}

fn committed_in_one_phase() -> Result<Response> {
    prewritten(|response| response.one_pc_commit_ts = 9)
}

fn scanned(pairs: Vec<KvPair>) -> Result<Response> {
    Ok(Response::Scan(ScanResponse { pairs, ..Default::default() }.into()))
}

fn locked_pair(key: &'static str, lock_version: u64) -> KvPair {
    let locked = Some(LockInfo { key: key.into(), lock_version, ..Default::default() });
    KvPair { error: Some(KeyError { locked, ..Default::default() }.into()), ..Default::default() }
}

#[test]
fn a_transaction_that_writes_all_it_reads_sends_what_snapshot_isolation_sends() {
    let requests = |isolation| {
        let (client, script) = scripted([no_pairs(), committed_in_one_phase()]);
        let client = client.with_options(Options::default().with_isolation(isolation));
        assert_eq!(read_and_write(&client, &["a"], &["a", "b"]), Ok(Ts::from(9)));

        let timestamps = script.state().ts;
        (request_names(&script), prewrites(&script), timestamps)
    };
    assert_eq!(requests(Isolation::Serializable), requests(Isolation::Snapshot));
}

#[test]
fn reads_in_the_region_of_the_writes_are_checked_by_one_request() {
    let (client, script) = scripted([no_pairs(), committed_in_one_phase()]);
    assert_eq!(read_and_write(&client, &["a"], &["b"]), Ok(Ts::from(9)));
    assert_eq!(prewrites(&script), [(vec![Op::CheckUnchanged, Op::Put], true)]);
}

fn refused_by_old_store() -> Result<Response> {
    let abort = "invalid mutation of kind 100 in a prewrite".to_string();
    prewritten(|response| response.errors.push(KeyError { abort, ..Default::default() }))
}

#[test]
fn the_client_validates_the_reads_that_an_old_store_cannot_check() {
    let (client, script) = scripted([
        no_pairs(),
        refused_by_old_store(),
        prewritten(|_| ()),
        no_pairs(),
        committed(None),
    ]);
    read_and_write(&client, &["a"], &["b"]).unwrap();

    assert_eq!(script.steps(), ["kv_batch_get", "kv_prewrite", "kv_batch_get", "kv_commit"]);
    assert_eq!(prewrites(&script)[1], (vec![Op::Put], false));
}

#[test]
fn an_old_store_cannot_undo_a_commit_that_a_new_one_may_have_made() {
    let (client, script) = scripted([no_pairs(), lost(), refused_by_old_store()]);
    assert!(matches!(read_and_write(&client, &["a"], &["b"]), Err(Error::Unknown(_))));
    assert_eq!(script.steps(), ["kv_batch_get", "kv_prewrite"]);
}

#[test]
fn a_lost_one_phase_commit_is_found_after_a_split() {
    let current_regions = vec![region(2, "", "b"), Region { id: 2, ..region(2, "b", "m") }];
    let epoch_not_match = Some(EpochNotMatch { current_regions });
    let split = errorpb::Error { epoch_not_match, ..Default::default() };
    let status = CheckTxnStatusResponse { commit_version: 9, ..Default::default() };
    let (client, script) = scripted([
        no_pairs(),
        lost(),
        prewritten(|response| response.region_error = Some(split)),
        prewritten(|_| ()),
        prewritten(|_| ()),
        Ok(Response::Status(status.into())),
    ]);

    assert_eq!(read_and_write(&client, &["a"], &["b"]), Ok(Ts::from(9)));
    assert_eq!(prewrites(&script)[2..], [(vec![], false), (vec![Op::Put], false)]);
}

#[test]
fn after_a_push_the_reads_are_validated_again_without_a_claim_that_pushes() {
    let commit_ts_expired = Some(CommitTsExpired::default());
    let (client, script) = scripted([
        scanned(Vec::new()),
        prewritten(|_| ()),
        scanned(Vec::new()),
        committed(Some(KeyError { commit_ts_expired, ..Default::default() })),
        scanned(vec![locked_pair("b", 1)]),
        no_pairs(),
        committed(None),
    ]);
    let mut txn = block_on(client.begin()).unwrap();
    block_on(txn.scan("a".."c", 10)).unwrap();
    txn.put("b", "v").unwrap();
    block_on(txn.commit()).unwrap();

    assert_eq!(
        script.steps(),
        ["kv_scan", "kv_prewrite", "kv_scan", "kv_commit", "kv_scan", "kv_batch_get", "kv_commit"]
    );
    let ignored_txns = |index: usize| script.state().sent[index].1.context().resolved_locks.clone();
    assert_eq!(ignored_txns(2), [1]);
    assert!(ignored_txns(4).is_empty());
}

#[test]
fn a_validation_gives_way_to_a_younger_transaction() {
    let (client, script) =
        scripted([scanned(Vec::new()), prewritten(|_| ()), scanned(vec![locked_pair("b", 7)])]);
    let mut txn = block_on(client.begin()).unwrap();
    block_on(txn.scan("a".."c", 10)).unwrap();
    txn.put("d", "v").unwrap();

    let error = block_on(txn.commit()).unwrap_err();
    assert!(matches!(error, Error::Conflict(_)) && error.kind() == ErrorKind::KeyLocked, "{error}");
    assert_eq!(script.steps(), ["kv_scan", "kv_prewrite", "kv_scan", "kv_batch_rollback"]);
}

#[test]
fn readers_can_push_only_a_commit_whose_validation_is_quick() {
    for (read_count, is_pushable) in [(2, true), (300, false)] {
        let (client, script) =
            scripted([no_pairs(), prewritten(|_| ()), no_pairs(), committed(None)]);
        let keys: Vec<String> = (0..read_count).map(|number| format!("a{number}")).collect();
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        read_and_write(&client, &keys, &["z"]).unwrap();

        let state = script.state();
        let (_, Request::Prewrite(prewrite)) = &state.sent[1] else {
            panic!("the prewrite is next")
        };
        assert_eq!(prewrite.min_commit_ts != 0, is_pushable);
    }
}

#[test]
fn a_validation_that_is_served_until_its_deadline_is_too_large() {
    // The cluster serves ten of eleven reads at once, and then no more.
    let error_with_deadline = |time| {
        let scans = |count| std::iter::repeat_with(|| scanned(Vec::new())).take(count);
        let (client, _) = scripted(scans(11).chain([prewritten(|_| ())]).chain(scans(10)));
        let mut txn = block_on(client.with_deadline(time).begin()).unwrap();
        for _ in 0..11 {
            block_on(txn.scan("a".."c", 10)).unwrap();
        }
        txn.put("d", "v").unwrap();
        block_on(txn.commit()).unwrap_err()
    };

    assert_eq!(
        error_with_deadline(Duration::from_millis(500)).kind(),
        ErrorKind::TransactionTooLarge
    );
    assert!(matches!(error_with_deadline(Duration::from_secs(10)), Error::Busy(_)));
}

/// A store chooses the timestamp of a one-phase commit, which can be one above all that the scheduler has issued.
#[test]
fn a_commit_timestamp_that_a_lock_reports_is_not_taken_as_issued() {
    let locked = |locked_with_conflict_ts| {
        let results =
            vec![PessimisticLockKeyResult { locked_with_conflict_ts, ..Default::default() }];
        Ok(Response::Lock(PessimisticLockResponse { results, ..Default::default() }.into()))
    };
    let (client, script) = scripted([locked(2), locked(0), committed_in_one_phase()]);
    script.state().holds_tasks = true;
    let client = client.with_options(Options::default().with_causal_consistency(true));

    let mut txn = block_on(client.begin()).unwrap();
    block_on(txn.get_for_update("a")).unwrap();
    block_on(txn.get_for_update("b")).unwrap();
    block_on(txn.commit()).unwrap();

    let state = script.state();
    let (_, Request::Lock(second_lock)) = &state.sent[1] else { panic!("the second lock is next") };
    assert_eq!(second_lock.for_update_ts, 1);
    assert_eq!(state.ts, 2, "the commit has fetched a timestamp");
}
