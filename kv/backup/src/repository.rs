//! A directory or bucket of backups. Its files are written with checksums, which every read verifies.
//!
//! An object store may list a new object late, but returns it at once when it is requested by name. So backups are
//! found by probing the neighbours of known numbers: those in the listing, and the oldest one that expiry has kept.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::ops::RangeInclusive;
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
use crate::error::{Error, Result, ignore_corrupted};
use crate::manifest::{DataFile, MANIFEST_FORMAT, MANIFEST_FORMAT_MIN, Manifest};

const MANIFEST_DIRECTORY: &str = "backups";
const DATA_DIRECTORY: &str = "data";
const UNFINISHED_FILE: &str = "unfinished";
const INCREMENT_DIRECTORY: &str = "increments";
const OLDEST_FILE: &str = "oldest";

/// Begins the first line of an encrypted manifest.
const KEY_LINE_PREFIX: &str = "encrypted with key ";

/// The prefixes of the environment variables that configure an object store.
const VARIABLE_PREFIXES: [&str; 3] = ["AWS_", "AZURE_", "GOOGLE_"];

/// The length of a manifest's last line: 64 hexadecimal digits and a newline.
const CHECKSUM_LINE_BYTES: usize = 65;

/// The highest compression ratio that LZ4 can reach.
const COMPRESSION_RATIO_MAX: usize = 255;

/// The files of one directory, by name.
pub type Listing = BTreeMap<String, FileMeta>;

/// The metadata of a file, which an object store returns without reading the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileMeta {
    pub bytes: u64,
    /// The modification time in Unix milliseconds, by the object store's clock.
    pub(crate) modified_ms: i64,
    /// Changes when the file is written again.
    pub(crate) fingerprint: u64,
}

impl FileMeta {
    fn from_object(object: &ObjectMeta) -> FileMeta {
        let modified_ms = object.last_modified.timestamp_millis();
        let identity =
            format!("{} {} {modified_ms} {:?}", object.location, object.size, object.e_tag);

        let mut digest = crc64fast::Digest::new();
        digest.write(identity.as_bytes());
        FileMeta { bytes: object.size, modified_ms, fingerprint: digest.sum64() }
    }
}

/// The manifest that was read last, with the metadata that its file had just before the read.
pub(crate) type ManifestCache = Arc<Mutex<Option<(FileMeta, Manifest)>>>;

