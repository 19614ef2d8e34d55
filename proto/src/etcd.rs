//! Where the tenants of etcd's API lie among the regions: each has exactly one, at the end of all keys.

use std::fmt;

use crate::metapb;

pub const QUOTA_BYTES_DEFAULT: u64 = 8 << 30;
pub const QUOTA_BYTES_MAX: u64 = 32 << 30;

/// Transactional clients decode every region boundary. So a tenant's is an encoded key: eight bytes of 0xFF, `etc` and
/// the id, with the markers and the padding of [`crate::codec`].
const BEFORE_ID: &[u8; 12] = b"\xff\xff\xff\xff\xff\xff\xff\xff\xffetc";
const AFTER_ID: &[u8; 2] = b"\x00\xfe";

/// Identifies one "etcd cluster". From 1, and below `u32::MAX`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TenantId(pub u32);

impl TenantId {
    /// The start of its region, and the prefix of its rows.
    pub fn start_key(self) -> [u8; 18] {
        let mut key = [0; 18];
        key[..12].copy_from_slice(BEFORE_ID);
        key[12..16].copy_from_slice(&self.0.to_be_bytes());
        key[16..].copy_from_slice(AFTER_ID);
        key
    }

    pub fn end_key(self) -> [u8; 18] {
        TenantId(self.0.saturating_add(1)).start_key()
    }

    /// Returns the tenant whose range is exactly that of `region`. It need not exist.
    pub fn of_region(region: &metapb::Region) -> Option<TenantId> {
        let id = region.start_key.strip_prefix(BEFORE_ID)?.strip_suffix(AFTER_ID)?;
        let tenant = TenantId(u32::from_be_bytes(id.try_into().ok()?));
        (region.end_key == tenant.end_key()[..]).then_some(tenant)
    }
}

impl fmt::Display for TenantId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "etcd tenant {}", self.0)
    }
}
