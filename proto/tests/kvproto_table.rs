//! Compares our messages and services with the public definition that clients are built against.
//!
//! `kvproto.tsv` has one line per RPC, field, enum value and empty message of the packages we use. Those of etcd are
//! from 3.7.4, with `mvccpb` and `authpb` named `etcdserverpb`. Our descriptors are
//! converted to the same form, and each of our lines must be in the table, with three exceptions:
//!
//! 1. Raft's own messages (`eraftpb`) are `bytes` in ours, which is the same on the wire.
//! 2. A `oneof` of which we have only one alternative is an `optional` field, again the same on the wire.
//! 3. Our own additions are listed in [`ONLY_OURS`], and our own packages in [`OWN_PACKAGES`].
//!
//! Table lines that we lack are ignored: unknown fields are skipped, and unknown methods return UNIMPLEMENTED.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet};

/// Deliberate differences from the public definition. Most are in our raft log format, which no other program reads:
/// column families are an enum instead of a string, and a command is a `oneof` instead of a type plus optional fields.
/// `proto/raft_cmdpb.proto` explains why. The rest carry hibernation state, disk health, request statistics, the
/// store that a check is for, backups, merges and data formats.
const ONLY_OURS: &str = "
enum raft_cmdpb.ColumnFamily 0 DEFAULT -
enum raft_cmdpb.ColumnFamily 1 LOCK -
enum raft_cmdpb.ColumnFamily 2 WRITE -
enum raft_cmdpb.ColumnFamily 3 RAW -
field raft_cmdpb.PutRequest 1 column_family raft_cmdpb.ColumnFamily
field raft_cmdpb.DeleteRequest 1 column_family raft_cmdpb.ColumnFamily
field raft_cmdpb.DeleteRangeRequest 1 column_family raft_cmdpb.ColumnFamily
field raft_cmdpb.Request 4 put raft_cmdpb.PutRequest (oneof command)
field raft_cmdpb.Request 5 delete raft_cmdpb.DeleteRequest (oneof command)
field raft_cmdpb.Request 8 delete_range raft_cmdpb.DeleteRangeRequest (oneof command)
field raft_cmdpb.AdminRequest 4 compact_log raft_cmdpb.CompactLogRequest (oneof command)
field raft_cmdpb.AdminRequest 5 transfer_leader raft_cmdpb.TransferLeaderRequest (oneof command)
field raft_cmdpb.AdminRequest 10 splits raft_cmdpb.BatchSplitRequest (oneof command)
field raft_cmdpb.AdminRequest 11 change_peer_v2 raft_cmdpb.ChangePeerV2Request (oneof command)
enum raft_serverpb.ExtraMessageType 100 MsgStoreAlive -
field raft_serverpb.ExtraMessage 101 incarnation uint64
field raft_serverpb.ExtraMessage 102 election_ms uint64
field raft_serverpb.ExtraMessage 103 sync_us uint64
field raft_serverpb.RaftMessage 110 promise_epoch uint64
field raft_serverpb.ExtraMessage 110 liveness raft_serverpb.Liveness
field raft_serverpb.ExtraMessage 111 term uint64
field raft_serverpb.ExtraMessage 112 commit_index uint64
enum raft_serverpb.ExtraMessageType 110 MsgCommit -
enum raft_serverpb.ExtraMessageType 111 MsgCheckLeader -
enum raft_serverpb.ExtraMessageType 112 MsgRelease -
enum raft_serverpb.ExtraMessageType 113 MsgLeaderAlive -
message raft_serverpb.Liveness - - -
field raft_serverpb.Liveness 1 sent_at_us uint64
field raft_serverpb.Liveness 2 is_response_only bool
field raft_serverpb.Liveness 3 support_epoch uint64
field raft_serverpb.Liveness 4 acknowledged_incarnation uint64
field raft_serverpb.Liveness 5 acknowledged_sent_at_us uint64
field raft_serverpb.Liveness 6 acknowledgement_delay_us uint64
field raft_serverpb.Liveness 7 snapshot_bytes_max optional uint64
field raft_serverpb.Liveness 8 releases repeated raft_serverpb.Release
field raft_serverpb.Liveness 9 compaction_bytes optional uint64
field raft_serverpb.Liveness 10 check raft_serverpb.StoreCheck
message raft_serverpb.Release - - -
field raft_serverpb.Release 1 region_id uint64
field raft_serverpb.Release 2 from_peer_id uint64
field raft_serverpb.Release 3 to_peer_id uint64
field raft_serverpb.Release 4 term uint64
message raft_serverpb.StoreCheck - - -
field raft_serverpb.StoreCheck 1 state raft_serverpb.CheckState
field raft_serverpb.StoreCheck 2 request uint64
field raft_serverpb.StoreCheck 3 request_bytes uint32
field raft_serverpb.StoreCheck 4 response uint64
field raft_serverpb.StoreCheck 5 failure optional string
enum raft_serverpb.CheckState 0 Passing -
enum raft_serverpb.CheckState 1 Suspected -
enum raft_serverpb.CheckState 2 Failing -
enum raft_serverpb.CheckState 3 Evicted -
enum metapb.DiskUsage 0 Enough -
enum metapb.DiskUsage 1 Short -
enum metapb.DiskUsage 2 Full -
enum metapb.DiskUsage 3 Exhausted -
field pdpb.StoreStats 100 disk_usage metapb.DiskUsage
field pdpb.StoreStats 101 activity activitypb.Activity
field tikvpb.BatchRaftMessage 100 disk_usage metapb.DiskUsage
field kvrpcpb.Context 100 response_bytes_max uint32
field kvrpcpb.CheckTxnStatusRequest 100 is_optimistic bool
field kvrpcpb.CheckLeaderRequest 100 store_id uint64
field kvrpcpb.CheckLeaderRequest 101 cluster_id uint64
rpc tikvpb.Tikv - Export backuppb.ExportRequest -> backuppb.ExportResponse
rpc tikvpb.Tikv - Cut backuppb.CutRequest -> backuppb.CutResponse
rpc tikvpb.Tikv - BackupJob backuppb.JobRequest -> backuppb.JobResponse
rpc tikvpb.Tikv - WatchRegions watchpb.RegionsRequest -> watchpb.RegionsResponse
rpc tikvpb.Tikv - WatchLog watchpb.LogRequest -> watchpb.LogResponse
rpc tikvpb.Tikv - WatchPage watchpb.PageRequest -> watchpb.PageResponse
rpc tikvpb.Tikv - WatchLocks watchpb.LocksRequest -> watchpb.LocksResponse
rpc tikvpb.Tikv - WatchDeletions watchpb.DeletionsRequest -> watchpb.DeletionsResponse
field kvrpcpb.CheckLeaderRequest 102 update kvrpcpb.LeaderUpdate
field kvrpcpb.CheckLeaderResponse 100 sequence uint64
field kvrpcpb.CheckLeaderResponse 101 rejected repeated uint64
field kvrpcpb.LeaderInfo 100 follows_store bool
message kvrpcpb.LeaderUpdate - - -
field kvrpcpb.LeaderUpdate 1 store_id uint64
field kvrpcpb.LeaderUpdate 2 session uint64
field kvrpcpb.LeaderUpdate 3 sequence uint64
field kvrpcpb.LeaderUpdate 4 since uint64
field kvrpcpb.LeaderUpdate 5 removed repeated uint64
field kvrpcpb.LeaderUpdate 6 ts uint64
field raft_serverpb.RaftApplyState 100 newest_commit optional uint64
field raft_serverpb.RaftSnapshotData 101 newest_commit optional uint64
field raft_serverpb.RaftApplyState 101 gc raft_serverpb.GcState
field raft_serverpb.RaftSnapshotData 102 gc raft_serverpb.GcState
message raft_serverpb.GcState - - -
field raft_serverpb.GcState 1 keys uint64
field raft_serverpb.GcState 2 changes uint64
field raft_serverpb.GcState 3 garbage_ts fixed64
field raft_serverpb.GcState 4 first_due_ts fixed64
field raft_serverpb.GcState 5 last_due_ts fixed64
field raft_serverpb.GcState 6 write_index uint64
message raft_serverpb.GcScan - - -
field raft_serverpb.GcScan 1 safe_point uint64
field raft_serverpb.GcScan 2 applied_index uint64
field raft_serverpb.GcScan 3 keys uint64
field raft_serverpb.GcScan 4 garbage_ts uint64
field raft_cmdpb.AdminRequest 100 merge mergepb.Step (oneof command)
enum raft_serverpb.ExtraMessageType 101 MsgMerge -
field raft_serverpb.ExtraMessage 104 merge mergepb.Step
enum raft_serverpb.ExtraMessageType 102 MsgCatchUpLimitRequest -
enum raft_serverpb.ExtraMessageType 103 MsgCatchUpLimitResponse -
field raft_serverpb.ExtraMessage 105 region_bytes_max uint64
field raft_serverpb.RaftMessage 100 merge_version uint64
field raft_serverpb.RaftMessage 101 is_region_gone bool
field raft_serverpb.RaftSnapshotData 100 merge mergepb.Step
field raft_serverpb.RegionLocalState 100 merge mergepb.Step
field raft_serverpb.RegionLocalState 101 is_region_gone bool
field metapb.Store 100 newest_format uint32
field pdpb.StoreHeartbeatResponse 100 format uint32
field pdpb.StoreStats 102 format uint32
field pdpb.StoreStats 103 split_size uint64
field pdpb.StoreStats 104 split_keys uint64
field pdpb.StoreStats 120 region_size_max uint64
field pdpb.StoreStats 121 raw_boundaries nodepb.RawBoundaries
field pdpb.StoreStats 105 key_size_max uint64
field pdpb.StoreStats 106 entry_size_max uint64
field pdpb.StoreStats 107 report nodepb.StoreReport
field pdpb.StoreHeartbeatResponse 101 now_ms optional uint64
field pdpb.StoreHeartbeatResponse 102 watermark nodepb.Watermark
field pdpb.StoreStats 108 usage nodepb.Usage
field pdpb.StoreHeartbeatResponse 103 quotas nodepb.Quotas
field pdpb.StoreHeartbeatResponse 104 standby_writer uint64
field pdpb.StoreHeartbeatResponse 105 is_replaced bool
field pdpb.PutStoreResponse 100 standby_writer uint64
field pdpb.PutStoreResponse 101 is_replaced bool
field kvrpcpb.Context 101 standby_writer uint64
enum kvrpcpb.Op 100 CheckUnchanged -
field kvrpcpb.RawCASRequest 100 keep_ttl bool
field kvrpcpb.MvccGetByKeyRequest 100 limit kvrpcpb.MvccLimit
field kvrpcpb.MvccInfo 100 has_more bool
message kvrpcpb.MvccLimit - - -
field kvrpcpb.MvccLimit 1 versions uint64
field kvrpcpb.MvccLimit 2 value_bytes uint64
field pdpb.StoreStats 110 settings nodepb.Settings
field pdpb.StoreHeartbeatResponse 110 overrides nodepb.Overrides
field raft_serverpb.RaftMessage 102 is_low_priority bool
field raft_serverpb.RaftMessage 111 is_fragment bool
field metapb.Store 101 generation uint64
field pdpb.RegionHeartbeatRequest 100 is_size_bound bool
field metapb.Store 102 etcd_address string
field metapb.Store 103 etcd_tenant_addresses map<string,string>
field etcdserverpb.WatchResponse 11 events repeated bytes
";

