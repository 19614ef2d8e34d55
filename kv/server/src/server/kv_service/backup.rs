//! The calls of a backup: Export reads a page of a range, Cut is a step towards consistent raw views, and BackupJob
//! writes or reads files in an object store.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use skerry_proto::backuppb::cut_request::Step;
use skerry_proto::backuppb::{
    CutRequest, CutResponse, ExportRequest, ExportResponse, JobRequest, JobResponse, Space,
};
use skerry_proto::metapb::Region;
use skerry_proto::types::Ts;
use skerry_raftstore::shared::changes::ChangeLog;
use skerry_storage::storage::{account, check_store};
use skerry_storage::txn;
use skerry_storage::txn::commands::export::Export;
use tonic::{Request, Response, Status};

use super::call::{Call, finish, finish_txn};
use super::{KvService, Reply, txn_wire};

/// Runs the jobs of backups and restores; dropping a future stops its job. The program supplies it, so that the library
/// needs no clients of object stores.
pub type BackupWorker = Box<dyn Fn(JobRequest) -> BoxFuture<'static, JobResponse> + Send + Sync>;

impl KvService {
    pub(crate) fn set_backup_worker(&self, worker: BackupWorker) {
        self.store.backup_worker.get_or_init(|| worker);
    }

    pub(super) async fn run_job(&self, request: Request<JobRequest>) -> Reply<JobResponse> {
        // The call ends here, or every job would count as a slow read.
        let (_, request) = Call::open(&self.setup, request)?;
        let worker = self
            .store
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

    pub(super) async fn export_page(
        &self,
        request: Request<ExportRequest>,
    ) -> Reply<ExportResponse> {
        let (call, request) = Call::open(&self.setup, request)?;
        let read = async {
            let page = match request.space() {
                Space::Transactional => {
                    let store = &self.store.txn;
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

    pub(super) async fn step_cut(&self, request: Request<CutRequest>) -> Reply<CutResponse> {
        let (call, request) = Call::open(&self.setup, request)?;
        let raw = &self.raw;
        let id = request.cut;
        let store_id = call.context.store_id;
        let step = async {
            // A store at the address of a lost one would take each step twice.
            check_store(&call.context, self.store.store_id)?;
            match request.step() {
                Step::Prepare => return Ok((raw.prepare_cut(id), None)),
                Step::Pin => {
                    let (regions, held_for) =
                        raw.pin_cut(id, store_id, |time| call.sleep(time)).await?;
                    return Ok((regions, held_for.as_micros().try_into().ok()));
                }
                Step::Hold => raw.hold_for_cut(id)?,
                Step::Keep => raw.keep_cut_alive(id)?,
                Step::DelayDeletions => raw.delay_deletions(id),
                Step::Release => raw.cuts().release(id),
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
    let given = |ts: u64| (ts != 0).then(|| Ts::from(ts));
    Ok(Export {
        rules: txn_wire::read_rules(&request.context, request.ts)?,
        since_ts: given(request.since_ts),
        resume_ts: given(request.resume_ts),
        start: request.start,
        end: request.spans.last().map_or(request.end, |span| span.end.clone()),
        spans: request.spans,
        change_log,
        memory_locks: Vec::new(),
    })
}
