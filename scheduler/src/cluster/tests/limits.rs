//! The limits on what requests can create.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Map, json};
use skerry_proto::gcpb::RangeDeletion;
use skerry_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use skerry_proto::metapb::{Store, StoreLabel};
use skerry_proto::pdpb::CheckPolicy;
use skerry_proto::region::KeyBounds;
use skerry_proto::types::{RegionId, StoreId};

use super::fixture::{Fixture, STORE_IDS, at, store};
use crate::cluster::alarms::{ALARMS_MAX, Alarm};
use crate::cluster::backups::BackupChange;
use crate::cluster::gc::BARRIERS_MAX;
use crate::cluster::placement::control::AdminRequest;
use crate::cluster::{KeyspaceSource, limits};
use crate::gc::{Barrier, BarrierName};
use crate::persist::Change;
use crate::schedule::rules::{Rule, RuleEdit};
use crate::state::keyspace::VERSION_LABEL;
use crate::state::member_list::MemberList;
use skerry_proto::memberpb::HelloMessage;

fn set_service(fixture: &mut Fixture, name: &str, ttl_seconds: i64) -> bool {
    fixture
        .decide(|cluster| cluster.update_service_safe_point(None, name, ttl_seconds, 5, at(0)))
        .is_ok()
}

#[test]
fn barriers_are_limited_and_clients_leave_room_for_backups() {
    let mut fixture = Fixture::new();
    assert!(!set_service(&mut fixture, &"x".repeat(257), 60));

    let barrier = Barrier { ts: 5, expires_ms: None };
    let names = (0..BARRIERS_MAX).map(|number| BarrierName::new(&number.to_string()));
    fixture.install(names.map(|name| Change::Barrier(name, barrier)).collect());
    assert!(!set_service(&mut fixture, "new", 60));
    for name in [BarrierName::global("new"), BarrierName::scoped(Some(0), "backup-1")] {
        assert!(fixture.cluster.set_barrier(name, 5, 60, at(0)).is_err());
    }
    for name in ["0", "backup-1", "scheduled-backup-log"] {
        assert!(set_service(&mut fixture, name, 60), "{name}");
    }

    assert!(set_service(&mut fixture, "0", 0));
    assert!(set_service(&mut fixture, "new", 60));
}

#[test]
fn reported_alarms_are_limited() {
    let mut fixture = Fixture::new();
    let mut report = |name: String| {
        let alarm = Alarm { name, title: String::new(), advice: String::new() };
        fixture.decide(|cluster| cluster.report_alarm(&alarm)).is_ok()
    };
    assert!(!report("x".repeat(10_000)));

    let accepted = (0..2 * ALARMS_MAX).filter(|number| report(number.to_string())).count();
    assert_eq!(accepted, ALARMS_MAX);
    assert!(report("0".to_string()), "it replaces the earlier one");
}

#[track_caller]
fn assert_refused<T>(result: crate::Result<T>, words: &str) {
    let error = result.err().expect(words).to_string();
    assert!(error.contains(words), "{error:.200}");
}

fn label(key: &str, value: &str) -> StoreLabel {
    StoreLabel { key: key.into(), value: value.into() }
}

fn config(bytes: usize) -> BTreeMap<String, String> {
    [("key".to_string(), "v".repeat(bytes))].into()
}

/// Returns a cluster of API version 2 that has `count` keyspaces with the default one. Their names are their ids.
fn with_keyspaces(count: usize, state: KeyspaceState, config_bytes: usize) -> Fixture {
    let mut fixture = Fixture::new();
    let stores = STORE_IDS.map(|id| Store { labels: vec![label(VERSION_LABEL, "2")], ..store(id) });
    fixture.install(stores.into_iter().map(Change::Store).collect());
    let keyspaces = (1..count as u32).map(|id| KeyspaceMeta {
        id: Some(id),
        name: id.to_string(),
        state: state.into(),
        config: config(config_bytes),
        ..KeyspaceMeta::default()
    });
    fixture.install(keyspaces.map(Change::Keyspace).collect());
    fixture
}

