//! `skerry ctl import` and `ctl export`: import key-value pairs from another cluster or a file, and export them to a
//! file.

use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures_util::TryStreamExt as _;
use serde_json::json;
use skerry_admin::AdminClient;
use skerry_backup::cluster::{Admin as _, wall_clock};
use skerry_backup::import::{self, ClusterSource, PairSource};
use skerry_backup::json_lines::{self, JsonLinesFile};
use skerry_backup::manifest::is_raw;
use skerry_backup::omissions;
use skerry_backup::range::{KeySelection, boundaries, describe_range};
use skerry_backup::repository::canonicalize_location;
use skerry_backup::restore::{self, RestoreTracker, keyspace_client};
use skerry_backup::target::Target;
use skerry_backup::text::format_ts;
use skerry_client::Client;
use skerry_client_core::ClientExt as _;
use skerry_proto::backuppb::Space;
use skerry_proto::region::KeyBounds;

use super::globals::Globals;
use super::output::CommandOutput;
use super::progress_display::with_progress;
use super::selection::{DestinationFlags, SelectionFlags};
use crate::error::{Error, Result};
use crate::tls_flags::SourceTls;

/// The TTL of the GC barrier that protects the source's snapshot.
const BARRIER_TTL_SECONDS: i64 = 120;
/// How often the GC barrier is renewed.
const RENEW_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct ImportArguments {
    /// tikv://HOST:PORT,... for the schedulers of a TiKV or Skerry cluster, or a file written by `ctl export`
    source: String,
    #[command(flatten)]
    kinds: KeyKindFlags,
    #[command(flatten)]
    source_tls: SourceTls,
    #[command(flatten)]
    selection: SelectionFlags,
    #[command(flatten)]
    destination: DestinationFlags,
}

#[derive(Debug, Args)]
pub(super) struct ExportArguments {
    /// The file to create, with one line of JSON for each key
    file: PathBuf,
    #[command(flatten)]
    kinds: KeyKindFlags,
    #[command(flatten)]
    selection: SelectionFlags,
}

#[derive(Debug, Args)]
struct KeyKindFlags {
    /// Read the cluster's raw keys
    #[arg(long)]
    raw: bool,
    /// Read the cluster's transactional keys
    #[arg(long)]
    txn: bool,
    /// Do not read the TTL of each raw key: much faster, but no key expires afterwards
    #[arg(long)]
    no_ttl: bool,
}

/// The kinds of keys that the source of an import has.
#[derive(Clone, Copy, Default)]
struct KeyKinds {
    transactional: bool,
    raw: bool,
}

pub(super) async fn import(arguments: ImportArguments, globals: &Globals) -> Result<CommandOutput> {
    let is_json = globals.is_json;
    let ImportArguments { source, kinds, source_tls, selection, destination } = arguments;
    let cluster = globals.connect_admin().await?;
    let destination = selection.to_destination(&destination);
    let keys = destination.keys.clone();

    // The name identifies the import for `--resume`. It includes the flags, because they decide which pairs a
    // checkpoint counts.
    let name = if source.contains("://") {
        format!("{source} {:?}", [kinds.txn, kinds.raw, kinds.no_ttl])
    } else {
        canonicalize_location(&source)
    };
    let tracker = RestoreTracker::find(&cluster, &name, &destination).await?;
    let copy_from = async |source: &dyn PairSource, source_kinds: KeyKinds| {
        copy(&cluster, &tracker, source, source_kinds, &selection, &destination, is_json).await
    };

    let mut omitted = Vec::new();
    let pairs = match source.strip_prefix("tikv://") {
        None if kinds.raw || kinds.txn || selection.keyspace.is_some() => {
            return Err(Error(
                "--raw, --txn and --keyspace are for a cluster; a file is imported as it is"
                    .to_string(),
            ));
        }
        None => {
            let file = JsonLinesFile(source.into());
            copy_from(&file, key_kinds_in(&file, &keys).await?).await?
        }
        // With API version 1, TiKV stores both kinds together, so reading one as the other would copy garbage.
        Some(_) if !kinds.raw && !kinds.txn => {
            return Err(Error(
                "specify which keys the source has: --raw, --txn or both".to_string(),
            ));
        }
        Some(addresses) => {
            let dialer = source_tls.dialer()?;
            let addresses = crate::flags::parse_schedulers(addresses.trim_end_matches('/'))?;
            let source_cluster = AdminClient::connect(&addresses, dialer).await?;

            // PD splits regions for keyspaces with any API version, so only the flag shows whether the source uses
            // them.
            let client = match &selection.keyspace {
                Some(name) => source_cluster.in_keyspace(name).await?,
                None => source_cluster.client.in_keyspace(None),
            };
            omitted = describe_omissions(&source_cluster, &kinds, &selection).await?;
            with_cluster_source(&source_cluster, client, &kinds, &keys, async |source| {
                copy_from(source, KeyKinds { transactional: kinds.txn, raw: kinds.raw }).await
            })
            .await?
        }
    };

    let text = format!("imported {pairs} keys, and found them equal to the source\n");
    Ok(summary(text, pairs, &omitted))
}

