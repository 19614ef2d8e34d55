//! The key of encrypted backups. Keys and files have the format of [age](https://age-encryption.org), so its tools
//! can make the one and open the other. Also the digest that identifies keys and files.

use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use age::secrecy::ExposeSecret as _;
use age::{Decryptor, Encryptor, IdentityFile};

use crate::error::{Error, Result};

pub struct EncryptionKey {
    /// The content of its file.
    pub(crate) identity_file: Vec<u8>,
    fingerprint: String,
}

impl EncryptionKey {
    /// Writes a new key to a file that only its owner may read. Never replaces one.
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

    pub fn read(path: &Path) -> Result<EncryptionKey> {
        std::fs::read(path).map_err(Into::into).and_then(EncryptionKey::parse).map_err(|error| {
            Error::Refused(format!("cannot read a key from {}: {error}", path.display()))
        })
    }

    pub(crate) fn parse(
        identity_file: Vec<u8>,
    ) -> Result<EncryptionKey, Box<dyn std::error::Error>> {
        let mut public = Vec::new();
        IdentityFile::from_buffer(&identity_file[..])?.write_recipients_file(&mut public)?;
        Ok(EncryptionKey { identity_file, fingerprint: sha256(&public)[..16].to_string() })
    }

    /// Names the key in manifests and messages. The public key itself would let a reader of backups forge one.
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    pub(crate) fn encrypt(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        let recipients = IdentityFile::from_buffer(&self.identity_file[..])?
            .to_recipients()
            .map_err(io::Error::other)?;
        let encryptor = Encryptor::with_recipients(recipients.iter().map(|it| &**it as _));
        let mut writer = encryptor.map_err(io::Error::other)?.wrap_output(Vec::new())?;
        writer.write_all(plain)?;
        writer.finish()
    }

    pub(crate) fn decrypt(&self, content: &[u8]) -> Result<Vec<u8>, age::DecryptError> {
        let identities = IdentityFile::from_buffer(&self.identity_file[..])?.into_identities()?;
        let mut plain = Vec::new();
        let mut reader =
            Decryptor::new_buffered(content)?.decrypt(identities.iter().map(|it| &**it as _))?;
        reader.read_to_end(&mut plain)?;
        Ok(plain)
    }
}

/// Returns the digest in hexadecimal.
pub fn sha256(content: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, content);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
