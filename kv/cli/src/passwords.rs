//! Hashes and compares the passwords of etcd's users, for the etcd port and for `skerry ctl etcd import`.

use std::task::Poll;

use base64::Engine as _;
use base64::alphabet::BCRYPT;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use bcrypt::HashParts;
use blowfish::Blowfish;
use skerry_base::time::entropy;
use skerry_etcd::{Error, Result};
use skerry_server::server::hooks::PasswordCheck;
use tonic::Code;

/// The bcrypt cost of new hashes, which is etcd's default. Each step doubles the time.
const COST: u32 = 10;
/// The highest cost of a hash that was imported or supplied by a client. The format allows costs that take days.
const COST_MAX: u32 = 14;
/// bcrypt would ignore any further bytes.
const PASSWORD_BYTES_MAX: usize = 72;
/// The text that bcrypt encrypts. All but the last byte of the result are the digest.
const PLAINTEXT: [&[u8; 8]; 3] = [b"OrpheanB", b"eholderS", b"cryDoubt"];
const DIGEST_BYTES: usize = 23;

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

/// Begins to compare `password` with `hash`. Each step of the check takes at most as long as [`hash_password`].
///
/// The `bcrypt` crate cannot pause a hash, so its rounds are run here.
pub(crate) fn begin_password_check(password: &str, hash: &[u8]) -> Result<PasswordCheck> {
    let hash = str::from_utf8(hash).or(Err(Error::AUTH_FAILED))?.to_string();
    let parts = hash.parse::<HashParts>().or(Err(Error::AUTH_FAILED))?;
    if parts.get_cost() > COST_MAX {
        return Err(COST_TOO_HIGH);
    }

    let salt = parts.get_salt_raw();
    let key: Vec<u8> = password.bytes().chain([0]).take(PASSWORD_BYTES_MAX).collect();
    let mut cipher = Blowfish::bc_init_state();
    cipher.salted_expand_key(&salt, &key);

    let mut rounds = 0..1_u32 << parts.get_cost();
    Ok(Box::new(move || {
        for _ in rounds.by_ref().take(1 << COST) {
            cipher.bc_expand_key(&key);
            cipher.bc_expand_key(&salt);
        }
        if !rounds.is_empty() {
            return Poll::Pending;
        }

        // All bytes are compared, so that the time does not reveal how many of them match.
        let digest = encoded_digest(&cipher);
        let pairs = digest.bytes().rev().zip(hash.bytes().rev());
        let difference = pairs.fold(0, |bits, (computed, stored)| bits | (computed ^ stored));
        Poll::Ready(if difference == 0 { Ok(()) } else { Err(Error::AUTH_FAILED) })
    }))
}

/// Returns the text with which a hash ends, from the cipher after all rounds.
fn encoded_digest(cipher: &Blowfish) -> String {
    let mut digest = Vec::new();
    for text in PLAINTEXT {
        let text = u64::from_be_bytes(*text);
        let halves = [(text >> 32) as u32, text as u32];
        let encrypted = (0..64).fold(halves, |halves, _| cipher.bc_encrypt(halves));
        digest.extend(encrypted.into_iter().flat_map(u32::to_be_bytes));
    }
    GeneralPurpose::new(&BCRYPT, NO_PAD).encode(&digest[..DIGEST_BYTES])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of steps in which `password` has matched.
    fn verify(password: &str, hash: &str) -> Result<usize> {
        let mut check = begin_password_check(password, hash.as_bytes())?;
        let mut steps = 1;
        while check()?.is_pending() {
            steps += 1;
        }
        Ok(steps)
    }

    #[test]
    fn only_the_right_password_matches_and_no_hash_takes_days() {
        let hash = hash_password("secret").unwrap();
        assert_eq!(verify("secret", &hash), Ok(1));
        assert_eq!(verify("other", &hash), Err(Error::AUTH_FAILED));
        assert_eq!(verify("", ""), Err(Error::AUTH_FAILED));
        assert_eq!(verify("", &"é".repeat(30)), Err(Error::AUTH_FAILED));

        assert_eq!(verify("secret", &hash.replace("$10$", "$31$")), Err(COST_TOO_HIGH));
        assert_eq!(hash_password(&"x".repeat(73)), Err(PASSWORD_TOO_LONG));
    }

    #[test]
    fn an_expensive_hash_takes_steps_in_proportion_to_its_cost() {
        let hash = bcrypt::hash_with_salt("secret", 12, [7; 16]).unwrap().to_string();
        assert_eq!(verify("secret", &hash), Ok(4));
    }

    #[test]
    fn the_check_agrees_with_the_bcrypt_crate() {
        let mut passwords = vec!["a\0b".to_string(), "pässwörd".to_string()];
        passwords.extend([0, 1, 70, 71, 72, 73, 200].map(|length| "x".repeat(length)));

        for (salt, hashed) in (0..).zip(&passwords) {
            let hash = bcrypt::hash_with_salt(hashed, 4, [salt; 16]).unwrap().to_string();
            for tried in &passwords {
                let expected = bcrypt::verify(tried, &hash).unwrap();
                assert_eq!(verify(tried, &hash).is_ok(), expected, "{tried:?} for {hashed:?}");
            }
        }
    }
}
