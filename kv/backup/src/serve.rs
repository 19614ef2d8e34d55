//! A store's end of the [`jobs`](crate::jobs) of backups and restores.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use prost::Message as _;
use skerry_client::Client;

use crate::cursor::ExportCursor;
use crate::error::{Error, Result};
use crate::jobs::Job;
use crate::manifest::MANIFEST_FORMAT;
use crate::meter::ProgressMeter;
use crate::range::keyspace_from_id;
use crate::repository::Repository;

/// Runs a job that has `arrived` at a store, by the clock of `client`. Returns its output.
pub fn serve_job<'a>(
    job: &'a [u8],
    arrived: Duration,
    client: &'a Client,
    repository: &'a Repository,
) -> LocalBoxFuture<'a, Result<Bytes>> {
    Box::pin(async move {
        let unknown = || Error::Refused("the job is of another release".to_string());
        let Ok((MANIFEST_FORMAT, job)) = serde_json::from_slice(job) else { return Err(unknown()) };
        let meter = ProgressMeter::silent();
        let output = match job {
            Job::WriteFile { pages, keyspace, ts, holders } => {
                let mut pages = ExportCursor::decode(&pages[..]).map_err(|_| unknown())?;
                let file = pages
                    .next_file(
                        &client.in_keyspace(keyspace_from_id(keyspace)),
                        repository,
                        ts,
                        &holders,
                        &meter,
                    )
                    .await?;
                serde_json::json!((pages.encode_to_vec(), file))
            }
            Job::ReadPiece(job) => job.run(arrived, client, repository, &meter).await?,
        };
        Ok(serde_json::json!((output, meter.consumed_bytes())).to_string().into())
    })
}
