//! Where the tenants of etcd's API lie among the regions: each has exactly one, at the end of all keys.

use std::fmt;

use crate::etcdpb::reply::Response;
use crate::etcdserverpb::ResponseHeader;
use crate::metapb;
use crate::region::KeyBounds;

pub const QUOTA_BYTES_DEFAULT: u64 = 8 << 30;
pub const QUOTA_BYTES_MAX: u64 = 32 << 30;

/// The tenant of clients that name none. It is created at its first request.
pub const DEFAULT_NAME: &str = "default";
/// With its id, a name must fit the 64 characters of a certificate's common name.
const NAME_BYTES_MAX: usize = 48;

/// Transactional clients decode every region boundary. So a tenant's is an encoded key: eight bytes of 0xFF, `etc` and
/// the id, with the markers and the padding of [`crate::codec`].
pub const KEY_PREFIX: &[u8; 12] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xffetc";
/// What follows the id in a tenant's boundary.
pub const KEY_SUFFIX: &[u8; 2] = b"\x00\xfe";

/// Identifies one "etcd cluster". From 1, and below `u32::MAX`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TenantId(pub u32);

impl TenantId {
    /// Above all tenants.
    pub const END: TenantId = TenantId(u32::MAX);

    /// Returns the first id whose region does not start before `key`, or [`TenantId::END`].
    pub fn first_from(key: &[u8]) -> TenantId {
        let Some(rest) = key.strip_prefix(KEY_PREFIX) else {
            return if key < &KEY_PREFIX[..] { TenantId(1) } else { TenantId::END };
        };
        let id = u32::from_be_bytes(std::array::from_fn(|at| rest.get(at).copied().unwrap_or(0)));
        TenantId(id.saturating_add((key > &TenantId(id).start_key()[..]).into()).max(1))
    }

    /// The start of its region, and the prefix of its rows.
    pub fn start_key(self) -> [u8; 18] {
        let mut key = [0; 18];
        key[..12].copy_from_slice(KEY_PREFIX);
        key[12..16].copy_from_slice(&self.0.to_be_bytes());
        key[16..].copy_from_slice(KEY_SUFFIX);
        key
    }

    pub fn end_key(self) -> [u8; 18] {
        TenantId(self.0.saturating_add(1)).start_key()
    }

    /// Returns the tenant whose range is exactly that of `region`. It need not exist.
    pub fn from_region(region: &metapb::Region) -> Option<TenantId> {
        let id = region.start_key.strip_prefix(KEY_PREFIX)?.strip_suffix(KEY_SUFFIX)?;
        let tenant = TenantId(u32::from_be_bytes(id.try_into().ok()?));
        (region.end_key == tenant.end_key()[..]).then_some(tenant)
    }
}

/// The range of all tenants.
pub const RESERVED_RANGE: KeyBounds<'static> =
    KeyBounds::new(KEY_PREFIX, b"\xff\xff\xff\xff\xff\xff\xff\xff\xffetd");

/// Whether a boundary lies in the range of tenants, where regions are split only to create one.
pub fn is_reserved(boundary: &[u8]) -> bool {
    boundary.starts_with(KEY_PREFIX)
}

/// A text that [`check_name`] refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the name of an etcd tenant has 1 to {NAME_BYTES_MAX} lowercase letters, digits and inner hyphens"
)]
pub struct InvalidTenantName;

/// A name is a label of a host name, because clients without TLS choose their tenant by it.
pub fn check_name(name: &str) -> Result<(), InvalidTenantName> {
    let is_label = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && name.trim_matches('-') == name;
    if is_label { Ok(()) } else { Err(InvalidTenantName) }
}

/// Returns the common name in the certificates of a tenant's clients.
pub fn common_name(name: &str, id: u32) -> String {
    format!("etcd:{name}:{id}")
}

/// The inverse of [`common_name`].
pub fn parse_common_name(common_name: &str) -> Option<(&str, u32)> {
    let (name, id) = common_name.strip_prefix("etcd:")?.split_once(':')?;
    Some((name, id.parse().ok()?))
}

impl Response {
    pub fn header_mut(&mut self) -> &mut Option<ResponseHeader> {
        match self {
            Response::Range(response) => &mut response.header,
            Response::Put(response) => &mut response.header,
            Response::DeleteRange(response) => &mut response.header,
            Response::Txn(response) => &mut response.header,
            Response::Compact(response) => &mut response.header,
            Response::LeaseGrant(response) => &mut response.header,
            Response::LeaseRevoke(response) => &mut response.header,
            Response::LeaseKeepAlive(response) => &mut response.header,
            Response::LeaseTimeToLive(response) => &mut response.header,
            Response::LeaseLeases(response) => &mut response.header,
            Response::Alarm(response) => &mut response.header,
            Response::Status(response) => &mut response.header,
            Response::Defragment(response) => &mut response.header,
            Response::HashKv(response) => &mut response.header,
            Response::Load(response) => &mut response.header,
        }
    }
}

impl fmt::Display for TenantId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "etcd tenant {}", self.0)
    }
}

/// Whether the gRPC method at `path` belongs to etcd's API.
pub fn is_etcd_call(path: &str) -> bool {
    ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."]
        .iter()
        .any(|package| path.starts_with(package))
}
