//! A store's end of the [`jobs`](crate::jobs) of backups and restores.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use prost::Message as _;
use skerry_client::Client;

use crate::error::{Error, Result};
use crate::jobs::Job;
use crate::manifest::FORMAT;
use crate::meter::Meter;
use crate::pages::Pages;
use crate::range::keyspace_of;
use crate::repository::Repository;

/// Runs a job that has `arrived` at a store, by the clock of `client`. Returns its output.
pub fn serve<'a>(
    job: &'a [u8],
    arrived: Duration,
    client: &'a Client,
    repository: &'a Repository,
) -> LocalBoxFuture<'a, Result<Bytes>> {
    Box::pin(async move {
        let unknown = || Error::Refused("the job is of another release".to_string());
        let Ok((FORMAT, job)) = serde_json::from_slice(job) else { return Err(unknown()) };
        let meter = Meter::silent();
        let output = match job {
            Job::WriteFile { pages, keyspace, ts, holders } => {
                let mut pages = Pages::decode(&pages[..]).map_err(|_| unknown())?;
                let file = pages
                    .next_file(
                        &client.in_keyspace(keyspace_of(keyspace)),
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
        Ok(serde_json::json!((output, meter.spent())).to_string().into())
    })
}
