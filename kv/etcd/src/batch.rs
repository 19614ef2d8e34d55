//! Computes one batch for the sequencer: from a view and the waiting requests to rows and responses.
//!
//! If a revision is unfinished, the batch only continues its [pending steps](crate::rows::PendingSteps). Otherwise it
//! removes some compacted rows, revokes the expired leases, and evaluates as many requests as fit, in that order. Each
//! step sees the rows of the steps before it. The computation has no side effects, so it can be repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use skerry_proto::etcd::TenantId;
use skerry_proto::etcdpb::command::Request;
use skerry_proto::etcdpb::reply::Response;
use skerry_proto::etcdpb::{Credentials, Load, Tenant};
use skerry_proto::etcdserverpb::alarm_request::AlarmAction;
use skerry_proto::etcdserverpb::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, LeaseGrantRequest, LeaseGrantResponse,
    LeaseKeepAliveResponse, LeaseLeasesResponse, LeaseStatus, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use skerry_raftstore::engine::WriteBatch;
use skerry_raftstore::message::RegionView;

use crate::error::{Error, Result, require};
use crate::host::Host;
use crate::large_response::{Outcome, ResponseMemory};
use crate::lease::LeaseDeadlines;
use crate::lease_quota::LeaseCapacity;
use crate::reader::TenantReader;
use crate::rows::{HistoryBounds, OVERHEAD_BYTES, RowKind, TenantState, UserId, WriteStep};
use crate::txn::Evaluation;
use crate::validate::TTL_S_MAX;
use crate::writer::BatchWriter;
use crate::{auth, compaction};

/// The number of alarms beyond which clients cannot activate more.
const ALARMS_MAX: usize = 16;
/// A batch compacts this many log rows, which takes about a millisecond.
const REMOVALS_MIN: usize = 256;
/// A batch takes no further request once it has read this many rows, so that the first ones get their responses.
const READ_ROWS_MAX: usize = 50_000;

/// Everything that the computation of a batch depends on.
pub(crate) struct BatchInput {
    pub(crate) host: Arc<Host>,
    pub(crate) tenant: TenantId,
    pub(crate) view: RegionView,
    /// The scheduler's record of the tenant.
    pub(crate) record: Arc<Tenant>,
    /// Whether `record` differs from the copy in the tenant's rows.
    pub(crate) is_record_new: bool,
    /// Whether the region's disks accept writes that add data.
    pub(crate) has_space: bool,
    /// The current time on the [tenant's clock](TenantState::clock_ms).
    pub(crate) clock_ms: u64,
    /// Whether the tenant's clock must be written even if nothing else is.
    pub(crate) must_save_clock: bool,
    /// The new value of [`TenantState::removing`], if a removal is due.
    pub(crate) removing: Option<i64>,
    /// The key at which the first pending step continues.
    pub(crate) resume_key: Bytes,
    pub(crate) deadlines: Arc<Mutex<LeaseDeadlines>>,
    pub(crate) lease_capacity: LeaseCapacity,
    pub(crate) expired_leases: Vec<i64>,
    pub(crate) requests: Vec<ClientRequest>,
}

/// A request, with its caller and the memory for its response.
#[derive(Clone)]
pub(crate) struct ClientRequest {
    pub(crate) request: Arc<Request>,
    pub(crate) credentials: Credentials,
    pub(crate) memory: ResponseMemory,
}

/// The rows of a batch, and the results that take effect once they are committed.
#[derive(Default)]
pub(crate) struct BatchOutput {
    /// The rows to write. Empty if nothing has changed.
    pub(crate) batch: WriteBatch,
    pub(crate) state: TenantState,
    pub(crate) resume_key: Bytes,
    /// The number of expired leases that the batch revokes.
    pub(crate) expired_count: usize,
    /// The number of lease grants that the batch has attempted.
    grant_count: usize,
    /// The users of those that were from the reserve.
    reserved_grants: Vec<UserId>,
    /// The responses to the requests that fitted, each with the revision for its header. If steps are pending, the last
    /// response must wait for them.
    pub(crate) responses: Vec<(Result<Outcome>, i64)>,
    /// The changes to leases, in order.
    pub(crate) lease_updates: Vec<LeaseUpdate>,
}