/// Runs a function on another thread. The future completes when the function has returned.
pub type SpawnBlocking = fn(Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()>;

/// A handle to the directory or bucket that holds the backups of one cluster. Clones share their caches.
#[derive(Clone)]
pub struct Repository {
    pub(crate) store: Arc<dyn ObjectStore>,
    location: String,
    canonical_location: String,
    /// The path of the location, if it is a directory.
    directory: Option<String>,
    pub(crate) key: Option<Arc<EncryptionKey>>,
    spawn_blocking: Option<SpawnBlocking>,
    /// The CRC of each data file that has matched its SHA-256. A restore reads files twice, and a CRC costs far less.
    verified_crcs: Arc<Mutex<BTreeMap<String, u64>>>,
    manifest_cache: Option<ManifestCache>,
}

impl Repository {
    /// Opens a directory, or a URL such as `s3://bucket/path`. Credentials come from the environment.
    pub fn open(location: &str) -> Result<Repository> {
        Repository::open_with(location, object_store_variables().collect())
    }

    /// Opens a location, and configures its object store with `variables` instead of the environment.
    pub(crate) fn open_with(
        location: &str,
        variables: Vec<(String, String)>,
    ) -> Result<Repository> {
        let open_error = |reason: &dyn std::fmt::Display| {
            Error::Refused(format!("{location} cannot hold backups: {reason}"))
        };

        let store: Arc<dyn ObjectStore> = match local_directory(location) {
            Some(directory) => {
                check_is_directory(directory)?;
                let store = LocalFileSystem::new_with_prefix(directory)
                    .map_err(|error| open_error(&error))?;
                Arc::new(store.with_fsync(true).with_automatic_cleanup(true))
            }
            None => {
                let url = parse_url(location)?;
                for variable in &variables {
                    check_variable(variable.clone()).map_err(|error| open_error(&error))?;
                }

                // This fails only if a provider is already installed.
                #[allow(
                    deprecated,
                    reason = "ring has no post-quantum key exchange; see docs/decisions/dependencies.md"
                )]
                let _ = rustls::crypto::ring::default_provider().install_default();
                let (store, prefix) = object_store::parse_url_opts(&url, variables)
                    .map_err(|error| open_error(&error))?;
                Arc::new(PrefixStore::new(store, prefix))
            }
        };

        let canonical_location = canonicalize_location(location.trim_end_matches('/'));
        let directory = local_directory(location).map(String::from);
        Ok(Repository { canonical_location, directory, ..Repository::with_store(store, location) })
    }

    /// Returns a repository in the given object store. `location` is its name in messages.
    pub fn with_store(store: Arc<dyn ObjectStore>, location: &str) -> Repository {
        Repository {
            store,
            location: location.trim_end_matches('/').to_string(),
            canonical_location: location.to_string(),
            directory: None,
            key: None,
            spawn_blocking: None,
            verified_crcs: Arc::default(),
            manifest_cache: None,
        }
    }

    /// Like [`Repository::open`], but creates a missing directory, which only its owner may read.
    pub fn open_or_create(location: &str) -> Result<Repository> {
        if let Some(directory) = local_directory(location) {
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
            created
                .map_err(|source| Error::Io { action: format!("create {directory}"), source })?;
        }
        Repository::open(location)
    }

    /// Returns an empty repository for tests and the simulator.
    pub fn in_memory() -> Repository {
        Repository::with_store(Arc::new(InMemory::new()), "memory")
    }

    /// Sets the key that encrypts new files. Backups with another key, or without one, are then rejected.
    pub fn with_key(self, key: Option<EncryptionKey>) -> Repository {
        Repository { key: key.map(Arc::new), ..self }
    }

    /// Moves the hashing, compression and encryption of data files to other threads.
    pub fn with_spawn_blocking(self, spawn_blocking: SpawnBlocking) -> Repository {
        Repository { spawn_blocking: Some(spawn_blocking), ..self }
    }

    /// Avoids downloading the same manifest again as long as its file is unchanged.
    pub(crate) fn with_manifest_cache(self, cache: ManifestCache) -> Repository {
        Repository { manifest_cache: Some(cache), ..self }
    }

    pub fn location(&self) -> &str {
        &self.location
    }

    /// Like [`Repository::location`], but equal for all paths that lead to the same directory.
    pub(crate) fn canonical_location(&self) -> &str {
        &self.canonical_location
    }

    /// Returns the numbers of the backups, in order. Some may have been deleted a moment ago.
    pub async fn backup_numbers(&self) -> Result<Vec<u64>> {
        let names = self.list(MANIFEST_DIRECTORY).await?;
        let mut numbers: Vec<u64> = names.keys().filter_map(|name| name.parse().ok()).collect();
        if let Some(oldest) = self.read_oldest_hint().await?
            && !numbers.contains(&oldest)
            && self.get(&manifest_path(oldest)).await?.is_some()
        {
            numbers.push(oldest);
        }

        // The listing may be stale, so probe beyond both of its ends.
        let mut first = numbers.iter().copied().min().unwrap_or(1);
        let mut last = numbers.iter().copied().max().unwrap_or(0);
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
        if let Some((cached_file, manifest)) = &*cache.lock()
            && *cached_file == file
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

    /// Returns when a manifest was written, in Unix milliseconds by the object store's clock.
    pub(crate) async fn published_ms(&self, number: u64) -> Result<Option<i64>> {
        Ok(self.stat(&manifest_path(number)).await?.map(|meta| meta.modified_ms))
    }

    pub(crate) fn missing_manifest_error(&self, number: u64) -> Error {
        self.corruption_error(&manifest_path(number), "it is missing")
    }

    async fn download_manifest(&self, number: u64) -> Result<Option<Manifest>> {
        let path = manifest_path(number);
        let Some(manifest) = self.read_manifest(&path).await? else { return Ok(None) };
        if manifest.number != number {
            let reason = format!("it belongs to backup {}", manifest.number);
            return Err(self.corruption_error(&path, &reason));
        }
        Ok(Some(manifest))
    }

    /// Like [`Repository::manifest`], but treats a corrupted manifest as missing.
    pub(crate) async fn intact_manifest(&self, number: u64) -> Result<Option<Manifest>> {
        ignore_corrupted(self.manifest(number).await)
    }

    /// Returns the newest manifest that is not corrupted, among the backups up to `number_max`.
    pub async fn newest_intact_manifest(&self, number_max: u64) -> Result<Option<Manifest>> {
        let numbers = self.backup_numbers().await?;
        for number in numbers.into_iter().rev().filter(|number| *number <= number_max) {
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

    /// Returns the manifest of backup `number`, or of the newest backup if `number` is `None`. Fails if it does not
    /// exist.
    pub async fn require_manifest(&self, number: Option<u64>) -> Result<Manifest> {
        let (manifest, missing) = match number {
            Some(number) => (self.manifest(number).await?, format!("no backup {number}")),
            None => (self.newest_manifest().await?, "no backup".to_string()),
        };
        manifest.ok_or_else(|| Error::Refused(format!("{} has {missing}", self.location)))
    }

    /// Completes a backup by writing its manifest. Fails if another backup has taken its number.
    pub(crate) async fn publish(&self, manifest: &Manifest) -> Result<()> {
        let path = manifest_path(manifest.number);
        let content = self.encode_manifest(manifest)?;
        let conflict_error =
            || Error::Refused(format!("another backup to {} finished first", self.location));

        // The conditional write is not enough. Another backup may have taken the number and expired since, and that
        // expiry would have deleted this backup's files too.
        if self.backup_numbers().await?.last() > Some(&manifest.number) {
            return Err(conflict_error());
        }
        if !self.create(&path, content).await? {
            return Err(conflict_error());
        }

        // The saved progress is obsolete. If it cannot be deleted, the next backup ignores it because of its number.
        let _ = self.delete(&UNFINISHED_FILE.into()).await;
        for name in self.list(INCREMENT_DIRECTORY).await.unwrap_or_default().keys() {
            let _ = self.delete(&format!("{INCREMENT_DIRECTORY}/{name}").into()).await;
        }
        Ok(())
    }

    /// Writes a new file. Returns `false` if the file already exists with different content.
    pub(crate) async fn create(&self, path: &Path, content: Bytes) -> Result<bool> {
        if self.put_if_absent(path, content.clone()).await? {
            return Ok(true);
        }

        // The file may be our own, because the object store's client retries a write whose response was lost.
        Ok(self.get(path).await? == Some(content))
    }

    /// Writes a file on the condition that it does not exist. Returns `false` if it exists.
    pub(crate) async fn put_if_absent(&self, path: &Path, content: Bytes) -> Result<bool> {
        self.check_directory_exists().await?;
        match self.store.put_opts(path, content.into(), PutMode::Create.into()).await {
            Ok(_) => Ok(true),
            Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
            Err(error) => Err(self.storage_error("write", path, error)),
        }
    }

    /// Returns the saved progress of an interrupted backup. A corrupted save is ignored, which only loses its progress.
    pub(crate) async fn load_unfinished(&self) -> Result<Option<Manifest>> {
        let read = async |increment| {
            ignore_corrupted(self.read_manifest(&unfinished_path(increment)).await)
        };
        let Some(mut draft) = read(0).await? else { return Ok(None) };

        for increment in 1.. {
            let Some(next) = read(increment).await? else { break };

            // An increment may be left over from another run, or from before the last full save.
            if next.ts != draft.ts || next.saves != draft.saves.wrapping_add(increment) {
                break;
            }

            draft.since = next.since;
            draft.progress_ts = next.progress_ts;
            draft.stamp = next.stamp;
            // Appending is enough: in `Draft::from_unfinished`, a later piece replaces an earlier one.
            draft.pieces.extend(next.pieces);
            draft.retired.extend(next.retired);
            draft.gaps.extend(next.gaps);
        }
        Ok(Some(draft))
    }

    /// Saves the progress of a running backup. Increment 0 is the whole draft, and later increments add to it.
    pub(crate) async fn save_unfinished(&self, increment: u64, manifest: &Manifest) -> Result<()> {
        self.put(&unfinished_path(increment), self.encode_manifest(manifest)?).await
    }

    /// Writes a data file for the backup at `ts`.
    pub(crate) async fn write_records(&self, ts: u64, records: Vec<Record>) -> Result<DataFile> {
        let bytes = records.iter().map(size_of_record).sum();
        let encode = move |repository: &Repository| {
            let content = repository.encrypt(lz4_flex::block::compress_prepend_size(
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

        let decode = move |repository: &Repository| {
            let encoded = decompress(&repository.decrypt(&path, &content)?)
                .map_err(|error| repository.corruption_error(&path, error))?;
            let decoded = Records::decode(Bytes::from(encoded))
                .map_err(|error| repository.corruption_error(&path, error))?;
            Ok(decoded.records)
        };
        self.run_blocking(decode).await
    }

    /// Returns the content of a data file, once it has been compared with the checksum in its name.
    pub(crate) async fn read_verified(&self, file: &DataFile) -> Result<Bytes> {
        let path = data_path(&file.name);
        let content =
            self.get(&path).await?.ok_or_else(|| self.corruption_error(&path, "it is missing"))?;

        let name = file.name.clone();
        let check = move |repository: &Repository| {
            if repository.matches_checksum(name, &content) {
                Ok(content)
            } else {
                Err(repository.corruption_error(&path, "its checksum is wrong"))
            }
        };
        self.run_blocking(check).await
    }

    /// Whether `content` has the SHA-256 in the file's name. Only the first check of a file needs to compute it.
    fn matches_checksum(&self, name: String, content: &[u8]) -> bool {
        let mut digest = crc64fast::Digest::new();
        digest.write(content);
        let crc = digest.sum64();

        let was_verified = self.verified_crcs.lock().get(&name) == Some(&crc);
        let is_intact = was_verified || name.ends_with(&sha256(content));
        if is_intact {
            self.verified_crcs.lock().insert(name, crc);
        }
        is_intact
    }

    /// Runs CPU-heavy work on another thread, or on this one if the repository has no [`SpawnBlocking`].
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Repository) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let Some(spawn_blocking) = self.spawn_blocking else { return work(self) };

        let repository = self.clone();
        let result = Arc::new(Mutex::new(None));
        let slot = Arc::clone(&result);
        spawn_blocking(Box::new(move || *slot.lock() = Some(work(&repository)))).await;

        let result = result.lock().take();
        result.unwrap_or_else(|| {
            Err(Error::Storage("a thread has ended without a result".to_string()))
        })
    }

    pub async fn data_files(&self) -> Result<Listing> {
        self.list(DATA_DIRECTORY).await
    }

    /// Whether a data file exists with its full size. `listing` is from [`Repository::data_files`]. It may be stale, so
    /// a file that it lacks is requested by name.
    pub async fn has_data_file(&self, file: &DataFile, listing: &Listing) -> Result<bool> {
        if let Some(meta) = listing.get(&file.name) {
            return Ok(meta.bytes == file.stored_bytes);
        }
        match self.read_verified(file).await {
            Err(Error::Corrupted { .. }) => Ok(false),
            other => other.map(|_| true),
        }
    }

    /// Fails for the first of `files` that is missing or has the wrong size. Reads only those that `listing` does not
    /// confirm.
    pub(crate) async fn check_present(
        &self,
        files: Vec<&DataFile>,
        listing: &Listing,
    ) -> Result<()> {
        for file in files {
            if listing.get(&file.name).is_none_or(|meta| meta.bytes != file.stored_bytes) {
                // The listing may be stale. The read fails if the file is really missing or damaged.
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
        let published_ms = self.published_ms(manifest.number).await?.unwrap_or(i64::MAX);

        let is_changed = |file: &&DataFile| {
            listing.get(&file.name).is_some_and(|meta| meta.modified_ms >= published_ms)
        };
        Ok(manifest.files().filter(is_changed).collect())
    }

    pub async fn delete_data_file(&self, name: &str) -> Result<()> {
        self.delete(&data_path(name)).await
    }

    /// Returns the number below which backups have expired, if any have.
    pub(crate) async fn read_oldest_hint(&self) -> Result<Option<u64>> {
        let hint = self.get(&OLDEST_FILE.into()).await?;
        Ok(hint.and_then(|text| str::from_utf8(&text).ok()?.parse().ok()))
    }

    /// Records the number of the oldest backup that an expiry is going to keep.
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

        // Check the format first, because the other fields of a newer format may not parse.
        #[derive(serde::Deserialize)]
        struct Header {
            format: u32,
        }
        let corrupted = |error: serde_json::Error| self.corruption_error(path, error);
        let Header { format } = serde_json::from_slice(json).map_err(corrupted)?;
        self.check_format(path, format, MANIFEST_FORMAT_MIN..=MANIFEST_FORMAT)?;
        serde_json::from_slice(json).map(Some).map_err(corrupted)
    }

    /// Fails unless the file at `path` has a format that this version can read.
    pub(crate) fn check_format(
        &self,
        path: &Path,
        format: u32,
        supported: RangeInclusive<u32>,
    ) -> Result<()> {
        if !supported.contains(&format) {
            let (min, max) = supported.into_inner();
            return Err(Error::Refused(format!(
                "{}/{path} has format {format}, but only {min} to {max} are supported; use the version that wrote it",
                self.location
            )));
        }
        Ok(())
    }

    fn encode_manifest(&self, manifest: &Manifest) -> Result<Bytes> {
        let json = serde_json::to_string(manifest).expect("all map keys are strings") + "\n";
        self.seal(json.into())
    }

    /// Encodes the content of a file that ends with its own checksum. If the repository has a key, the content is
    /// encrypted, and preceded by a line with the key's fingerprint.
    pub(crate) fn seal(&self, plaintext: Vec<u8>) -> Result<Bytes> {
        let key_line =
            self.key.as_ref().map(|key| format!("{KEY_LINE_PREFIX}{}\n", key.fingerprint()));
        let body = [key_line.unwrap_or_default().into(), self.encrypt(plaintext)?].concat();
        Ok([&body, sha256(&body).as_bytes(), b"\n"].concat().into())
    }

    /// Verifies and decodes the output of [`Repository::seal`]. A wrong key is not reported as corruption, because a
    /// backup would then try to repair it.
    pub(crate) fn unseal<'a>(&self, path: &Path, content: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        let (body, checksum) = content.split_at(content.len().saturating_sub(CHECKSUM_LINE_BYTES));
        if checksum != format!("{}\n", sha256(body)).as_bytes() {
            return Err(self.corruption_error(path, "its checksum is wrong"));
        }

        let mut lines = body.splitn(2, |byte| *byte == b'\n');
        let required_key =
            lines.next().and_then(|line| str::from_utf8(line).ok()?.strip_prefix(KEY_LINE_PREFIX));

        let reason = match (required_key, self.key.as_deref().map(EncryptionKey::fingerprint)) {
            (None, None) => return Ok(body.into()),
            (required_key, given_key) if required_key == given_key => {
                return self.decrypt(path, lines.next().unwrap_or_default());
            }
            (Some(required_key), Some(given_key)) => {
                format!("encrypted with key {required_key}, and --key-file has key {given_key}")
            }
            (Some(required_key), None) => {
                format!("encrypted with key {required_key}; name its file with --key-file")
            }
            (None, Some(_)) => {
                "not encrypted; omit --key-file, or choose another location".to_string()
            }
        };
        Err(Error::Refused(format!("the backups in {} are {reason}", self.location)))
    }

    fn encrypt(&self, plaintext: Vec<u8>) -> Result<Vec<u8>> {
        let Some(key) = &self.key else { return Ok(plaintext) };
        key.encrypt(&plaintext).map_err(|error| Error::Refused(format!("cannot encrypt: {error}")))
    }

    fn decrypt<'a>(&self, path: &Path, content: &'a [u8]) -> Result<Cow<'a, [u8]>> {
        let Some(key) = &self.key else { return Ok(content.into()) };
        key.decrypt(content).map(Cow::Owned).map_err(|error| self.corruption_error(path, error))
    }

    pub(crate) async fn list(&self, directory: &str) -> Result<Listing> {
        let directory = Path::from(directory);
        let objects: Vec<ObjectMeta> = self
            .store
            .list(Some(&directory))
            .try_collect()
            .await
            .map_err(|error| self.storage_error("list", &directory, error))?;

        let mut listing = Listing::new();
        for object in &objects {
            if let Some(name) = object.location.filename() {
                listing.insert(name.to_string(), FileMeta::from_object(object));
            }
        }
        Ok(listing)
    }

    /// Returns the unverified content of a file, or `None` if the file does not exist.
    pub(crate) async fn get(&self, path: &Path) -> Result<Option<Bytes>> {
        let download = async { read_body(self.store.get(path).await?).await };
        match download.await {
            Ok(content) => Ok(Some(content)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.storage_error("read", path, error)),
        }
    }

    /// Returns the metadata of a file, or `None` if the file does not exist.
    pub(crate) async fn stat(&self, path: &Path) -> Result<Option<FileMeta>> {
        match self.store.head(path).await {
            Ok(object) => Ok(Some(FileMeta::from_object(&object))),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.storage_error("read", path, error)),
        }
    }

    pub(crate) async fn put(&self, path: &Path, content: Bytes) -> Result<()> {
        self.check_directory_exists().await?;
        match self.store.put(path, content.into()).await {
            Ok(_) => Ok(()),
            Err(error) => Err(self.storage_error("write", path, error)),
        }
    }

    /// Fails if the location is a directory that has vanished, as it does when its share is unmounted. A write would
    /// create it again, on this machine's own disk.
    async fn check_directory_exists(&self) -> Result<()> {
        let Some(directory) = self.directory.clone() else { return Ok(()) };
        self.run_blocking(move |_| check_is_directory(&directory)).await
    }

    /// Deletes a file. A missing file is not an error.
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

    pub(crate) fn corruption_error(&self, path: &Path, reason: impl ToString) -> Error {
        Error::corrupted(format!("{}/{path}", self.location), reason)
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

/// Decompresses an LZ4 block that is preceded by its uncompressed size. The size is checked first, because that much
/// memory is allocated at once.
pub(crate) fn decompress(content: &[u8]) -> Result<Vec<u8>, DecompressError> {
    let (size, block) = lz4_flex::block::uncompressed_size(content)?;
    if size > block.len().saturating_mul(COMPRESSION_RATIO_MAX) {
        return Err(DecompressError::TooShort { size });
    }
    Ok(lz4_flex::block::decompress(block, size)?)
}

async fn read_body(response: GetResult) -> object_store::Result<Bytes> {
    let GetResultPayload::File(file, _) = &response.payload else { return response.bytes().await };

    // Read a local file directly, because `GetResult::bytes` first fills its buffer with zeros. With `object_store`
    // compiled without optimisation, that took 40% of the time of a restore.
    let mut file = file;
    let mut content = Vec::new();
    match file.read_to_end(&mut content) {
        Ok(_) => Ok(content.into()),
        Err(error) => {
            Err(object_store::Error::Generic { store: "directory", source: error.into() })
        }
    }
}

/// Returns the directory that a location names, or `None` for the URL of an object store.
pub fn local_directory(location: &str) -> Option<&str> {
    if location.contains("://") { location.strip_prefix("file://") } else { Some(location) }
}

fn check_is_directory(directory: &str) -> Result<()> {
    if std::path::Path::new(directory).is_dir() {
        Ok(())
    } else {
        Err(Error::Storage(format!(
            "directory {directory} does not exist; if it is on a share, check that it is mounted"
        )))
    }
}

/// Resolves a local path to an absolute one without symbolic links. Returns any other location unchanged.
pub fn canonicalize_location(location: &str) -> String {
    let path = local_directory(location).and_then(|path| std::fs::canonicalize(path).ok());
    path.map_or(location.to_string(), |path| path.display().to_string())
}

/// Parses the URL of an object store. The URL must not contain secrets, because it is displayed and stored.
pub fn parse_url(location: &str) -> Result<Url> {
    let refused = |reason: &str| Err(Error::Refused(reason.to_string()));
    match Url::parse(location) {
        Err(error) => refused(&format!("{location} is not a URL: {error}")),
        Ok(url) if url.password().is_some() || url.query().is_some() => refused(
            "a backup URL must not have a password or query; set variables such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT",
        ),
        Ok(url) if url.scheme() == "memory" => refused("a backup in memory would be lost at once"),
        Ok(url) => Ok(url),
    }
}

/// Returns the environment variables that configure object stores. All others are left out, because the client would
/// also interpret unrelated variables such as `TOKEN` or `REGION`.
pub(crate) fn object_store_variables() -> impl Iterator<Item = (String, String)> {
    let variables = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    variables.filter(|(name, _)| VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)))
}

/// An invalid environment variable. The error has only its name, because the value may be a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VariableError {
    #[error("{name} must begin with https:// or http://")]
    NotUrl { name: String },

    #[error("{name} contains a line break or another control character")]
    ControlCharacter { name: String },
}

/// Rejects two common mistakes in a variable, on which the object store's client would panic.
pub(crate) fn check_variable((name, value): (String, String)) -> Result<(), VariableError> {
    let is_url = value.starts_with("http://") || value.starts_with("https://");
    if (name.ends_with("_ENDPOINT") || name.contains("_ENDPOINT_URL")) && !is_url {
        return Err(VariableError::NotUrl { name });
    }
    if name.starts_with("AWS_") && value.contains(char::is_control) {
        return Err(VariableError::ControlCharacter { name });
    }
    Ok(())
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
