//! `etcdpb.Backup`: sends a tenant to a backup.
//!
//! All is read from one view, so neither a compaction nor a change of leader disturbs it. The keys themselves decide
//! where a part ends. A write therefore changes only the part around it, and the others are not sent again.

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
use skerry_proto::etcdpb::backup_server::Backup;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, ExportRequest, ExportResponse, Load};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::{Request, Response};

use super::{EtcdService, STOPPED, to_status};

/// The mean size of a part, and the size at which it ends in any case.
const PART_BYTES: u64 = 1 << 20;
const PART_BYTES_MAX: u64 = 4 * PART_BYTES;
const PART_LEASES_MAX: usize = 32_768;
/// Each export holds a view, and a few parts.
const EXPORTS_MAX: usize = 4;
/// A caller that takes no part for this long loses its view.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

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
            let view = host.replicas.view(tenant, Consistency::Linearizable).await?.view;
            let read = move || {
                let reader = TenantReader::new(view, tenant)?;
                reader.check_open(Some(&record))?;
                reader.changes_after(&request, PART_BYTES_MAX as usize, farmhash::fingerprint64)
            };
            host.read_blocking(tenant, Lane::Scans, read).await
        };
        changes.await.map(Response::new).map_err(to_status)
    }

    async fn export(
        &self,
        request: Request<ExportRequest>,
    ) -> tonic::Result<Response<BoxStream<ExportResponse>>> {
        let permit = self.permits.clone().acquire_owned().await;
        let ExportRequest { tenant_id, known } = request.into_inner();
        let (parts, received) = mpsc::channel(1);
        let (end, ended) = oneshot::channel();
        let export = Export {
            tenant: TenantId(tenant_id),
            known_digests: known.into_iter().collect(),
            parts,
        };
        let service = self.service.clone();
        // A task, so that the view is dropped even if the response is never polled again.
        self.service.host.runtime.spawn(Box::pin(async move {
            let _permit = permit;
            tokio::select! {
                result = export.run(&service) => drop(end.send(result)),
                () = export.parts.closed() => {}
                () = service.stopped() => {}
            }
        }));
        let last =
            futures_util::stream::once(ended).filter_map(|it| match it.unwrap_or(Err(STOPPED)) {
                Err(error) if [Error::TENANT_DELETED, Error::TENANT_LOADING].contains(&error) => {
                    None
                }
                result => Some(result.map_err(to_status)),
            });
        Ok(Response::new(Box::pin(ReceiverStream::new(received).map(Ok).chain(last))))
    }
}

struct Export {
    tenant: TenantId,
    known_digests: BTreeSet<Bytes>,
    parts: mpsc::Sender<ExportResponse>,
}

impl Export {
    /// Sends the parts, and returns the last response.
    async fn run(&self, service: &EtcdService) -> Result<ExportResponse> {
        let host = &service.host;
        let tenant = self.tenant;
        let record = service.tenants.find(tenant).await?;
        let view = host.replicas.view(tenant, Consistency::Linearizable).await?.view;
        let open = move || {
            let reader = TenantReader::new(view, tenant)?;
            reader.check_open(Some(&record))?;
            // Leases start anew after a restore. Their remaining times would make an idle tenant look changed.
            let mut leases = reader.leases()?;
            for lease in leases.iter_mut() {
                lease.remaining_s = lease.ttl_s;
            }
            let whole = Load { leases, revision: reader.state.revision, ..Load::default() };
            // After a forced recovery, a revision may come again with other changes.
            let mut summary = whole.encode_to_vec();
            reader.scan_changes(
                LogPosition { revision: whole.revision, ordinal: 0 },
                |change| {
                    summary.extend(change.kv.encode_to_vec());
                    Ok(ControlFlow::Break(()))
                },
            )?;
            Ok((reader, whole, digest_of(&summary)))
        };
        let (mut reader, whole, digest) = host.read_blocking(tenant, Lane::Scans, open).await?;
        if !self.known_digests.contains(&digest) {
            for leases in whole.leases.chunks(PART_LEASES_MAX) {
                self.send(encode_part(&Load { leases: leases.to_vec(), ..Load::default() }))
                    .await?;
            }
            let mut next = Some(Bytes::from_static(b"\0"));
            while let Some(start) = next {
                let part;
                let read = move || Ok((read_part(&reader, &start)?, reader));
                ((part, next), reader) = host.read_blocking(tenant, Lane::Scans, read).await?;
                self.send(part).await?;
            }
        }
        Ok(ExportResponse { digest, revision: whole.revision, ..ExportResponse::default() })
    }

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

/// Also returns the start of the next part.
fn read_part(reader: &TenantReader, start: &Bytes) -> Result<(ExportResponse, Option<Bytes>)> {
    let mut load = Load::default();
    let mut bytes = 0;
    let mut next = None;
    reader.scan_keys(
        &key_range(start, &Bytes::from_static(b"\0")),
        reader.state.revision,
        |kv| {
            let size = (size_of_val(&kv) + kv.key.len() + kv.value.len()) as u64;
            bytes += size;
            if farmhash::fingerprint64(&kv.key) % PART_BYTES < size || bytes >= PART_BYTES_MAX {
                next = Some([&kv.key[..], b"\0"].concat().into());
            }
            load.kvs.push(kv);
            Ok(if next.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        },
    )?;
    Ok((encode_part(&load), next))
}

fn encode_part(load: &Load) -> ExportResponse {
    let part = Bytes::from(load.encode_to_vec());
    ExportResponse { digest: digest_of(&part), part, keys: load.kvs.len() as u64, revision: 0 }
}

fn digest_of(bytes: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, bytes).as_ref())
}
