//! What scripts cannot say: failed writes, long revisions, limits and costs.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use prost::Message as _;
use skerry_proto::etcdpb::{ChangesRequest, Lease, Load};
use skerry_proto::etcdserverpb::request_op::Request as Op;
use skerry_proto::etcdserverpb::*;
use skerry_raftstore::engine::KeyRange;

use self::fixture::{Fixture, TENANT, put, unlimited};
use crate::auth::TRUSTED;
use crate::host::Config;
use crate::range_set::RangeSet;
use crate::rows::{CONTINUE, LogPosition};
use crate::sequencer::QUEUE_MAX;
use crate::{Error, Request, Response};

pub(crate) mod fixture;
mod large;
mod round_trips;
mod script_users;
mod scripts;

fn everything() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

fn delete_everything() -> DeleteRangeRequest {
    DeleteRangeRequest { key: "\0".into(), range_end: "\0".into(), prev_kv: false }
}

fn txn(ops: impl IntoIterator<Item = Op>) -> Request {
    let success = ops.into_iter().map(|op| RequestOp { request: Some(op) }).collect();
    Request::Txn(TxnRequest { success, ..Default::default() })
}

impl Fixture {
    /// Has `count` keys of lease 1.
    fn filled(count: usize) -> Fixture {
        let fixture = Fixture::new();
        fixture.execute(Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 50 })).unwrap();
        let puts = (0..count)
            .map(|index| Request::Put(PutRequest { lease: 1, ..put(format!("{index:04}"), "v") }));
        assert!(fixture.execute_all(puts).iter().all(Result::is_ok));
        fixture
    }

    fn range(&self, request: RangeRequest) -> RangeResponse {
        let Response::Range(response) = self.execute(Request::Range(request)).unwrap() else {
            unreachable!()
        };
        response
    }

    fn revision_of(&self, request: Request) -> crate::Result<i64> {
        Ok(self.execute(request)?.header_mut().unwrap().revision)
    }

    fn count_changes(&self, revision: i64) -> usize {
        let mut count = 0;
        let visit = |_| {
            count += 1;
            CONTINUE
        };
        self.reader().scan_changes(LogPosition::revision_start(revision), visit).unwrap();
        count
    }
}

#[test]
fn waiting_requests_share_a_batch_and_see_each_other() {
    let fixture = Fixture::new();
    let requests = [
        Request::Put(put("a", "")),
        Request::Put(put("b", "")),
        Request::DeleteRange(delete_everything()),
    ];

    let Ok(Response::DeleteRange(last)) = fixture.execute_all(requests).remove(2) else {
        unreachable!()
    };

    assert_eq!(
        (last.deleted, last.header.unwrap().revision, fixture.world().write_count),
        (2, 4, 1)
    );
}

#[test]
fn a_batch_is_filled_to_about_its_size() {
    let fixture = Fixture::with(|config| Config { batch_bytes: 8_000, ..config });
    // Each writes its key twice, and a few hundred bytes in all.
    fixture.execute_all((0..200).map(|index| Request::Put(put(format!("{index:050}"), ""))));
    let batches = fixture.world().write_count;
    assert!((4..=12).contains(&batches), "{batches} batches");
}

#[test]
fn a_long_revision_is_invisible_until_a_leader_has_finished_it() {
    for request in [
        Request::DeleteRange(delete_everything()),
        Request::LeaseRevoke(LeaseRevokeRequest { id: 1 }),
    ] {
        let fixture = Fixture::filled(200);
        fixture.world().writes = [Ok(()), Ok(()), Err(Error::TIMEOUT)].into();
        assert_eq!(fixture.execute(request.clone()), Err(Error::TIMEOUT));
        assert!(fixture.reader().state.has_pending);
        assert_eq!((fixture.range(everything()).kvs.len(), fixture.count_changes(202)), (200, 0));
        fixture.elect();
        assert_eq!((fixture.range(everything()).kvs.len(), fixture.count_changes(202)), (0, 200));
        assert_eq!(fixture.reader().state.revision, 202);

        assert_eq!(Fixture::filled(200).revision_of(request), Ok(202));
    }
}

