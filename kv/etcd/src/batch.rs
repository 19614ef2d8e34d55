//! Computes one batch for the sequencer: from a view and the waiting requests to rows and responses.
//!
//! In this order: the rest of a long revision and nothing else; or some compaction, the expired leases, and as many
//! requests as fit. Each sees the rows of those before it. The computation has no other effect, so it can be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::reply::Response;
use skerry_proto::etcdpb::{Lease, Load, Tenant};
use skerry_proto::etcdserverpb::alarm_request::AlarmAction;
use skerry_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, LeaseGrantRequest, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use skerry_raftstore::engine::WriteBatch;
use skerry_raftstore::message::RegionView;

use crate::compaction;
use crate::error::{Error, Result, require};
use crate::host::Host;
use crate::large_response::{Outcome, ResponseMemory};
use crate::lease::LeaseDeadlines;
use crate::reader::TenantReader;
use crate::rows::{OVERHEAD_BYTES, RowKind, TenantState, WriteStep};
use crate::txn::Evaluation;
use crate::writer::BatchWriter;

const ALARMS_MAX: usize = 16;
/// The log rows that a batch compacts: a millisecond's worth, and more than its requests are likely to add.
const REMOVALS_MIN: usize = 256;
const REMOVALS_PER_REQUEST: usize = 4;
/// A batch takes no further request once it has read this many rows, so that the first ones get their responses.
const READ_ROWS_MAX: usize = 50_000;

pub(crate) struct BatchInput {
    pub(crate) host: Arc<Host>,
    pub(crate) tenant: TenantId,
    pub(crate) view: RegionView,
    pub(crate) record: Arc<Tenant>,
    pub(crate) is_record_new: bool,
    pub(crate) has_space: bool,
    pub(crate) clock_ms: u64,
    /// Whether the tenant's clock must be written even if nothing else is.
    pub(crate) must_save_clock: bool,
    /// The new value of [`TenantState::removing`], if it is higher.
    pub(crate) removing: i64,
    pub(crate) resume_key: Bytes,
    pub(crate) deadlines: Arc<Mutex<LeaseDeadlines>>,
    /// How many leases it may grant.
    pub(crate) lease_capacity: usize,
    pub(crate) expired_leases: Vec<i64>,
    pub(crate) requests: Vec<(Arc<Request>, ResponseMemory)>,
}

#[derive(Default)]
pub(crate) struct BatchOutput {
    /// Empty if nothing has changed.
    pub(crate) batch: WriteBatch,
    pub(crate) state: TenantState,
    pub(crate) resume_key: Bytes,
    /// How many of the expired leases it revokes.
    pub(crate) expired_count: usize,
    /// How many grants of leases it has tried.
    grant_count: usize,
    /// For the first requests, with the revisions for their headers. If steps are pending, the last must wait for them.
    pub(crate) responses: Vec<(Result<Outcome>, i64)>,
    /// In order: the leases that it grants or renews, with their TTLs, and those that it revokes.
    pub(crate) lease_updates: Vec<(i64, Option<u64>)>,
}

impl BatchInput {
    pub(crate) fn compute(&self) -> Result<BatchOutput> {
        let reader = TenantReader::new(self.view.view.clone(), self.tenant)?;
        let before = reader.state.clone();
        let mut output = BatchOutput::default();
        let mut writer =
            BatchWriter { reader, config: self.host.config, resume_key: self.resume_key.clone() };
        writer.reader.state.clock_ms = self.clock_ms;
        if before.is_deleted || self.record.is_deleted {
            writer.reader.state = TenantState { is_deleted: true, ..TenantState::default() };
            output.responses.resize_with(self.requests.len(), || (Err(Error::TENANT_DELETED), 0));
        } else {
            if before.has_pending {
                writer.resume()?
            } else {
                self.fill(&mut writer, &mut output)?
            }
            if writer.reader.check_open(Some(&self.record)).is_ok() {
                compaction::apply_retention(&mut writer.reader.state, &self.record);
            }
            if self.is_record_new {
                writer.reader.rows.put(RowKind::Record, &[], &*self.record);
            }
        }
        let BatchWriter { reader: TenantReader { state, rows, .. }, resume_key, .. } = writer;
        if rows.written_bytes == 0
            && !self.must_save_clock
            && before == (TenantState { clock_ms: before.clock_ms, ..state.clone() })
        {
            return Ok(BatchOutput { state: before, ..output });
        }
        Ok(BatchOutput { batch: rows.into_batch(&state), state, resume_key, ..output })
    }

