//! A folder or bucket of backups: writes its files with checksums, and compares them on every read.
//!
//! Object stores may list a new object late, but return it at once when asked by name. So backups are found by asking
//! for the neighbours of known numbers: those that are listed, and the oldest that an expiry has left.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    GetResult, GetResultPayload, ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode,
};
use parking_lot::Mutex;
use prost::Message as _;
use skerry_proto::backuppb::{Record, Records};
use url::Url;

use crate::encryption::{EncryptionKey, sha256};
use crate::error::{Error, Result};
use crate::manifest::{DataFile, MANIFEST_FORMAT, Manifest};

const MANIFEST_DIRECTORY: &str = "backups";
const DATA_DIRECTORY: &str = "data";
const UNFINISHED_FILE: &str = "unfinished";
const INCREMENT_DIRECTORY: &str = "increments";
const OLDEST_FILE: &str = "oldest";

/// Begins the first line of an encrypted manifest.
const KEY_LINE_PREFIX: &str = "encrypted with key ";

/// Variables of the environment that configure an object store begin with one of these.
const VARIABLE_PREFIXES: [&str; 3] = ["AWS_", "AZURE_", "GOOGLE_"];

/// The length of a manifest's last line: 64 hexadecimal digits and a newline.
const CHECKSUM_LINE_BYTES: usize = 65;

/// No byte of LZ4 stands for more bytes than this.
const COMPRESSION_RATIO_MAX: usize = 255;

/// Files by name.
pub type Listing = BTreeMap<String, FileMeta>;

/// What an object store says about a file without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileMeta {
    pub bytes: u64,
    /// By the object store's clock.
    pub(crate) modified_ms: i64,
    /// Changes when the file is written again.
    pub(crate) fingerprint: u64,
}

impl FileMeta {
    fn from_object(object: &ObjectMeta) -> FileMeta {
        let modified_ms = object.last_modified.timestamp_millis();
        let mut digest = crc64fast::Digest::new();
        digest.write(
            format!("{} {} {modified_ms} {:?}", object.location, object.size, object.e_tag)
                .as_bytes(),
        );
        FileMeta { bytes: object.size, modified_ms, fingerprint: digest.sum64() }
    }
}

/// The newest manifest that was read, and the state of its file before that.
pub(crate) type ManifestCache = Arc<Mutex<Option<(FileMeta, Manifest)>>>;

/// Runs a function on another thread. The future is ready when it has returned.
pub type SpawnBlocking = fn(Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()>;

#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn ObjectStore>,
    location: String,
    canonical_location: String,
    pub(crate) key: Option<Arc<EncryptionKey>>,
    spawn_blocking: Option<SpawnBlocking>,
    /// The CRC of each data file that has matched its SHA-256. A restore reads files twice, and a CRC costs far less.
    verified_crcs: Arc<Mutex<BTreeMap<String, u64>>>,
    manifest_cache: Option<ManifestCache>,
}

impl Repository {
    /// Opens a folder, or a URL such as `s3://bucket/path`. Credentials come from the environment.
    pub fn open(location: &str) -> Result<Repository> {
        Repository::open_with(location, object_store_variables().collect())
    }

