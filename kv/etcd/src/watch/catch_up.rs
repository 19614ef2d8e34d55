//! The one scan of a tenant's log that serves all its watchers that are behind.
//!
//! 1. A stream looks for a watcher's events in the `log_index`. If that lacks the position, the stream requests it.
//! 2. The tenant's task ([`run`]) reads one [`Segment`] at a time, and wakes the streams whose positions it covers.
//! 3. Each stream reads only the rows that are its events, and only when its client takes them. Other watchers
//!    of the same keys then find these events in the cache of `old_events`.
//!
//! Segments stay for a while, so watchers share the scan even if they arrive one after another. If the index outgrows
//! its memory, late watchers need a scan of their own. The lowest position is served first, so they catch up with the
//! others, and share the rest.
//!
//! **Invariant.** While the index fits, a row is read once, and at most once more for each watcher that gets it.
//! Checked by `resuming_watchers_share_one_scan`.

use std::sync::Arc;
use std::time::Duration;

use futures_channel::mpsc;
use futures_util::StreamExt as _;
use parking_lot::Mutex;

use super::group::WatcherGroup;
use super::log_index::{Scan, ScanResult};
use super::segment::Segment;
use super::{NO_REPLICA, REVISION_REGRESSED, sleep_before_retry};
use crate::host::{Consistency, Host, Lane};
use crate::reader::TenantReader;
use crate::rows::LogPosition;
use crate::{Error, Result, TenantId};

/// The index is dropped once it has not grown for this long. Clients reconnect sooner than that.
const RETENTION: Duration = Duration::from_secs(60);

/// Serves the scan requests of a group's index until the index is closed. No timer runs while the index is empty.
pub(super) async fn run(
    host: Arc<Host>,
    tenant: TenantId,
    group: Arc<Mutex<WatcherGroup>>,
    mut wake_receiver: mpsc::Receiver<()>,
) {
    while wake_receiver.next().await.is_some() {
        loop {
            serve_requests(&host, tenant, &group).await;
            let expiry = host.runtime.now() + RETENTION;
            if host.timeout_at(expiry, wake_receiver.next()).await.flatten().is_none() {
                break;
            }
        }
        group.lock().log_index.clear();
    }
}

/// Reads one segment after another, until no request is left.
async fn serve_requests(host: &Host, tenant: TenantId, group: &Mutex<WatcherGroup>) {
    let next_scan = || {
        let mut group = group.lock();
        let log_end = group.next_position;
        group.log_index.next_scan(log_end)
    };
    while let Some(scan) = next_scan() {
        let generation = scan.generation;
        match read(host, tenant, scan).await {
            Ok(result) => {
                // If the index was cleared during the scan, the result may be from another replica's log. The request
                // is then still there, or its stream has failed.
                let mut group = group.lock();
                if group.log_index.generation == generation {
                    let streams = group.log_index.complete_scan(result);
                    let wakers = group.take_wakers(streams);
                    drop(group);
                    for waker in wakers {
                        waker.wake();
                    }
                }
            }
            Err(error) if error == Error::REFUSED => sleep_before_retry(host).await,
            Err(error) => group.lock().fail(&error),
        }
    }
}

/// Runs one scan on a blocking thread.
async fn read(host: &Host, tenant: TenantId, scan: Scan) -> Result<ScanResult> {
    host.replicas.status(tenant).ok_or(NO_REPLICA)?;
    let view = host.replicas.view(tenant, Consistency::Serializable).await?;

    let reading = host.read_blocking(tenant, Lane::CatchUp, move || {
        let reader = TenantReader::new(view.data, tenant)?;
        reader.check_open(None)?;

        // Watchers request only rows that were dispatched. If the log ends before them, the replica has lost revisions.
        let state = &reader.state;
        if scan.positions.is_empty()
            || scan.positions.end > LogPosition::revision_start(state.revision + 1)
        {
            return Err(REVISION_REGRESSED);
        }
        if scan.positions.start.revision < state.removing {
            return Ok(ScanResult::Removed { before: state.removing, compacted: state.compacted });
        }
        Segment::read(&reader, scan.positions, scan.bytes_max).map(ScanResult::Segment)
    });
    reading.await
}
