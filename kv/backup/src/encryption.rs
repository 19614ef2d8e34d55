//! The key of encrypted backups, and the SHA-256 digest that identifies keys and files.
//!
//! Keys and encrypted files have the format of [age](https://age-encryption.org), so its tools can generate a key and
//! decrypt a file.

use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use age::secrecy::ExposeSecret as _;
use age::{Decryptor, Encryptor, IdentityFile};

use crate::error::{Error, Result};

/// The number of hexadecimal digits in a key's fingerprint.
const FINGERPRINT_DIGITS: usize = 16;

/// A secret key that encrypts and decrypts the files of a repository.
pub struct EncryptionKey {
    /// The content of the key file, which age calls an identity file.
    pub(crate) identity_file: Vec<u8>,
    fingerprint: String,
}

impl EncryptionKey {
    /// Writes a new key to a file that only its owner may read. Fails if the file exists.
    pub fn create(path: &Path) -> Result<EncryptionKey> {
        let write = || {
            let mut file =
                std::fs::File::options().write(true).create_new(true).mode(0o600).open(path)?;
            writeln!(file, "{}", age::pq::Identity::generate().to_string().expose_secret())?;
            file.sync_all()
        };
        write()
            .map_err(|source| Error::Io { action: format!("write {}", path.display()), source })?;

        EncryptionKey::read(path)
    }

    /// Reads a key from a file.
    pub fn read(path: &Path) -> Result<EncryptionKey> {
        std::fs::read(path).map_err(Into::into).and_then(EncryptionKey::parse).map_err(|error| {
            Error::Refused(format!("cannot read a key from {}: {error}", path.display()))
        })
    }

    pub(crate) fn parse(
        identity_file: Vec<u8>,
    ) -> Result<EncryptionKey, Box<dyn std::error::Error>> {
        let mut public_key = Vec::new();
        IdentityFile::from_buffer(&identity_file[..])?.write_recipients_file(&mut public_key)?;

        let fingerprint = sha256(&public_key)[..FINGERPRINT_DIGITS].to_string();
        Ok(EncryptionKey { identity_file, fingerprint })
    }

    /// Identifies the key in manifests and messages. The public key is not used for this, because anyone who knows it
    /// can forge a backup.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    pub(crate) fn encrypt(&self, plaintext: &[u8]) -> io::Result<Vec<u8>> {
        let recipients = IdentityFile::from_buffer(&self.identity_file[..])?
            .to_recipients()
            .map_err(io::Error::other)?;
        let encryptor =
            Encryptor::with_recipients(recipients.iter().map(|recipient| &**recipient as _));

        let mut writer = encryptor.map_err(io::Error::other)?.wrap_output(Vec::new())?;
        writer.write_all(plaintext)?;
        writer.finish()
    }

    pub(crate) fn decrypt(&self, content: &[u8]) -> Result<Vec<u8>, age::DecryptError> {
        let identities = IdentityFile::from_buffer(&self.identity_file[..])?.into_identities()?;
        let mut reader = Decryptor::new_buffered(content)?
            .decrypt(identities.iter().map(|identity| &**identity as _))?;

        let mut plaintext = Vec::new();
        reader.read_to_end(&mut plaintext)?;
        Ok(plaintext)
    }
}

/// Returns the SHA-256 of `content` in hexadecimal.
pub fn sha256(content: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, content);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