    pub(crate) fn open_with(
        location: &str,
        variables: Vec<(String, String)>,
    ) -> Result<Repository> {
        let refused = |reason: &dyn std::fmt::Display| {
            Error::Refused(format!("{location} cannot hold backups: {reason}"))
        };
        let store: Arc<dyn ObjectStore> = match local_directory(location) {
            Some(folder) if !std::path::Path::new(folder).is_dir() => {
                return Err(Error::Storage(format!("there is no folder {folder}")));
            }
            Some(folder) => {
                let store = LocalFileSystem::new_with_prefix(folder).map_err(|it| refused(&it))?;
                Arc::new(store.with_fsync(true).with_automatic_cleanup(true))
            }
            None => {
                let url = parse_url(location)?;
                variables
                    .iter()
                    .cloned()
                    .try_for_each(check_variable)
                    .map_err(|it| refused(&it))?;
                // An error only says that it is installed already.
                #[allow(
                    deprecated,
                    reason = "ring has no post-quantum key exchange; see docs/decisions/dependencies.md"
                )]
                let _ = rustls::crypto::ring::default_provider().install_default();
                let opened = object_store::parse_url_opts(&url, variables);
                let (store, prefix) = opened.map_err(|it| refused(&it))?;
                Arc::new(PrefixStore::new(store, prefix))
            }
        };
        let canonical_location = canonicalize_location(location.trim_end_matches('/'));
        Ok(Repository { canonical_location, ..Repository::with_store(store, location) })
    }

    /// Uses any object store. `location` names it in messages.
    pub fn with_store(store: Arc<dyn ObjectStore>, location: &str) -> Repository {
        Repository {
            store,
            location: location.trim_end_matches('/').to_string(),
            canonical_location: location.to_string(),
            key: None,
            spawn_blocking: None,
            verified_crcs: Arc::default(),
            manifest_cache: None,
        }
    }

    /// Like [`Repository::open`], but creates a missing folder. Only its owner may read it.
    pub fn open_or_create(location: &str) -> Result<Repository> {
        if let Some(folder) = local_directory(location) {
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder);
            created.map_err(|source| Error::Io { action: format!("create {folder}"), source })?;
        }
        Repository::open(location)
    }

    /// Returns an empty repository for tests and the simulator.
    pub fn in_memory() -> Repository {
        Repository::with_store(Arc::new(InMemory::new()), "memory")
    }

    /// Encrypts all that is written, and refuses backups that have another key or none.
    pub fn with_key(self, key: Option<EncryptionKey>) -> Repository {
        Repository { key: key.map(Arc::new), ..self }
    }

    /// Hashes, compresses and encrypts data files on these threads.
    pub fn with_spawn_blocking(self, threads: SpawnBlocking) -> Repository {
        Repository { spawn_blocking: Some(threads), ..self }
    }

    pub(crate) fn with_manifest_cache(self, cache: ManifestCache) -> Repository {
        Repository { manifest_cache: Some(cache), ..self }
    }

    pub fn location(&self) -> &str {
        &self.location
    }

    /// Like [`Repository::location`], but the same for all paths of a folder.
    pub(crate) fn canonical_location(&self) -> &str {
        &self.canonical_location
    }

    /// Returns the numbers of the backups, in order. Some may have been deleted a moment ago.
    pub async fn backup_numbers(&self) -> Result<Vec<u64>> {
        let names = self.list(MANIFEST_DIRECTORY).await?;
        let mut known: Vec<u64> = names.keys().filter_map(|name| name.parse().ok()).collect();
        if let Some(oldest) = self.read_oldest_hint().await?
            && !known.contains(&oldest)
            && self.get(&manifest_path(oldest)).await?.is_some()
        {
            known.push(oldest);
        }
        let mut first = known.iter().copied().min().unwrap_or(1);
        let mut last = known.iter().copied().max().unwrap_or(0);
        while first > 1 && self.get(&manifest_path(first - 1)).await?.is_some() {
            first -= 1;
        }
        while self.get(&manifest_path(last + 1)).await?.is_some() {
            last += 1;
        }
        Ok((first..=last).collect())
    }

    /// Returns the manifest of a backup, or `None` if there is no such backup.
    pub async fn manifest(&self, number: u64) -> Result<Option<Manifest>> {
        let Some(cache) = &self.manifest_cache else { return self.download_manifest(number).await };
        let Some(file) = self.stat(&manifest_path(number)).await? else { return Ok(None) };
        if let Some((known, manifest)) = &*cache.lock()
            && *known == file
        {
            return Ok(Some(manifest.clone()));
        }

        let manifest = self.download_manifest(number).await?;
        *cache.lock() = manifest.clone().map(|manifest| (file, manifest));
        Ok(manifest)
    }

    pub(crate) async fn has_manifest(&self, number: u64) -> Result<bool> {
        Ok(self.stat(&manifest_path(number)).await?.is_some())
    }

    pub(crate) fn missing_manifest_error(&self, number: u64) -> Error {
        self.corruption_error(&manifest_path(number), "it is missing")
    }

    async fn download_manifest(&self, number: u64) -> Result<Option<Manifest>> {
        let path = manifest_path(number);
        match self.read_manifest(&path).await? {
            Some(found) if found.number != number => {
                Err(self.corruption_error(&path, &format!("it belongs to backup {}", found.number)))
            }
            found => Ok(found),
        }
    }

    /// Like [`Repository::manifest`], but takes a corrupted manifest for a missing one.
    pub(crate) async fn intact_manifest(&self, number: u64) -> Result<Option<Manifest>> {
        match self.manifest(number).await {
            Err(Error::Corrupted { .. }) => Ok(None),
            other => other,
        }
    }

    /// Returns the newest manifest that is not corrupted, of backup `number` or an earlier one.
    pub async fn newest_intact_manifest(&self, number: u64) -> Result<Option<Manifest>> {
        for number in self.backup_numbers().await?.into_iter().rev().filter(|it| *it <= number) {
            if let Some(manifest) = self.intact_manifest(number).await? {
                return Ok(Some(manifest));
            }
        }
        Ok(None)
    }

    /// Returns the manifest of the newest backup, if there is any.
    pub async fn newest_manifest(&self) -> Result<Option<Manifest>> {
        match self.backup_numbers().await?.last() {
            Some(number) => self.manifest(*number).await,
            None => Ok(None),
        }
    }

    /// Returns the manifest of backup `number`, or of the newest one.
    pub async fn require_manifest(&self, number: Option<u64>) -> Result<Manifest> {
        let (found, missing) = match number {
            Some(number) => (self.manifest(number).await?, format!("no backup {number}")),
            None => (self.newest_manifest().await?, "no backup".to_string()),
        };
        found.ok_or_else(|| Error::Refused(format!("{} has {missing}", self.location)))
    }

    /// Completes a backup. Fails if another one has taken its number.
    pub(crate) async fn publish(&self, manifest: &Manifest) -> Result<()> {
        let path = manifest_path(manifest.number);
        let content = self.encode_manifest(manifest)?;
        let overtaken =
            || Error::Refused(format!("another backup to {} was faster", self.location));
        // The number may have been taken and have expired since, and with it this backup's files.
        if self.backup_numbers().await?.last() > Some(&manifest.number) {
            return Err(overtaken());
        }
        if !self.create(&path, content).await? {
            return Err(overtaken());
        }
        // A leftover does no harm: the next backup ignores it, because of its number.
        let _ = self.delete(&UNFINISHED_FILE.into()).await;
        for name in self.list(INCREMENT_DIRECTORY).await.unwrap_or_default().keys() {
            let _ = self.delete(&format!("{INCREMENT_DIRECTORY}/{name}").into()).await;
        }
        Ok(())
    }

    /// Writes a file that does not exist. Returns `false` if it does, with another content.
    pub(crate) async fn create(&self, path: &Path, content: Bytes) -> Result<bool> {
        // The store's client repeats a write whose response was lost.
        Ok(self.put_if_absent(path, content.clone()).await?
            || self.get(path).await? == Some(content))
    }

    /// Returns `false` if the file exists.
    pub(crate) async fn put_if_absent(&self, path: &Path, content: Bytes) -> Result<bool> {
        match self.store.put_opts(path, content.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.storage_error("write", path, error)),
        }
    }

    /// Returns the progress of an interrupted backup. A corrupted record of it only costs that progress.
    pub(crate) async fn load_unfinished(&self) -> Result<Option<Manifest>> {
        let read = async |increment| match self.read_manifest(&unfinished_path(increment)).await {
            Err(Error::Corrupted { .. }) => Ok(None),
            other => other,
        };
        let Some(mut all) = read(0).await? else { return Ok(None) };
        for increment in 1.. {
            // An increment may be left from another run, or from before the last whole save.
            let follows =
                |it: &Manifest| (it.ts, it.saves) == (all.ts, all.saves.wrapping_add(increment));
            let Some(next) = read(increment).await?.filter(follows) else { break };
            (all.since, all.progress_ts) = (next.since, next.progress_ts);
            all.stamp = next.stamp;
            // A draft lets a later piece replace an earlier one.
            all.pieces.extend(next.pieces);
            all.retired.extend(next.retired);
            all.gaps.extend(next.gaps);
        }
        Ok(Some(all))
    }

    /// Increment 0 is the whole draft.
    pub(crate) async fn save_unfinished(&self, increment: u64, manifest: &Manifest) -> Result<()> {
        self.put(&unfinished_path(increment), self.encode_manifest(manifest)?).await
    }

    /// Writes a data file for the backup at `ts`.
    pub(crate) async fn write_records(&self, ts: u64, records: Vec<Record>) -> Result<DataFile> {
        let bytes = records.iter().map(size_of_record).sum();
        let encode = move |it: &Repository| {
            let content = it.encrypt(lz4_flex::block::compress_prepend_size(
                &Records { records }.encode_to_vec(),
            ))?;
            Ok((format!("{ts}-{}", sha256(&content)), content))
        };
        let (name, content) = self.run_blocking(encode).await?;
        let stored_bytes = content.len() as u64;
        self.put(&data_path(&name), content.into()).await?;
        Ok(DataFile { name, bytes, stored_bytes })
    }

    /// Returns the records of a data file.
    pub async fn read_records(&self, file: &DataFile) -> Result<Vec<Record>> {
        let path = data_path(&file.name);
        let content = self.read_verified(file).await?;
        let decode = move |it: &Repository| {
            let plain = decompress(&it.decrypt(&path, &content)?);
            let plain = plain.map_err(|error| it.corruption_error(&path, &error.to_string()))?;
            let records = Records::decode(Bytes::from(plain));
            Ok(records.map_err(|error| it.corruption_error(&path, &error.to_string()))?.records)
        };
        self.run_blocking(decode).await
    }

    /// Returns the content of a data file, once it has been compared with the checksum in its name.
    pub(crate) async fn read_verified(&self, file: &DataFile) -> Result<Bytes> {
        let path = data_path(&file.name);
        let content =
            self.get(&path).await?.ok_or_else(|| self.corruption_error(&path, "it is missing"))?;
        let name = file.name.clone();
        let check = move |it: &Repository| {
            if it.matches_checksum(name, &content) {
                Ok(content)
            } else {
                Err(it.corruption_error(&path, "its checksum is wrong"))
            }
        };
        self.run_blocking(check).await
    }

    fn matches_checksum(&self, name: String, content: &[u8]) -> bool {
        let mut crc = crc64fast::Digest::new();
        crc.write(content);
        let is_known = self.verified_crcs.lock().get(&name) == Some(&crc.sum64());
        let is_whole = is_known || name.ends_with(&sha256(content));
        self.verified_crcs.lock().extend(is_whole.then_some((name, crc.sum64())));
        is_whole
    }

    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Repository) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let Some(threads) = self.spawn_blocking else { return work(self) };
        let repository = self.clone();
        let result = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&result);
        threads(Box::new(move || *slot.lock() = Some(work(&repository)))).await;
        let result = result.lock().take();
        result.unwrap_or_else(|| {
            Err(Error::Storage("a thread has ended without a result".to_string()))
        })
    }

    pub async fn data_files(&self) -> Result<Listing> {
        self.list(DATA_DIRECTORY).await
    }

    /// Whether a data file is there in its full size. A listing of [`Repository::data_files`] saves the request.
    pub async fn has_data_file(&self, file: &DataFile, listing: &Listing) -> Result<bool> {
        if let Some(listed) = listing.get(&file.name) {
            return Ok(listed.bytes == file.stored_bytes);
        }
        match self.read_verified(file).await {
            Err(Error::Corrupted { .. }) => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// Like [`Repository::has_data_file`], but fails for the first file that is not there.
    pub(crate) async fn check_present(
        &self,
        files: Vec<&DataFile>,
        listing: &Listing,
    ) -> Result<()> {
        for file in files {
            if listing.get(&file.name).is_none_or(|listed| listed.bytes != file.stored_bytes) {
                self.read_verified(file).await?;
            }
        }
        Ok(())
    }

    /// Returns the files of a backup that may have been written after its manifest.
    pub(crate) async fn changed_files<'a>(
        &self,
        manifest: &'a Manifest,
        listing: &Listing,
    ) -> Result<Vec<&'a DataFile>> {
        let published = self.stat(&manifest_path(manifest.number)).await?;
        let published_ms = published.map_or(i64::MAX, |listed| listed.modified_ms);
        let is_changed = |file: &&DataFile| {
            listing.get(&file.name).is_some_and(|listed| listed.modified_ms >= published_ms)
        };
        Ok(manifest.files().filter(is_changed).collect())
    }

    pub async fn delete_data_file(&self, name: &str) -> Result<()> {
        self.delete(&data_path(name)).await
    }

    /// Returns the number below which backups have expired, if any have.
    pub(crate) async fn read_oldest_hint(&self) -> Result<Option<u64>> {
        let noted = self.get(&OLDEST_FILE.into()).await?;
        Ok(noted.and_then(|text| str::from_utf8(&text).ok()?.parse().ok()))
    }

    /// Leaves a hint at where the numbers will begin.
    pub(crate) async fn write_oldest_hint(&self, number: u64) -> Result<()> {
        self.put(&OLDEST_FILE.into(), number.to_string().into()).await
    }

    pub(crate) async fn delete_manifest(&self, number: u64) -> Result<()> {
        self.delete(&manifest_path(number)).await
    }

    /// Returns the error for a manifest that contradicts itself or its files.
    pub(crate) fn inconsistent_manifest_error(&self, manifest: &Manifest, reason: &str) -> Error {
        self.corruption_error(&manifest_path(manifest.number), reason)
    }

    async fn read_manifest(&self, path: &Path) -> Result<Option<Manifest>> {
        let Some(content) = self.get(path).await? else { return Ok(None) };
        let json = &self.unseal(path, &content)?;
        // The format first: the other fields of a later one may not parse.
        #[derive(serde::Deserialize)]
        struct Head {
            format: u32,
        }
        let corrupted = |error: serde_json::Error| self.corruption_error(path, &error.to_string());
        let Head { format } = serde_json::from_slice(json).map_err(corrupted)?;
        self.check_format(path, format, MANIFEST_FORMAT)?;
        let mut manifest: Manifest = serde_json::from_slice(json).map_err(corrupted)?;
        if format == 1 {
            // It has no gaps, so only its own moment is certain.
            (manifest.since, manifest.cluster.lacks_deletion_records) = (None, true);
        }
        Ok(Some(manifest))
    }

    pub(crate) fn check_format(&self, path: &Path, format: u32, known: u32) -> Result<()> {
        if format > known {
            return Err(Error::Refused(format!(
                "{}/{path} has format {format}, and this skerry knows only {known}; use the version that wrote it",
                self.location
            )));
        }
        Ok(())
    }

    fn encode_manifest(&self, manifest: &Manifest) -> Result<Bytes> {
        let json = serde_json::to_string(manifest).expect("its maps have text as keys") + "\n";
        self.seal(json.into())
    }

    /// Returns `json_lines`, or the key's name and `json_lines` encrypted. A checksum follows.
    pub(crate) fn seal(&self, plain: Vec<u8>) -> Result<Bytes> {
        let head = self.key.as_ref().map(|key| format!("{KEY_LINE_PREFIX}{}\n", key.fingerprint()));
        let body = [head.unwrap_or_default().into(), self.encrypt(plain)?].concat();
        Ok([&body, sha256(&body).as_bytes(), b"\n"].concat().into())
    }

    /// Undoes [`Repository::seal`]. A wrong key must not pass for corruption, which a backup would try to repair.
    pub(crate) fn unseal<'a>(&self, path: &Path, content: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        let (body, checksum) = content.split_at(content.len().saturating_sub(CHECKSUM_LINE_BYTES));
        if checksum != format!("{}\n", sha256(body)).as_bytes() {
            return Err(self.corruption_error(path, "its checksum is wrong"));
        }
        let mut lines = body.splitn(2, |byte| *byte == b'\n');
        let needed =
            lines.next().and_then(|line| str::from_utf8(line).ok()?.strip_prefix(KEY_LINE_PREFIX));
        let reason = match (needed, self.key.as_deref().map(EncryptionKey::fingerprint)) {
            (None, None) => return Ok(body.into()),
            (needed, given) if needed == given => {
                return self.decrypt(path, lines.next().unwrap_or_default());
            }
            (Some(needed), Some(given)) => {
                format!("encrypted with key {needed}, and --key-file has key {given}")
            }
            (Some(needed), None) => {
                format!("encrypted with key {needed}; name its file with --key-file")
            }
            (None, Some(_)) => {
                "not encrypted; leave out --key-file, or choose another place".to_string()
            }
        };
        Err(Error::Refused(format!("the backups in {} are {reason}", self.location)))
    }

    fn encrypt(&self, plain: Vec<u8>) -> Result<Vec<u8>> {
        let Some(key) = &self.key else { return Ok(plain) };
        key.encrypt(&plain).map_err(|error| Error::Refused(format!("cannot encrypt: {error}")))
    }

    fn decrypt<'a>(&self, path: &Path, content: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        let Some(key) = &self.key else { return Ok(content.into()) };
        key.decrypt(content)
            .map(Cow::Owned)
            .map_err(|error| self.corruption_error(path, &error.to_string()))
    }

    pub(crate) async fn list(&self, folder: &str) -> Result<Listing> {
        let folder = Path::from(folder);
        let listed: Result<Vec<_>, _> = self.store.list(Some(&folder)).try_collect().await;
        let listed = listed.map_err(|error| self.storage_error("list", &folder, error))?;
        Ok(listed
            .iter()
            .filter_map(|object| {
                Some((object.location.filename()?.to_string(), FileMeta::from_object(object)))
            })
            .collect())
    }

    pub(crate) async fn get(&self, path: &Path) -> Result<Option<Bytes>> {
        match async { read_body(self.store.get(path).await?).await }.await {
            Ok(content) => Ok(Some(content)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.storage_error("read", path, error)),
        }
    }

    /// Returns `None` if there is no such file.
    pub(crate) async fn stat(&self, path: &Path) -> Result<Option<FileMeta>> {
        match self.store.head(path).await {
            Ok(found) => Ok(Some(FileMeta::from_object(&found))),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.storage_error("read", path, error)),
        }
    }

    pub(crate) async fn put(&self, path: &Path, content: Bytes) -> Result<()> {
        let written = self.store.put(path, content.into()).await;
        written.map(drop).map_err(|error| self.storage_error("write", path, error))
    }

    pub(crate) async fn delete(&self, path: &Path) -> Result<()> {
        match self.store.delete(path).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(self.storage_error("delete", path, error)),
        }
    }

    pub(crate) fn storage_error(
        &self,
        verb: &str,
        path: &Path,
        source: object_store::Error,
    ) -> Error {
        let action = format!("{verb} {}/{path}", self.location);
        Error::ObjectStore { action, source: Box::new(source) }
    }

    pub(crate) fn corruption_error(&self, path: &Path, reason: &str) -> Error {
        Error::Corrupted { file: format!("{}/{path}", self.location), reason: reason.to_string() }
    }
}

