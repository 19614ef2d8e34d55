//! The scheduler's records on disk, also in their oldest forms.

use std::sync::Arc;

use serde_json::Value;
use skerry_proto::etcdserverpb::KeyValue;
use skerry_raftstore::engine::Durability;
use skerry_raftstore::engine::memory::MemoryEngine;

use crate::Result;
use crate::persist::{Change, Storage};
use crate::state::backup::{RecoveryWindow, ReplacedRecord};
use crate::state::history::{Ownership, StoreLocation, Timeline};
use crate::state::records::Record;

/// The names and values of records that lack later fields. A row keeps this form until it is written again.
const OLD_ROWS: [(&str, &str); 11] = [
    ("alarms/a", r#"{"name":"a","title":"Lost","advice":"Look"}"#),
    ("events", r#"{"events":[{"at_ms":1,"level":"info","text":"up"}],"subjects":{"s":["a","b"]}}"#),
    (
        "overrides",
        r#"{"all":{"server.slow-request-ms":"777"},"stores":{"4":{"log.level":"debug"}}}"#,
    ),
    ("quotas", r#"{"keyspace/0":7516192768}"#),
    ("restart-lock", r#"{"address":"a:1","since_ms":5}"#),
    ("ready-stores", r#"{"a:1":1798000000}"#),
    (
        "backup/schedule",
        r#"{"url":"/b","key_file":null,"interval_seconds":5,"keep_seconds":60,"bytes_per_second":9,
            "set_ms":1,"has_log":true}"#,
    ),
    (
        "backup/status",
        r#"{"url":"/b","set_ms":1,"began_ms":2,"ended_ms":3,"error":null,"last_backup":[1,8],
            "last_backup_ms":2,"repaired_ms":null}"#,
    ),
    (
        "backup/log",
        r#"{"url":"/b","since":7,"segment":2,"set_ms":1,"ts":9,"reached_ms":4,"error":null}"#,
    ),
    (
        "backup/standby",
        r#"{"writer":6,"progress":{"segment":2},
            "log":{"url":"/b","since":7,"segment":2,"set_ms":null,"ts":9,"reached_ms":4,"error":null}}"#,
    ),
    ("restore/ab12", r#"{"moment":[1,8],"replay":null,"checkpoint":{"done":3},"was_empty":true}"#),
];

fn reload(changes: &[Change]) -> Result<Vec<Change>> {
    let storage = Storage::new(Arc::new(MemoryEngine::new()));
    storage.write(changes, Durability::Synced)?;
    storage.load()
}

/// Writes a row as a pair with revisions, which old rows have, and loads it.
fn load_old(name: &str, json: &'static str) -> Result<Record> {
    let pair = KeyValue {
        key: format!("/skerry/{name}").into(),
        value: json.into(),
        create_revision: 2,
        mod_revision: 5,
        version: 3,
        lease: 0,
    };
    let rows = reload(&[Change::EtcdKey(pair)])?;
    let [Change::Record(record)] = &rows[..] else { panic!("{name} is not a record: {rows:?}") };
    Ok(record.clone())
}

#[test]
fn old_rows_load_as_records_and_keep_every_field() {
    for (name, json) in OLD_ROWS {
        let (new_name, new_value) = load_old(name, json).unwrap().encode();
        assert_eq!(new_name, name);

        let old_value: Value = serde_json::from_str(json).unwrap();
        for (field, value) in old_value.as_object().unwrap() {
            let mut new_field = new_value.get(field).cloned();
            // A nested object may have gained fields too.
            if let (Some(Value::Object(new)), Value::Object(old)) = (&mut new_field, value) {
                new.retain(|key, _| old.contains_key(key));
            }
            assert_eq!(new_field.as_ref(), Some(value), "{field} of {name}");
        }
    }
    assert_eq!(load_old("backup/schedule", "null").unwrap(), Record::BackupSchedule(None));
}

#[test]
fn every_record_is_read_back_as_it_was_written() {
    let location = StoreLocation { host: "a".into(), data_dir: "/data".into(), generation: 4 };
    let mut records = vec![
        Record::Timelines(vec![Timeline { id: u64::MAX, first_sequence: 1, end_ms: Some(9) }]),
        Record::Ownership(Ownership { stores: [(1, location)].into(), ..Ownership::default() }),
        Record::RecoveryWindow(Some(RecoveryWindow { checked_ms: 5, ..RecoveryWindow::default() })),
        Record::Replaced(Some(ReplacedRecord { url: "/b".into(), by_cluster_id: 8 })),
    ];
    records.extend(OLD_ROWS.map(|(name, json)| load_old(name, json).unwrap()));

    for record in records {
        let written = [Change::Record(record)];
        assert_eq!(reload(&written).unwrap(), written);
    }
}

#[test]
fn a_removed_record_leaves_no_row() {
    let replaced = ReplacedRecord { url: "/b".into(), by_cluster_id: 8 };
    let changes = [Some(replaced), None].map(Record::Replaced).map(Change::Record);
    assert!(reload(&changes).unwrap().is_empty());
}

#[test]
fn a_record_that_cannot_be_parsed_is_corruption() {
    for (name, json) in OLD_ROWS {
        for broken in ["", "7", &json[..json.len() - 1]] {
            let error = load_old(name, broken).unwrap_err().to_string();
            assert!(error.contains(&format!("scheduler row e/skerry/{name}")), "{error}");
        }
    }
}