    fn fill(&self, writer: &mut BatchWriter, output: &mut BatchOutput) -> Result<()> {
        let state = &mut writer.reader.state;
        state.removing = state.removing.max(self.removing);
        if state.removed < state.removing {
            compaction::remove_compacted_rows(
                writer,
                REMOVALS_MIN + REMOVALS_PER_REQUEST * self.requests.len(),
            )?;
        }
        let state = &mut writer.reader.state;
        if state.refused_bytes > 0 && state.bytes + state.refused_bytes <= self.record.quota_bytes {
            state.alarms.retain(|it| it.alarm() != AlarmType::Nospace);
            state.refused_bytes = 0;
        }
        // Before all requests: one of them may grant the same id again.
        for lease in &self.expired_leases {
            if writer.is_full() {
                return Ok(());
            }
            writer.write([WriteStep::Revoke(*lease)].into())?;
            output.expired_count += 1;
        }
        for (request, memory) in &self.requests {
            if writer.is_full() || writer.reader.rows.read_count.get() > READ_ROWS_MAX {
                break;
            }
            writer.reader.rows.deadline = Some(self.host.read_deadline());
            let evaluated = self.evaluate(&mut writer.reader, request, memory, output);
            writer.reader.rows.deadline = None;
            // An error of the evaluation fails one request. One while writing fails the whole batch.
            let response = match evaluated {
                Ok((response, steps)) => Ok(writer.write(steps.into()).map(|()| response)?),
                Err(error) => Err(error),
            };
            output.responses.push((response, writer.reader.state.revision));
            // It may have opened the tenant, whose leases the sequencer must then read.
            if matches!(**request, Request::Load(_)) {
                break;
            }
        }
        Ok(())
    }

    fn evaluate(
        &self,
        reader: &mut TenantReader,
        request: &Request,
        memory: &ResponseMemory,
        output: &mut BatchOutput,
    ) -> Result<(Outcome, Vec<WriteStep>)> {
        if !matches!(request, Request::Load(_)) {
            reader.check_open(Some(&self.record))?;
        }
        if let Request::Alarm(request) = request {
            let response = Response::Alarm(handle_alarm(&mut reader.state, request)?);
            return Ok((Outcome::Buffered(response), Vec::new()));
        }
        require(!reader.state.has_alarm(AlarmType::Corrupt), Error::CORRUPT)?;
        let mut evaluation = Evaluation::new(&self.host, reader, memory);
        let response = match request {
            Request::Put(request) => Response::Put(evaluation.put(request)?),
            Request::DeleteRange(request) => {
                Response::DeleteRange(evaluation.delete_range(request)?)
            }
            Request::Txn(request) => Response::Txn(evaluation.txn(request)?),
            Request::Compact(request) => {
                require(request.revision > reader.state.compacted, Error::COMPACTED)?;
                require(request.revision <= reader.state.revision, Error::FUTURE_REVISION)?;
                reader.state.compact(request.revision);
                return Ok((Outcome::Buffered(Response::Compact(Default::default())), Vec::new()));
            }
            Request::LeaseGrant(request) => {
                let granted = self.grant(&mut evaluation, request)?;
                output.grant_count += 1;
                require(output.grant_count <= self.lease_capacity, Error::TOO_MANY_LEASES)?;
                Response::LeaseGrant(granted)
            }
            Request::LeaseRevoke(request) => {
                reader.lease(request.id)?.ok_or(Error::LEASE_NOT_FOUND)?;
                evaluation.steps.push(WriteStep::Revoke(request.id));
                Response::LeaseRevoke(Default::default())
            }
            Request::LeaseKeepAlive(request) => {
                let id = request.id;
                let ttl = reader.lease(request.id)?.map_or(0, |row| row.ttl_s as i64);
                evaluation.steps.extend((ttl > 0).then_some(WriteStep::Grant(Lease {
                    id,
                    ttl_s: ttl,
                    remaining_s: ttl,
                })));
                Response::LeaseKeepAlive(LeaseKeepAliveResponse { header: None, id, ttl })
            }
            Request::LeaseTimeToLive(request) => {
                Response::LeaseTimeToLive(self.time_to_live(&mut evaluation, request)?)
            }
            Request::LeaseLeases(_) => Response::LeaseLeases(self.leases(&evaluation)?),
            Request::Load(request) => {
                self.load(&mut evaluation, request).map(|()| Response::Load(Default::default()))?
            }
            _ => unreachable!("a read does not go to the sequencer"),
        };
        let outcome = evaluation.outcome(response)?;
        let Evaluation { steps, quota_bytes, .. } = evaluation;
        if quota_bytes > 0 {
            self.check_space(&mut reader.state, quota_bytes)?;
        }
        output.lease_updates.extend(steps.iter().filter_map(|step| match step {
            WriteStep::Grant(lease) => Some((lease.id, Some(lease.ttl_s as u64))),
            WriteStep::Revoke(id) => Some((*id, None)),
            _ => None,
        }));
        Ok((outcome, steps))
    }

    /// As in etcd, the first write over the quota raises an alarm, which stops smaller ones too.
    fn check_space(&self, state: &mut TenantState, bytes: u64) -> Result<()> {
        if !state.has_alarm(AlarmType::Nospace) && state.bytes + bytes > self.record.quota_bytes {
            state.alarms.push(AlarmMember {
                member_id: self.host.store_id.get(),
                alarm: AlarmType::Nospace.into(),
            });
            state.refused_bytes = bytes;
        }
        require(self.has_space && !state.has_alarm(AlarmType::Nospace), Error::NO_SPACE)
    }