/// A change to a lease's deadline. A renewal counts as a grant.
pub(crate) enum LeaseUpdate {
    Granted { id: i64, ttl_s: u64, reserved_for: Option<UserId> },
    Revoked { id: i64 },
}

impl LeaseUpdate {
    fn from_step(step: &WriteStep) -> Option<LeaseUpdate> {
        let (lease, reserved_for) = match *step {
            WriteStep::Grant(lease) => (lease, None),
            WriteStep::GrantReserved(grant) => (grant.lease, Some(grant.user)),
            WriteStep::Revoke(id) => return Some(LeaseUpdate::Revoked { id }),
            _ => return None,
        };
        Some(LeaseUpdate::Granted { id: lease.id, ttl_s: lease.ttl_s as u64, reserved_for })
    }
}

impl BatchInput {
    /// Computes the batch. This may wait for the disk.
    pub(crate) fn compute(&self) -> Result<BatchOutput> {
        let reader = TenantReader::new(self.view.data.clone(), self.tenant)?;
        let old_state = reader.state.clone();
        let mut output = BatchOutput::default();
        let mut writer =
            BatchWriter { reader, config: self.host.config, resume_key: self.resume_key.clone() };
        writer.reader.state.clock_ms = self.clock_ms;

        if old_state.is_deleted || self.record.is_deleted {
            writer.reader.state = TenantState { is_deleted: true, ..TenantState::default() };
            output.responses.resize_with(self.requests.len(), || (Err(Error::TENANT_DELETED), 0));
        } else {
            if old_state.has_pending {
                writer.resume()?;
            } else {
                self.fill(&mut writer, &mut output)?;
            }
            if writer.reader.check_open(Some(&self.record)).is_ok() {
                compaction::apply_retention(&mut writer.reader.state, &self.record);
            }
            if self.is_record_new {
                writer.reader.rows.put(RowKind::Record, &[], &*self.record);
            }
        }

        // The clock always advances, which alone is not worth a raft entry unless a save is due.
        let BatchWriter { reader: TenantReader { state, rows, .. }, resume_key, .. } = writer;
        if rows.written_bytes == 0
            && !self.must_save_clock
            && old_state == (TenantState { clock_ms: old_state.clock_ms, ..state.clone() })
        {
            return Ok(BatchOutput { state: old_state, ..output });
        }
        Ok(BatchOutput { batch: rows.into_batch(&state), state, resume_key, ..output })
    }

    /// Adds compaction, expired leases and requests to the batch until it is full.
    fn fill(&self, writer: &mut BatchWriter, output: &mut BatchOutput) -> Result<()> {
        let state = &mut writer.reader.state;
        if let Some(revision) = self.removing {
            state.removing = state.removing.max(revision);
        }
        if state.removed < state.removing {
            // A request rarely adds four rows, so removing four for each keeps up with the writes.
            compaction::remove_compacted_rows(writer, REMOVALS_MIN + 4 * self.requests.len())?;
        }

        // Clear the quota's alarm once the write that raised it would fit.
        let state = &mut writer.reader.state;
        if state.refused_bytes > 0 && state.bytes + state.refused_bytes <= self.record.quota_bytes {
            state.alarms.retain(|member| member.alarm() != AlarmType::Nospace);
            state.refused_bytes = 0;
        }

        // Expired leases are revoked before all requests, because a request may grant the same id again.
        for lease in &self.expired_leases {
            if writer.is_full() {
                return Ok(());
            }
            writer.write([WriteStep::Revoke(*lease)].into())?;
            output.expired_count += 1;
        }

        for input in &self.requests {
            let ClientRequest { request, credentials, .. } = input;
            if writer.is_full() || writer.reader.rows.read_count.get() > READ_ROWS_MAX {
                break;
            }

            // Only the evaluation has a deadline, because the steps that it accepts must be written completely.
            let revision_before = writer.reader.state.revision;
            writer.reader.rows.deadline = Some(self.host.read_deadline());
            let evaluated = self
                .check_access(&writer.reader, credentials, request)
                .and_then(|()| self.evaluate(&mut writer.reader, input, output));
            writer.reader.rows.deadline = None;

            // An error in the evaluation fails one request. An error while writing fails the whole batch.
            let response = match evaluated {
                Ok((response, steps)) => {
                    writer.write(steps.into())?;
                    Ok(response)
                }
                Err(error) => Err(error),
            };
            output.responses.push((response, writer.reader.state.revision));

            // A restore or an import may have opened the tenant. The sequencer must then read its leases before any
            // further request.
            if matches!(**request, Request::Load(_)) {
                break;
            }
            assert!(
                matches!(writer.reader.state.revision - revision_before, 0 | 1),
                "revisions are dense, so a request takes at most one"
            );
        }
        Ok(())
    }