#[test]
fn after_an_unknown_outcome_nothing_is_written_in_that_term() {
    let fixture = Fixture::new();
    fixture.world().writes = [Err(Error::TIMEOUT)].into();
    let write = || fixture.revision_of(Request::Put(put("a", "")));
    assert_eq!((write(), write()), (Err(Error::TIMEOUT), Err(Error::TIMEOUT)));
    assert_eq!(fixture.world().write_count, 1);
    fixture.elect();
    assert_eq!(write(), Ok(2));
}

#[test]
fn refused_batches_reach_no_client_and_a_few_do_not_renew_leases() {
    let fixture = Fixture::filled(1);
    fixture.wait(Duration::from_secs(45));
    fixture.world().writes = vec![Err(Error::REFUSED); 3].into();
    assert_eq!(fixture.revision_of(Request::Put(put("a", ""))), Ok(3));
    fixture.wait(Duration::from_secs(6));
    fixture.world().writes = vec![Err(Error::REFUSED); 50].into();
    assert_eq!(fixture.revision_of(Request::Put(put("a", ""))), Ok(5));
}

#[test]
fn a_lease_query_succeeds_behind_a_batch_that_full_disks_refuse() {
    let fixture = Fixture::filled(1);
    fixture.world().writes = [Err(Error::REFUSED), Err(Error::NO_SPACE)].into();
    let write = fixture.etcd.execute(TENANT, &TRUSTED, Request::Put(put("a", "")), unlimited());
    let mut write = std::pin::pin!(write);
    assert!(fixture.at_once(write.as_mut()).is_none());

    let query = LeaseTimeToLiveRequest { id: 1, keys: false };
    fixture.execute(Request::LeaseTimeToLive(query)).unwrap();
    assert_eq!(fixture.at_once(write).and_then(Result::err), Some(Error::NO_SPACE));
}

#[test]
fn a_long_lease_does_not_expire_while_its_keep_alive_waits_behind_a_batch() {
    let fixture = Fixture::new();
    fixture.execute(Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 60 })).unwrap();
    fixture.wait(Duration::from_millis(59_990));
    fixture.world().writes = vec![Err(Error::REFUSED); 10].into();
    let slow = fixture.etcd.execute(TENANT, &TRUSTED, Request::Put(put("a", "")), unlimited());
    assert!(fixture.at_once(std::pin::pin!(slow)).is_none());
    let renewed = fixture.execute(Request::LeaseKeepAlive(LeaseKeepAliveRequest { id: 1 }));
    assert!(
        matches!(renewed, Ok(Response::LeaseKeepAlive(lease)) if lease.ttl == 60),
        "{renewed:?}"
    );
}

#[test]
fn a_new_leader_adds_at_most_the_checkpoint_interval_to_a_long_lease() {
    for (seconds, left_s) in [(Some(300), 920..=950), (Some(5), 899..=905), (None, 1_000..=1_000)] {
        let lease_checkpoint_interval = seconds.map(Duration::from_secs);
        let fixture = Fixture::with(|config| Config { lease_checkpoint_interval, ..config });
        fixture.execute(Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 1_000 })).unwrap();

        fixture.wait(Duration::from_secs(100));
        fixture.elect();

        let found = fixture
            .execute(Request::LeaseTimeToLive(LeaseTimeToLiveRequest { id: 1, keys: false }));
        assert!(
            matches!(&found, Ok(Response::LeaseTimeToLive(lease)) if left_s.contains(&lease.ttl)),
            "{found:?}"
        );
    }
}

#[test]
fn a_lost_response_is_a_timeout_for_a_write_and_a_retry_for_a_read() {
    for (request, is_retried) in
        [(Request::Put(put("a", "")), false), (Request::Range(everything()), true)]
    {
        let fixture = Fixture::new();
        fixture.world().is_follower = true;
        fixture.world().has_no_views = true;
        fixture.world().forwards =
            [Err(Error::REFUSED), Err(Error::TIMEOUT), Ok(Response::Range(Default::default()))]
                .into();
        assert_eq!(fixture.execute(request).err(), (!is_retried).then_some(Error::TIMEOUT));
    }
}

#[test]
fn a_follower_catches_up_with_the_writes_that_it_has_forwarded() {
    let fixture = Fixture::filled(1);
    fixture.world().is_follower = true;
    for (revision, waits) in [(2, 0), (3, 1)] {
        let header = Some(ResponseHeader { revision, ..Default::default() });
        fixture.world().forwards =
            [Ok(Response::Put(PutResponse { header, prev_kv: None }))].into();
        fixture.execute(Request::Put(put("a", ""))).unwrap();
        fixture.range(RangeRequest { serializable: true, ..everything() });
        assert_eq!(fixture.world().linearizable_views, waits);
    }
}

