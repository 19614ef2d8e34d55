//! A simulated object store. It records which cluster wrote each object, and checks that no cluster extends the
//! history of another.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload,
    ObjectMeta, ObjectStore, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult,
    Result,
};
use parking_lot::Mutex;
use skerry_backup::Repository;

use super::history::Lineage;
use super::lock;
use super::runtime::{
    between, check, count_event, deliver, now, percent, pick, should_inject_fault, sleep,
    trace_event, unique_number,
};
use crate::clocks::true_ms;
use crate::invariants::LOCATION_HAS_ONE_HISTORY;
use crate::trace::{MILLISECOND, Moment, SECOND};

/// The longest outage of a location during the fault phase.
pub(super) const OUTAGE_MAX: Moment = 25 * SECOND;
/// One copy of a cluster may add a manifest while another adds a segment. This is how long that race is tolerated,
/// given that outages prolong it.
const RACE_MAX: Moment = 2 * OUTAGE_MAX;
/// Damage hits one of this many objects at the end of a directory.
const DAMAGE_CANDIDATES: usize = 4;

/// The ways in which a location can be unavailable.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Outage {
    /// Every request fails with a server error.
    Fails,
    /// Every request waits until the outage ends.
    Hangs,
    /// Like a gateway without its backend: reads find nothing, and writes fail.
    NotFound,
}

#[derive(Clone)]
struct Object {
    content: Bytes,
    written_at: Moment,
    /// A unique number, which serves as the ETag.
    version: u64,
    /// The branch of the cluster that wrote the object, or `None` if a fault or an operator's command did.
    writer: Option<u64>,
}

/// The objects and the faults of a location, shared by all connections to it.
#[derive(Default)]
pub(super) struct BucketState {
    objects: BTreeMap<Path, Object>,
    /// The most recent outage, and the time at which it ends.
    pub(super) outage: Option<(Outage, Moment)>,
    /// Whether a create-only put overwrites an existing object instead of failing.
    pub(super) ignores_conditions: bool,
    /// When an object was last lost or overwritten.
    pub(super) damaged_at: Option<Moment>,
}

/// A connection to one location.
#[derive(Clone, Default)]
pub(super) struct Bucket {
    pub(super) url: String,
    pub(super) state: Arc<Mutex<BucketState>>,
    /// The cluster whose schedule uses this connection.
    writer: Option<Lineage>,
    /// Whether this connection has no request latency and no outages.
    is_reliable: bool,
}

impl Bucket {
    pub(super) fn new(url: String) -> Bucket {
        Bucket { url, ..Bucket::default() }
    }

    /// Opens the location as a repository. With a `writer`, each write is checked against that cluster's lineage.
    pub(super) fn open(&self, writer: Option<Lineage>) -> Repository {
        Repository::with_store(Arc::new(Bucket { writer, ..self.clone() }), &self.url)
    }

    /// Returns a snapshot of the current objects, which can be read without delays or faults.
    pub(super) fn reliable_copy(&self) -> Repository {
        let state =
            BucketState { objects: lock(&self.state).objects.clone(), ..BucketState::default() };
        Bucket { state: Arc::new(Mutex::new(state)), is_reliable: true, ..self.clone() }.open(None)
    }

    /// Picks a random kind of object, and deletes one of the newest or overwrites it with zeros.
    pub(super) fn damage(&self) {
        let prefix = pick(&["log", "log", "log", "data", "data", "backups", "owner"]);
        let mut state = lock(&self.state);
        let paths = state.objects.keys().filter(|path| path.as_ref().starts_with(prefix));
        let newest: Vec<Path> = paths.rev().take(DAMAGE_CANDIDATES).cloned().collect();
        // Never damage the only segment: an empty log counts as unmounted, and waits for an operator.
        let spared_count = if prefix == "log" { 1 } else { 0 };
        if newest.len() <= spared_count {
            return;
        }

        let path = pick(&newest);
        let original = state.objects.remove(&path).expect("the object was just listed");
        state.damaged_at = Some(now());
        if percent(50) {
            count_event(path.as_ref(), "fault: object lost");
        } else {
            count_event(path.as_ref(), "fault: object overwritten");
            state.objects.insert(path, Object::new(vec![0; original.content.len()].into(), None));
        }
    }