/// Copies the pairs of `source` into the cluster, and returns their number. `tracker` records the progress, so that an
/// interrupted import can be resumed.
async fn copy(
    cluster: &AdminClient,
    tracker: &RestoreTracker<'_>,
    source: &dyn PairSource,
    source_kinds: KeyKinds,
    selection: &SelectionFlags,
    destination: &restore::Destination,
    is_json: bool,
) -> Result<u64> {
    // By default, keys go into the keyspace that is named like the source's, if this cluster has keyspaces.
    let has_keyspaces = cluster.client.keyspace().is_some();
    let default_keyspace = if has_keyspaces { selection.keyspace.as_deref() } else { None };
    let keyspace = destination.into_keyspace.as_deref().or(default_keyspace);
    let client = keyspace_client(cluster, keyspace).await?;
    let target = Target::new(&client, &destination.keys, wall_clock(cluster));

    // `Target` identifies a kind of key by whether it is raw.
    let kinds = [false, true]
        .into_iter()
        .filter(|&are_raw| if are_raw { source_kinds.raw } else { source_kinds.transactional });
    if !destination.overwrite && !destination.resume {
        for are_raw in kinds.clone() {
            target.check_empty(are_raw).await?;
        }
    }

    tracker.begin_import(destination).await?;
    let copy_pairs = with_progress(is_json, async |meter| {
        let meter = meter.with_rate_limit(cluster.client.runtime(), selection.bytes_per_second());
        let pairs = import::import(source, &target, tracker, &meter).await?;
        if tracker.was_destination_empty() {
            import::check_count(&target, kinds, pairs).await?;
        }
        Ok(pairs)
    });

    match tracker.track(copy_pairs).await {
        // A copy that differs from the source also counts as finished, because resuming would not repair it.
        result @ (Ok(_) | Err(skerry_backup::Error::Refused(_))) => {
            tracker.finish().await?;
            Ok(result?)
        }
        Err(error) => Err(tracker.with_resume_advice(error, "--overwrite").into()),
    }
}

/// Returns the kinds of keys in a file. Reads the whole file, so that an invalid line is found before anything is
/// written.
async fn key_kinds_in(file: &JsonLinesFile, keys: &KeySelection) -> Result<KeyKinds> {
    let mut pairs = file.pairs(keys);
    let mut source_kinds = KeyKinds::default();
    while let Some(pair) = pairs.try_next().await? {
        if is_raw(pair.space) {
            source_kinds.raw = true;
        } else {
            source_kinds.transactional = true;
        }
    }
    Ok(source_kinds)
}

