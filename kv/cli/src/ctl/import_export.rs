//! `skerry ctl import` and `ctl export`: copy pairs from another cluster, and from or to a plain file.

use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use futures_util::TryStreamExt as _;
use serde_json::json;
use skerry_admin::AdminClient;
use skerry_backup::ProgressMeter;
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

use super::output::CommandOutput;
use super::progress_display::with_progress;
use super::selection::{DestinationFlags, SelectionFlags};
use crate::error::{Error, Result};
use crate::security::dialer;
use crate::tls_flags::SourceTls;

/// How long the barrier for a snapshot lasts, and how often it is renewed.
const BARRIER_TTL_SECONDS: i64 = 120;
const RENEW_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(super) struct ImportArguments {
    /// tikv://HOST:PORT,... for the schedulers of a TiKV or Skerry, or a file of `ctl export`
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
    /// Do not ask for the TTL of each raw key: much faster, but no key expires afterwards
    #[arg(long)]
    no_ttl: bool,
}

pub(super) async fn import(
    arguments: ImportArguments,
    schedulers: &[String],
    is_json: bool,
) -> Result<CommandOutput> {
    let ImportArguments { source, kinds, source_tls, selection, destination } = arguments;
    let cluster = AdminClient::connect(schedulers, dialer()).await?;
    let destination = selection.to_destination(&destination);
    let keys = destination.keys.clone();
    // The kinds decide which pairs a checkpoint counts.
    let name = if source.contains("://") {
        format!("{source} {:?}", [kinds.txn, kinds.raw, kinds.no_ttl])
    } else {
        canonicalize_location(&source)
    };
    let run = RestoreTracker::find(&cluster, &name, &destination).await?;
    let copy = async |source: &dyn PairSource, has_kind: [bool; 2]| {
        copy(&cluster, &run, source, has_kind, &selection, &destination, is_json).await
    };
    let mut left_out = Vec::new();
    let pairs = match source.strip_prefix("tikv://") {
        None if kinds.raw || kinds.txn || selection.keyspace.is_some() => {
            return Err(Error(
                "--raw, --txn and --keyspace are for a cluster; a file is imported as it is"
                    .to_string(),
            ));
        }
        None => {
            let file = JsonLinesFile(source.into());
            copy(&file, key_kinds_in(&file, &keys).await?).await?
        }
        // In a TiKV of API V1 both kinds share their storage, so reading one as the other would copy nonsense.
        Some(_) if !kinds.raw && !kinds.txn => {
            return Err(Error("say which keys the source has: --raw, --txn or both".to_string()));
        }
        Some(addresses) => {
            let dialer = source_tls.dialer()?;
            let addresses = crate::flags::parse_schedulers(addresses.trim_end_matches('/'))?;
            let from = AdminClient::connect(&addresses, dialer).await?;
            // PD cuts regions for keyspaces whatever the API version, so only the flag can tell.
            let client = match &selection.keyspace {
                Some(name) => from.in_keyspace(name).await?,
                None => from.client.in_keyspace(None),
            };
            left_out = describe_omissions(&from, &kinds, &selection).await?;
            with_cluster_source(&from, client, &kinds, &keys, async |source| {
                copy(source, [kinds.txn, kinds.raw]).await
            })
            .await?
        }
    };
    let text = format!("imported {pairs} keys, and found them equal to the source\n");
    Ok(summary(text, pairs, &left_out))
}

async fn copy(
    cluster: &AdminClient,
    run: &RestoreTracker<'_>,
    source: &dyn PairSource,
    has_kind: [bool; 2],
    selection: &SelectionFlags,
    destination: &restore::Destination,
    is_json: bool,
) -> Result<u64> {
    let name = destination
        .into_keyspace
        .as_ref()
        .or(selection.keyspace.as_ref().filter(|_| cluster.client.keyspace().is_some()));
    let target = Target::new(
        &keyspace_client(cluster, name.map(String::as_str)).await?,
        &destination.keys,
        wall_clock(cluster),
    );
    let kinds = [false, true].into_iter().filter(|it| has_kind[usize::from(*it)]);
    for are_raw in kinds.clone().filter(|_| !destination.overwrite && !destination.resume) {
        target.check_empty(are_raw).await?;
    }
    run.begin_import(destination).await?;
    let copied = with_progress(is_json, async |meter| {
        let pairs = import::import(
            source,
            &target,
            run,
            run.checkpoint(),
            &with_rate_limit(meter, cluster, selection),
        )
        .await?;
        if run.was_destination_empty() {
            import::check_count(&target, kinds, pairs).await?;
        }
        Ok(pairs)
    });
    match run.track(copied).await {
        // Resuming would not repair a copy that differs.
        ended @ (Ok(_) | Err(skerry_backup::Error::Refused(_))) => {
            run.finish().await?;
            Ok(ended?)
        }
        Err(error) => Err(run.with_resume_advice(error, "--overwrite").into()),
    }
}

