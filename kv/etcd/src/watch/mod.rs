//! Watches, served by any replica. A watcher is a cursor in the tenant's log, not a queue.
//!
//! 1. The store calls [`Watches::notify`] after a replica has applied something.
//! 2. One task for each watched tenant (`dispatch`) reads the new rows of the log, and encodes each event once.
//! 3. The tenant's `group` finds the event's watchers in an `interval_tree`. It records which part of the log each has
//!    not been sent yet, and keeps the event in a `cache` of bounded size.
//! 4. A `stream` builds a response (`batch`) only when it is polled: from the cache, or else from the log itself.
//! 5. Watchers that are behind the cache share one scan (`catch_up`), which finds the rows that each must read.
//!
//! So a slow client holds no queue, and elections and snapshots need no code here.
//!
//! **Invariant.** A watcher gets its events in order, all of them, and each once. Checked by
//! `slow_and_fast_streams_get_every_event_once_and_progress_never_lies`.
//!
//! **Invariant.** A watcher has got all its events up to the revision in the header of a response, once that response
//! is complete. Only `created` and `canceled` are exempt. Checked by
//! `slow_and_fast_streams_get_every_event_once_and_progress_never_lies`.
//!
//! **Invariant.** A watcher gets no event from after its permission was revoked. `dispatch` marks all streams before it
//! passes on events from a view with other users or roles, and a marked stream checks its watchers (`access`) before it
//! begins another response. Checked by `requests_match_the_golden_scripts`.
//!
//! Only tenants with a replica on this store are served. That replica need not be the leader.

mod access;
mod batch;
mod cache;
mod catch_up;
mod dispatch;
mod group;
mod interval_tree;
mod log_index;
mod old_events;
mod output;
mod segment;
mod share;
mod spec;
mod stream;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use futures_channel::mpsc;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, try_unfold};
use parking_lot::Mutex;
use skerry_proto::etcdserverpb::{WatchRequest, WatchResponse};

use self::cache::EventCache;
use self::group::WatcherGroup;
use self::log_index::LogIndex;
pub use self::output::{ResponsePart, StreamMemory};
use self::share::CacheShare;
use self::spec::StreamId;
use self::stream::WatchStream;
use crate::error::UNAVAILABLE;
use crate::host::Host;
use crate::rows::UserId;
use crate::{Credentials, Error, Request, Result, TenantId};

// These errors have the code UNAVAILABLE, so that clients resume their watches.
const NO_REPLICA: Error =
    Error::new(UNAVAILABLE, "skerry: this store no longer has a replica of the etcd tenant");
const REVISION_REGRESSED: Error =
    Error::new(UNAVAILABLE, "skerry: the replica's revision has gone back");
const PART_COMPACTED: Error = Error::new(
    UNAVAILABLE,
    "skerry: compaction has overtaken a watch response that was being sent",
);

/// The watches of all tenants on one store.
pub struct Watches {
    host: Arc<Host>,
    /// The tenants that have at least one open stream.
    groups: Mutex<BTreeMap<TenantId, WatchedTenant>>,
    /// The memory of the watch caches and indexes of all tenants.
    cached_bytes: Arc<AtomicUsize>,
}

struct WatchedTenant {
    group: Arc<Mutex<WatcherGroup>>,
    stream_count: usize,
    /// Wakes the dispatch task, and ends it when dropped. If the channel is full, a wake-up is already pending.
    wake_sender: mpsc::Sender<()>,
}

impl Watches {
    pub fn new(host: Arc<Host>) -> Arc<Watches> {
        Arc::new(Watches { host, groups: Mutex::default(), cached_bytes: Arc::default() })
    }

    /// Returns the memory of the events that are cached for watchers.
    pub fn cached_bytes(&self) -> usize {
        self.cached_bytes.load(Ordering::Relaxed)
    }

    /// Reports that the tenant's replica has applied entries or was removed. It does not block, and may be
    /// called on any thread.
    pub fn notify(&self, tenant: TenantId) {
        if let Some(watched) = self.groups.lock().get_mut(&tenant) {
            let _ = watched.wake_sender.try_send(());
        }
    }

