//! Saves tenants, imports the files, and damages them.

use std::io::Cursor;
use std::time::Duration;

use prost::Message as _;
use skerry_proto::etcdpb::{AuthStore, Lease, Load, Role, User};
use skerry_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, Event, KeyValue, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest,
};
use skerry_raftstore::engine::KeyRange;

use super::bolt::{Database, DatabaseWriter};
use super::*;
use crate::Request;
use crate::rows::CONTINUE;
use crate::tests::fixture::{Fixture, put};
use crate::validate::TTL_S_MAX;

/// Returns a tenant whose keys were overwritten, deleted and created again, some with the leases 1 and 2.
fn tenant_with_history() -> Fixture {
    let tenant = Fixture::new();
    for id in [1, 2] {
        tenant.execute(Request::LeaseGrant(LeaseGrantRequest { id, ttl: 50 })).unwrap();
    }
    for step in 0..30_i64 {
        let request =
            PutRequest { lease: step % 3, ..put(format!("k{}", step % 5), step.to_string()) };
        tenant.execute(Request::Put(request)).unwrap();
        if step % 7 == 6 {
            let range =
                DeleteRangeRequest { key: "k1".into(), range_end: "k4".into(), prev_kv: false };
            tenant.execute(Request::DeleteRange(range)).unwrap();
        }
    }
    tenant.execute(Request::LeaseRevoke(LeaseRevokeRequest { id: 2 })).unwrap();
    tenant
}

pub(crate) fn save(tenant: &Fixture) -> Vec<u8> {
    let mut writer = SnapshotWriter::new(tenant.reader());
    let mut file = Vec::new();
    while let Some(chunk) = writer.next_chunk().unwrap() {
        file.extend_from_slice(&chunk);
    }
    file
}

/// Returns the requests that import a file, including the one that opens the tenant.
pub(crate) fn read(file: &[u8]) -> Result<Vec<Load>, SnapshotError> {
    let mut reader = SnapshotReader::open(Cursor::new(file))?;
    let mut loads = Vec::new();
    while let Some(load) = reader.next_load()? {
        loads.push(load);
    }

    let SnapshotSummary { revision, compacted, .. } = reader.summary();
    loads.push(Load { revision, compacted: Some(compacted), ..Load::default() });
    Ok(loads)
}

/// Loads a new tenant. Each request arrives twice, as it does after a lost response.
fn load(loads: Vec<Load>) -> Fixture {
    let tenant = Fixture::new();
    tenant.world().record.needs_load = true;
    for load in loads {
        tenant.execute(Request::Load(load.clone())).unwrap();
        tenant.execute(Request::Load(load)).unwrap();
    }
    tenant
}

/// Returns the keys at each revision that is not compacted, and the events since.
fn history(tenant: &Fixture) -> (Vec<(i64, KeyValue)>, Vec<Event>) {
    let reader = tenant.reader();
    let oldest = reader.state.compacted.max(1);

    let mut keys = Vec::new();
    for revision in oldest..=reader.state.revision {
        let visit = |kv| {
            keys.push((revision, kv));
            CONTINUE
        };
        reader.scan_keys(&KeyRange::default(), revision, visit).unwrap();
    }

    let mut events = Vec::new();
    let scanned = reader.scan_changes(LogPosition::revision_start(oldest), |change| {
        events.push(reader.event(&change, change.position.revision > oldest)?);
        CONTINUE
    });
    scanned.unwrap();
    (keys, events)
}

/// Returns a database without a checksum, whose history has these revisions and values.
fn database_with(changes: impl IntoIterator<Item = (i64, Vec<u8>)>) -> Vec<u8> {
    let mut writer = DatabaseWriter::default();
    for (revision, value) in changes {
        writer.put(encode_position(LogPosition::revision_start(revision)), value);
    }
    for name in [KEY_BUCKET, META_BUCKET, LEASE_BUCKET, AUTH_BUCKET, USERS_BUCKET, ROLES_BUCKET] {
        writer.finish_bucket(name);
    }
    [writer.finish(), writer.output].concat()
}

