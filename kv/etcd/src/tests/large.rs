//! Responses in pieces, reads in slices, and the cost of counting.

use skerry_base::random::Rng;
use skerry_raftstore::engine::{Durability, Engine as _};

use super::*;
use crate::Result;
use crate::auth::TRUSTED;
use crate::large_response::{LargeResponse, Outcome};
use crate::listing::{Listing, ListingProgress};
use crate::rows::{KeyVersion, RowKind};
use crate::scan::OwnWrites;

impl Fixture {
    fn outcome(&self, request: Request) -> Result<Outcome> {
        self.run(self.etcd.execute_streaming(TENANT, &TRUSTED, request, unlimited(), unlimited()))
    }

    fn large(&self, request: Request) -> LargeResponse {
        match self.outcome(request).unwrap() {
            Outcome::Large(response) => *response,
            Outcome::Buffered(_) => panic!("the response is built"),
        }
    }

    fn join(&self, response: LargeResponse) -> Result<Vec<u8>> {
        let mut pieces = self.run(async { response.count().await?.measure().await })?;
        let mut message = Vec::new();
        while pieces.bytes_left() > 0 {
            let reserved = pieces.chunk_bytes();
            let piece;
            (pieces, piece) = self.run(pieces.read_chunk())?;
            assert!(piece.capacity() <= reserved);
            message.extend(piece);
        }
        Ok(message)
    }

    fn encode(&self, outcome: Outcome) -> Vec<u8> {
        match outcome {
            Outcome::Large(response) => self.join(*response).unwrap(),
            Outcome::Buffered(response) => encode(response),
        }
    }
}

fn encode(response: Response) -> Vec<u8> {
    match response {
        Response::Range(range) => range.encode_to_vec(),
        Response::Put(put) => put.encode_to_vec(),
        Response::DeleteRange(delete) => delete.encode_to_vec(),
        Response::Txn(txn) => txn.encode_to_vec(),
        Response::HashKv(hash) => hash.encode_to_vec(),
        other => panic!("no test sends the request for {other:?}"),
    }
}

fn random_operation(rng: &mut Rng, revision: i64) -> Op {
    let first = rng.below(40);
    let key = format!("{first:02}").into();
    match rng.below(12) {
        0 => Op::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end: format!("{:02}", first + rng.below(9)).into(),
            prev_kv: rng.percent(70),
        }),
        1 => Op::RequestTxn(random_txn(rng, revision)),
        2..7 => {
            let value = vec![rng.below(3) as u8; 125 * rng.below(5) as usize];
            let lease = rng.below(2) as i64;
            Op::RequestPut(PutRequest { prev_kv: rng.percent(50), lease, ..put(key, value) })
        }
        _ => {
            let mut sometimes =
                |bound: i64| if rng.percent(35) { rng.below(bound as u64) as i64 } else { 0 };
            Op::RequestRange(RangeRequest {
                key,
                limit: sometimes(20),
                revision: sometimes(revision),
                sort_order: sometimes(3) as i32,
                sort_target: sometimes(5) as i32,
                keys_only: sometimes(2) == 1,
                count_only: sometimes(4) == 1,
                min_mod_revision: sometimes(revision),
                ..everything()
            })
        }
    }
}

fn random_txn(rng: &mut Rng, revision: i64) -> TxnRequest {
    let older = Compare {
        result: compare::CompareResult::Less.into(),
        target: compare::CompareTarget::Mod.into(),
        target_union: Some(compare::TargetUnion::ModRevision(revision + rng.below(5) as i64)),
        key: "\0".into(),
        range_end: "\0".into(),
    };
    let success =
        (0..rng.below(7)).map(|_| RequestOp { request: Some(random_operation(rng, revision)) });
    TxnRequest { compare: vec![older], success: success.collect(), failure: Vec::new() }
}

fn random_request(rng: &mut Rng, revision: i64) -> Request {
    match random_operation(rng, revision) {
        Op::RequestRange(range) => Request::Range(range),
        Op::RequestDeleteRange(delete) => Request::DeleteRange(delete),
        Op::RequestTxn(_) => Request::HashKv(Default::default()),
        Op::RequestPut(_) => Request::Txn(random_txn(rng, revision)),
    }
}

#[test]
fn a_streamed_response_equals_the_built_one() {
    let mut large_count = 0;
    for seed in 1..=8 {
        let mut rng = Rng::new(seed);
        let scale = seed as usize;
        let building = Fixture::filled(0);
        let streaming = Fixture::with(|config| Config {
            batch_bytes: 400 * scale,
            sort_bytes: 500 * scale,
            slice_rows: scale * scale,
            ..config
        });
        streaming.execute(Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 50 })).unwrap();

        for _ in 0..600 {
            let request = random_request(&mut rng, building.reader().state.revision);
            let outcome = streaming.outcome(request.clone());
            large_count += usize::from(matches!(outcome, Ok(Outcome::Large(_))));
            let streamed = outcome.map(|outcome| streaming.encode(outcome));
            assert!(
                streamed == building.execute(request.clone()).map(encode),
                "seed {seed}: {request:?}"
            );
        }
    }
    assert!(large_count > 1_000, "{large_count}");
}

