//! The ids, names and key ranges of etcd tenants (virtual etcd clusters). Each tenant has exactly one region, at the
//! end of the key space.

use std::fmt;
use std::net::IpAddr;

use crate::etcdpb::reply::Response;
use crate::etcdpb::{AuthStore, Tenant};
use crate::etcdserverpb::ResponseHeader;
use crate::metapb;
use crate::region::KeyBounds;

/// The storage quota of a tenant for which none was set.
pub const QUOTA_BYTES_DEFAULT: u64 = 8 << 30;
/// The largest storage quota that a tenant can have.
pub const QUOTA_BYTES_MAX: u64 = 32 << 30;

/// The most operations in a transaction, unless the tenant has another limit. This is etcd's default.
pub const TXN_OPS_DEFAULT: u32 = 128;

/// The tenant of clients that name none. It is created at its first request.
pub const DEFAULT_NAME: &str = "default";
/// Among a tenant's [allowed names](Tenant::allowed_names): the certificates that have its [`certificate_uri`].
pub const ALLOW_ISSUED: &str = "@issued";
/// Among a tenant's allowed names: the certificates that have only its [`common_name`], as 0.2.0 issued them.
pub const ALLOW_COMMON_NAME: &str = "@common-name";
/// The allowed names of a tenant from 0.2.0, which had no such setting.
pub const ALLOWED_NAMES_OF_0_2: [&str; 2] = [ALLOW_ISSUED, ALLOW_COMMON_NAME];
const URI_PREFIX: &str = "skerry://etcd/";
/// The longest tenant name. Together with the id, it must fit the 64 characters of a certificate's common name.
const NAME_BYTES_MAX: usize = 48;

/// The bytes before the id in a tenant's boundary.
///
/// Transactional clients decode every region boundary, so this one is an encoded key: eight bytes of 0xFF, `etc` and
/// the id, with the markers and the padding of [`crate::codec`].
pub const KEY_PREFIX: &[u8; 12] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xffetc";
/// The padding and the marker that follow the id in a tenant's boundary.
pub const KEY_SUFFIX: &[u8; 2] = b"\x00\xfe";

/// Identifies a tenant, which its clients see as one etcd cluster. Ids start at 1 and stay below `u32::MAX`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TenantId(pub u32);

impl TenantId {
    /// An id above those of all tenants, for the end of a range.
    pub const END: TenantId = TenantId(u32::MAX);

    /// Returns the first id whose region does not start before `key`, or [`TenantId::END`].
    pub fn first_from(key: &[u8]) -> TenantId {
        let Some(rest) = key.strip_prefix(KEY_PREFIX) else {
            return if key < &KEY_PREFIX[..] { TenantId(1) } else { TenantId::END };
        };

        // A key that ends inside the id is padded with zeros.
        let id_bytes = std::array::from_fn(|index| rest.get(index).copied().unwrap_or(0));
        let mut id = u32::from_be_bytes(id_bytes);
        if key > &TenantId(id).start_key()[..] {
            id = id.saturating_add(1);
        }
        TenantId(id.max(1))
    }

    /// Returns the start key of the tenant's region, which is also the prefix of all keys stored for it.
    pub fn start_key(self) -> [u8; 18] {
        let mut key = [0; 18];
        key[..12].copy_from_slice(KEY_PREFIX);
        key[12..16].copy_from_slice(&self.0.to_be_bytes());
        key[16..].copy_from_slice(KEY_SUFFIX);
        key
    }

    /// Returns the exclusive end key of the tenant's region.
    pub fn end_key(self) -> [u8; 18] {
        TenantId(self.0.saturating_add(1)).start_key()
    }

    /// Returns the id whose range is exactly that of `region`. A tenant with this id need not exist.
    pub fn from_region(region: &metapb::Region) -> Option<TenantId> {
        let id = region.start_key.strip_prefix(KEY_PREFIX)?.strip_suffix(KEY_SUFFIX)?;
        let tenant = TenantId(u32::from_be_bytes(id.try_into().ok()?));
        (region.end_key == tenant.end_key()[..]).then_some(tenant)
    }
}

/// The key range that is reserved for the regions of all tenants.
pub const RESERVED_RANGE: KeyBounds<'static> =
    KeyBounds::new(KEY_PREFIX, b"\xff\xff\xff\xff\xff\xff\xff\xff\xffetd");

/// Whether a boundary lies in [`RESERVED_RANGE`], where regions are split only to create a tenant.
pub fn is_reserved(boundary: &[u8]) -> bool {
    boundary.starts_with(KEY_PREFIX)
}

/// A text that [`check_name`] refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the name of an etcd tenant has 1 to {NAME_BYTES_MAX} lowercase letters, digits and inner hyphens"
)]
pub struct InvalidTenantName;

/// Checks that a tenant name is a valid DNS label, because clients select their tenant by host name.
pub fn check_name(name: &str) -> Result<(), InvalidTenantName> {
    let is_label = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && name.trim_matches('-') == name;
    if is_label { Ok(()) } else { Err(InvalidTenantName) }
}

