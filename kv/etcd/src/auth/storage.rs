//! Reads and writes the row that holds a tenant's users and roles.

use std::collections::BTreeMap;
use std::sync::Arc;

use prost::Message as _;
use ring::hmac;
use skerry_proto::etcd::AuthVersion;
use skerry_proto::etcdpb::AuthStore;
use skerry_proto::etcdserverpb::permission::Type;

use crate::error::{Error, Result, require};
use crate::host::Host;
use crate::policy::{Policy, RoleRanges};
use crate::reader::{TenantReader, key_range};
use crate::rows::{AuthRow, RowKind};

/// The estimated memory of a decoded user or permission, besides its encoded size.
const ITEM_BYTES: usize = 512;
/// The estimated memory of the indexes of a role.
const ROLE_BYTES: usize = 2_560;
/// The estimated memory of a role's name in the list of a user.
const GRANTED_ROLE_BYTES: usize = 64;
/// The most memory that a tenant's users and roles may take. Small entries take hundreds of times their encoded size.
const MEMORY_BYTES_MAX: usize = 16 << 20;
/// The number of random 64-bit words in the key that signs tokens.
const TOKEN_KEY_WORDS: usize = 4;

/// Returns the users and roles that `reader` sees.
pub(super) fn policy(host: &Host, reader: &TenantReader) -> Result<Arc<Policy>> {
    match host.policies.get(reader.rows.tenant, reader.state.auth_stamp) {
        Some(policy) => Ok(policy),
        None => Ok(cache_policy(host, reader, read_row(reader)?)),
    }
}

pub(super) fn read_row(reader: &TenantReader) -> Result<AuthRow> {
    let Some(row) = reader.rows.get::<AuthRow>(RowKind::Auth, &[])? else {
        if reader.state.auth_stamp != 0 {
            return Err(reader.rows.corrupted("the auth row is missing".into()));
        }
        let store = AuthStore { revision: 1, ..AuthStore::default() };
        return Ok(AuthRow { store, token_key: Vec::new() });
    };

    // This moves the work on a large row off the network thread.
    reader.rows.count_read(memory_bytes(&row.store))?;
    Ok(row)
}

/// Adds `row` to the batch that `reader` belongs to. Changes nothing if it fails.
pub(super) fn write_row(host: &Host, reader: &mut TenantReader, mut row: AuthRow) -> Result<()> {
    require(row.store.encoded_len() <= host.config.load_bytes_max, Error::AUTH_STORE_FULL)?;

    // Disabling authentication revokes all tokens.
    if !row.store.is_enabled || row.token_key.is_empty() {
        row.token_key =
            (0..TOKEN_KEY_WORDS).flat_map(|_| host.runtime.random().to_be_bytes()).collect();
    }

    // The stamp is partly random, so the policy that is cached below is never used if this batch fails to commit.
    reader.state.auth_stamp = AuthVersion::of(&row.store).to_stamp(host.runtime.random() as u32);
    reader.state.is_auth_enabled = row.store.is_enabled;
    reader.rows.put(RowKind::Auth, &[], &row);
    cache_policy(host, reader, row);
    Ok(())
}

/// Replaces the users and roles of a tenant that is being restored or imported.
pub(crate) fn load(host: &Host, reader: &mut TenantReader, store: &AuthStore) -> Result<()> {
    // A request may arrive twice, and a backup may be newer than the first changes in its log.
    if reader.auth_store()?.is_some_and(|loaded| AuthVersion::of(&loaded) >= AuthVersion::of(store))
    {
        return Ok(());
    }

    // Lookups depend on the order, which an imported file need not have.
    let mut store = store.clone();
    store.revision = store.revision.max(1);
    store.users.sort_by(|left, right| left.name.cmp(&right.name));
    store.users.dedup_by(|left, right| left.name == right.name);
    store.roles.sort_by(|left, right| left.name.cmp(&right.name));
    store.roles.dedup_by(|left, right| left.name == right.name);

    for user in &mut store.users {
        user.roles.sort();
        user.roles.dedup();
    }
    for role in &mut store.roles {
        role.key_permission.sort_by(|left, right| left.key.cmp(&right.key));
    }

    write_row(host, reader, AuthRow { store, token_key: Vec::new() })
}

/// Indexes the permissions in `row`, and caches the result under the stamp of `reader`.
fn cache_policy(host: &Host, reader: &TenantReader, row: AuthRow) -> Arc<Policy> {
    let mut ranges = BTreeMap::new();
    for role in &row.store.roles {
        let mut role_ranges = RoleRanges::default();
        for permission in &role.key_permission {
            let range = key_range(&permission.key, &permission.range_end);
            // An unknown type grants nothing.
            let Ok(kind) = Type::try_from(permission.perm_type) else { continue };
            if kind != Type::Write {
                role_ranges.readable.insert(range.clone());
            }
            if kind != Type::Read {
                role_ranges.writable.insert(range);
            }
        }
        ranges.insert(role.name.clone(), role_ranges);
    }

    let policy = Arc::new(Policy {
        stamp: reader.state.auth_stamp,
        token_key: hmac::Key::new(hmac::HMAC_SHA256, &row.token_key),
        ranges,
        bytes: memory_bytes(&row.store),
        store: row.store,
    });
    host.policies.insert(reader.rows.tenant, policy.clone(), host.config.value_cache_bytes);
    policy
}

/// Whether clients and imports may make the users and roles this large. A restore is not limited.
pub fn fits_in_memory(store: &AuthStore) -> bool {
    memory_bytes(store) <= MEMORY_BYTES_MAX
}

fn memory_bytes(store: &AuthStore) -> usize {
    let permissions: usize = store.roles.iter().map(|role| role.key_permission.len()).sum();
    let items = 1 + store.users.len() + permissions;
    let granted_roles: usize = store.users.iter().map(|user| user.roles.len()).sum();
    2 * store.encoded_len()
        + items * ITEM_BYTES
        + store.roles.len() * ROLE_BYTES
        + granted_roles * GRANTED_ROLE_BYTES
}
