//! A simulated object store. It knows the cluster that has written each object, and checks that none extends the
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

pub(super) const OUTAGE_MAX: Moment = 25 * SECOND;
/// One copy of a cluster may add a manifest while another adds a segment. Outages prolong that race.
const RACE_MAX: Moment = 2 * OUTAGE_MAX;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Outage {
    Fails,
    Hangs,
    /// Like a gateway without its backend: reads find nothing, and writes fail.
    NotFound,
}

#[derive(Clone)]
struct Object {
    content: Bytes,
    written_at: Moment,
    version: u64,
    /// `None` if a fault or a command has written it.
    writer: Option<u64>,
}

#[derive(Default)]
pub(super) struct BucketState {
    objects: BTreeMap<Path, Object>,
    /// With its end.
    pub(super) outage: Option<(Outage, Moment)>,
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
    /// Whether it responds at once, and without faults.
    is_reliable: bool,
}

impl Bucket {
    pub(super) fn new(url: String) -> Bucket {
        Bucket { url, ..Bucket::default() }
    }

    pub(super) fn open(&self, writer: Option<Lineage>) -> Repository {
        Repository::with_store(Arc::new(Bucket { writer, ..self.clone() }), &self.url)
    }

    /// Returns a copy of the present objects that has no faults.
    pub(super) fn reliable_copy(&self) -> Repository {
        let state =
            BucketState { objects: lock(&self.state).objects.clone(), ..BucketState::default() };
        Bucket { state: Arc::new(Mutex::new(state)), is_reliable: true, ..self.clone() }.open(None)
    }

    /// Loses or overwrites one of the newest objects of some kind.
    pub(super) fn damage(&self) {
        let prefix = pick(&["log", "log", "log", "data", "data", "backups", "owner"]);
        let mut state = lock(&self.state);
        let paths = state.objects.keys().filter(|path| path.as_ref().starts_with(prefix));
        let newest: Vec<Path> = paths.rev().take(4).cloned().collect();
        // A log without any segment counts as unmounted, and waits for an operator.
        if newest.len() <= usize::from(prefix == "log") {
            return;
        }

        let path = pick(&newest);
        let old = state.objects.remove(&path).expect("it was listed");
        state.damaged_at = Some(now());
        if percent(50) {
            return count_event(path.as_ref(), "fault: object lost");
        }
        count_event(path.as_ref(), "fault: object overwritten");
        state.objects.insert(path, Object::new(vec![0; old.content.len()].into(), None));
    }

    /// Waits for a request to arrive. Returns whether it can see the objects.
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

    /// Compares timestamps with the true lineage, and so does not rely on the stamps that it tests.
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
            if !path.as_ref().starts_with(series) && now() < object.written_at + RACE_MAX {
                continue;
            }

            let copy = self.reliable_copy();
            let read_ts = async {
                if series == "log" {
                    return Ok(copy.segment_header(copy.last_segment().await?).await?.closed_ts);
                }
                copy.require_manifest(None).await.map(|manifest| manifest.ts)
            };
            let ts =
                read_ts.now_or_never().expect("the copy never waits").expect("the object is whole");
            check(lineage.contains(writer, ts), LOCATION_HAS_ONE_HISTORY, || {
                format!("{lineage:?} adds {path} to {} of branch {writer} at {ts}", newest.location)
            });
            count_event(&self.url, "owner: location inherited by a copy");
        }
    }

    fn list_objects(&self, folder: &Path) -> Vec<ObjectMeta> {
        let state = lock(&self.state);
        let inside = state
            .objects
            .range(folder..)
            .take_while(|(path, _)| path.as_ref().starts_with(folder.as_ref()));
        inside.map(|(path, object)| object.meta(path)).collect()
    }

    async fn request_listing(self, folder: Option<Path>) -> Result<Vec<ObjectMeta>> {
        let is_visible = self.simulate_request().await?;
        Ok(if is_visible { self.list_objects(&folder.unwrap_or_default()) } else { Vec::new() })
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
        let written =
            deliver(latency(), Box::new(move || bucket.write(path, payload.into(), &options.mode)));
        written.await?;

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

    fn list(&self, folder: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let listing = stream::once(self.clone().request_listing(folder.cloned()));
        listing.map_ok(|objects| stream::iter(objects).map(Ok)).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, folder: Option<&Path>) -> Result<ListResult> {
        // Only the log is listed in this way, and all its objects are one folder down.
        let objects = self.clone().request_listing(folder.cloned()).await?;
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

fn latency() -> Moment {
    between(MILLISECOND, if should_inject_fault(5) { 2 * SECOND } else { 30 * MILLISECOND })
}

fn unavailable_error() -> Error {
    Error::Generic { store: "simulated", source: "503".into() }
}

fn not_found(path: &Path) -> Error {
    Error::NotFound { path: path.to_string(), source: "404".into() }
}
