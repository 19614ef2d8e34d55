//! `skerry ctl etcd import NAME FILE`: creates a tenant from one of etcd's snapshot files.
//!
//! The whole file is checked before the tenant is created, so a damaged one changes nothing.

use std::fs::File;
use std::path::Path;

use clap::Args;
use prost::Message as _;
use serde_json::json;
use skerry_admin::etcd::{EtcdAdmin, LoadedHistory};
use skerry_backup::ProgressMeter;
use skerry_etcd::snapshot::{SnapshotError, SnapshotReader, SnapshotSummary, verify_checksum};
use skerry_scheduler::api::etcd::EtcdTenantInfo;
use skerry_scheduler::cluster::etcd_tenants::NewEtcdTenant;

use crate::ctl::output::CommandOutput;
use crate::ctl::progress_display::{MIB, with_progress};
use crate::error::{Error, Result};

#[derive(Clone, Copy, Debug, Args)]
#[group(skip)]
pub(super) struct FileFlags {
    /// Do not verify the file's checksum; needed for member/snap/db of a stopped etcd, which has none
    #[arg(long)]
    skip_hash_check: bool,
    /// Drop the file's history and continue at a much higher revision; needed if clients have seen later writes
    #[arg(long)]
    bump_revision: bool,
}

/// A snapshot file that has been read once without an error.
struct CheckedFile {
    file: File,
    summary: SnapshotSummary,
    /// The number of requests that load it.
    load_count: usize,
}

/// Creates the tenant from the file. Returns the tenant and a report of the import.
pub(super) async fn run(
    admin: &EtcdAdmin,
    new_tenant: NewEtcdTenant,
    path: &Path,
    flags: FileFlags,
    is_json: bool,
) -> Result<(EtcdTenantInfo, CommandOutput)> {
    let explain = |error| file_error(path, error);
    let checked = with_progress(is_json, async |meter| check(path, flags, &meter)).await;
    let CheckedFile { file, summary, load_count } = checked.map_err(explain)?;

    let load_file = async |tenant_id| {
        with_progress(is_json, async |meter| {
            meter.begin_stage("importing", load_count);
            let mut reader = SnapshotReader::open(&file).map_err(explain)?;
            while let Some(load) = reader.next_load().map_err(explain)? {
                meter.add_bytes(load.encoded_len() as u64);
                admin.load(tenant_id, load).await?;
                meter.step();
            }

            // The file is read a second time here, and the tenant will start at the revision of the first reading.
            if reader.summary() != summary {
                return Err(Error(format!("{} was changed during the import", path.display())));
            }
            Ok(())
        })
        .await
    };

    let history = if flags.bump_revision {
        LoadedHistory::Discarded
    } else {
        LoadedHistory::Kept { compacted: summary.compacted }
    };
    let tenant = admin.create_and_load(new_tenant, summary.revision, history, load_file).await?;
    Ok((tenant, report(summary, flags)))
}

fn check(
    path: &Path,
    flags: FileFlags,
    meter: &ProgressMeter<'_>,
) -> Result<CheckedFile, SnapshotError> {
    let file = File::open(path)?;
    if !flags.skip_hash_check {
        meter.begin_stage("verifying the checksum", file.metadata()?.len().div_ceil(MIB) as usize);
        verify_checksum(&file, |bytes| {
            meter.add_bytes(bytes);
            meter.step();
        })?;
    }

    meter.begin_stage("checking the content", 0);
    let mut reader = SnapshotReader::open(&file)?;
    let mut load_count = 0;
    while let Some(load) = reader.next_load()? {
        meter.add_bytes(load.encoded_len() as u64);
        load_count += 1;
    }

    let summary = reader.summary();
    Ok(CheckedFile { file, summary, load_count })
}

fn file_error(path: &Path, error: SnapshotError) -> Error {
    let advice = match error {
        SnapshotError::NoChecksum => {
            "; if it is from the data directory of a stopped etcd, add --skip-hash-check"
        }
        _ => "",
    };
    Error(format!("{} cannot be imported: {error}{advice}", path.display()))
}

fn report(summary: SnapshotSummary, flags: FileFlags) -> CommandOutput {
    let SnapshotSummary { revision, compacted, leases, users, roles, is_auth_enabled } = summary;
    let mut text = format!(
        "Imported revision {revision} (leases: {leases}, users: {users}, roles: {roles}).\n"
    );
    if flags.bump_revision {
        text += "The history was dropped, so watchers will list their keys again.\n";
    } else {
        text += &format!("Watchers can resume from revision {} or later.\n", compacted.max(1));
    }
    if is_auth_enabled {
        text += "Authentication is enabled, as it was in the source.\n";
    }

    let json = json!({
        "source_revision": revision,
        "compacted_revision": compacted,
        "leases": leases,
        "users": users,
        "roles": roles,
        "auth_enabled": is_auth_enabled,
    });
    CommandOutput { text, json }
}
