//! Maps the gateway's paths to gRPC methods, and holds the protobuf descriptors that `json` and `printer` use.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message as _;
use prost_types::field_descriptor_proto::Type;
use prost_types::{DescriptorProto, EnumDescriptorProto, FileDescriptorSet};
use skerry_etcd::Result;
use skerry_proto::method::EtcdMethod;

use crate::server::etcd::call::unsupported_method;

/// Returns the gRPC method for a path of the gateway, or `None` if the path is not part of the API. The methods
/// that etcd has and Skerry lacks yield an error that says what to use instead.
pub(super) fn grpc_method(path: &str) -> Option<Result<EtcdMethod>> {
    let unsupported = |grpc_path| Some(Err(unsupported_method(grpc_path)));
    let method = match path.strip_prefix("/v3/").or(path.strip_prefix("/v3beta/"))? {
        "kv/range" => EtcdMethod::Range,
        "kv/put" => EtcdMethod::Put,
        "kv/deleterange" => EtcdMethod::DeleteRange,
        "kv/txn" => EtcdMethod::Txn,
        "kv/compaction" => EtcdMethod::Compact,
        "watch" => EtcdMethod::Watch,
        "lease/grant" => EtcdMethod::LeaseGrant,
        "lease/keepalive" => EtcdMethod::LeaseKeepAlive,
        "lease/revoke" | "kv/lease/revoke" => EtcdMethod::LeaseRevoke,
        "lease/timetolive" | "kv/lease/timetolive" => EtcdMethod::LeaseTimeToLive,
        "lease/leases" | "kv/lease/leases" => EtcdMethod::LeaseLeases,
        "cluster/member/list" => EtcdMethod::MemberList,
        "maintenance/alarm" => EtcdMethod::Alarm,
        "maintenance/status" => EtcdMethod::Status,
        "maintenance/defragment" => EtcdMethod::Defragment,
        "maintenance/hash" => EtcdMethod::Hash,
        "maintenance/hashkv" => EtcdMethod::HashKv,
        "maintenance/transfer-leadership" => EtcdMethod::MoveLeader,
        "auth/disable" => EtcdMethod::AuthDisable,
        "auth/status" => EtcdMethod::AuthStatus,
        "auth/enable" => EtcdMethod::AuthEnable,
        "auth/authenticate" => EtcdMethod::Authenticate,
        "auth/user/add" => EtcdMethod::UserAdd,
        "auth/user/get" => EtcdMethod::UserGet,
        "auth/user/list" => EtcdMethod::UserList,
        "auth/user/delete" => EtcdMethod::UserDelete,
        "auth/user/changepw" => EtcdMethod::UserChangePassword,
        "auth/user/grant" => EtcdMethod::UserGrantRole,
        "auth/user/revoke" => EtcdMethod::UserRevokeRole,
        "auth/role/add" => EtcdMethod::RoleAdd,
        "auth/role/get" => EtcdMethod::RoleGet,
        "auth/role/list" => EtcdMethod::RoleList,
        "auth/role/delete" => EtcdMethod::RoleDelete,
        "auth/role/grant" => EtcdMethod::RoleGrantPermission,
        "auth/role/revoke" => EtcdMethod::RoleRevokePermission,
        "lock/lock" => EtcdMethod::Lock,
        "lock/unlock" => EtcdMethod::Unlock,
        "election/campaign" => EtcdMethod::Campaign,
        "election/proclaim" => EtcdMethod::Proclaim,
        "election/leader" => EtcdMethod::Leader,
        "election/observe" => EtcdMethod::Observe,
        "election/resign" => EtcdMethod::Resign,
        "maintenance/snapshot" => EtcdMethod::Snapshot,
        "maintenance/downgrade" => return unsupported("/etcdserverpb.Maintenance/Downgrade"),
        other if other.starts_with("cluster/member/") => {
            return unsupported("/etcdserverpb.Cluster/");
        }
        _ => return None,
    };
    Some(Ok(method))
}

/// The descriptors of the types of etcd's API, by fully qualified name.
#[derive(Default)]
pub(super) struct Schema {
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