    /// Applies the latency and the faults of one request. Returns false if the request must find no objects.
    async fn simulate_request(&self) -> Result<bool> {
        if self.is_reliable {
            return Ok(true);
        }

        sleep(latency()).await;
        let outage = lock(&self.state).outage.filter(|(_, end)| now() < *end);
        match outage {
            Some((Outage::Fails, _)) => return Err(unavailable_error()),
            Some((Outage::NotFound, _)) => return Ok(false),
            Some((Outage::Hangs, end)) => sleep(end - now() + latency()).await,
            None if should_inject_fault(1) => return Err(unavailable_error()),
            // An outage at a random time would seldom begin between two requests of one command.
            None if should_inject_fault(2) => {
                count_event(&self.url, "fault: location responds 404 for a moment");
                lock(&self.state).outage = Some((Outage::NotFound, now() + between(1, SECOND / 2)));
                return Ok(false);
            }
            None => {}
        }
        Ok(true)
    }

    /// Executes a put that has reached the object store.
    fn write(&self, path: Path, content: Bytes, mode: &PutMode) -> Result<()> {
        let is_refused = {
            let state = lock(&self.state);
            *mode == PutMode::Create
                && !state.ignores_conditions
                && state.objects.contains_key(&path)
        };
        if is_refused {
            return Err(Error::AlreadyExists { path: path.to_string(), source: "412".into() });
        }

        let writer = self.writer.as_ref().map(|lineage| lineage.branch);
        trace_event(&self.url, format_args!("{path} is written by {writer:?}"));
        if let Some(lineage) = &self.writer {
            self.check_extends_own_history(&path, lineage);
        }
        lock(&self.state).objects.insert(path, Object::new(content, writer));
        Ok(())
    }

    /// Checks that a cluster only adds a segment or a manifest if the newest existing ones are part of its own
    /// history. It compares their timestamps with the true lineage, and so does not rely on the ownership stamps
    /// under test.
    fn check_extends_own_history(&self, path: &Path, lineage: &Lineage) {
        const SERIES: [&str; 2] = ["log", "backups"];
        if !SERIES.iter().any(|series| path.as_ref().starts_with(series)) {
            return;
        }
        check(!lock(&self.state).ignores_conditions, LOCATION_HAS_ONE_HISTORY, || {
            format!("{path} is written to a location that ignores conditional writes")
        });

        for series in SERIES {
            let Some(newest) = self.list_objects(&series.into()).pop() else { continue };
            let object = lock(&self.state).objects[&newest.location].clone();
            let Some(writer) = object.writer.filter(|writer| *writer != lineage.branch) else {
                continue;
            };
            let is_other_series = !path.as_ref().starts_with(series);
            if is_other_series && now() < object.written_at + RACE_MAX {
                continue;
            }

            // Another branch wrote the newest object. It must have done so before this cluster forked from it.
            let copy = self.reliable_copy();
            let read_ts = async {
                if series == "log" {
                    return Ok(copy.segment_header(copy.last_segment().await?).await?.closed_ts);
                }
                copy.require_manifest(None).await.map(|manifest| manifest.ts)
            };
            let ts = read_ts
                .now_or_never()
                .expect("the copy never waits")
                .expect("the object is intact");
            check(lineage.contains(writer, ts), LOCATION_HAS_ONE_HISTORY, || {
                format!("{lineage:?} adds {path} to {} of branch {writer} at {ts}", newest.location)
            });
            count_event(&self.url, "owner: location inherited by a copy");
        }
    }

    fn list_objects(&self, directory: &Path) -> Vec<ObjectMeta> {
        let state = lock(&self.state);
        let objects = state
            .objects
            .range(directory..)
            .take_while(|(path, _)| path.as_ref().starts_with(directory.as_ref()));
        objects.map(|(path, object)| object.meta(path)).collect()
    }