/// Packages absent from the public definition. Servers that lack them return UNIMPLEMENTED.
const OWN_PACKAGES: [&str; 9] = [
    "activitypb",
    "backuppb",
    "etcdpb",
    "gcpb",
    "memberpb",
    "mergepb",
    "nodepb",
    "repairpb",
    "watchpb",
];

/// One line of the table, or its equivalent from our descriptors.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    /// `rpc`, `field`, `enum`, or `message`.
    kind: String,
    /// The enclosing service, message or enum. For kind `message`, the message itself.
    owner: String,
    /// Field number or enum value; `-` for others.
    number: String,
    name: String,
    /// Types as the definition writes them: `repeated bytes`, `stream a.B -> a.C`.
    detail: String,
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Row { kind, owner, number, name, detail } = self;
        write!(f, "{kind} {owner} {number} {name} {detail}")
    }
}

impl Row {
    fn new(kind: &str, owner: &str, number: impl ToString, name: &str, detail: String) -> Row {
        Row {
            kind: kind.to_string(),
            owner: owner.to_string(),
            number: number.to_string(),
            name: name.to_string(),
            detail,
        }
    }
}

#[test]
fn our_messages_agree_with_the_public_definition() {
    let differences = compare(&our_rows(), &public_rows(), &only_ours());
    assert!(differences.is_empty(), "not as in kvproto.tsv:\n{}", differences.join("\n"));
}