/// Why a block cannot be decompressed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecompressError {
    #[error("it is too short for the {size} bytes that it claims")]
    TooShort { size: usize },

    #[error(transparent)]
    Lz4(#[from] lz4_flex::block::DecompressError),
}

/// The size in front of the block is checked first, because that much memory is taken at once.
pub(crate) fn decompress(content: &[u8]) -> Result<Vec<u8>, DecompressError> {
    let (size, block) = lz4_flex::block::uncompressed_size(content)?;
    if size > block.len().saturating_mul(COMPRESSION_RATIO_MAX) {
        return Err(DecompressError::TooShort { size });
    }
    Ok(lz4_flex::block::decompress(block, size)?)
}

async fn read_body(found: GetResult) -> object_store::Result<Bytes> {
    let GetResultPayload::File(file, _) = &found.payload else { return found.bytes().await };
    // `bytes` would first fill its buffer with zeros. Unoptimised, as that crate is here, it took 40% of a restore.
    let mut file = file;
    let mut content = Vec::new();
    match file.read_to_end(&mut content) {
        Ok(_) => Ok(content.into()),
        Err(error) => Err(object_store::Error::Generic { store: "folder", source: error.into() }),
    }
}

/// Returns the folder that a location names, or `None` for the URL of an object store.
pub fn local_directory(location: &str) -> Option<&str> {
    location.strip_prefix("file://").or(Some(location).filter(|it| !it.contains("://")))
}

