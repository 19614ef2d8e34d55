//! Hashes and compares the passwords of etcd's users, for the etcd port and for `skerry ctl etcd import`.

use bcrypt::HashParts;
use skerry_base::time::entropy;
use skerry_etcd::{Error, Result};
use tonic::Code;

/// The bcrypt cost of new hashes, which is etcd's default. Each step doubles the time.
const COST: u32 = 10;
/// The highest cost of a hash that was imported or supplied by a client. A hash cannot be interrupted, and the format
/// allows costs that take days.
const COST_MAX: u32 = 14;
/// bcrypt would ignore any further bytes.
const PASSWORD_BYTES_MAX: usize = 72;

const PASSWORD_TOO_LONG: Error =
    Error::new(Code::Unknown as i32, "bcrypt: password length exceeds 72 bytes");
const COST_TOO_HIGH: Error = Error::new(
    Code::FailedPrecondition as i32,
    "skerry: the password of this user has a bcrypt cost above 14; set it again",
);

/// Returns the bcrypt hash of an etcd user's password. This blocks for tens of milliseconds.
pub(crate) fn hash_password(password: &str) -> Result<String> {
    if password.len() > PASSWORD_BYTES_MAX {
        return Err(PASSWORD_TOO_LONG);
    }

    let salt = (u128::from(entropy()) << 64) | u128::from(entropy());
    let hash = bcrypt::hash_with_salt(password, COST, salt.to_be_bytes());
    Ok(hash.expect("the cost is valid").to_string())
}

/// Fails unless `password` matches `hash`. This blocks like [`hash_password`].
pub(crate) fn verify_password(password: &str, hash: &[u8]) -> Result<()> {
    let hash =
        str::from_utf8(hash).ok().filter(|hash| hash.is_ascii()).ok_or(Error::AUTH_FAILED)?;
    let parts = hash.parse::<HashParts>().or(Err(Error::AUTH_FAILED))?;
    if parts.get_cost() > COST_MAX {
        return Err(COST_TOO_HIGH);
    }

    if bcrypt::verify(password, hash).unwrap_or(false) { Ok(()) } else { Err(Error::AUTH_FAILED) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_right_password_matches_and_no_hash_takes_days() {
        let hash = hash_password("secret").unwrap();
        assert_eq!(verify_password("secret", hash.as_bytes()), Ok(()));
        assert_eq!(verify_password("other", hash.as_bytes()), Err(Error::AUTH_FAILED));
        assert_eq!(verify_password("", b""), Err(Error::AUTH_FAILED));

        let expensive = hash.replace("$10$", "$31$");
        assert_eq!(verify_password("secret", expensive.as_bytes()), Err(COST_TOO_HIGH));
        assert_eq!(hash_password(&"x".repeat(73)), Err(PASSWORD_TOO_LONG));
    }
}