#[test]
fn the_comparison_with_kvproto_covers_every_file() {
    let packages: BTreeSet<_> = our_rows()
        .iter()
        .filter_map(|row| Some(row.owner.split_once('.')?.0.to_string()))
        .collect();

    let expected = [
        "deadlock",
        "eraftpb",
        "errorpb",
        "etcdserverpb",
        "grpc",
        "keyspacepb",
        "kvrpcpb",
        "meta_storagepb",
        "metapb",
        "pdpb",
        "raft_cmdpb",
        "raft_serverpb",
        "tikvpb",
        "v3electionpb",
        "v3lockpb",
    ];
    assert!(packages.iter().eq(expected), "{packages:?}");
}

/// The comparison itself is tested by changing one thing of ours at a time.
#[test]
fn the_comparison_with_kvproto_detects_each_kind_of_change() {
    type Change = fn(&mut Row);
    let changes: [(&str, &str, Change); 6] = [
        ("metapb.Region", "start_key", |row| row.number = "3".into()),
        ("metapb.Region", "peers", |row| row.detail = "metapb.Peer".into()),
        ("metapb.Region", "region_epoch", |row| row.name = "epoch".into()),
        ("metapb.PeerRole", "Learner", |row| row.number = "4".into()),
        ("pdpb.PD", "Tso", |row| row.detail = "pdpb.TsoRequest -> pdpb.TsoResponse".into()),
        ("errorpb.StaleCommand", "-", |row| row.owner = "errorpb.Stale".into()),
    ];

    for (owner, name, change) in changes {
        let mut ours = our_rows();
        let row = ours.iter_mut().find(|row| row.owner == owner && row.name == name);
        change(row.expect("the row exists"));

        let differences = compare(&ours, &public_rows(), &only_ours());
        assert_eq!(differences.len(), 1, "{owner} {name}: {differences:?}");
    }
}

