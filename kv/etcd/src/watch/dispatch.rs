//! The task that reads a tenant's new events for its `group`, and ends the streams that the replica cannot serve. It
//! has no timer while the replica is well, and never wakes the region.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::task::Waker;

use futures_channel::mpsc;
use futures_util::StreamExt as _;
use parking_lot::Mutex;

use super::cache::EncodedEvent;
use super::group::WatcherGroup;
use super::{NO_REPLICA, REVISION_REGRESSED, sleep_before_retry, yield_now};
use crate::host::{Consistency, Host};
use crate::reader::TenantReader;
use crate::rows::LogPosition;
use crate::{Error, Result, TenantId};

/// The task lets others run once it has found this many watchers.
const MATCHES_PER_YIELD: usize = 16 << 10;

pub(super) async fn run(
    host: Arc<Host>,
    tenant: TenantId,
    group: Arc<Mutex<WatcherGroup>>,
    mut notices: mpsc::Receiver<()>,
) {
    while notices.next().await.is_some() {
        loop {
            match dispatch_chunk(&host, tenant, &group).await {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => break,
                Err(error) if error == Error::REFUSED => sleep_before_retry(&host).await,
                Err(error) => break group.lock().fail(&error),
            }
        }
    }
}

/// All rows of the log from `start` to before `end`.
struct LogChunk {
    start: LogPosition,
    events: VecDeque<EncodedEvent>,
    end: LogPosition,
    is_last: bool,
}

/// Dispatches about `batch_bytes` of the log. Breaks at its end.
async fn dispatch_chunk(
    host: &Host,
    tenant: TenantId,
    group: &Mutex<WatcherGroup>,
) -> Result<ControlFlow<()>> {
    host.replicas.status(tenant).ok_or(NO_REPLICA)?;
    // Before the view, which therefore has all rows up to here.
    let (mut next, with_prev_kv) = match group.lock() {
        group if group.len() == 0 => return Ok(ControlFlow::Break(())),
        group => (group.next_position, group.needs_prev_kv()),
    };
    let view = host.replicas.view(tenant, Consistency::Serializable).await?;
    let header = host.header(tenant, 0, view.term);
    let record = host.cluster.tenant(tenant);
    let bytes_max = host.config.batch_bytes;
    let reading = host.read(tenant, move || {
        let reader = TenantReader::new(view.view.clone(), tenant)?;
        reader.check_open(record.as_deref())?;
        read_chunk(&reader, next, with_prev_kv, bytes_max)
    });
    let mut rows = reading.await?;
    while next < rows.end {
        let wakers = {
            let mut group = group.lock();
            let mut matches = 0;
            // All watchers have gone, and a new one has set the position.
            if group.next_position != next {
                return Ok(ControlFlow::Continue(()));
            }
            if next < rows.start {
                group.skip_to(rows.start);
            }
            while matches < MATCHES_PER_YIELD
                && let Some(event) = rows.events.pop_front()
            {
                matches += group.dispatch(event);
            }
            next = rows.events.front().map_or(rows.end, |event| event.position);
            group.header = header;
            group.advance(next)
        };
        wakers.into_iter().for_each(Waker::wake);
        yield_now().await;
    }
    Ok(if rows.is_last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
}

fn read_chunk(
    reader: &TenantReader,
    next: LogPosition,
    with_prev_kv: bool,
    bytes_max: usize,
) -> Result<LogChunk> {
    let start = next.max(LogPosition::revision_start(reader.state.removing));
    let end = LogPosition::revision_start(reader.state.revision + 1);
    if end < next {
        return Err(REVISION_REGRESSED);
    }
    let mut rows = LogChunk { start, events: VecDeque::new(), end, is_last: true };
    let mut bytes = 0;
    reader.scan_changes(start, |change| {
        if bytes >= bytes_max {
            (rows.end, rows.is_last) = (change.position, false);
            return Ok(ControlFlow::Break(()));
        }
        let event = EncodedEvent::new(reader, &change, with_prev_kv)?;
        bytes += event.bytes();
        rows.events.push_back(event);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(rows)
}