#[test]
fn reads_at_a_follower_share_the_next_read_index() {
    let fixture = Fixture::filled(1);
    fixture.world().is_follower = true;
    fixture.world().view_delay = Some(Duration::from_millis(100));
    let read = Request::Range(everything());
    let mut first = Box::pin(fixture.etcd.execute(TENANT, &TRUSTED, read.clone(), unlimited()));
    assert!(fixture.at_once(&mut first).is_none());
    fixture.world().term = 2;
    let term =
        |response: crate::Result<Response>| response.unwrap().header_mut().unwrap().raft_term;
    assert!(fixture.execute_all(vec![read; 9]).into_iter().map(term).eq([2; 9]));
    assert_eq!((term(fixture.run(first)), fixture.world().linearizable_views), (1, 2));
}

/// The fixture asserts the size of each batch.
#[test]
fn the_largest_keys_fit_into_raft_entries() {
    let fixture = Fixture::filled(0);
    fixture.execute(Request::LeaseGrant(LeaseGrantRequest { id: 2, ttl: 50 })).unwrap();
    let config = fixture.etcd.host.config;
    let large = |byte| vec![byte; config.request_bytes_max - 40];
    let nearly_full = Request::Put(put("z", vec![0; config.batch_bytes - 200]));

    let puts = [(1, 1), (2, 1), (1, 2)]
        .map(|(byte, lease)| Request::Put(PutRequest { lease, ..put(large(byte), "") }));
    let last =
        txn([Op::RequestDeleteRange(delete_everything()), Op::RequestPut(put("y", large(0)))]);

    for request in puts.into_iter().chain([last]) {
        assert!(fixture.execute_all([nearly_full.clone(), request]).iter().all(Result::is_ok));
    }

    assert_eq!(
        fixture.execute(Request::Put(put(large(1), vec![0; 40]))),
        Err(Error::REQUEST_TOO_LARGE)
    );
}

#[test]
fn the_quirks_of_etcds_reads_are_kept() {
    let fixture = Fixture::filled(3);
    let lease = |sort_target| {
        fixture.range(RangeRequest { keys_only: true, sort_target, ..everything() }).kvs[0].lease
    };
    assert_eq!([lease(0), lease(range_request::SortTarget::Value.into())], [0, 1]);

    let in_txn = |revision| {
        fixture.execute(txn([Op::RequestRange(RangeRequest { revision, ..everything() })])).err()
    };
    assert_eq!([in_txn(-1), in_txn(-2)], [None, Some(Error::COMPACTED)]);

    for revision in [2, 3] {
        let hash = || fixture.execute(Request::HashKv(HashKvRequest { revision })).unwrap();
        let before = hash();
        fixture.compact(revision, true);
        assert_eq!((hash(), in_txn(-1), in_txn(0)), (before, Some(Error::COMPACTED), None));
    }
}

#[test]
fn a_request_that_finds_the_queue_full_is_retried() {
    let request = Request::LeaseRevoke(Default::default());
    let results = Fixture::new().execute_all(vec![request; QUEUE_MAX + 2]);
    assert_eq!(results[QUEUE_MAX..], vec![Err(Error::LEASE_NOT_FOUND); 2]);
}

#[test]
fn a_request_that_needs_too_much_memory_or_time_changes_nothing() {
    let fixture = Fixture::filled(1_100);
    let within = |request| {
        fixture
            .run(fixture.etcd.execute(TENANT, &TRUSTED, request, Arc::new(|bytes| bytes < 5_000)))
            .err()
    };
    let delete = Request::DeleteRange(DeleteRangeRequest { prev_kv: true, ..delete_everything() });
    let keys = Request::LeaseTimeToLive(LeaseTimeToLiveRequest { id: 1, keys: true });
    for request in [delete, keys, Request::Range(everything())] {
        assert_eq!(within(request), Some(Error::RESPONSE_TOO_LARGE));
    }
    assert_eq!(
        within(Request::Range(RangeRequest {
            limit: 1,
            sort_order: 2,
            sort_target: 2,
            ..everything()
        })),
        None
    );

    fixture.world().tick = Duration::from_millis(400);
    let count = Op::RequestRange(RangeRequest { count_only: true, ..everything() });
    for first in [count.clone(), Op::RequestPut(put("a", ""))] {
        assert_eq!(
            within(txn([first].into_iter().chain(vec![count.clone(); 20]))),
            Some(Error::TOO_MANY_KEYS)
        );
    }
    assert_eq!(fixture.reader().state.revision, 1_101);
}

