//! The names of tenants in [`Usage`](crate::nodepb::Usage) and [`Quotas`](crate::nodepb::Quotas).

/// What the name of a limited client begins with.
pub const CLIENT_PREFIX: &str = "client/";
/// The same for a keyspace. Nodes add its id, and operators its name.
pub const KEYSPACE_PREFIX: &str = "keyspace/";

pub fn for_client(name: &str) -> String {
    format!("{CLIENT_PREFIX}{name}")
}

pub fn for_keyspace(id: u32) -> String {
    format!("{KEYSPACE_PREFIX}{id}")
}
