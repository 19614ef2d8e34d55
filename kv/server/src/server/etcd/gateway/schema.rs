//! The gateway's paths, and the descriptors of the messages that `json` converts.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet, MethodDescriptorProto};

/// Returns the path of the gRPC method that etcd's gateway has at `path`.
pub(super) fn grpc_path(path: &str) -> Option<&'static str> {
    Some(match path.strip_prefix("/v3/").or(path.strip_prefix("/v3beta/"))? {
        "kv/range" => "/etcdserverpb.KV/Range",
        "kv/put" => "/etcdserverpb.KV/Put",
        "kv/deleterange" => "/etcdserverpb.KV/DeleteRange",
        "kv/txn" => "/etcdserverpb.KV/Txn",
        "kv/compaction" => "/etcdserverpb.KV/Compact",
        "watch" => "/etcdserverpb.Watch/Watch",
        "lease/grant" => "/etcdserverpb.Lease/LeaseGrant",
        "lease/keepalive" => "/etcdserverpb.Lease/LeaseKeepAlive",
        "lease/revoke" | "kv/lease/revoke" => "/etcdserverpb.Lease/LeaseRevoke",
        "lease/timetolive" | "kv/lease/timetolive" => "/etcdserverpb.Lease/LeaseTimeToLive",
        "lease/leases" | "kv/lease/leases" => "/etcdserverpb.Lease/LeaseLeases",
        "cluster/member/list" => "/etcdserverpb.Cluster/MemberList",
        "maintenance/alarm" => "/etcdserverpb.Maintenance/Alarm",
        "maintenance/status" => "/etcdserverpb.Maintenance/Status",
        "maintenance/defragment" => "/etcdserverpb.Maintenance/Defragment",
        "maintenance/hash" => "/etcdserverpb.Maintenance/Hash",
        "maintenance/hashkv" => "/etcdserverpb.Maintenance/HashKV",
        "maintenance/transfer-leadership" => "/etcdserverpb.Maintenance/MoveLeader",
        "auth/disable" => "/etcdserverpb.Auth/AuthDisable",
        "auth/status" => "/etcdserverpb.Auth/AuthStatus",
        "lock/lock" => "/v3lockpb.Lock/Lock",
        "lock/unlock" => "/v3lockpb.Lock/Unlock",
        "election/campaign" => "/v3electionpb.Election/Campaign",
        "election/proclaim" => "/v3electionpb.Election/Proclaim",
        "election/leader" => "/v3electionpb.Election/Leader",
        "election/observe" => "/v3electionpb.Election/Observe",
        "election/resign" => "/v3electionpb.Election/Resign",
        // These are refused.
        "maintenance/snapshot" => "/etcdserverpb.Maintenance/Snapshot",
        "maintenance/downgrade" => "/etcdserverpb.Maintenance/Downgrade",
        "auth/authenticate" => "/etcdserverpb.Auth/Authenticate",
        other if other.starts_with("auth/") => "/etcdserverpb.Auth/",
        other if other.starts_with("cluster/member/") => "/etcdserverpb.Cluster/",
        _ => return None,
    })
}

/// Methods by their gRPC paths, and types by their full names.
#[derive(Default)]
pub(super) struct Schema {
    pub(super) methods: BTreeMap<String, MethodDescriptorProto>,
    pub(super) messages: BTreeMap<String, DescriptorProto>,
    pub(super) enums: BTreeMap<String, EnumDescriptorProto>,
}

pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(skerry_proto::FILE_DESCRIPTOR_SET);
    let mut schema = Schema::default();
    for file in files.expect("the build has encoded them").file {
        let package = file.package.unwrap_or_default();
        if !["etcdserverpb", "v3lockpb", "v3electionpb"].contains(&&*package) {
            continue;
        }
        for service in &file.service {
            let path = |name| format!("/{package}.{}/{name}", service.name());
            schema.methods.extend(service.method.iter().map(|it| (path(it.name()), it.clone())));
        }
        schema.add(&format!(".{package}"), &file.message_type, &file.enum_type);
    }
    // Our definition has bytes there, so that watchers can share them.
    let response = schema.messages.get_mut(".etcdserverpb.WatchResponse");
    let events = response.and_then(|it| it.field.iter_mut().find(|it| it.name() == "events"));
    let events = events.expect("the definition has this field");
    events.set_type(Type::Message);
    events.type_name = Some(".etcdserverpb.Event".into());
    schema
});

impl Schema {
    fn add(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        self.enums.extend(enums.iter().map(|it| (format!("{scope}.{}", it.name()), it.clone())));
        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message.clone());
        }
    }
}