#[test]
fn the_comparison_with_kvproto_detects_a_stale_exception() {
    let mut exceptions = only_ours();
    exceptions.insert("field metapb.Region 9 gone bytes".to_string());
    assert_eq!(compare(&our_rows(), &public_rows(), &exceptions).len(), 1);
}

/// Returns one sentence per difference.
fn compare(ours: &[Row], public: &[Row], exceptions: &BTreeSet<String>) -> Vec<String> {
    let by_name: BTreeMap<_, _> =
        public.iter().map(|row| ((&row.kind[..], &row.owner[..], &row.name[..]), row)).collect();
    let owners: BTreeSet<_> = public.iter().map(|row| &row.owner).collect();

    let mut unused = exceptions.clone();
    let mut differences = Vec::new();
    for row in ours {
        if unused.remove(&row.to_string()) {
            continue;
        }
        if row.kind == "message" {
            // The table has a line for a message only if it is empty; otherwise its fields name it.
            if !owners.contains(&row.owner) {
                differences.push(format!("only ours: {row}"));
            }
            continue;
        }
        match by_name.get(&(&row.kind[..], &row.owner[..], &row.name[..])) {
            None => differences.push(format!("only ours: {row}")),
            Some(public_row)
                if row.number != public_row.number || row.detail != expected(row, public_row) =>
            {
                differences.push(format!("ours: {row}; public: {public_row}"));
            }
            Some(_) => {}
        }
    }
    differences.extend(unused.iter().map(|row| format!("listed, but not ours: {row}")));
    differences
}

/// Returns the type that our field should have, allowing for raft messages as `bytes` and a `oneof` as `optional`.
fn expected(ours: &Row, public: &Row) -> String {
    let (base, oneof) = match public.detail.split_once(" (oneof ") {
        Some((base, _)) => (base, true),
        None => (&public.detail[..], false),
    };
    match base {
        "eraftpb.ConfChangeType" => base.to_string(),
        _ if base.starts_with("eraftpb.") => "bytes".to_string(),
        _ if oneof && ours.detail.starts_with("optional ") => format!("optional {base}"),
        _ => public.detail.clone(),
    }
}