/// Returns whether a file has transactional keys, and raw ones. A bad line is found before anything is written.
async fn key_kinds_in(file: &JsonLinesFile, keys: &KeySelection) -> Result<[bool; 2]> {
    let mut pairs = file.pairs(keys);
    let mut has_kind = [false; 2];
    while let Some(pair) = pairs.try_next().await? {
        has_kind[usize::from(is_raw(pair.space))] = true;
    }
    Ok(has_kind)
}

pub(super) async fn export(
    arguments: ExportArguments,
    schedulers: &[String],
    is_json: bool,
) -> Result<CommandOutput> {
    let ExportArguments { file, mut kinds, selection } = arguments;
    if !kinds.raw && !kinds.txn {
        (kinds.raw, kinds.txn) = (true, true);
    }
    let failed = |error: std::io::Error| Error(format!("cannot write {}: {error}", file.display()));
    if file.exists() {
        return Err(failed(std::io::ErrorKind::AlreadyExists.into()));
    }
    // Under another name until it is complete, and readable only by its owner.
    let partial =
        tempfile::NamedTempFile::new_in(file.parent().unwrap_or(Path::new(""))).map_err(failed)?;
    let cluster = AdminClient::connect(schedulers, dialer()).await?;
    let client = match &selection.keyspace {
        Some(name) => cluster.in_keyspace(name).await?,
        None => cluster.client.clone(),
    };
    let write = async |source: &dyn PairSource| {
        let written = with_progress(is_json, async |meter| {
            let meter = with_rate_limit(meter, &cluster, &selection);
            let mut output = BufWriter::new(partial.as_file());
            json_lines::export(source, &selection.keys(), &mut output, &meter).await
        });
        Ok(written.await?)
    };
    let left_out = describe_omissions(&cluster, &kinds, &selection).await?;
    let pairs = with_cluster_source(&cluster, client, &kinds, &selection.keys(), write).await?;

    // A script would take an empty file and a success for an empty cluster.
    if let Some(first) = left_out.first().filter(|_| pairs == 0) {
        return Err(Error(format!(
            "there are no keys to export, but an export leaves out {first}"
        )));
    }
    partial.as_file().sync_all().map_err(failed)?;
    partial.persist_noclobber(&file).map_err(|error| failed(error.error))?;
    let text = format!("wrote {pairs} keys to {}\n", file.display());
    Ok(summary(text, pairs, &left_out))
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
    let found = omissions::find(source, &selection.keys(), kinds.raw).await?;
    Ok(found.iter().map(ToString::to_string).collect())
}

fn summary(mut text: String, pairs: u64, left_out: &[String]) -> CommandOutput {
    text.extend(left_out.iter().map(|data| format!("LEFT OUT: {data}\n")));
    CommandOutput { text, json: json!({ "pairs": pairs, "left_out": left_out }) }
}

fn with_rate_limit<'a>(
    meter: ProgressMeter<'a>,
    cluster: &'a AdminClient,
    selection: &SelectionFlags,
) -> ProgressMeter<'a> {
    meter.with_rate_limit(cluster.client.runtime(), selection.bytes_per_second())
}

/// Runs `work` on the pairs that `client` sees, and keeps their snapshot from being collected meanwhile. Fails if
/// a range deletion has taken some of `keys` from the snapshot.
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
    // A client may lack the role to set a barrier. The stores then say so if the snapshot gets too old.
    let name = format!("copy-{ts}");
    let set_barrier = async |seconds| drop(cluster.scheduler.set_barrier(&name, ts, seconds).await);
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
    let [start, end] = boundaries(Space::Transactional, source.client.keyspace(), keys);
    let deletions = cluster.scheduler.range_deletions(KeyBounds::new(&start, &end), ts).await;
    set_barrier(0).await;
    let pairs = result?;
    let Some(deletion) = deletions?.pop() else { return Ok(pairs) };
    let keys = describe_range(Space::Transactional, deletion.bounds(), &cluster.keyspaces().await?);
    Err(Error(format!(
        "a range deletion has removed {keys} while they were being read; only moments from {} on can be copied, so try again",
        format_ts(deletion.ts)
    )))
}