    /// Fails if the tenant is closed to this request, or its caller lacks a permission.
    fn check_access(
        &self,
        reader: &TenantReader,
        credentials: &Credentials,
        request: &Request,
    ) -> Result<()> {
        if !matches!(request, Request::Load(_)) {
            reader.check_open(Some(&self.record))?;
        }
        auth::authorize(&self.host, reader, credentials, request)
    }

    /// Executes a request for alarms, users or roles. Returns `None` for any other request.
    fn change_metadata(
        &self,
        reader: &mut TenantReader,
        request: &Request,
    ) -> Result<Option<Response>> {
        Ok(Some(match request {
            Request::Alarm(request) => Response::Alarm(handle_alarm(&mut reader.state, request)?),
            Request::Auth(command) => {
                auth::change(&self.host, reader, command)?;
                Response::Auth(Default::default())
            }
            Request::Load(Load { auth: Some(store), .. }) => {
                require(reader.check_open(Some(&self.record)).is_err(), Error::INVALID_LOAD)?;
                auth::load(&self.host, reader, store)?;
                Response::Load(Default::default())
            }
            _ => return Ok(None),
        }))
    }

    /// Returns the response to a request, and the steps to write for it. Alarms and compactions need no steps, because
    /// they change only the state row.
    fn evaluate(
        &self,
        reader: &mut TenantReader,
        ClientRequest { request, credentials, memory }: &ClientRequest,
        output: &mut BatchOutput,
    ) -> Result<(Outcome, Vec<WriteStep>)> {
        // These requests come before the check for corruption, so that a client can clear that alarm.
        if let Some(response) = self.change_metadata(reader, request)? {
            return Ok((Outcome::Buffered(response), Vec::new()));
        }
        require(!reader.state.has_alarm(AlarmType::Corrupt), Error::CORRUPT)?;

        let mut evaluation = Evaluation::new(&self.host, reader, memory);
        let response = match &**request {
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
                Response::LeaseGrant(self.grant(&mut evaluation, request, credentials, output)?)
            }
            Request::LeaseRevoke(request) => {
                reader.lease(request.id)?.ok_or(Error::LEASE_NOT_FOUND)?;
                evaluation.steps.push(WriteStep::Revoke(request.id));
                Response::LeaseRevoke(Default::default())
            }
            Request::LeaseKeepAlive(request) => {
                let id = request.id;
                // The TTL 0 tells the client that the lease does not exist.
                let row = reader.lease(request.id)?.unwrap_or_default();
                let ttl = row.ttl_s as i64;
                if ttl > 0 {
                    evaluation.steps.push(WriteStep::grant(id, ttl, row.reserved_for));
                }
                Response::LeaseKeepAlive(LeaseKeepAliveResponse { header: None, id, ttl })
            }
            Request::LeaseTimeToLive(request) => {
                Response::LeaseTimeToLive(self.time_to_live(&mut evaluation, request)?)
            }
            Request::LeaseLeases(_) => Response::LeaseLeases(self.leases(&evaluation)?),
            Request::Load(request) => {
                self.load(&mut evaluation, request)?;
                Response::Load(Default::default())
            }
            _ => unreachable!("a read does not go to the sequencer"),
        };

