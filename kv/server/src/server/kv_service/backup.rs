//! The calls that backups use. `Export` reads one page of a key range. `Cut` runs one step of the protocol that takes a
//! consistent view of the raw data on all stores. `BackupJob` writes or reads files in an object store.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::backuppb::{
    CutRequest, CutResponse, ExportRequest, ExportResponse, JobRequest, JobResponse, Space,
};
use skerry_proto::metapb::Region;
use skerry_proto::types::Ts;
use skerry_raftstore::shared::changes::ChangeLog;
use skerry_storage::account;
use skerry_storage::storage::check_store;
use skerry_storage::txn;
use skerry_storage::txn::commands::export::Export;
use tonic::{Request, Response, Status};

use super::call::{Call, finish, finish_txn};
use super::{Handlers, KvService, Reply, txn_wire};

/// Runs backup and restore jobs. Dropping a returned future stops its job. The binary supplies the worker, so that this
/// library does not depend on object store clients.
pub type BackupWorker = Box<dyn Fn(JobRequest) -> BoxFuture<'static, JobResponse> + Send + Sync>;

impl KvService {
    /// Enables backup jobs on this store. Only the first call has an effect.
    pub(crate) fn set_backup_worker(&self, worker: BackupWorker) {
        self.handlers.backup_worker.get_or_init(|| worker);
    }
}

impl Handlers {
    /// Runs the job until it finishes or the store stops.
    pub(super) async fn backup_job(&self, request: Request<JobRequest>) -> Reply<JobResponse> {
        // Drop the `Call` at once, or every job would be recorded as a slow read.
        let (_, request) = Call::open(&self.store, request)?;
        let worker = self
            .backup_worker
            .get()
            .ok_or_else(|| Status::unimplemented("this store runs no backup jobs"))?;

        let stopped =
            JobResponse { error: "the store is stopping".to_string(), ..Default::default() };
        Ok(Response::new(tokio::select! {
            response = worker(request) => response,
            () = self.store.stopped() => stopped,
        }))
    }

    /// Reads one page of transactional or raw data.
    pub(super) async fn export(&self, request: Request<ExportRequest>) -> Reply<ExportResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let read = async {
            let page = match request.space() {
                Space::Transactional => {
                    let store = &self.txn;
                    let command = export_command(request, self.store.storage.change_log())?;
                    let export =
                        |rules| store.read_long(&call.context, Export { rules, ..command.clone() });
                    call.read_with_rules(store, command.rules.clone(), export).await?
                }
                _ => self.raw.export(request).await?,
            };

            account::charge(prost::Message::encoded_len(&page))?;
            Ok(page)
        };

        finish_txn(
            call.read(read).await,
            |page| page,
            |region_error, error| ExportResponse { region_error, error, ..Default::default() },
        )
    }

    /// Runs a step of a cut. It yields the regions that it covers, if any, and `Pin` also how long writes were held.
    pub(super) async fn cut(&self, request: Request<CutRequest>) -> Reply<CutResponse> {
        let (call, request) = Call::open(&self.store, request)?;
        let raw = &self.raw;
        let cut_id = request.cut;
        let store_id = call.context.store_id;

        let step = async {
            // A store that has taken over the address of a lost store would otherwise run each step twice.
            check_store(&call.context, self.store.store_id)?;

            match request.step() {
                Step::Prepare => return Ok((raw.prepare_cut(cut_id), None)),
                Step::Pin => {
                    let (regions, held_for) =
                        raw.pin_cut(cut_id, store_id, |duration| call.sleep(duration)).await?;
                    return Ok((regions, held_for.as_micros().try_into().ok()));
                }
                Step::Hold => {
                    let extra_time = Duration::from_millis(request.extra_hold_millis.into());
                    raw.hold_for_cut(cut_id, extra_time)?;
                }
                Step::Keep => raw.keep_cut_alive(cut_id)?,
                Step::DelayDeletions => raw.delay_deletions(cut_id),
                Step::Release => raw.cuts().release(cut_id),
            }
            Ok((Vec::new(), None))
        };

        finish(
            call.read(step).await,
            |(regions, held_micros)| CutResponse {
                held_micros,
                regions: regions.iter().map(|region| Region::clone(region)).collect(),
                ..Default::default()
            },
            |region_error, error| CutResponse { region_error, error, ..Default::default() },
        )
    }
}

fn export_command(request: ExportRequest, change_log: Arc<ChangeLog>) -> txn::Result<Export> {
    // On the wire, 0 means that a timestamp is not set.
    let optional_ts = |ts: u64| (ts != 0).then(|| Ts::from(ts));
    Ok(Export {
        rules: txn_wire::read_rules(&request.context, request.ts)?,
        since_ts: optional_ts(request.since_ts),
        resume_ts: optional_ts(request.resume_ts),
        start: request.start,
        end: request.spans.last().map_or(request.end, |span| span.end.clone()),
        spans: request.spans,
        change_log,
        memory_locks: Vec::new(),
    })
}
