//! The task that reads a tenant's new events for its `group`, and ends the streams that the replica cannot serve. It
//! has no timer while the replica is healthy, and never wakes a hibernating region.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;

use futures_channel::mpsc;
use futures_util::StreamExt as _;
use parking_lot::Mutex;

use super::cache::EncodedEvent;
use super::group::WatcherGroup;
use super::{NO_REPLICA, REVISION_REGRESSED, sleep_before_retry, yield_now};
use crate::host::{Consistency, Host};
use crate::reader::TenantReader;
use crate::rows::{CONTINUE, LogPosition, STOP};
use crate::{Error, Result, TenantId};

/// The task releases the group's lock and yields after this many matches of an event with a watcher.
const MATCHES_PER_YIELD: usize = 16 << 10;

/// After each wake-up, dispatches the log up to its end. Returns when the tenant's last stream has closed.
pub(super) async fn run(
    host: Arc<Host>,
    tenant: TenantId,
    group: Arc<Mutex<WatcherGroup>>,
    mut wake_receiver: mpsc::Receiver<()>,
) {
    while wake_receiver.next().await.is_some() {
        loop {
            match dispatch_chunk(&host, tenant, &group).await {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => break,
                Err(error) if error == Error::REFUSED => sleep_before_retry(&host).await,
                Err(error) => {
                    group.lock().fail(&error);
                    break;
                }
            }
        }
    }
}

/// All rows of the log from `start` to before `end`.
struct LogChunk {
    start: LogPosition,
    events: VecDeque<EncodedEvent>,
    end: LogPosition,
    /// Whether the chunk reaches the end of the log.
    is_last: bool,
}

/// Dispatches about `batch_bytes` of the log. Returns `Break` if nothing is left to dispatch.
async fn dispatch_chunk(
    host: &Host,
    tenant: TenantId,
    group: &Mutex<WatcherGroup>,
) -> Result<ControlFlow<()>> {
    host.replicas.status(tenant).ok_or(NO_REPLICA)?;

    // The position is read before the view is taken, so the view has all rows up to that position.
    let (position, with_prev_kv) = {
        let group = group.lock();
        ((group.len() > 0).then_some(group.next_position), group.needs_prev_kv())
    };

    let view = host.replicas.view(tenant, Consistency::Serializable).await?;
    // Each response replaces the revision 0 with its own.
    let header = host.header(tenant, 0, view.term);
    let record = host.cluster.tenant(tenant);
    let bytes_max = host.config.batch_bytes;
    let reading = host.read(tenant, move || {
        let reader = TenantReader::new(view.data.clone(), tenant)?;
        reader.check_open(record.as_deref())?;
        let chunk = position.map(|next| read_chunk(&reader, next, with_prev_kv, bytes_max));
        Ok((reader.state.auth_stamp, chunk.transpose()?))
    });
    let (auth_stamp, chunk) = reading.await?;

    // A change of users or roles has no event, and also concerns streams without watchers.
    group.lock().set_auth_stamp(auth_stamp);
    let Some((mut next, mut chunk)) = position.zip(chunk) else {
        return Ok(ControlFlow::Break(()));
    };

    while next < chunk.end {
        let wakers = {
            let mut group = group.lock();

            // If all watchers have gone meanwhile and a new one has reset the position, the chunk is obsolete.
            if group.next_position != next {
                return Ok(ControlFlow::Continue(()));
            }
            if next < chunk.start {
                group.skip_to(chunk.start);
            }

            let mut matches = 0;
            while matches < MATCHES_PER_YIELD
                && let Some(event) = chunk.events.pop_front()
            {
                matches += group.dispatch(event);
            }
            next = chunk.events.front().map_or(chunk.end, |event| event.position);
            group.header = header;
            group.advance(next)
        };

        for waker in wakers {
            waker.wake();
        }
        yield_now().await;
    }

    Ok(if chunk.is_last { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
}

/// Reads and encodes about `bytes_max` of events from `next` on. The chunk starts later if compaction has removed rows.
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

    let mut chunk = LogChunk { start, events: VecDeque::new(), end, is_last: true };
    let mut bytes = 0;
    reader.scan_changes(start, |change| {
        if bytes >= bytes_max {
            chunk.end = change.position;
            chunk.is_last = false;
            return STOP;
        }
        let event = EncodedEvent::new(reader, &change, with_prev_kv)?;
        bytes += event.bytes();
        chunk.events.push_back(event);
        CONTINUE
    })?;
    Ok(chunk)
}