pub(super) async fn export(arguments: ExportArguments, globals: &Globals) -> Result<CommandOutput> {
    let ExportArguments { file, mut kinds, selection } = arguments;
    if !kinds.raw && !kinds.txn {
        kinds.raw = true;
        kinds.txn = true;
    }

    let write_error =
        |error: std::io::Error| Error(format!("cannot write {}: {error}", file.display()));
    if file.exists() {
        return Err(write_error(std::io::ErrorKind::AlreadyExists.into()));
    }

    // The file has a temporary name until it is complete, and only its owner can read it.
    let temp_file = tempfile::NamedTempFile::new_in(file.parent().unwrap_or(Path::new("")))
        .map_err(write_error)?;

    let cluster = globals.connect_admin().await?;
    let client = match &selection.keyspace {
        Some(name) => cluster.in_keyspace(name).await?,
        None => cluster.client.clone(),
    };

    let write = async |source: &dyn PairSource| {
        let export_pairs = with_progress(globals.is_json, async |meter| {
            let meter =
                meter.with_rate_limit(cluster.client.runtime(), selection.bytes_per_second());
            let mut output = BufWriter::new(temp_file.as_file());
            json_lines::export(source, &selection.keys(), &mut output, &meter).await
        });
        Ok(export_pairs.await?)
    };
    let omitted = describe_omissions(&cluster, &kinds, &selection).await?;
    let pairs = with_cluster_source(&cluster, client, &kinds, &selection.keys(), write).await?;

    // If this succeeded with an empty file, a script would conclude that the cluster is empty.
    if pairs == 0
        && let Some(first) = omitted.first()
    {
        return Err(Error(format!(
            "there are no keys to export, but an export leaves out {first}"
        )));
    }

    temp_file.as_file().sync_all().map_err(write_error)?;
    temp_file.persist_noclobber(&file).map_err(|error| write_error(error.error))?;
    let text = format!("wrote {pairs} keys to {}\n", file.display());
    Ok(summary(text, pairs, &omitted))
}

/// Describes the data of `source` that a copy leaves out, unless the operator has chosen one keyspace.
async fn describe_omissions(
    source: &AdminClient,
    kinds: &KeyKindFlags,
    selection: &SelectionFlags,
) -> Result<Vec<String>> {
    if selection.keyspace.is_some() {
        return Ok(Vec::new());
    }
    let omitted = omissions::find(source, &selection.keys(), kinds.raw).await?;
    Ok(omitted.iter().map(ToString::to_string).collect())
}

/// Builds the output of an import or export, with a line for each kind of data that was not copied.
fn summary(mut text: String, pairs: u64, omitted: &[String]) -> CommandOutput {
    text.extend(omitted.iter().map(|data| format!("LEFT OUT: {data}\n")));
    CommandOutput { text, json: json!({ "pairs": pairs, "left_out": omitted }) }
}

/// Runs `work` on the pairs that `client` sees, and protects their snapshot from garbage collection meanwhile. Fails if
/// a range deletion has removed some of `keys` from the snapshot.
async fn with_cluster_source(
    cluster: &AdminClient,
    client: Client,
    kinds: &KeyKindFlags,
    keys: &KeySelection,
    work: impl AsyncFnOnce(&dyn PairSource) -> Result<u64>,
) -> Result<u64> {
    let snapshot = if kinds.txn { Some(client.begin().await?) } else { None };
    let source = ClusterSource {
        client,
        snapshot,
        with_raw: kinds.raw,
        with_ttls: !kinds.no_ttl,
        now_seconds: wall_clock(cluster),
    };
    let Some(ts) = source.snapshot.as_ref().map(|txn| txn.start_ts().get()) else {
        return work(&source).await;
    };

    // Errors are ignored, because this client may lack the role to set a barrier. If the snapshot then gets too old,
    // the stores reject its reads.
    let barrier_name = format!("copy-{ts}");
    let set_barrier = async |ttl_seconds| {
        let _ = cluster.scheduler.set_barrier(&barrier_name, ts, ttl_seconds).await;
    };
    let renew = async {
        loop {
            set_barrier(BARRIER_TTL_SECONDS).await;
            tokio::time::sleep(RENEW_INTERVAL).await;
        }
    };
    let result = tokio::select! {
        result = work(&source) => result,
        never = renew => never,
    };

    // A range deletion removes old versions too, so the snapshot does not protect against it.
    let [start, end] = boundaries(Space::Transactional, source.client.keyspace(), keys);
    let deletions = cluster.scheduler.range_deletions(KeyBounds::new(&start, &end), ts).await;

    // A TTL of 0 removes the barrier. This comes before any error is returned.
    set_barrier(0).await;

    let pairs = result?;
    let Some(deletion) = deletions?.pop() else { return Ok(pairs) };
    let keys = describe_range(Space::Transactional, deletion.bounds(), &cluster.keyspaces().await?);
    Err(Error(format!(
        "a range deletion has removed {keys} while they were being read; only moments from {} on can be \
         copied, so try again",
        format_ts(deletion.ts)
    )))
}