/// Returns the common name in the certificates of a tenant's clients.
pub fn common_name(name: &str, id: u32) -> String {
    format!("etcd:{name}:{id}")
}

/// Extracts the tenant's name and id from a [`common_name`].
pub fn parse_common_name(common_name: &str) -> Option<(&str, u32)> {
    let (name, id) = common_name.strip_prefix("etcd:")?.split_once(':')?;
    Some((name, id.parse().ok()?))
}

/// Returns the alternative name in the certificates that are issued for a tenant's clients.
pub fn certificate_uri(name: &str, id: u32) -> String {
    format!("{URI_PREFIX}{name}/{id}")
}

/// Extracts the tenant's name and id from a [`certificate_uri`].
pub fn parse_certificate_uri(uri: &str) -> Option<(&str, u32)> {
    let (name, id) = uri.strip_prefix(URI_PREFIX)?.split_once('/')?;
    Some((name, id.parse().ok()?))
}

/// Returns a host name that selects `tenant` on the machine `host`, which may be an IP address.
pub fn tenant_host(tenant: &str, host: &str) -> String {
    match host.parse::<IpAddr>() {
        Ok(address) if address.is_loopback() => format!("{tenant}.etcd.localhost"),
        Ok(_) => {
            format!("{tenant}.etcd.{}.internal", host.replace(['.', ':'], "-").trim_matches('-'))
        }
        Err(_) => format!("{tenant}.etcd.{host}"),
    }
}

/// Extracts `NAME` from a host of the form `NAME.etcd.ANYTHING` or `NAME.localhost`.
pub fn parse_tenant_host(host: &str) -> Option<String> {
    let mut labels = host.trim_end_matches('.').split('.');
    let name = labels.next()?;
    let second_label = labels.next()?;
    let expected_label = if labels.next().is_some() { "etcd" } else { "localhost" };
    second_label.eq_ignore_ascii_case(expected_label).then(|| name.to_ascii_lowercase())
}

impl metapb::Store {
    /// Returns the address at which a client reaches `tenant` on this store without naming it.
    pub fn etcd_address_of(&self, tenant: &str) -> Option<&String> {
        let declared = &self.etcd_tenant_addresses;
        let serves_default = tenant == DEFAULT_NAME
            && !self.etcd_address.is_empty()
            && declared.values().all(|address| *address != self.etcd_address);
        declared.get(tenant).or(serves_default.then_some(&self.etcd_address))
    }
}

impl Tenant {
    /// Returns the entries that say which certificates of the cluster's authorities the tenant admits.
    pub fn allowed_names(&self) -> Vec<String> {
        match &self.allowed_names {
            Some(names) => names.entries.clone(),
            None => ALLOWED_NAMES_OF_0_2.map(String::from).into(),
        }
    }

    /// Whether a certificate with this id was issued for this tenant, or for one that it has replaced.
    pub fn has_certificate_id(&self, id: u32) -> bool {
        id == self.id || id == self.id_in_certificates()
    }

    /// Returns the id in the [`common_name`] of the tenant's certificates.
    pub fn id_in_certificates(&self) -> u32 {
        if self.certificate_id == 0 { self.id } else { self.certificate_id }
    }

    /// Returns the most operations that a transaction may have.
    pub fn txn_ops_limit(&self) -> u32 {
        if self.txn_ops_max == 0 { TXN_OPS_DEFAULT } else { self.txn_ops_max }
    }
}

/// Rises with every change of a tenant's users and roles. etcd's auth revision does not count enabling authentication,
/// so the lowest bit holds that flag. The default is the version of a tenant that has never had users.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct AuthVersion(u64);

impl AuthVersion {
    pub fn of(store: &AuthStore) -> AuthVersion {
        AuthVersion((store.revision << 1) | u64::from(store.is_enabled))
    }

    /// Extracts the version from the result of [`AuthVersion::to_stamp`].
    pub fn from_stamp(stamp: u64) -> AuthVersion {
        AuthVersion(stamp >> 32)
    }

    /// Returns an auth stamp, which is never 0. `random` distinguishes different changes that got the same version.
    pub fn to_stamp(self, random: u32) -> u64 {
        (self.0 << 32) | u64::from(random.max(1))
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(self) -> bool {
        self.0 & 1 == 1
    }
}

impl Response {
    /// Returns the header, which every kind of response has.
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
            Response::Load(response) | Response::LeaseHandover(response) => &mut response.header,
            Response::Auth(response) => &mut response.header,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_forms_of_a_host_name_a_tenant() {
        for host in ["shop.localhost", "Shop.LOCALHOST.", "shop.etcd.a", "shop.etcd.a.b"] {
            assert_eq!(parse_tenant_host(host).as_deref(), Some("shop"), "{host}");
        }
        for machine in ["db1", "127.0.0.1", "10.0.0.1", "fd00::"] {
            assert_eq!(parse_tenant_host(&tenant_host("shop", machine)).as_deref(), Some("shop"));
        }

        for host in
            ["", "localhost", "10.0.0.1", "[::1]", "db.example.org", "a.etcd", "a.b.localhost"]
        {
            assert_eq!(parse_tenant_host(host), None, "{host}");
        }
    }
}