    /// Opens a watch stream. As in etcd, the responses continue after the last request, and end only with an error.
    pub fn open_in_parts(
        self: &Arc<Self>,
        tenant: TenantId,
        credentials: &Credentials,
        memory: Arc<dyn StreamMemory>,
        requests: BoxStream<'static, Result<WatchRequest>>,
    ) -> BoxStream<'static, Result<ResponsePart>> {
        into_parts(WatchStream::new(self.clone(), tenant, credentials.clone(), memory, requests))
    }

    /// Like [`Watches::open_in_parts`], but joins the parts into whole responses, which are not charged to `memory`. So
    /// the size of a response is bounded only if its watcher accepts fragments.
    pub fn open(
        self: &Arc<Self>,
        tenant: TenantId,
        credentials: &Credentials,
        memory: Arc<dyn StreamMemory>,
        requests: BoxStream<'static, Result<WatchRequest>>,
    ) -> BoxStream<'static, Result<WatchResponse>> {
        into_responses(self.open_in_parts(tenant, credentials, memory, requests))
    }

    /// Like [`Watches::open`], but the stream also ends once its caller may not make the `required` request.
    pub(crate) fn open_requiring(
        self: &Arc<Self>,
        tenant: TenantId,
        credentials: &Credentials,
        required: Request,
        memory: Arc<dyn StreamMemory>,
        requests: BoxStream<'static, Result<WatchRequest>>,
    ) -> BoxStream<'static, Result<WatchResponse>> {
        let mut stream =
            WatchStream::new(self.clone(), tenant, credentials.clone(), memory, requests);
        stream.require(required);
        into_responses(into_parts(stream))
    }

    /// Returns how many watchers the tenant has on this store.
    pub fn watcher_count(&self, tenant: TenantId) -> usize {
        let group = self.groups.lock().get(&tenant).map(|watched| watched.group.clone());
        group.map_or(0, |group| group.lock().len())
    }

    /// Adds a stream to the tenant's group. The first stream creates the group and starts its two tasks.
    fn register_stream(
        &self,
        tenant: TenantId,
        user: UserId,
    ) -> (Arc<Mutex<WatcherGroup>>, StreamId) {
        let mut groups = self.groups.lock();
        let mut tasks: Vec<BoxFuture<'static, ()>> = Vec::new();
        let watched = groups.entry(tenant).or_insert_with(|| {
            let (wake_sender, wake_receiver) = mpsc::channel(0);
            let (scan_sender, scan_receiver) = mpsc::channel(0);
            let host = &self.host;
            let new_share =
                || CacheShare::new(self.cached_bytes.clone(), host.config.watch_cache_bytes);
            let cache = EventCache::new(new_share());
            let log_index = LogIndex::new(new_share, host.config.batch_bytes, scan_sender);
            let group = Arc::new(Mutex::new(WatcherGroup::new(cache, log_index)));

            tasks.push(Box::pin(dispatch::run(host.clone(), tenant, group.clone(), wake_receiver)));
            tasks.push(Box::pin(catch_up::run(host.clone(), tenant, group.clone(), scan_receiver)));
            WatchedTenant { group, stream_count: 0, wake_sender }
        });
        watched.stream_count += 1;
        let group = watched.group.clone();

        // Release the map before locking the group, because `notify` must never wait for a group.
        drop(groups);
        for task in tasks {
            self.host.runtime.spawn(task);
        }
        let id = group.lock().add_stream(user);

        // The dispatch task must know the present users and roles, to notice a change.
        self.notify(tenant);
        (group, id)
    }

    /// Counts a stream as closed. The last stream removes the group and ends its tasks.
    fn unregister_stream(&self, tenant: TenantId) {
        let mut groups = self.groups.lock();
        let watched = groups.get_mut(&tenant).expect("the stream was registered");
        watched.stream_count -= 1;
        if watched.stream_count == 0 {
            let group = watched.group.clone();
            groups.remove(&tenant);
            drop(groups);
            group.lock().log_index.close();
        }
    }
}

fn into_parts(stream: WatchStream) -> BoxStream<'static, Result<ResponsePart>> {
    Box::pin(try_unfold(Box::new(stream), |mut stream| async {
        Ok(Some((stream.next().await?, stream)))
    }))
}

fn into_responses(
    parts: BoxStream<'static, Result<ResponsePart>>,
) -> BoxStream<'static, Result<WatchResponse>> {
    Box::pin(try_unfold(parts, |mut parts| async {
        Ok(output::join_parts(&mut parts).await?.map(|response| (response, parts)))
    }))
}

/// Waits for a tenth of an election timeout between attempts, while a replica installs a snapshot.
fn sleep_before_retry(host: &Host) -> BoxFuture<'static, ()> {
    host.runtime.sleep(host.config.election_timeout / 10)
}

/// Lets other tasks run once, on any runtime.
fn yield_now() -> impl Future<Output = ()> {
    let mut has_yielded = false;
    poll_fn(move |task| {
        if has_yielded {
            return Poll::Ready(());
        }
        has_yielded = true;
        task.waker().wake_by_ref();
        Poll::Pending
    })
}
