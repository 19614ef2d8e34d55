//! The tenants of etcd's API in a backup. Each is at one revision of its own, without its history.
//!
//! A store sends a tenant in *parts*, and leaves out those whose digests the previous backup has. Each part is a data
//! file with one record, whose value is a [`Load`].

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use prost::Message as _;
use skerry_proto::backuppb::Record;
use skerry_proto::etcdpb::{ExportRequest, ExportResponse, Load};

use crate::cluster::Cluster;
use crate::error::{Error, Result};
use crate::manifest::{EtcdPart, EtcdTenant, File};
use crate::meter::Meter;
use crate::repository::Repository;

/// Together they outlast an election, and the scheduler's hearing of it.
const ATTEMPTS_MAX: u32 = 10;
const PAUSE: Duration = Duration::from_millis(200);

pub(crate) struct EtcdExporter<'a> {
    pub(crate) cluster: &'a dyn Cluster,
    pub(crate) repository: &'a Repository,
    pub(crate) meter: &'a Meter<'a>,
    pub(crate) ts: u64,
}

impl EtcdExporter<'_> {
    /// Brings a tenant up to date. Returns `None` if it is deleted, or not yet loaded.
    pub(crate) async fn run(&self, tenant: &EtcdTenant) -> Result<Option<EtcdTenant>> {
        let mut files =
            tenant.parts.iter().map(|it| (it.digest.clone(), it.file.clone())).collect();
        for attempt in 1..ATTEMPTS_MAX {
            match self.attempt(tenant, &mut files).await {
                Err(error) if error.is_temporary() => {}
                result => return result,
            }
            self.cluster.client().transport().sleep(PAUSE * attempt).await;
        }
        self.attempt(tenant, &mut files).await
    }

    /// `files` are by digest. It adds those that it writes, for the next attempt.
    async fn attempt(
        &self,
        old: &EtcdTenant,
        files: &mut BTreeMap<Bytes, File>,
    ) -> Result<Option<EtcdTenant>> {
        let known = files.keys().chain([&old.digest]).cloned().collect();
        let mut responses = self.cluster.export_etcd(ExportRequest { tenant_id: old.id, known });
        let mut new = EtcdTenant { keys: 0, parts: Vec::new(), ..old.clone() };
        while let Some(ExportResponse { part, digest, keys, revision }) =
            responses.try_next().await?
        {
            if digest == old.digest {
                return Ok(Some(old.clone()));
            } else if revision > 0 {
                return Ok(Some(EtcdTenant { revision, digest, ..new }));
            }
            if !files.contains_key(&digest) {
                let record = Record { value: part, ..Record::default() };
                files.insert(digest.clone(), self.repository.write(self.ts, vec![record]).await?);
            }
            let file = files[&digest].clone();
            // The store has read it, even if it has not sent it.
            self.meter.spend(file.bytes).await;
            new.keys += keys;
            new.parts.push(EtcdPart { digest, file });
        }
        Ok(None)
    }
}

pub async fn read_part(repository: &Repository, part: &EtcdPart) -> Result<Load> {
    let record = repository.read(&part.file).await?.pop();
    record.and_then(|record| Load::decode(record.value).ok()).ok_or_else(|| Error::Corrupted {
        file: part.file.name.clone(),
        reason: "it is no part of an etcd tenant".to_string(),
    })
}

/// Parses the list of parts in a segment of the log.
pub fn parts_of(json: &[u8]) -> Result<Vec<EtcdPart>> {
    serde_json::from_slice(json)
        .map_err(|error| Error::Corrupted { file: "a segment".into(), reason: error.to_string() })
}