    async fn request_listing(self, directory: Option<Path>) -> Result<Vec<ObjectMeta>> {
        let is_visible = self.simulate_request().await?;
        Ok(if is_visible { self.list_objects(&directory.unwrap_or_default()) } else { Vec::new() })
    }

    async fn request_deletion(self, path: Path) -> Result<Path> {
        if !self.simulate_request().await? {
            return Err(not_found(&path));
        }

        if lock(&self.state).objects.remove(&path).is_some() {
            trace_event(&self.url, format_args!("{path} is deleted"));
            if path.as_ref().starts_with("backups") {
                count_event(&self.url, "owner: backup expired");
            }
        }
        Ok(path)
    }
}

impl Object {
    fn new(content: Bytes, writer: Option<u64>) -> Object {
        Object { content, written_at: now(), version: unique_number(), writer }
    }

    fn meta(&self, path: &Path) -> ObjectMeta {
        ObjectMeta {
            location: path.clone(),
            // Whole seconds, as in S3.
            last_modified: (UNIX_EPOCH + Duration::from_secs(true_ms(self.written_at) / 1_000))
                .into(),
            size: self.content.len() as u64,
            e_tag: Some(self.version.to_string()),
            version: None,
        }
    }
}

#[tonic::async_trait]
impl ObjectStore for Bucket {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        if !self.simulate_request().await? {
            return Err(not_found(path));
        }

        let bucket = self.clone();
        let path = path.clone();
        let delivery =
            deliver(latency(), Box::new(move || bucket.write(path, payload.into(), &options.mode)));
        delivery.await?;

        if should_inject_fault(10) {
            count_event(&self.url, "fault: response to a put lost");
            return Err(unavailable_error());
        }
        Ok(PutResult { e_tag: None, version: None, extensions: Default::default() })
    }

    async fn get_opts(&self, path: &Path, _: GetOptions) -> Result<GetResult> {
        let is_visible = self.simulate_request().await?;
        let object = lock(&self.state).objects.get(path).filter(|_| is_visible).cloned();
        let object = object.ok_or_else(|| not_found(path))?;
        Ok(GetResult {
            meta: object.meta(path),
            range: 0..object.content.len() as u64,
            payload: GetResultPayload::Stream(stream::iter([Ok(object.content)]).boxed()),
            attributes: Default::default(),
            extensions: Default::default(),
        })
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        paths.and_then(move |path| bucket.clone().request_deletion(path)).boxed()
    }

    fn list(&self, directory: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let listing = stream::once(self.clone().request_listing(directory.cloned()));
        listing.map_ok(|objects| stream::iter(objects).map(Ok)).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, directory: Option<&Path>) -> Result<ListResult> {
        let mut objects = self.clone().request_listing(directory.cloned()).await?;
        if directory.is_none() {
            objects.retain(|object| !object.location.as_ref().contains('/'));
            return Ok(ListResult {
                common_prefixes: Vec::new(),
                objects,
                extensions: Default::default(),
            });
        }

        // Of the directories, only the log is listed in this way, and all its objects are exactly one level deeper.
        let parents = objects.iter().filter_map(|object| object.location.as_ref().rsplit_once('/'));
        let parents: BTreeSet<&str> = parents.map(|(parent, _)| parent).collect();
        let common_prefixes = parents.into_iter().map(Path::from).collect();
        Ok(ListResult { common_prefixes, objects: Vec::new(), extensions: Default::default() })
    }

    async fn put_multipart_opts(
        &self,
        _: &Path,
        _: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        unreachable!("backups write each object with one request")
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        unreachable!("backups copy no objects")
    }
}

impl fmt::Display for Bucket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.url)
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.url)
    }
}

/// Returns the random latency of a request. A few requests are very slow.
fn latency() -> Moment {
    let latency_max = if should_inject_fault(5) { 2 * SECOND } else { 30 * MILLISECOND };
    between(MILLISECOND, latency_max)
}

fn unavailable_error() -> Error {
    Error::Generic { store: "simulated", source: "503".into() }
}

fn not_found(path: &Path) -> Error {
    Error::NotFound { path: path.to_string(), source: "404".into() }
}