/// Returns the absolute path of a folder or file without links, and any other location as it is.
pub fn canonicalize_location(location: &str) -> String {
    let path = local_directory(location).and_then(|path| std::fs::canonicalize(path).ok());
    path.map_or(location.to_string(), |path| path.display().to_string())
}

/// Parses the URL of an object store. It may not hold secrets, because it is shown and stored.
pub fn parse_url(location: &str) -> Result<Url> {
    let refused = |reason: &str| Err(Error::Refused(reason.to_string()));
    match Url::parse(location) {
        Err(error) => refused(&format!("{location} is not a URL: {error}")),
        Ok(url) if url.password().is_some() || url.query().is_some() => refused(
            "a URL of backups has no password or query; set AWS_ACCESS_KEY_ID, AWS_ENDPOINT and the like instead",
        ),
        Ok(url) if url.scheme() == "memory" => refused("a backup in memory would be lost at once"),
        Ok(url) => Ok(url),
    }
}

/// Other variables must not count: the store would take `TOKEN` or `REGION` for its own.
pub(crate) fn object_store_variables() -> impl Iterator<Item = (String, String)> {
    let all = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    all.filter(|(name, _)| VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}

/// An invalid environment variable. The error has only its name, because the value may be a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VariableError {
    #[error("{name} must begin with https:// or http://")]
    NotUrl { name: String },

    #[error("{name} contains a line break or another control character")]
    ControlCharacter { name: String },
}

/// The store's client panics on these two common mistakes.
pub(crate) fn check_variable((name, value): (String, String)) -> Result<(), VariableError> {
    let is_url = value.starts_with("http://") || value.starts_with("https://");
    if (name.ends_with("_ENDPOINT") || name.contains("_ENDPOINT_URL")) && !is_url {
        return Err(VariableError::NotUrl { name });
    }
    if name.starts_with("AWS_") && value.contains(char::is_control) {
        Err(VariableError::ControlCharacter { name })
    } else {
        Ok(())
    }
}

pub(crate) fn size_of_record(record: &Record) -> u64 {
    (record.key.len() + record.value.len()) as u64
}

fn manifest_path(number: u64) -> Path {
    format!("{MANIFEST_DIRECTORY}/{number:06}").into()
}

fn unfinished_path(increment: u64) -> Path {
    match increment {
        0 => UNFINISHED_FILE.into(),
        _ => format!("{INCREMENT_DIRECTORY}/{increment}").into(),
    }
}

fn data_path(name: &str) -> Path {
    format!("{DATA_DIRECTORY}/{name}").into()
}