    fn grant(
        &self,
        evaluation: &mut Evaluation,
        request: &LeaseGrantRequest,
    ) -> Result<LeaseGrantResponse> {
        let id = if request.id == 0 {
            (self.host.runtime.random() >> 1).max(1) as i64
        } else {
            request.id
        };
        require(evaluation.reader.lease(id)?.is_none(), Error::LEASE_EXISTS)?;
        // A shorter lease would not outlast an election.
        let ttl = request
            .ttl
            .max((self.host.config.election_timeout * 3 / 2).as_millis().div_ceil(1000) as i64);
        evaluation.quota_bytes += OVERHEAD_BYTES;
        evaluation.steps.push(WriteStep::Grant(Lease { id, ttl_s: ttl, remaining_s: ttl }));
        Ok(LeaseGrantResponse { header: None, id, ttl })
    }

    fn time_to_live(
        &self,
        evaluation: &mut Evaluation,
        request: &LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse> {
        let mut response =
            LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        let Some(row) = evaluation.reader.lease(request.id)? else { return Ok(response) };
        // A lease of this batch has no deadline yet.
        let left =
            self.deadlines.lock().get(row.id).map(|it| it.saturating_sub(self.host.runtime.now()));
        response.ttl = left.map_or(row.ttl_s, |left| left.as_secs().min(row.ttl_s)) as i64;
        response.granted_ttl = row.ttl_s as i64;
        if request.keys {
            response.keys = evaluation.lease_keys(row.id)?;
        }
        Ok(response)
    }

    /// Lists them in the order in which they expire, as etcd does.
    fn leases(&self, evaluation: &Evaluation) -> Result<LeaseLeasesResponse> {
        let mut leases: Vec<_> =
            evaluation.reader.lease_rows()?.iter().map(|row| LeaseStatus { id: row.id }).collect();
        evaluation.reserve(size_of_val(&leases[..]))?;
        leases.sort_by_cached_key(|lease| self.deadlines.lock().get(lease.id));
        Ok(LeaseLeasesResponse { header: None, leases })
    }

    fn load(
        &self,
        evaluation: &mut Evaluation,
        Load { leases, kvs, revision, changes, clear }: &Load,
    ) -> Result<()> {
        let reader = evaluation.reader;
        if reader.check_open(Some(&self.record)).is_ok() {
            // The last part may be repeated too.
            return require(reader.state.is_loaded && *revision > 0, Error::INVALID_LOAD);
        }
        let newest = kvs
            .iter()
            .chain(changes)
            .map(|kv| kv.mod_revision)
            .fold(reader.state.revision, i64::max);
        require(*revision == 0 || *revision > newest, Error::INVALID_LOAD)?;
        let new_leases: BTreeMap<_, _> = leases.iter().map(|lease| (lease.id, *lease)).collect();
        for kv in kvs {
            require(
                kv.lease == 0
                    || new_leases.contains_key(&kv.lease)
                    || reader.lease(kv.lease)?.is_some(),
                Error::LEASE_NOT_FOUND,
            )?;
        }
        // Whatever the quota: a tenant that was over it must be restored too.
        require(self.has_space, Error::NO_SPACE)?;
        evaluation.steps.extend(clear.then_some(WriteStep::Clear(())));
        if changes.is_empty() {
            evaluation.steps.extend(leases.iter().copied().map(WriteStep::Grant));
        }
        evaluation.steps.extend(kvs.iter().cloned().map(WriteStep::Load));
        // A load may come twice, and must not undo a later one.
        for kv in changes.iter().filter(|kv| kv.mod_revision >= reader.state.revision) {
            // Each time, because an earlier change may have removed the lease with its last key.
            if kv.lease != 0 {
                let lease = new_leases.get(&kv.lease).ok_or(Error::LEASE_NOT_FOUND)?;
                evaluation.steps.push(WriteStep::Grant(*lease));
            }
            evaluation.steps.push(WriteStep::Replace(kv.clone()));
        }
        evaluation.steps.extend((*revision > 0).then_some(WriteStep::Open(*revision)));
        Ok(())
    }
}

fn handle_alarm(state: &mut TenantState, request: &AlarmRequest) -> Result<AlarmResponse> {
    let named = AlarmMember { member_id: request.member_id, alarm: request.alarm };
    let is_any = request.alarm() == AlarmType::None;
    let alarms = match request.action() {
        AlarmAction::Get => {
            state.alarms.iter().copied().filter(|it| is_any || it.alarm == named.alarm).collect()
        }
        AlarmAction::Activate if is_any => Vec::new(),
        AlarmAction::Activate => {
            if !state.alarms.contains(&named) {
                require(state.alarms.len() < ALARMS_MAX, Error::TOO_MANY_REQUESTS)?;
                state.alarms.push(named);
            }
            vec![named]
        }
        AlarmAction::Deactivate => state.alarms.extract_if(.., |it| *it == named).collect(),
    };
    if !state.has_alarm(AlarmType::Nospace) {
        state.refused_bytes = 0;
    }
    Ok(AlarmResponse { header: None, alarms })
}