#[test]
fn keyspaces_and_their_configs_are_limited() {
    use KeyspaceState::{Enabled, Tombstone};
    let create = |fixture: Fixture, bytes| {
        fixture.cluster.create_keyspace("new", config(bytes), KeyspaceSource::User, at(0))
    };
    let max = limits::KEYSPACES.max;
    assert!(create(with_keyspaces(max - 1, Enabled, 0), 60_000).is_ok());
    assert!(create(with_keyspaces(max, Tombstone, 0), 0).is_ok());
    assert_refused(create(with_keyspaces(max, Enabled, 0), 0), "10001 keyspaces");
    assert_refused(create(with_keyspaces(10 * max, Tombstone, 0), 0), "100001 keyspaces");
    assert_refused(create(with_keyspaces(1, Enabled, 0), 70_000), "config of a keyspace");
    assert_refused(create(with_keyspaces(280, Enabled, 60_000), 60_000), "configs of all");
}

#[test]
fn a_keyspace_from_a_backup_may_exceed_the_limits() {
    let cluster = with_keyspaces(limits::KEYSPACES.max, KeyspaceState::Enabled, 2_000).cluster;
    let source = KeyspaceSource::Backup;
    assert!(cluster.create_keyspace("new", config(100_000), source, at(0)).is_ok());

    let entries = [("key".into(), Some("v".repeat(100_000)))];
    assert!(cluster.configure_keyspace("1", entries.into(), source).is_ok());
}

#[test]
fn a_record_from_before_the_limits_can_shrink_but_not_grow() {
    let cluster = with_keyspaces(2, KeyspaceState::Enabled, 100_000).cluster;
    let set = |key: &str, bytes| {
        cluster.configure_keyspace(
            "1",
            [(key.into(), Some("v".repeat(bytes)))].into(),
            KeyspaceSource::User,
        )
    };
    assert!(set("key", 90_000).is_ok());
    assert_refused(set("other", 1), "config of a keyspace");
}

#[test]
fn listing_all_keyspaces_does_not_multiply_the_barriers() {
    let mut fixture = with_keyspaces(4, KeyspaceState::Enabled, 0);
    for name in [BarrierName::global("all"), BarrierName::scoped(Some(2), "own")] {
        fixture.decide(|cluster| cluster.set_barrier(name, 5, 60, at(0))).unwrap();
    }
    let all = fixture.cluster.all_safe_points().unwrap();
    let counts = all.iter().map(|(_, marks)| marks.barriers(0).count());
    assert_eq!(counts.collect::<Vec<_>>(), [2, 0, 0, 1, 0]);
}

#[test]
fn stores_and_their_labels_are_limited() {
    let mut fixture = Fixture::new();
    let id = STORE_IDS[0];
    let long = |key| vec![label(key, &"v".repeat(6_000))];
    fixture.decide(|cluster| cluster.placement.set_labels(StoreId::new(id), &long("a"))).unwrap();
    assert_refused(
        fixture.cluster.placement.set_labels(StoreId::new(id), &long("b")),
        "labels of a store",
    );

    fixture.install((10_000..15_000).map(store).map(Change::Store).collect());
    let mut register = |store| fixture.decide(|cluster| cluster.put_store(Some(store), at(0)));
    register(Store { labels: long("b"), ..store(id) }).unwrap();
    assert_refused(register(Store { labels: long("c"), ..store(id) }), "record of a store");
    assert_refused(
        register(Store { address: "a".repeat(20_000), ..store(id) }),
        "record of a store",
    );
    assert_refused(register(store(99)), "stores with their tombstones");
}