fn only_ours() -> BTreeSet<String> {
    ONLY_OURS.lines().filter(|line| !line.is_empty()).map(String::from).collect()
}

fn public_rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for line in include_str!("kvproto.tsv").lines().filter(|line| !line.starts_with('#')) {
        let columns: Vec<_> = line.split('\t').collect();
        let [kind, owner, number, name, detail] = columns[..] else {
            panic!("a line of kvproto.tsv does not have five columns: {line}");
        };
        // Whether a field is deprecated is not visible in the bytes.
        let detail = detail.replace(" [deprecated]", "");
        rows.push(Row::new(kind, owner, number, name, detail));
    }
    rows
}

fn our_rows() -> Vec<Row> {
    let set = FileDescriptorSet::decode(skerry_proto::FILE_DESCRIPTOR_SET)
        .expect("the build script wrote a descriptor set");

    let mut rows = Vec::new();
    for file in set.file.iter().filter(|file| !OWN_PACKAGES.contains(&file.package())) {
        for message in &file.message_type {
            add_message(&mut rows, file.package(), message);
        }
        for values in &file.enum_type {
            add_enum(&mut rows, file.package(), values);
        }
        for service in &file.service {
            let owner = format!("{}.{}", file.package(), service.name());
            for method in &service.method {
                let stream = |streaming| if streaming { "stream " } else { "" };
                let detail = format!(
                    "{}{} -> {}{}",
                    stream(method.client_streaming()),
                    type_name(method.input_type()),
                    stream(method.server_streaming()),
                    type_name(method.output_type()),
                );
                rows.push(Row::new("rpc", &owner, "-", method.name(), detail));
            }
        }
    }
    rows
}

fn add_message(rows: &mut Vec<Row>, scope: &str, message: &DescriptorProto) {
    let owner = format!("{scope}.{}", message.name());
    rows.push(Row::new("message", &owner, "-", "-", "-".to_string()));
    for field in &message.field {
        let detail = field_detail(message, field);
        rows.push(Row::new("field", &owner, field.number(), field.name(), detail));
    }
    for values in &message.enum_type {
        add_enum(rows, &owner, values);
    }
    for nested in message.nested_type.iter().filter(|nested| !is_map_entry(nested)) {
        add_message(rows, &owner, nested);
    }
}

fn add_enum(rows: &mut Vec<Row>, scope: &str, values: &EnumDescriptorProto) {
    let owner = format!("{scope}.{}", values.name());
    for value in &values.value {
        rows.push(Row::new("enum", &owner, value.number(), value.name(), "-".to_string()));
    }
}

/// The type of a field as the definition writes it.
fn field_detail(message: &DescriptorProto, field: &FieldDescriptorProto) -> String {
    let scalar = scalar_or_name(field);
    let entry = message
        .nested_type
        .iter()
        .find(|nested| is_map_entry(nested) && scalar.ends_with(&format!(".{}", nested.name())));
    if let Some(entry) = entry {
        let [key, value] = &entry.field[..] else { panic!("a map entry has a key and a value") };
        return format!("map<{},{}>", scalar_or_name(key), scalar_or_name(value));
    }

    if field.label() == Label::Repeated {
        return format!("repeated {scalar}");
    }

    match field.oneof_index {
        Some(_) if field.proto3_optional() => format!("optional {scalar}"),
        Some(index) => {
            let index = usize::try_from(index).expect("indexes are not negative");
            format!("{scalar} (oneof {})", message.oneof_decl[index].name())
        }
        None => scalar,
    }
}

fn scalar_or_name(field: &FieldDescriptorProto) -> String {
    match field.r#type() {
        Type::Message | Type::Enum => type_name(field.type_name()).to_string(),
        // "TYPE_UINT64" is "uint64" in the definition.
        scalar => scalar.as_str_name().trim_start_matches("TYPE_").to_lowercase(),
    }
}

/// Descriptors write full names with a leading dot.
fn type_name(name: &str) -> &str {
    name.trim_start_matches('.')
}

/// Descriptors represent a map field as a list of synthetic entry messages.
fn is_map_entry(message: &DescriptorProto) -> bool {
    message.options.as_ref().is_some_and(|options| options.map_entry())
}
