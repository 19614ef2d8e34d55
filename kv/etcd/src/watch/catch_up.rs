//! The one scan of a tenant's log that serves all its watchers that are behind.
//!
//! 1. A stream looks for a watcher's events in the `log_index`. If that lacks the position, the stream requests it.
//! 2. The tenant's task ([`run`]) reads one [`Segment`] at a time, and wakes the streams whose positions it covers.
//! 3. Each stream reads only the rows that are its events, and only when its client takes them. Other watchers
//!    of the same keys then find them among the `old_events`.
//!
//! Segments stay for a while, so watchers share the scan even if they arrive one after another. If the index outgrows
//! its memory, late watchers need a scan of their own. The lowest position is served first, so they catch up with the
//! others, and share the rest.
//!
//! **Invariant.** While the index fits, a row is read once, and at most once more for each watcher that gets it.
//! Checked by `resuming_watchers_share_one_scan`.

use std::sync::Arc;
use std::task::Waker;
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

/// The index is dropped once it has not grown for this long. Clients reconnect within less.
const RETENTION: Duration = Duration::from_secs(60);

/// Serves the requests of a group's index, until that is closed. It has no timer while the index is empty.
pub(super) async fn run(
    host: Arc<Host>,
    tenant: TenantId,
    group: Arc<Mutex<WatcherGroup>>,
    mut notices: mpsc::Receiver<()>,
) {
    while notices.next().await.is_some() {
        loop {
            serve_requests(&host, tenant, &group).await;
            let expiry = host.runtime.now() + RETENTION;
            if host.timeout_at(expiry, notices.next()).await.flatten().is_none() {
                break;
            }
        }
        group.lock().log_index.clear();
    }
}

async fn serve_requests(host: &Host, tenant: TenantId, group: &Mutex<WatcherGroup>) {
    let next_scan = || {
        let mut group = group.lock();
        let log_end = group.next_position;
        group.log_index.next_scan(log_end)
    };
    while let Some(scan) = next_scan() {
        let generation = scan.generation;
        match read(host, tenant, scan).await {
            Ok(scanned) => {
                let mut group = group.lock();
                if group.log_index.generation == generation {
                    let streams = group.log_index.complete_scan(scanned);
                    let wakers = group.take_wakers(streams);
                    drop(group);
                    wakers.into_iter().for_each(Waker::wake);
                }
            }
            Err(error) if error == Error::REFUSED => sleep_before_retry(host).await,
            Err(error) => group.lock().fail(&error),
        }
    }
}

async fn read(host: &Host, tenant: TenantId, scan: Scan) -> Result<ScanResult> {
    host.replicas.status(tenant).ok_or(NO_REPLICA)?;
    let view = host.replicas.view(tenant, Consistency::Serializable).await?;
    let reading = host.read_blocking(tenant, Lane::CatchUp, move || {
        let reader = TenantReader::new(view.view, tenant)?;
        reader.check_open(None)?;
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