#[test]
fn only_the_first_page_of_a_listing_counts_all_keys() {
    let fixture = Fixture::filled(700);
    let page = |key: &'static str, revision| {
        fixture.world().blocking_reads = 0;
        let count = fixture
            .range(RangeRequest { key: key.into(), limit: 10, revision, ..everything() })
            .count;
        (count, fixture.world().blocking_reads)
    };

    assert_eq!(page("0", 0), (700, 1));

    fixture.execute(Request::Put(put("z", ""))).unwrap();
    assert_eq!(
        [page("0009\0", 0), page("0009\0", 701), page("0019\0", 701)],
        [(691, 1), (690, 0), (680, 0)]
    );
}

#[test]
fn an_old_version_of_a_hot_key_takes_few_reads() {
    let fixture = Fixture::new();
    fixture.execute_all((2..1_500).map(|revision| Request::Put(put("a", revision.to_string()))));
    fixture.execute(Request::Compact(CompactionRequest { revision: 100, physical: true })).unwrap();

    for revision in [100, 257, 258, 259, 1_000] {
        let reader = fixture.reader();
        let mut values = Vec::new();
        let visit = |kv: KeyValue| {
            values.push(kv.value);
            CONTINUE
        };

        reader.scan_keys(&KeyRange::default(), revision, visit).unwrap();
        assert!(values == [revision.to_string()] && reader.rows.read_count.get() < 270);
    }
}

#[test]
fn the_chunks_of_a_stream_are_small_and_add_up_to_the_range() {
    let fixture = Fixture::filled(100);
    fixture.execute_all(
        (0..30).map(|index| Request::Put(put(format!("large{index}"), vec![0; 5_000]))),
    );

    for limit in [0, 1, 16, 110, 130, 500] {
        let request = RangeRequest { limit, ..everything() };
        let whole = fixture.range(request.clone());
        let mut chunks = fixture.etcd.clone().range_stream(TENANT, &TRUSTED, request, unlimited);
        let mut merged = RangeResponse::default();

        while let Some(chunk) = fixture.run(chunks.try_next()).unwrap() {
            assert!(
                merged.header.is_none()
                    && chunk.encoded_len() <= 3 * fixture.etcd.host.config.batch_bytes
            );
            merged.merge(&*chunk.encode_to_vec()).unwrap();
            fixture.execute(Request::Put(put("0099", "changed"))).unwrap();
        }

        assert!(merged == whole, "limit {limit}");
    }
}

#[test]
fn a_backup_gets_whole_revisions_of_its_own_history_or_needs_an_export() {
    let fixture = Fixture::filled(10);
    fixture.execute(Request::DeleteRange(delete_everything())).unwrap();
    let after = |revision, fingerprint, bytes_max| {
        let request = ChangesRequest { revision, fingerprint, ..ChangesRequest::default() };
        let response = fixture.reader().changes_after(&request, bytes_max, |_| 7).unwrap();
        response.load.map(|load| (load.changes.len(), response.revision))
    };
    assert_eq!([after(10, 7, 9_000), after(10, 0, 800)], [Some((11, 12)), Some((1, 11))]);
    assert_eq!([after(11, 7, 800), after(10, 8, 9_000), after(13, 0, 9_000)], [None; 3]);
    fixture.execute(Request::Compact(CompactionRequest { revision: 11, physical: true })).unwrap();
    assert_eq!([after(9, 0, 9_000), after(10, 7, 9_000)], [None, Some((11, 12))]);
}

