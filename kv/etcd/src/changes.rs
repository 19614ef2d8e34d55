//! Reads a tenant's log for a continuous backup. `kv/backup/src/log/tenants.rs` has the design.

use std::collections::BTreeSet;

use prost::Message as _;
use skerry_proto::etcd::AuthVersion;
use skerry_proto::etcdpb::{ChangesRequest, ChangesResponse, Lease, Load};
use skerry_proto::etcdserverpb::KeyValue;

use crate::error::Result;
use crate::reader::TenantReader;
use crate::rows::{CONTINUE, LogPosition, LogRow, STOP};

/// The TTL that is reported for a lease that was revoked before its keys were read.
const REVOKED_TTL_S: i64 = 60;

impl TenantReader {
    /// Returns the changes after the request's revision, in as many whole revisions as fit into `bytes_max`. A
    /// larger revision comes in pages, if the request accepts them. If the backup cannot continue from the log, the
    /// response asks for a full export instead.
    pub fn changes_after(
        &self,
        request: &ChangesRequest,
        bytes_max: usize,
        hash: fn(&[u8]) -> u64,
    ) -> Result<ChangesResponse> {
        let needs_export = Ok(ChangesResponse { needs_export: true, ..ChangesResponse::default() });
        // The log has all changes from the revision `removing` on, so a backup can continue from just before it.
        let oldest_revision = self.state.removing.max(1) - 1;
        if !(oldest_revision..=self.state.revision).contains(&request.revision) {
            return needs_export;
        }

        // After a forced recovery, a revision may be reused for other changes. A fingerprint of 0 is unknown.
        let local_fingerprint = self.fingerprint(request.revision, hash)?;
        let can_compare = local_fingerprint != 0 && request.fingerprint != 0;
        if can_compare && local_fingerprint != request.fingerprint {
            return needs_export;
        }

        // The version in the stamp rises with each change of users and roles, unless a forced recovery has undone
        // some. A replay would then keep the undone ones.
        let auth_stamp = self.state.auth_stamp;
        let has_auth_changed = auth_stamp != request.auth_stamp;
        if has_auth_changed
            && AuthVersion::from_stamp(auth_stamp) <= AuthVersion::from_stamp(request.auth_stamp)
        {
            return needs_export;
        }

        // A page that continues a revision ends with it, and leaves users and roles to the next response.
        let start = LogPosition { revision: request.revision + 1, ordinal: request.ordinal() };
        let is_continued = start.ordinal > 0;
        let auth_stamp = if is_continued { request.auth_stamp } else { auth_stamp };
        let auth = if auth_stamp == request.auth_stamp { None } else { self.auth_store()? };

        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut next = LogPosition::revision_start(self.state.revision + 1);
        self.scan_changes(start, |change| {
            bytes += size_of::<KeyValue>() + change.kv.key.len() + change.kv.value.len();
            let is_full = bytes > bytes_max && !changes.is_empty();
            if is_full || (is_continued && change.position.revision > start.revision) {
                next = change.position;
                return STOP;
            }
            changes.push(change.kv);
            CONTINUE
        })?;

        // The scan may have stopped within its first revision. Pages have no users and roles, so those go first, alone.
        let is_too_large = next.revision == start.revision && !changes.is_empty();
        if is_too_large && request.ordinal.is_none() {
            return needs_export;
        }
        let is_page = is_too_large && auth.is_none();
        let revision = if is_page { next.revision } else { next.revision - 1 };
        changes.retain(|kv| kv.mod_revision <= revision);

        let lease_ids: BTreeSet<_> =
            changes.iter().map(|kv| kv.lease).filter(|id| *id != 0).collect();
        let mut leases = Vec::new();
        for id in lease_ids {
            let ttl_s = self.lease(id)?.map_or(REVOKED_TTL_S, |row| row.ttl_s as i64);
            leases.push(Lease { id, ttl_s, remaining_s: ttl_s });
        }

        let load = Some(Load { leases, changes, auth, ..Load::default() });
        let fingerprint = self.fingerprint(revision, hash)?;
        Ok(ChangesResponse {
            load,
            revision,
            fingerprint,
            has_more: next.revision <= self.state.revision,
            needs_export: false,
            auth_stamp,
            next_ordinal: if is_page { next.ordinal } else { 0 },
        })
    }

    /// Returns the hash of a revision's first change, or 0 if compaction may have removed that change.
    fn fingerprint(&self, revision: i64, hash: fn(&[u8]) -> u64) -> Result<u64> {
        let mut fingerprint = 0;
        if revision >= self.state.removing {
            self.scan_log(LogPosition::revision_start(revision), revision, |row: LogRow| {
                fingerprint = hash(&row.encode_to_vec());
                STOP
            })?;
        }
        Ok(fingerprint)
    }
}
