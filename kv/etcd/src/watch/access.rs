//! Checks the watchers of a stream again, after the tenant's users or roles have changed.

use std::sync::Arc;

use skerry_proto::etcdserverpb::RangeRequest;
use skerry_raftstore::engine::KeyRange;

use super::spec::WatchSpec;
use crate::reader::TenantReader;
use crate::{Credentials, Host, Request, Result, auth};

/// Returns the ids of the `watchers` whose keys the caller may no longer read.
///
/// Fails instead if that is all of them, or if the caller may no longer make `required`. etcd's Go client reports the
/// error of a stream to the application, whereas it closes the channel of a canceled watcher without one.
pub(super) fn denied_watchers(
    host: &Host,
    reader: &TenantReader,
    credentials: &Credentials,
    required: &Request,
    watchers: &[(i64, Arc<WatchSpec>)],
) -> Result<Vec<i64>> {
    let mut denied = Vec::new();
    for (id, spec) in watchers {
        // Each watcher counts like a row, so that a stream with many is checked on a blocking thread.
        reader.rows.count_read(0)?;

        let KeyRange { start, end } = spec.range.clone();
        let range_end = if end.is_empty() { "\0".into() } else { end };
        let read = Request::Range(RangeRequest { key: start, range_end, ..Default::default() });
        match auth::authorize(host, reader, credentials, &read) {
            Err(error) if error.is_access_denied() && denied.len() + 1 < watchers.len() => {
                denied.push(*id)
            }
            result => result?,
        }
    }

    auth::authorize(host, reader, credentials, required)?;
    Ok(denied)
}