fn first_put(lease: i64) -> (i64, Vec<u8>) {
    let key = "key".into();
    let kv = KeyValue {
        key,
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        lease,
        ..KeyValue::default()
    };
    (2, kv.encode_to_vec())
}

#[test]
fn an_import_leaves_room_for_later_writes() {
    let file = |version| {
        let kv = KeyValue::decode(&first_put(0).1[..]).unwrap();
        database_with([(2, KeyValue { version, ..kv }.encode_to_vec())])
    };
    assert!(read(&file((1 << 53) - 1)).is_ok());
    assert!(read(&file(1 << 53)).unwrap_err().to_string().contains("below 2^53"));

    let auth = Some(AuthStore { revision: 1 << 30, ..AuthStore::default() });
    assert!(crate::check_import(&Load { auth, ..Load::default() }).is_err());
}

#[test]
fn a_tenant_loaded_from_a_snapshot_has_the_same_history_at_every_stage_of_a_compaction() {
    let removal_time = Duration::from_secs(5);
    for revision in 1..=tenant_with_history().reader().state.revision {
        let source = tenant_with_history();
        source.execute(Request::Compact(CompactionRequest { revision, physical: false })).unwrap();
        let before_removal = save(&source);
        source.wait(removal_time);

        for file in [before_removal, save(&source)] {
            verify_checksum(Cursor::new(&file), |_| {}).unwrap();
            let copy = load(read(&file).unwrap());
            assert_eq!(history(&copy), history(&source));

            copy.wait(removal_time);
            assert_eq!(copy.reader().state.bytes, source.reader().state.bytes);
            assert!(save(&copy) == save(&source), "compacted at {revision}");
        }
    }
}

#[test]
fn a_tenant_loaded_from_a_snapshot_continues_at_the_next_revision_and_its_leases_expire() {
    for source in [Fixture::new(), tenant_with_history()] {
        let copy = load(read(&save(&source)).unwrap());
        for tenant in [&source, &copy] {
            tenant.execute(Request::Put(put("k0", "later"))).unwrap();
            tenant.wait(Duration::from_secs(60));
        }
        assert_eq!(history(&copy), history(&source));
        assert!(copy.reader().leases().unwrap().is_empty());
    }
}

#[test]
fn users_roles_and_the_remaining_time_of_leases_are_saved() {
    let user = User {
        name: "root".into(),
        password: "hash".into(),
        roles: vec!["root".into()],
        options: None,
    };
    let role = Role { name: "root".into(), ..Role::default() };
    let auth = AuthStore {
        is_enabled: true,
        revision: 9,
        users: vec![user],
        roles: vec![role],
        key_revision: 0,
    };

    let loads = vec![
        Load { auth: Some(auth), ..Load::default() },
        Load { leases: vec![Lease { id: -7, ttl_s: 900, remaining_s: 300 }], ..Load::default() },
        Load { revision: 1, compacted: Some(0), ..Load::default() },
    ];

    assert_eq!(read(&save(&load(loads.clone()))).unwrap(), loads);
}

#[test]
fn a_large_tenant_is_saved_in_small_chunks_from_one_view() {
    let tenant = Fixture::new();
    let write = || tenant.execute(Request::Put(put("key", vec![7; 10_000]))).unwrap();
    for _ in 0..200 {
        write();
    }

    let mut writer = SnapshotWriter::new(tenant.reader());
    let mut file = Vec::new();
    while let Some(chunk) = writer.next_chunk().unwrap() {
        assert!(chunk.len() < SnapshotWriter::memory_bytes(10_000));
        file.extend_from_slice(&chunk);
        write();
    }
    let changes: usize = read(&file).unwrap().iter().map(|load| load.history.len()).sum();
    assert_eq!(changes, 200);
}

