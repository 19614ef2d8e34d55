//! The tokens that Authenticate returns: the time of issue, a signature and the user's name, in Base64.
//!
//! Any replica can verify a token, so issuing one writes nothing. The signature covers the user's salted password hash.
//! A token therefore ends when the password changes or the user is deleted, and survives all other changes.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use lru::LruCache;
use ring::hmac;
use skerry_proto::etcdpb::User;

use crate::policy::Policy;

/// The longest user name. It keeps a token small enough for an HTTP header.
pub(super) const NAME_BYTES_MAX: usize = 1_024;
/// No valid token is this long.
pub const TOKEN_BYTES_MAX: usize = 2 * NAME_BYTES_MAX;
const BCRYPT_HASH_BYTES: usize = 60;
const SIGNATURE_BYTES: usize = 32;
/// A token is identified by this many of its first bytes: its time of issue, and a part of its signature.
const ID_BYTES: usize = 18;
/// A token expires if it is not used for this long, which is etcd's default.
const IDLE_MS_MAX: u64 = 300_000;
/// The number of tokens of one tenant whose last use a store remembers.
const TRACKED_TOKENS_MAX: usize = 32_768;
/// Any client can present forged tokens, so the space beyond this number is reserved for verified ones.
pub(super) const UNVERIFIED_TOKENS_MAX: usize = TRACKED_TOKENS_MAX / 2;

pub(super) fn issue(policy: &Policy, user: &User, now_ms: u64) -> String {
    let issued = now_ms.to_be_bytes();
    let signature = hmac::sign(&policy.token_key, &signed_bytes(&issued, user));
    URL_SAFE_NO_PAD.encode([&issued[..], signature.as_ref(), user.name.as_bytes()].concat())
}

/// Returns the user of a token, or `None` if the token is forged or revoked.
pub(super) fn verify<'a>(policy: &'a Policy, token: &[u8]) -> Option<&'a User> {
    let decoded = URL_SAFE_NO_PAD.decode(token).ok()?;
    let (issued, rest) = decoded.split_at_checked(size_of::<u64>())?;
    let (signature, name) = rest.split_at_checked(SIGNATURE_BYTES)?;

    let user = policy.user(name)?;
    hmac::verify(&policy.token_key, &signed_bytes(issued, user), signature).ok()?;
    Some(user)
}

/// Identifies the user whose share a call uses: the one in `token`, which is not checked, or else `common_name`.
pub fn claimed_user(token: &[u8], common_name: &[u8]) -> u32 {
    let decoded = URL_SAFE_NO_PAD.decode(token).unwrap_or_default();
    crc32c::crc32c(decoded.get(size_of::<u64>() + SIGNATURE_BYTES..).unwrap_or(common_name))
}

fn signed_bytes(issued: &[u8], user: &User) -> Vec<u8> {
    // A client may store any bytes as a hash, which must not make tokens expensive to verify.
    let hash = &user.password[..user.password.len().min(BCRYPT_HASH_BYTES)];
    // The length separates the name from the hash, so that no two users yield the same bytes.
    let name_length = (user.name.len() as u64).to_be_bytes();
    [issued, &name_length[..], user.name.as_bytes(), hash].concat()
}

/// Tracks when clients last presented each token of one tenant to this store. As in etcd, a token lives for as long as
/// it is used, and each member decides that by itself.
pub struct TokenExpiry {
    last_used_ms: LruCache<[u8; ID_BYTES], u64>,
}

impl Default for TokenExpiry {
    fn default() -> TokenExpiry {
        TokenExpiry { last_used_ms: LruCache::unbounded() }
    }
}

impl TokenExpiry {
    /// Records a use of `token`. Returns `false` if it has expired or is malformed. The signature is not checked.
    pub fn renew(&mut self, token: &[u8], now_ms: u64) -> bool {
        self.record_use(token, now_ms, UNVERIFIED_TOKENS_MAX)
    }

    /// Tracks a token with which a command has succeeded, in case [`TokenExpiry::renew`] had no space for it.
    pub fn confirm(&mut self, token: &[u8], now_ms: u64) {
        if self.last_used_ms.len() >= UNVERIFIED_TOKENS_MAX {
            self.record_use(token, now_ms, TRACKED_TOKENS_MAX);
        }
    }

    fn record_use(&mut self, token: &[u8], now_ms: u64, tokens_max: usize) -> bool {
        let Some((id, issued_ms)) = parse_id(token) else { return false };
        let is_expired = |used_ms: u64| now_ms.saturating_sub(used_ms) > IDLE_MS_MAX;
        // A token that is not tracked counts as last used when it was issued. So one that has expired and was dropped
        // stays expired.
        if is_expired(self.last_used_ms.peek(&id).copied().unwrap_or(issued_ms)) {
            return false;
        }

        while self.last_used_ms.peek_lru().is_some_and(|(_, used_ms)| is_expired(*used_ms)) {
            self.last_used_ms.pop_lru();
        }

        // A new token never evicts one that is in use.
        if self.last_used_ms.len() < tokens_max || self.last_used_ms.contains(&id) {
            self.last_used_ms.put(id, now_ms);
        }
        true
    }
}

/// Returns the id of a token, and its time of issue.
fn parse_id(token: &[u8]) -> Option<([u8; ID_BYTES], u64)> {
    let mut id = [0; ID_BYTES];
    // Base64 has four characters for three bytes, so the id is decoded without the rest of the token.
    URL_SAFE_NO_PAD.decode_slice(token.get(..ID_BYTES / 3 * 4)?, &mut id).ok()?;
    Some((id, u64::from_be_bytes(*id.first_chunk()?)))
}