        let outcome = evaluation.outcome(response)?;
        let Evaluation { steps, quota_bytes, .. } = evaluation;
        if quota_bytes > 0 {
            self.check_space(&mut reader.state, quota_bytes)?;
        }

        output.lease_updates.extend(steps.iter().filter_map(LeaseUpdate::from_step));
        Ok((outcome, steps))
    }

    /// Fails unless the tenant may grow by `bytes`. As in etcd, the first write over the quota raises an alarm, which
    /// stops smaller writes too.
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
        credentials: &Credentials,
        output: &mut BatchOutput,
    ) -> Result<LeaseGrantResponse> {
        // As in etcd, this is checked only after the caller has been authenticated.
        require(request.ttl <= TTL_S_MAX, Error::LEASE_TTL_TOO_LARGE)?;

        let id = if request.id == 0 {
            // The client leaves the choice to the server, which picks a random positive id.
            (self.host.runtime.random() >> 1).max(1) as i64
        } else {
            request.id
        };
        require(evaluation.reader.lease(id)?.is_none(), Error::LEASE_EXISTS)?;

        // As in etcd, a lease lasts at least one and a half election timeouts, so that it outlasts an election.
        let ttl_min = self.host.config.election_timeout * 3 / 2;
        let ttl = request.ttl.max(ttl_min.as_millis().div_ceil(1000) as i64);
        let reserved_for = self.admit_lease(evaluation.reader, credentials, output)?;
        evaluation.quota_bytes += OVERHEAD_BYTES;
        evaluation.steps.push(WriteStep::grant(id, ttl, reserved_for));
        Ok(LeaseGrantResponse { header: None, id, ttl })
    }

    /// Fails unless the caller may have one more lease. Returns its user if the lease must come from the reserve.
    fn admit_lease(
        &self,
        reader: &TenantReader,
        credentials: &Credentials,
        output: &mut BatchOutput,
    ) -> Result<Option<UserId>> {
        output.grant_count += 1;
        if output.grant_count <= self.lease_capacity.shared {
            return Ok(None);
        }

        // The deadlines do not have the leases of this batch yet.
        let (user, user_count) = auth::identify(&self.host, reader, credentials)?;
        let (own, others) = self.deadlines.lock().reserved_counts(user);
        let own_in_batch = output.reserved_grants.iter().filter(|other| **other == user).count();
        let others_in_batch = output.reserved_grants.len() - own_in_batch;

        let own_max = self.lease_capacity.reserve_per_user(others + others_in_batch, user_count);
        require(own + own_in_batch < own_max, Error::TOO_MANY_LEASES)?;
        output.reserved_grants.push(user);
        Ok(Some(user))
    }

    /// Evaluates LeaseTimeToLive. As in etcd, an unknown lease has the TTL -1.
    fn time_to_live(
        &self,
        evaluation: &mut Evaluation,
        request: &LeaseTimeToLiveRequest,
    ) -> Result<LeaseTimeToLiveResponse> {
        let mut response =
            LeaseTimeToLiveResponse { id: request.id, ttl: -1, ..Default::default() };
        let Some(row) = evaluation.reader.lease(request.id)? else { return Ok(response) };

        // A lease that this batch has granted has no deadline yet.
        let remaining = self
            .deadlines
            .lock()
            .get(row.id)
            .map(|deadline| deadline.saturating_sub(self.host.runtime.now()));
        response.ttl =
            remaining.map_or(row.ttl_s, |remaining| remaining.as_secs().min(row.ttl_s)) as i64;
        response.granted_ttl = row.ttl_s as i64;
        if request.keys {
            response.keys = evaluation.lease_keys(row.id)?;
        }
        Ok(response)
    }

    /// Lists the leases in the order in which they expire, as etcd does.
    fn leases(&self, evaluation: &Evaluation) -> Result<LeaseLeasesResponse> {
        let mut leases: Vec<_> =
            evaluation.reader.lease_rows()?.iter().map(|row| LeaseStatus { id: row.id }).collect();
        evaluation.reserve(size_of_val(&leases[..]))?;
        leases.sort_by_cached_key(|lease| self.deadlines.lock().get(lease.id));
        Ok(LeaseLeasesResponse { header: None, leases })
    }

    /// Evaluates one request of a restore or an import. The last request has a `revision`, at which it
    /// opens the tenant.
    fn load(
        &self,
        evaluation: &mut Evaluation,
        Load { leases, kvs, revision, changes, clear, history, compacted, .. }: &Load,
    ) -> Result<()> {
        let reader = evaluation.reader;
        if reader.check_open(Some(&self.record)).is_ok() {
            // The request that opened the tenant may be retried too.
            return require(reader.state.is_loaded && *revision > 0, Error::INVALID_LOAD);
        }

        let newest_revision = kvs
            .iter()
            .chain(changes)
            .map(|kv| kv.mod_revision)
            .fold(reader.state.revision, i64::max);
        // A tenant that keeps its history continues at the revision of its last change.
        let revision_min = if compacted.is_some() { newest_revision } else { newest_revision + 1 };
        require(*revision == 0 || *revision >= revision_min, Error::INVALID_LOAD)?;

        let new_leases: BTreeMap<_, _> = leases.iter().map(|lease| (lease.id, *lease)).collect();
        for kv in kvs {
            let is_lease_known = kv.lease == 0
                || new_leases.contains_key(&kv.lease)
                || reader.lease(kv.lease)?.is_some();
            require(is_lease_known, Error::LEASE_NOT_FOUND)?;
        }

        // The quota is not checked, because a tenant that exceeded it must be restored too.
        require(self.has_space, Error::NO_SPACE)?;

        if *clear {
            evaluation.steps.push(WriteStep::Clear(()));
        }
        if changes.is_empty() {
            evaluation.steps.extend(leases.iter().copied().map(WriteStep::Grant));
        }
        evaluation.steps.extend(kvs.iter().cloned().map(WriteStep::Load));
        evaluation.steps.extend(history.iter().cloned().map(WriteStep::Replay));

        // A request may arrive twice, and must not undo the changes of a later one.
        for kv in changes.iter().filter(|kv| kv.mod_revision >= reader.state.revision) {
            // The lease is granted for each key, because an earlier change may have removed it with its last key.
            if kv.lease != 0 {
                let lease = new_leases.get(&kv.lease).ok_or(Error::LEASE_NOT_FOUND)?;
                evaluation.steps.push(WriteStep::Grant(*lease));
            }
            evaluation.steps.push(WriteStep::Replace(kv.clone()));
        }

        if *revision > 0 {
            evaluation.steps.push(match *compacted {
                Some(compacted) => {
                    WriteStep::OpenWithHistory(HistoryBounds { compacted, revision: *revision })
                }
                None => WriteStep::Open(*revision),
            });
        }
        Ok(())
    }
}

/// Lists, activates or deactivates alarms.
fn handle_alarm(state: &mut TenantState, request: &AlarmRequest) -> Result<AlarmResponse> {
    let target = AlarmMember { member_id: request.member_id, alarm: request.alarm };
    let is_any_type = request.alarm() == AlarmType::None;
    let alarms = match request.action() {
        AlarmAction::Get => state
            .alarms
            .iter()
            .copied()
            .filter(|member| is_any_type || member.alarm == target.alarm)
            .collect(),
        AlarmAction::Activate if is_any_type => Vec::new(),
        AlarmAction::Activate => {
            if !state.alarms.contains(&target) {
                require(state.alarms.len() < ALARMS_MAX, Error::TOO_MANY_REQUESTS)?;
                state.alarms.push(target);
            }
            vec![target]
        }
        AlarmAction::Deactivate => {
            state.alarms.extract_if(.., |member| *member == target).collect()
        }
    };

    if !state.has_alarm(AlarmType::Nospace) {
        state.refused_bytes = 0;
    }
    Ok(AlarmResponse { header: None, alarms })
}