#[test]
fn trees_keep_their_records_when_a_branch_fills_up() {
    for count in [0, 1, 2, 119, 120, 121, 122, 239] {
        let file = database_with((0..count).map(|revision| (revision, vec![1; 17_000])));
        let mut database = Database::open(Cursor::new(file)).unwrap();
        let mut cursor = database.bucket(KEY_BUCKET).unwrap();
        let records = std::iter::from_fn(|| database.next_record(&mut cursor).unwrap());
        assert!(
            records.map(|record| decode_position(&record.key).unwrap().0.revision).eq(0..count)
        );
    }
}

#[test]
fn a_revision_that_etcdutl_has_bumped_is_kept() {
    let copy = load(read(&database_with([first_put(0), (1_000, Vec::new())])).unwrap());
    let (keys, events) = history(&copy);
    assert!(matches!(keys[..], [(1_000, _)]) && events.is_empty());
}

#[test]
fn a_key_whose_lease_is_missing_does_not_expire() {
    let copy = load(read(&database_with([first_put(5)])).unwrap());
    assert_eq!(copy.reader().lease(5).unwrap().unwrap().ttl_s, TTL_S_MAX as u64);
}

#[test]
fn each_kind_of_damage_has_its_own_error() {
    let verify = |file: &[u8]| verify_checksum(Cursor::new(file), |_| {}).unwrap_err();
    let mut file = save(&tenant_with_history());

    assert!(matches!(verify(&[]), SnapshotError::NotASnapshot));
    assert!(matches!(verify(&file[1..]), SnapshotError::NotASnapshot));
    assert!(matches!(verify(&file[..10_000]), SnapshotError::Truncated { actual: 10_000, .. }));
    assert!(matches!(verify(&file[..file.len() - 32]), SnapshotError::NoChecksum));
    file[10_000] ^= 1;
    assert!(matches!(verify(&file), SnapshotError::WrongChecksum));
}

#[test]
fn a_branch_that_is_its_own_child_is_refused() {
    // Page 2 is the empty root of the history. Give it the kind of a branch, one element, and the child 2.
    let mut file = database_with([]);
    for (offset, byte) in [(8, 1), (10, 1), (24, 2)] {
        file[2 * 4_096 + offset] = byte;
    }
    assert!(matches!(read(&file), Err(SnapshotError::InvalidPage(2))));
}

#[test]
fn a_damaged_file_is_refused_or_loads_without_a_panic() {
    let file = save(&tenant_with_history());
    for offset in (0..file.len()).filter(|offset| file[*offset] != 0) {
        for mask in [0x01, 0x80] {
            let mut damaged = file.clone();
            damaged[offset] ^= mask;
            if let Ok(loads) = read(&damaged) {
                history(&load(loads));
            }
        }
    }
}

/// etcd 3.4.23 saved this file after 40 puts to the keys `k0` to `k9`, a compaction at revision 10, a delete of `k1`,
/// and a put of `leased`. It has the user and the role `root`, with authentication enabled.
#[test]
fn a_file_of_a_real_etcd_is_imported() {
    let file = include_bytes!("etcd-3.4.db");
    verify_checksum(Cursor::new(file), |_| {}).unwrap();
    let copy = load(read(file).unwrap());
    let reader = copy.reader();
    assert_eq!((reader.state.compacted, reader.state.revision), (10, 43));

    let (keys, events) = history(&copy);
    assert_eq!(events.len(), 34);
    assert_eq!(keys.iter().filter(|(revision, _)| *revision == 43).count(), 10);
    let (_, leased) = keys.last().unwrap();
    assert_eq!(reader.lease(leased.lease).unwrap().unwrap().ttl_s, 900);

    let auth = reader.auth_store().unwrap().unwrap();
    assert!(auth.is_enabled && auth.users[0].roles == ["root"]);
}
