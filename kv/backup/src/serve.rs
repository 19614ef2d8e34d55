//! Runs the [`jobs`](crate::jobs) of backups and restores on a store.

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use prost::Message as _;
use skerry_base::time::MonotonicTime;
use skerry_client::Client;

use crate::cursor::ExportCursor;
use crate::error::{Error, Result};
use crate::jobs::{JOB_FORMAT, Job};
use crate::meter::ProgressMeter;
use crate::range::keyspace_from_id;
use crate::repository::Repository;

/// Runs an encoded job. `arrived` is the time at which the store received it, by the clock of `client`.
///
/// Returns JSON with the job's output and the bytes that count towards the coordinator's rate limit.
pub fn serve_job<'a>(
    job: &'a [u8],
    arrived: MonotonicTime,
    client: &'a Client,
    repository: &'a Repository,
) -> LocalBoxFuture<'a, Result<Bytes>> {
    Box::pin(async move {
        let version_error =
            || Error::Refused("the job was sent by an incompatible version".to_string());
        let Ok((JOB_FORMAT, job)) = serde_json::from_slice(job) else {
            return Err(version_error());
        };

        let meter = ProgressMeter::silent();
        let output = match job {
            Job::WriteFile { pages, keyspace, ts, holders } => {
                let mut cursor = ExportCursor::decode(&pages[..]).map_err(|_| version_error())?;
                let client = client.in_keyspace(keyspace_from_id(keyspace));
                let file = cursor.next_file(&client, repository, ts, &holders, &meter).await?;
                serde_json::json!((cursor.encode_to_vec(), file))
            }
            Job::ReadPiece(job) => job.run(arrived, client, repository, &meter).await?,
        };

        Ok(serde_json::json!((output, meter.consumed_bytes())).to_string().into())
    })
}