#[test]
fn a_sort_by_descending_key_does_not_scan_the_whole_range_in_each_pass() {
    let fixture = Fixture::with(|config| Config { sort_bytes: 2 << 20, slice_rows: 100, ..config });
    for prefix in ["a", "b"] {
        fixture.execute_all(
            (0..9_500).map(|number| Request::Put(put(format!("{prefix}{number}"), ""))),
        );
    }
    let request = RangeRequest { sort_order: 2, keys_only: true, ..everything() };
    let expected = fixture.range(request.clone()).encode_to_vec();

    fixture.world().blocking_reads = 0;
    assert!(fixture.join(fixture.large(Request::Range(request))).unwrap() == expected);
    let piece_count = expected.len() / fixture.etcd.host.config.chunk_bytes();
    let slice_count = fixture.world().blocking_reads - piece_count;
    assert!(slice_count < 2 * 200, "two scans should do, but it took {slice_count} slices");
}

#[test]
fn a_streamed_write_sees_the_earlier_requests_of_its_batch_and_nothing_later() {
    let fixture = Fixture::filled(20);
    let execute = |request| {
        fixture.etcd.execute_streaming(TENANT, &TRUSTED, request, unlimited(), unlimited())
    };
    let writes_before = fixture.world().write_count;
    let (_, listed, _) = fixture.run(futures_util::future::join3(
        execute(Request::Put(put("before", "1"))),
        execute(txn([Op::RequestPut(put("own", "2")), Op::RequestRange(everything())])),
        execute(Request::Put(put("after", "3"))),
    ));
    assert_eq!(fixture.world().write_count, writes_before + 1);
    let expected = fixture.range(RangeRequest { revision: 23, ..everything() }).kvs;

    let revision = fixture.revision_of(Request::DeleteRange(delete_everything())).unwrap();
    fixture.execute(Request::Compact(CompactionRequest { revision, physical: true })).unwrap();
    fixture.world().has_no_replica = true;

    let Ok(Outcome::Large(listed)) = listed else { panic!("the response is not streamed") };
    let mut response = TxnResponse::decode(&fixture.join(*listed).unwrap()[..]).unwrap();
    let last = response.responses.pop().and_then(|operation| operation.response);
    assert!(
        matches!(last, Some(response_op::Response::ResponseRange(range)) if range.kvs == expected)
    );
}

#[test]
fn a_response_beyond_the_limit_of_grpc_fails_before_its_first_byte() {
    let fixture = Fixture::with(|config| Config { response_bytes_max: 25_000, ..config });
    fixture.execute_all((0..6).map(|number| Request::Put(put(number.to_string(), vec![0; 5_000]))));
    assert!(
        fixture
            .join(fixture.large(Request::Range(RangeRequest { limit: 4, ..everything() })))
            .is_ok()
    );
    assert_eq!(
        fixture.join(fixture.large(Request::Range(everything()))).err(),
        Some(Error::MESSAGE_TOO_LARGE)
    );

    let deleted = fixture
        .large(Request::DeleteRange(DeleteRangeRequest { prev_kv: true, ..delete_everything() }));
    assert!(deleted.has_written());
    assert_eq!(fixture.join(deleted).unwrap_err().after_write(), Error::RESPONSE_LOST);
}

#[test]
fn a_write_without_the_memory_to_keep_its_response_changes_nothing() {
    let fixture = Fixture::filled(100);
    let delete = Request::DeleteRange(DeleteRangeRequest { prev_kv: true, ..delete_everything() });
    let executing =
        fixture.etcd.execute_streaming(TENANT, &TRUSTED, delete, unlimited(), Arc::new(|_| false));
    assert_eq!(fixture.run(executing).err(), Some(Error::TOO_MANY_REQUESTS));
    assert_eq!(fixture.range(everything()).count, 100);
}

#[test]
fn a_value_of_another_size_than_its_head_says_fails_the_response() {
    for value_bytes in [0, 2] {
        let fixture = Fixture::filled(100);
        let mut reader = fixture.reader();
        let mut head: KeyVersion = reader.rows.get(RowKind::Head, b"0050").unwrap().unwrap();
        head.value_bytes = value_bytes;
        reader.rows.put(RowKind::Head, b"0050", &head);
        fixture.engine().write(reader.rows.into_batch(&reader.state), Durability::Synced).unwrap();

        let error = fixture.join(fixture.large(Request::Range(everything()))).unwrap_err();
        assert_eq!(error.code, Error::CORRUPT.code);
    }
}

