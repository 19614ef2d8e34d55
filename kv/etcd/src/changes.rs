//! Reads a tenant's log for a continuous backup. `kv/backup/src/log/tenants.rs` has the design.

use std::collections::BTreeSet;

use prost::Message as _;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, Lease, Load};
use skerry_proto::etcdserverpb::KeyValue;

use crate::error::Result;
use crate::reader::TenantReader;
use crate::rows::{LogPosition, stop_if};

/// Stands for the TTL of a lease that was revoked before its keys were read.
const REVOKED_TTL_S: i64 = 60;

impl TenantReader {
    /// Returns as many whole revisions as fit into `bytes_max`.
    pub fn changes_after(
        &self,
        request: &ChangesRequest,
        bytes_max: usize,
        hash: fn(&[u8]) -> u64,
    ) -> Result<ChangesResponse> {
        let export = Ok(ChangesResponse { needs_export: true, ..ChangesResponse::default() });
        if !(self.state.removing.max(1) - 1..=self.state.revision).contains(&request.revision) {
            return export;
        }
        // After a forced recovery, a revision may come again with other changes.
        let found = self.fingerprint(request.revision, hash)?;
        if found != 0 && ![0, found].contains(&request.fingerprint) {
            return export;
        }
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut revision = self.state.revision;
        self.scan_changes(LogPosition::revision_start(request.revision + 1), |change| {
            bytes += size_of::<KeyValue>() + change.kv.key.len() + change.kv.value.len();
            if bytes > bytes_max {
                revision = change.position.revision - 1;
            } else {
                changes.push(change.kv)
            }
            stop_if(bytes > bytes_max)
        })?;
        changes.retain(|kv| kv.mod_revision <= revision);
        let has_more = revision < self.state.revision;
        if has_more && changes.is_empty() {
            return export;
        }
        let mut leases = Vec::new();
        for id in changes.iter().map(|kv| kv.lease).filter(|id| *id != 0).collect::<BTreeSet<_>>() {
            let ttl_s = self.lease(id)?.map_or(REVOKED_TTL_S, |row| row.ttl_s as i64);
            leases.push(Lease { id, ttl_s, remaining_s: ttl_s });
        }
        let load = Some(Load { leases, changes, ..Load::default() });
        let fingerprint = self.fingerprint(revision, hash)?;
        Ok(ChangesResponse { load, revision, fingerprint, has_more, needs_export: false })
    }

    /// Returns the hash of a revision's first change, or 0 if the log may lack that.
    fn fingerprint(&self, revision: i64, hash: fn(&[u8]) -> u64) -> Result<u64> {
        let mut fingerprint = 0;
        if revision >= self.state.removing {
            self.scan_log(LogPosition::revision_start(revision), revision, |row| {
                fingerprint = hash(&row.encode_to_vec());
                stop_if(true)
            })?;
        }
        Ok(fingerprint)
    }
}
