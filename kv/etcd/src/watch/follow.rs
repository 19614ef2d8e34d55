//! The task that reads a tenant's new events for its `group`, and ends the streams that the replica cannot serve. It
//! has no timer while the replica is well, and never wakes the region.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex};
use std::task::Waker;

use futures_channel::mpsc;
use futures_util::StreamExt as _;

use super::cache::Encoded;
use super::group::Group;
use super::{NO_REPLICA, WENT_BACK, pause, yield_now};
use crate::host::{Consistency, Host, lock};
use crate::reader::Reader;
use crate::rows::Position;
use crate::{Error, Result, TenantId};

/// The task lets others run once it has found this many watchers.
const MATCHES_PER_TURN: usize = 16 << 10;

pub(super) async fn run(
    host: Arc<Host>,
    tenant: TenantId,
    group: Arc<Mutex<Group>>,
    mut notices: mpsc::Receiver<()>,
) {
    while notices.next().await.is_some() {
        loop {
            match step(&host, tenant, &group).await {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => break,
                Err(error) if error == Error::REFUSED => pause(&host).await,
                Err(error) => break lock(&group).fail(&error),
            }
        }
    }
}

/// All rows of the log from `start` to before `end`.
struct Rows {
    start: Position,
    events: VecDeque<Encoded>,
    end: Position,
    is_all: bool,
}

/// Dispatches about `batch_bytes` of the log. Breaks at its end.
async fn step(host: &Host, tenant: TenantId, group: &Mutex<Group>) -> Result<ControlFlow<()>> {
    host.replicas.status(tenant).ok_or(NO_REPLICA)?;
    // Before the view, which therefore has all rows up to here.
    let (mut next, with_prev_kv) = match lock(group) {
        group if group.len() == 0 => return Ok(ControlFlow::Break(())),
        group => (group.next, group.needs_prev_kv()),
    };
    let view = host.replicas.view(tenant, Consistency::Serializable).await?;
    let (header, record) = (host.header(tenant, 0, view.term), host.cluster.tenant(tenant));
    let bytes_max = host.config.batch_bytes;
    let reading = host.read(tenant, move || {
        let reader = Reader::new(view.view.clone(), tenant)?;
        reader.check_open(record.as_deref())?;
        read(&reader, next, with_prev_kv, bytes_max)
    });
    let mut rows = reading.await?;
    while next < rows.end {
        let wakers = {
            let (mut group, mut matches) = (lock(group), 0);
            // All watchers have gone, and a new one has set the position.
            if group.next != next {
                return Ok(ControlFlow::Continue(()));
            }
            if next < rows.start {
                group.skip_to(rows.start);
            }
            while matches < MATCHES_PER_TURN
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
    Ok(if rows.is_all { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
}

fn read(reader: &Reader, next: Position, with_prev_kv: bool, bytes_max: usize) -> Result<Rows> {
    let (start, end) = (
        next.max(Position::first_of(reader.state.removing)),
        Position::first_of(reader.state.revision + 1),
    );
    if end < next {
        return Err(WENT_BACK);
    }
    let (mut rows, mut bytes) = (Rows { start, events: VecDeque::new(), end, is_all: true }, 0);
    reader.changes(start, |change| {
        if bytes >= bytes_max {
            (rows.end, rows.is_all) = (change.position, false);
            return Ok(ControlFlow::Break(()));
        }
        let event = Encoded::new(reader, &change, with_prev_kv)?;
        bytes += event.bytes();
        rows.events.push_back(event);
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(rows)
}