#[test]
fn a_large_revision_comes_in_pages_that_end_with_it() {
    let fixture = Fixture::filled(10);
    fixture.execute(Request::DeleteRange(delete_everything())).unwrap();
    fixture.execute(Request::Put(put("later", ""))).unwrap();

    let mut request = ChangesRequest { revision: 11, ordinal: Some(0), ..Default::default() };
    let mut keys = Vec::new();
    let mut page_count = 0;
    while page_count == 0 || request.ordinal != Some(0) {
        let page = fixture.reader().changes_after(&request, 400, |_| 7).unwrap();
        assert!(page.revision == 12 && page.has_more, "{page:?}");
        keys.extend(page.load.unwrap().changes.into_iter().map(|kv| kv.key));
        request.ordinal = Some(page.next_ordinal);
        page_count += 1;
    }

    let before = fixture.range(RangeRequest { revision: 11, ..everything() });
    assert_eq!(keys, before.kvs.into_iter().map(|kv| kv.key).collect::<Vec<_>>());
    assert!(page_count > 2);
}

#[test]
fn the_most_that_was_ever_imported_can_be_restored_after_further_writes() {
    let load = |kv: &KeyValue, revision| {
        let fixture = Fixture::new();
        fixture.world().record.needs_load = true;
        let leases = vec![Lease { id: -1, ttl_s: 9_000_000_000, remaining_s: 9_000_000_000 }];
        let changes = vec![kv.clone()];
        fixture.execute(Request::Load(Load { leases, changes, ..Load::default() }))?;
        fixture.execute(Request::Load(Load { revision, ..Load::default() }))?;
        Ok::<_, Error>(fixture)
    };

    // Version 0.2.0 accepted numbers up to this one, and requests of 128 bytes more than the limit.
    let highest = (1 << 62) - 1;
    let pair_bytes = Fixture::new().etcd.host.config.load_bytes_max + 128;
    let imported = KeyValue {
        key: "k".into(),
        value: vec![0; pair_bytes - 1].into(),
        create_revision: 2,
        mod_revision: 2,
        version: highest,
        lease: 0,
    };
    let tenant = load(&imported, highest).unwrap();
    tenant.execute(Request::LeaseGrant(LeaseGrantRequest { id: -1, ttl: 60 })).unwrap();
    let touch = PutRequest { ignore_value: true, lease: -1, ..put("k", "") };
    tenant.execute(Request::Put(touch)).unwrap();

    let written = tenant.range(everything()).kvs.remove(0);
    load(&written, written.mod_revision + 1).unwrap();

    let larger = KeyValue { key: "kk".into(), ..imported };
    assert_eq!(load(&larger, highest).err(), Some(Error::REQUEST_TOO_LARGE));
}

#[test]
fn replayed_changes_leave_no_history_and_a_repeated_load_undoes_nothing() {
    let fixture = Fixture::new();
    fixture.world().record.needs_load = true;
    let load = |load| fixture.execute(Request::Load(load)).map(|_| fixture.reader().state.bytes);
    let change = |key: &'static str, mod_revision, version, lease| {
        let kv = KeyValue {
            key: key.into(),
            create_revision: 2,
            mod_revision,
            version,
            lease,
            value: "".into(),
        };
        let leases = vec![Lease { id: 7, ttl_s: 90, remaining_s: 90 }];
        load(Load { leases, changes: vec![kv], ..Load::default() })
    };

    assert_eq!(change("x", 9, 1, 7), Ok(201));
    assert_eq!(load(Load { clear: true, ..Load::default() }), Ok(0));

    let changes = [("a", 2, 1, 7), ("b", 3, 1, 7), ("a", 4, 0, 0), ("a", 2, 1, 7), ("b", 5, 2, 0)];
    let sizes = changes
        .map(|(key, revision, version, lease)| change(key, revision, version, lease).unwrap());
    assert_eq!(sizes, [201, 302, 201, 201, 101]);

    assert_eq!(change("c", 6, 1, 8), Err(Error::LEASE_NOT_FOUND));
    assert_eq!(change("c", 6, 0, 7), Err(Error::INVALID_LOAD));
    assert_eq!(
        load(Load { clear: true, revision: 10, ..Load::default() }),
        Err(Error::INVALID_LOAD)
    );
    load(Load { revision: 10, ..Load::default() }).unwrap();

    assert_eq!(load(Load { clear: true, ..Load::default() }), Err(Error::INVALID_LOAD));
    assert_eq!(fixture.range(everything()).count, 1);
}

