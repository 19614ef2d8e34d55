//! The `etcdpb.Backup` service, which exports a tenant's keys, leases, users and roles for backups.
//!
//! An export reads from a single view, so neither a compaction nor a leader change disturbs it. It is split into parts,
//! whose boundaries depend on the hashes of the keys. A write therefore changes only the part that contains it, and an
//! incremental backup does not transfer the other parts again.

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;
use ring::digest::{SHA256, digest};
use skerry_etcd::host::{Consistency, Lane};
use skerry_etcd::reader::{TenantReader, key_range};
use skerry_etcd::rows::LogPosition;
use skerry_etcd::{Error, Result, TenantId};
use skerry_net::Routine;
use skerry_proto::etcdpb::backup_server::Backup;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse, Load};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::StreamExt as _;
use tonic::codegen::BoxStream;
use tonic::{Request, Response};

use super::{EtcdService, STOPPED, to_status};

/// The average size of a part.
const PART_BYTES: u64 = 1 << 20;
/// The size at which a part ends even if no key has marked a boundary.
const PART_BYTES_MAX: u64 = 4 * PART_BYTES;
const PART_LEASES_MAX: usize = 32_768;
/// The limit on concurrent exports, each of which holds a view and a few parts.
const EXPORTS_MAX: usize = 4;
/// An export fails, and releases its view, if the client reads no part for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Serves `etcdpb.Backup` on the store's main port.
pub(crate) struct ExportService {
    service: Arc<EtcdService>,
    permits: Arc<Semaphore>,
}

impl ExportService {
    pub(crate) fn new(service: Arc<EtcdService>) -> ExportService {
        ExportService { service, permits: Arc::new(Semaphore::new(EXPORTS_MAX)) }
    }
}

#[tonic::async_trait]
impl Backup for ExportService {
    async fn changes(
        &self,
        request: Request<ChangesRequest>,
    ) -> tonic::Result<Response<ChangesResponse>> {
        let request = request.into_inner();
        let host = &self.service.host;
        let tenant = TenantId(request.tenant_id);

        let changes = async {
            let record = self.service.tenants.find(tenant).await?;
            let view = host.replicas.view(tenant, Consistency::Linearizable).await?.data;
            let read = move || {
                let reader = TenantReader::new(view, tenant)?;
                reader.check_open(Some(&record))?;
                reader.changes_after(&request, PART_BYTES_MAX as usize, farmhash::fingerprint64)
            };
            host.read_blocking(tenant, Lane::Scans, read).await
        };

        let mut response = changes.await.map(Response::new).map_err(to_status)?;
        response.extensions_mut().insert(Routine);
        Ok(response)
    }

    async fn export(
        &self,
        request: Request<ExportRequest>,
    ) -> tonic::Result<Response<BoxStream<ExportResponse>>> {
        let permit = self.permits.clone().acquire_owned().await;
        let ExportRequest { tenant_id, known } = request.into_inner();

        let service = self.service.clone();
        let (parts, result) = self.service.runtime.spawn_producer(move |parts| async move {
            let _permit = permit;
            let known_digests = known.into_iter().collect();
            let export = Export { tenant: TenantId(tenant_id), known_digests, parts };
            tokio::select! {
                result = export.run(&service) => result,
                () = service.shutdown_begun() => Err(STOPPED),
            }
        });

        // For a tenant that is deleted or still being filled by a restore or an import, the stream ends without a final
        // response.
        let final_response = futures_util::stream::once(result).filter_map(|result| {
            match result.unwrap_or(Err(STOPPED)) {
                Err(error) if [Error::TENANT_DELETED, Error::TENANT_LOADING].contains(&error) => {
                    None
                }
                result => Some(result.map_err(to_status)),
            }
        });
        let responses = parts.map(Ok).chain(final_response);
        Ok(Response::new(Box::pin(responses)))
    }
}

/// One export in progress.
struct Export {
    tenant: TenantId,
    /// The digests of the parts, and of the whole exports, that the backup already has.
    known_digests: BTreeSet<Bytes>,
    parts: mpsc::Sender<ExportResponse>,
}

