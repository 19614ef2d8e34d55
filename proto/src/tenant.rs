//! The names of tenants in [`Usage`](crate::nodepb::Usage) and [`Quotas`](crate::nodepb::Quotas).

/// What the name of a limited client begins with.
pub const CLIENT: &str = "client/";
/// The same for a keyspace. Nodes add its id, and operators its name.
pub const KEYSPACE: &str = "keyspace/";

pub fn of_client(name: &str) -> String {
    format!("{CLIENT}{name}")
}

pub fn of_keyspace(id: u32) -> String {
    format!("{KEYSPACE}{id}")
}