#[test]
fn a_load_keeps_revisions_and_leases_and_is_served_only_whole() {
    let fixture = Fixture::with(|config| Config { request_bytes_max: 256, ..config });
    let load = |load: &Load| fixture.execute(Request::Load(load.clone())).err();
    let kv = |index: i64| KeyValue {
        key: format!("{index:03}").into(),
        create_revision: 5,
        mod_revision: 7 + index % 2,
        version: 2,
        value: "v".into(),
        lease: index % 2,
    };
    let leases = vec![Lease { id: 1, ttl_s: 3_600, remaining_s: 30 }];
    let part = Load { leases, kvs: (0..400).map(kv).collect(), ..Load::default() };
    assert_eq!(Fixture::new().execute(Request::Load(part.clone())), Err(Error::INVALID_LOAD));

    fixture.world().record.needs_load = true;
    assert_eq!(load(&Load { leases: Vec::new(), ..part.clone() }), Some(Error::LEASE_NOT_FOUND));
    assert_eq!(
        load(&Load { kvs: vec![KeyValue { version: 0, ..kv(0) }], ..part.clone() }),
        Some(Error::INVALID_LOAD)
    );
    assert_eq!([load(&part), load(&part)], [None, None]);
    fixture.wait(Duration::from_secs(100));
    for request in [Request::Range(everything()), Request::Put(put("a", ""))] {
        assert_eq!(fixture.execute(request), Err(Error::TENANT_LOADING));
    }
    let ends = [8, 9, 9].map(|revision| load(&Load { revision, ..Load::default() }));
    assert_eq!(
        (ends, load(&part)),
        ([Some(Error::INVALID_LOAD), None, None], Some(Error::INVALID_LOAD))
    );
    assert_eq!(
        fixture.execute(Request::Range(RangeRequest { revision: 8, ..everything() })),
        Err(Error::COMPACTED)
    );

    fixture.wait(Duration::from_secs(29));
    assert!(fixture.range(everything()).kvs == part.kvs);
    fixture.wait(Duration::from_secs(2));
    assert_eq!(fixture.revision_of(Request::DeleteRange(delete_everything())), Ok(11));
    fixture.execute(Request::Compact(CompactionRequest { revision: 11, physical: true })).unwrap();
    assert_eq!(fixture.reader().state.bytes, 0);
}

#[test]
fn a_range_set_holds_the_keys_of_its_ranges() {
    let mut random = skerry_base::random::Rng::new(1);
    for _ in 0..300 {
        let mut bound = || {
            Some(random.below(12) as u8).filter(|byte| *byte > 0).into_iter().collect::<Vec<_>>()
        };
        let ranges = [(); 5].map(|()| KeyRange::new(bound(), bound()));

        let mut set = RangeSet::default();
        for range in ranges.iter() {
            set.insert(range.clone());
        }

        assert!(
            (0..13).all(
                |key| set.contains(&[key]) == ranges.iter().any(|range| range.contains(&[key]))
            )
        );
    }
}

#[test]
fn a_replaced_cluster_serves_only_reads() {
    let fixture = Fixture::filled(1);
    let nested = |op| {
        let failure = vec![RequestOp { request: Some(op) }];
        txn([Op::RequestTxn(TxnRequest { failure, ..Default::default() })])
    };
    fixture.world().is_replaced = true;

    for write in [
        Request::Put(put("k", "v")),
        Request::DeleteRange(delete_everything()),
        nested(Op::RequestPut(put("k", "v"))),
        Request::Compact(CompactionRequest { revision: 2, physical: false }),
        Request::LeaseGrant(LeaseGrantRequest { id: 2, ttl: 50 }),
        Request::LeaseKeepAlive(LeaseKeepAliveRequest { id: 1 }),
        Request::LeaseRevoke(LeaseRevokeRequest { id: 1 }),
    ] {
        let forwarded =
            fixture.run(fixture.etcd.execute_locally(TENANT, &TRUSTED, write.clone(), unlimited()));
        assert_eq!(forwarded.err(), Some(Error::REPLACED), "{write:?}");
        assert_eq!(fixture.execute(write).err(), Some(Error::REPLACED));
    }

    assert_eq!(fixture.range(everything()).count, 1);
    fixture.execute(nested(Op::RequestRange(everything()))).unwrap();
    fixture.execute(Request::LeaseLeases(Default::default())).unwrap();

    fixture.world().is_replaced = false;
    fixture.execute(Request::Put(put("k", "v"))).unwrap();
}