impl Export {
    /// Sends all parts, and returns the final response, which has the revision and the digest of the whole export.
    async fn run(&self, service: &EtcdService) -> Result<ExportResponse> {
        let host = &service.host;
        let tenant = self.tenant;
        let record = service.tenants.find(tenant).await?;
        let view = host.replicas.view(tenant, Consistency::Linearizable).await?.data;

        let open = move || {
            let reader = TenantReader::new(view, tenant)?;
            reader.check_open(Some(&record))?;

            // Leases restart with their full TTL after a restore. Exporting the remaining times would make an idle
            // tenant look changed.
            let mut leases = reader.leases()?;
            for lease in &mut leases {
                lease.remaining_s = lease.ttl_s;
            }
            let auth = reader.auth_store()?;
            let metadata =
                Load { leases, auth, revision: reader.state.revision, ..Load::default() };

            // After a forced recovery, a revision number may be reused for different changes. The digest therefore also
            // covers the first change of the latest revision.
            let mut summary = metadata.encode_to_vec();
            reader.scan_changes(
                LogPosition { revision: metadata.revision, ordinal: 0 },
                |change| {
                    summary.extend(change.kv.encode_to_vec());
                    Ok(ControlFlow::Break(()))
                },
            )?;
            Ok((reader, metadata, digest_of(&summary)))
        };
        let (mut reader, metadata, digest) = host.read_blocking(tenant, Lane::Scans, open).await?;

        let auth_stamp = reader.state.auth_stamp;

        // A known digest means that the tenant has not changed, so no part needs to be read.
        if !self.known_digests.contains(&digest) {
            self.send(encode_part(&Load { auth: metadata.auth, ..Load::default() })).await?;
            for leases in metadata.leases.chunks(PART_LEASES_MAX) {
                self.send(encode_part(&Load { leases: leases.to_vec(), ..Load::default() }))
                    .await?;
            }

            let mut next_start = Some(Bytes::from_static(b"\0"));
            while let Some(start) = next_start {
                let part;
                let read = move || Ok((read_part(&reader, &start)?, reader));
                ((part, next_start), reader) =
                    host.read_blocking(tenant, Lane::Scans, read).await?;
                self.send(part).await?;
            }
        }

        Ok(ExportResponse {
            digest,
            revision: metadata.revision,
            auth_stamp,
            ..ExportResponse::default()
        })
    }

    /// Sends a non-empty part. Its content is omitted if the backup already has it.
    async fn send(&self, mut response: ExportResponse) -> Result<()> {
        if response.part.is_empty() {
            return Ok(());
        }
        if self.known_digests.contains(&response.digest) {
            response.part = Bytes::new();
        }
        self.parts.send_timeout(response, IDLE_TIMEOUT).await.map_err(|_| Error::TIMEOUT)
    }
}

/// Reads the part that begins at `start`. Also returns the start of the next part, or `None` at the end of the keys.
fn read_part(reader: &TenantReader, start: &Bytes) -> Result<(ExportResponse, Option<Bytes>)> {
    let mut load = Load::default();
    let mut bytes = 0;
    let mut next_start = None;

    reader.scan_keys(
        &key_range(start, &Bytes::from_static(b"\0")),
        reader.state.revision,
        |kv| {
            let size = (size_of_val(&kv) + kv.key.len() + kv.value.len()) as u64;
            bytes += size;

            // A key is a boundary with a probability proportional to its size, so parts average `PART_BYTES`.
            let is_boundary = farmhash::fingerprint64(&kv.key) % PART_BYTES < size;
            if is_boundary || bytes >= PART_BYTES_MAX {
                next_start = Some([&kv.key[..], b"\0"].concat().into());
            }
            load.kvs.push(kv);
            Ok(if next_start.is_some() {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            })
        },
    )?;
    Ok((encode_part(&load), next_start))
}

/// Builds the response for one part. Its revision is 0, because only the final response has one.
fn encode_part(load: &Load) -> ExportResponse {
    let part = Bytes::from(load.encode_to_vec());
    ExportResponse {
        digest: digest_of(&part),
        part,
        keys: load.kvs.len() as u64,
        ..Default::default()
    }
}

fn digest_of(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, bytes).as_ref())
}