#[test]
fn a_read_may_take_much_longer_than_the_timeout_of_requests() {
    let fixture = Fixture::with(|config| Config { slice_rows: 50, ..config });
    fixture.execute_all((0..1_100).map(|number| Request::Put(put(format!("{number:04}"), "v"))));
    let count = RangeRequest { count_only: true, ..everything() };
    let has_no_lease = Compare {
        target: compare::CompareTarget::Lease.into(),
        key: "\0".into(),
        range_end: "\0".into(),
        ..Default::default()
    };
    let delete_nothing =
        Op::RequestDeleteRange(DeleteRangeRequest { key: "x".into(), ..Default::default() });
    let requests = [
        Request::Range(count.clone()),
        Request::Range(everything()),
        Request::HashKv(Default::default()),
        Request::Txn(TxnRequest { compare: vec![has_no_lease], ..Default::default() }),
        txn([delete_nothing, Op::RequestRange(count.clone())]),
    ];
    let expected = requests.clone().map(|request| encode(fixture.execute(request).unwrap()));

    fixture.world().read_delay = Some(Duration::from_secs(1));
    let host = &fixture.etcd.host;
    for (request, expected) in requests.into_iter().zip(expected) {
        let began = host.runtime.now();
        assert!(fixture.encode(fixture.outcome(request).unwrap()) == expected);
        assert!(host.runtime.now() - began > 2 * host.config.request_timeout);
    }

    // A leader ends such a read if it was forwarded, and the sender then relays the call.
    let forwarded = fixture.run(fixture.etcd.execute_locally(
        TENANT,
        &TRUSTED,
        Request::Range(count.clone()),
        unlimited(),
    ));
    fixture.world().has_no_replica = true;
    fixture.world().forwards.push_back(forwarded);
    assert_eq!(fixture.outcome(Request::Range(count)).err(), Some(Error::NEEDS_RELAY));
}

/// Returns the number of keys at `revision`, and that of the rows which were read for it.
fn count_at(fixture: &Fixture, revision: i64) -> (i64, usize) {
    let reader = fixture.reader();
    let request = RangeRequest { revision, limit: 1, ..everything() };
    let mut listing = Listing::new(&reader, request, &OwnWrites::default()).unwrap();
    let Ok(ListingProgress::Built(response, _)) = listing.build(&reader, &|_| true) else {
        panic!("it has no limit on memory or rows")
    };
    (response.count, reader.rows.read_count.get())
}

#[test]
fn a_count_at_a_past_revision_reads_no_values() {
    let fixture = Fixture::new();
    // Reading such a value counts as three rows.
    let put_all = (0..100).map(|number| Request::Put(put(number.to_string(), vec![0; 8 << 10])));
    let delete_all = Request::DeleteRange(delete_everything());

    let write = || {
        fixture.execute_all(put_all.clone());
        fixture.reader().state.revision
    };
    let assert_count = |revision, expected, rows_per_key: usize| {
        let (count, rows) = count_at(&fixture, revision);
        assert_eq!(count, expected, "at {revision}");
        assert!(rows < 100 * rows_per_key + 30, "{rows} rows at {revision}");
    };

    let created = write();
    assert_count(1, 0, 1);
    write();
    let updated = write();
    assert_count(created, 100, 1);

    let deleted = fixture.revision_of(delete_all).unwrap();
    assert_count(updated, 100, 1);
    write();
    assert_count(deleted, 0, 1);
    // The row of a delete has no value.
    assert_count(updated, 100, 2);

    // Only a put has the revision at which a deleted key was created.
    assert_count(created, 100, 5);
    assert_count(1, 0, 4);
}

#[test]
fn the_keys_of_a_lease_are_streamed_from_one_view() {
    for slice_rows in [1, 7, 4_096] {
        let fixture = Fixture::with(|config| Config { batch_bytes: 400, slice_rows, ..config });
        fixture.execute(Request::LeaseGrant(LeaseGrantRequest { id: 1, ttl: 50 })).unwrap();
        // The longest keys are larger than a piece.
        let keys: Vec<_> = (1..40).map(|number| "k".repeat(5 * number)).collect();
        for key in &keys {
            fixture.execute(Request::Put(PutRequest { lease: 1, ..put(key.clone(), "") })).unwrap();
        }

        let request = Request::LeaseTimeToLive(LeaseTimeToLiveRequest { id: 1, keys: true });
        let large = fixture.large(request);
        fixture.execute(Request::DeleteRange(delete_everything())).unwrap();

        let response = LeaseTimeToLiveResponse::decode(&fixture.join(large).unwrap()[..]).unwrap();
        assert_eq!(response.keys, keys);
        assert_eq!(response.granted_ttl, 50);
        assert!(response.header.is_some());
    }
}