#[test]
fn rules_are_limited_in_size() {
    let cluster = Fixture::new().cluster;
    let rule = Rule { group_id: "g".into(), id: "r".into(), count: 1, ..Rule::default() };
    let put = |rule, times| cluster.placement.edit_rules(vec![RuleEdit::Put(rule); times]);
    assert!(put(rule.clone(), 1).is_ok());
    assert_refused(put(Rule { id: "r".repeat(257), ..rule.clone() }, 1), "id of a rule");
    assert_refused(put(Rule { group_id: "g".repeat(257), ..rule.clone() }, 1), "id of a rule");
    let location_labels = vec!["l".repeat(2 << 20)];
    assert_refused(put(Rule { location_labels, ..rule.clone() }, 1), "bytes of placement rules");
    assert_refused(put(rule, 10_001), "changes of rules");
}

#[test]
fn settings_operators_quotas_and_restores_are_limited_in_size() {
    let mut cluster = Fixture::new().cluster;
    let long = "x".repeat(2 << 20);

    let settings: Map<_, _> =
        [("location-labels".to_string(), json!([long]))].into_iter().collect();
    assert_refused(cluster.placement.change_settings(&settings), "change of settings");
    let minute = Duration::from_secs(60);
    assert_refused(
        cluster.placement.change_settings_temporarily(&settings, minute, at(0)),
        "change of settings",
    );

    let split =
        AdminRequest::Split { policy: CheckPolicy::Usekey, keys: vec![long.clone().into()] };
    assert_refused(
        cluster.placement.add_operator(RegionId::new(1), &split, at(0)),
        "too many to split at",
    );
    let transfer = AdminRequest::TransferRegion { voters: vec![StoreId::new(1); 65], leader: None };
    assert_refused(
        cluster.placement.add_operator(RegionId::new(1), &transfer, at(0)),
        "stores in an operator",
    );

    let quotas = BackupChange::RestoreQuotas([(format!("client/{long}"), 1)].into());
    assert_refused(cluster.change_backups(quotas, at(0)), "list of quotas");
    let restore = BackupChange::SaveRestore { name: long, record: Default::default() };
    assert_refused(cluster.change_backups(restore, at(0)), "record of a restore");
}

#[test]
fn members_are_limited() {
    let mut members = MemberList::default();
    let mut admit = |address| {
        let mut changed = members.clone();
        changed.admit(&HelloMessage { address, ..HelloMessage::default() });
        limits::check_members(&members, &changed).map(|()| members = changed)
    };
    assert_refused(admit("a".repeat(2_000)), "address of a member");
    for port in 0..256 {
        admit(format!("host:{port}")).unwrap();
    }
    assert_refused(admit("last:1".into()), "257 members");
}

#[test]
fn range_deletions_with_long_keys_take_bounded_memory_and_stay_covered() {
    let mut fixture = Fixture::new();
    let deletion = |ts: u64, key_bytes| {
        let start = [ts.to_be_bytes().to_vec(), vec![0; key_bytes]].concat();
        RangeDeletion::new(KeyBounds::new(&start, &(ts + 1).to_be_bytes()), ts)
    };
    assert_refused(
        fixture.cluster.record_range_deletion(deletion(1, 1 << 20), &[]),
        "bounds of a range",
    );

    // Merging two of the short records makes no room for a long one.
    let all: Vec<_> =
        (1..800).map(|ts| deletion(ts, if ts < 500 { 0 } else { 64 << 10 })).collect();
    for deletion in &all {
        fixture.decide(|cluster| cluster.record_range_deletion(deletion.clone(), &[])).unwrap();
    }
    let kept = fixture.cluster.range_deletions(KeyBounds::ALL, 0).unwrap();
    assert!(kept.iter().map(|record| record.start_key.len()).sum::<usize>() < 10 << 20);
    for deletion in &all {
        let listed = fixture.cluster.range_deletions(deletion.bounds(), deletion.ts - 1).unwrap();
        assert!(
            listed.iter().any(|record| record.bounds() == deletion.bounds()),
            "{}",
            deletion.ts
        );
    }
}
