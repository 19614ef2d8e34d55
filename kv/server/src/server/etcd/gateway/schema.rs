//! Maps the gateway's paths to gRPC methods, and holds the protobuf descriptors that `json` and `printer` use.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet, MethodDescriptorProto};

/// Returns the gRPC method for a path of the gateway, or `None` if the path is not part of the API.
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
        "auth/enable" => "/etcdserverpb.Auth/AuthEnable",
        "auth/authenticate" => "/etcdserverpb.Auth/Authenticate",
        "auth/user/add" => "/etcdserverpb.Auth/UserAdd",
        "auth/user/get" => "/etcdserverpb.Auth/UserGet",
        "auth/user/list" => "/etcdserverpb.Auth/UserList",
        "auth/user/delete" => "/etcdserverpb.Auth/UserDelete",
        "auth/user/changepw" => "/etcdserverpb.Auth/UserChangePassword",
        "auth/user/grant" => "/etcdserverpb.Auth/UserGrantRole",
        "auth/user/revoke" => "/etcdserverpb.Auth/UserRevokeRole",
        "auth/role/add" => "/etcdserverpb.Auth/RoleAdd",
        "auth/role/get" => "/etcdserverpb.Auth/RoleGet",
        "auth/role/list" => "/etcdserverpb.Auth/RoleList",
        "auth/role/delete" => "/etcdserverpb.Auth/RoleDelete",
        "auth/role/grant" => "/etcdserverpb.Auth/RoleGrantPermission",
        "auth/role/revoke" => "/etcdserverpb.Auth/RoleRevokePermission",
        "lock/lock" => "/v3lockpb.Lock/Lock",
        "lock/unlock" => "/v3lockpb.Lock/Unlock",
        "election/campaign" => "/v3electionpb.Election/Campaign",
        "election/proclaim" => "/v3electionpb.Election/Proclaim",
        "election/leader" => "/v3electionpb.Election/Leader",
        "election/observe" => "/v3electionpb.Election/Observe",
        "election/resign" => "/v3electionpb.Election/Resign",
        // The remaining methods are unsupported. They are mapped so that clients get a specific error.
        "maintenance/snapshot" => "/etcdserverpb.Maintenance/Snapshot",
        "maintenance/downgrade" => "/etcdserverpb.Maintenance/Downgrade",
        other if other.starts_with("cluster/member/") => "/etcdserverpb.Cluster/",
        _ => return None,
    })
}

/// The descriptors of etcd's API. Methods are indexed by gRPC path, and types by fully qualified name.
#[derive(Default)]
pub(super) struct Schema {
    pub(super) methods: BTreeMap<String, MethodDescriptorProto>,
    pub(super) messages: BTreeMap<String, DescriptorProto>,
    pub(super) enums: BTreeMap<String, EnumDescriptorProto>,
}

pub(super) static SCHEMA: LazyLock<Schema> = LazyLock::new(|| {
    let files = FileDescriptorSet::decode(skerry_proto::FILE_DESCRIPTOR_SET);
    let mut schema = Schema::default();
    for file in files.expect("the build script encodes valid descriptors").file {
        let package = file.package.unwrap_or_default();
        if !matches!(package.as_str(), "etcdserverpb" | "v3lockpb" | "v3electionpb") {
            continue;
        }

        for service in &file.service {
            for method in &service.method {
                let path = format!("/{package}.{}/{}", service.name(), method.name());
                schema.methods.insert(path, method.clone());
            }
        }
        schema.add(&format!(".{package}"), &file.message_type, &file.enum_type);
    }

    // Our `.proto` file declares watch events as bytes, so that watchers can share encoded events. JSON needs their
    // real type.
    let response =
        schema.messages.get_mut(".etcdserverpb.WatchResponse").expect("WatchResponse is defined");
    let events = response
        .field
        .iter_mut()
        .find(|field| field.name() == "events")
        .expect("WatchResponse has an events field");
    events.set_type(Type::Message);
    events.type_name = Some(".etcdserverpb.Event".into());
    schema
});

impl Schema {
    /// Registers the types of the package or message `scope`, including nested types.
    fn add(&mut self, scope: &str, messages: &[DescriptorProto], enums: &[EnumDescriptorProto]) {
        for descriptor in enums {
            self.enums.insert(format!("{scope}.{}", descriptor.name()), descriptor.clone());
        }

        for message in messages {
            let name = format!("{scope}.{}", message.name());
            self.add(&name, &message.nested_type, &message.enum_type);
            self.messages.insert(name, message.clone());
        }
    }
}
