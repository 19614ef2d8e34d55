//! `skerry ctl diagnose`: one archive for a bug report.
//!
//! 1. The given schedulers name all processes, each from its own rows, so that no leader is needed.
//! 2. Each process is asked for its version, configuration, log and metrics, and the leader for the cluster's state.
//! 3. Everything but the metrics, whose labels hold no data of users, goes through [`redact`].
//! 4. A part that cannot be had is listed in `missing.txt`, with the reason.
//!
//! **Invariant.** The archive has no key, value or secret, whatever `log.redact` is. Checked by
//! `an_archive_for_a_bug_report_has_no_canary`.
//!
//! What it does not do: it reads no files, so it has nothing of a process that has ended.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use clap::Args;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use serde_json::{Value, json};
use skerry_base::time::{Clock, SystemClock};
use skerry_scheduler::api::paths::{self, PREFIX};
use skerry_server::config::address::normalize_address;
use skerry_server::server::diagnostics::{Diagnostics, version};

use self::redact::{Sensitivity, redact};
use super::output::CommandOutput;
use crate::error::{Error, Result};
use crate::http::{HttpClient, decode_json, get_ok_body, member_address};
use skerry_scheduler::api::responses::StoreList;

mod redact;

/// How long each request may take. They run side by side.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The files of the folder `cluster`, and their paths.
const CLUSTER_FILES: [(&str, &str, &str); 15] = [
    ("health", PREFIX, paths::VERDICT),
    ("events", PREFIX, paths::EVENTS),
    ("status", PREFIX, paths::STATUS),
    ("upgrade", PREFIX, paths::UPGRADE),
    ("schedulers", PREFIX, paths::HEALTH),
    ("leader", PREFIX, paths::LEADER),
    ("stores", PREFIX, paths::STORES),
    ("regions", PREFIX, paths::REGIONS),
    ("settings", PREFIX, paths::CONFIG),
    ("store-settings", PREFIX, paths::OVERRIDES),
    ("rules", PREFIX, paths::RULES),
    ("quotas", PREFIX, paths::QUOTAS),
    ("gc", PREFIX, paths::GC_STATUS),
    ("overview", "", paths::WEB_UI_OVERVIEW),
    ("activity", "", paths::WEB_UI_ACTIVITY),
];
/// Those that have sentences, which may quote keys.
const FILES_WITH_MESSAGES: [&str; 4] = ["health", "gc", "overview", "events"];

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The archive, which must not exist; default: skerry-diagnose-TIME.tar.gz
    file: Option<PathBuf>,
    /// The status ports of stores, for when no scheduler can name them
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,...")]
    status_addr: Vec<String>,
}

pub(super) async fn run(
    arguments: Arguments,
    given: &[String],
    http: &HttpClient,
) -> Result<CommandOutput> {
    let now = Duration::from_millis(SystemClock.wall_ms());
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + now).to_string();
    let name = format!("skerry-diagnose-{}", time.replace([':', '-'], ""));
    let path = arguments.file.unwrap_or_else(|| format!("{name}.tar.gz").into());

    let cluster = CLUSTER_FILES.map(async |(name, prefix, path)| {
        (name, with_timeout(http.get_unprefixed::<Value>(&format!("{prefix}{path}"))).await)
    });
    let (cluster, processes) =
        tokio::join!(join_all(cluster), fetch_processes(given, &arguments.status_addr, http));
    let cluster: BTreeMap<_, _> = cluster.into_iter().collect();
    let texts = text_sensitivity(&cluster, &processes);
    let mut archive = Archive::default();
    for process in processes {
        archive.add_process(process, texts);
    }
    for (name, json) in cluster {
        let texts = if FILES_WITH_MESSAGES.contains(&name) { texts } else { Sensitivity::Harmless };
        archive.add_json(format!("cluster/{name}.json"), json, texts);
    }
    let missing = archive.missing();
    if archive.files.is_empty() {
        let first = missing.first().map_or("", String::as_str);
        return Err(Error(format!(
            "no process responds ({first}); name stores with --status-addr"
        )));
    }
    archive.add_json("ctl-version.json".into(), Ok(version()), Sensitivity::Harmless);
    archive.add("missing.txt".into(), Ok(missing.iter().map(|it| format!("{it}\n")).collect()));
    let written = File::create_new(&path).and_then(|file| archive.write(file, &name, now));
    written.map_err(|error| Error(format!("cannot write {}: {error}", path.display())))?;

    let file = path.display().to_string();
    let count = archive.files.len();
    let mut text = format!("wrote {file}: {count} files, without keys, values or secrets\n");
    text.extend(missing.iter().map(|line| format!("missing: {line}\n")));
    if texts == Sensitivity::Unredacted {
        text += "Messages are left out: a process has log.redact = false, or the leader could not be asked.\n";
    }
    Ok(CommandOutput { text, json: json!({ "file": file, "files": count, "missing": missing }) })
}

/// Decides for the whole archive, because the errors of one process appear in the texts of others.
fn text_sensitivity(
    cluster: &BTreeMap<&str, Result<Value>>,
    processes: &[ProcessReport],
) -> Sensitivity {
    // The scheduler also knows of stores that cannot be asked.
    let mut stores =
        cluster["store-settings"].iter().filter_map(|it| it["stores"].as_array()).flatten();
    if stores.any(|store| store["file"]["log.redact"] == "false") {
        return Sensitivity::Unredacted;
    }
    let leader = &cluster["leader"];
    let known =
        || processes.iter().filter_map(|it| Some((&it.address, it.diagnostics.as_ref().ok()?)));
    let urls = leader
        .as_ref()
        .ok()
        .and_then(|it| decode_json::<Vec<String>>(it["client_urls"].clone()).ok());
    let knows_leader = urls.is_none_or(|urls| known().any(|(at, _)| *at == member_address(&urls)));
    if knows_leader && known().all(|(_, it)| it.redacts) {
        Sensitivity::Redacted
    } else {
        Sensitivity::Unredacted
    }
}

async fn with_timeout<T, E: Into<Error>>(
    request: impl Future<Output = std::result::Result<T, E>>,
) -> Result<T> {
    let late = |_| Error(format!("no response in {} s", TIMEOUT.as_secs()));
    tokio::time::timeout(TIMEOUT, request).await.map_err(late)?.map_err(Into::into)
}

struct ProcessReport {
    address: String,
    diagnostics: Result<Diagnostics>,
    metrics: Result<String>,
    /// `None` for a scheduler.
    status: Option<Result<Value>>,
}

impl ProcessReport {
    async fn fetch(address: String, is_store: bool) -> ProcessReport {
        let text = async |path| with_timeout(get_ok_body(&address, path)).await;
        let json = async |path| Result::<Value>::Ok(text(path).await?.parse()?);
        let status = async { if is_store { Some(json("/status").await) } else { None } };
        let (diagnostics, metrics, status) =
            tokio::join!(json(paths::DIAGNOSTICS), text("/metrics"), status);
        ProcessReport {
            address,
            diagnostics: diagnostics.and_then(|json| Ok(decode_json(json)?)),
            metrics,
            status,
        }
    }
}

async fn fetch_processes(
    schedulers: &[String],
    stores: &[String],
    http: &HttpClient,
) -> Vec<ProcessReport> {
    let asked =
        join_all(schedulers.iter().map(|it| ProcessReport::fetch(normalize_address(it), false)));
    // For a scheduler that refuses `/diagnostics` to this certificate, or is too old to have it.
    let listed = with_timeout(http.get::<StoreList>(paths::STORES));
    let (mut all, listed) = tokio::join!(asked, listed);
    let mut others: BTreeSet<_> = stores.iter().map(|it| (normalize_address(it), true)).collect();
    others.extend(
        listed.unwrap_or_default().stores.into_iter().map(|it| (it.store.status_address, true)),
    );
    for found in all.iter().flat_map(|it| &it.diagnostics) {
        others.extend(found.schedulers.iter().map(|it| (it.clone(), false)));
        others.extend(found.stores.iter().map(|it| (it.clone(), true)));
    }
    others.retain(|(address, _)| all.iter().all(|it| it.address != *address));
    all.extend(
        join_all(others.into_iter().map(|(at, is_store)| ProcessReport::fetch(at, is_store))).await,
    );
    all
}

#[derive(Default)]
struct Archive {
    files: BTreeMap<String, String>,
    /// The names of missing files, by their folder and the reason.
    missing: BTreeMap<(String, String), Vec<String>>,
}

impl Archive {
    fn add(&mut self, path: String, content: Result<String>) {
        match content {
            Ok(content) => drop(self.files.insert(path, content)),
            Err(Error(reason)) => {
                let (folder, name) = path.split_once('/').unwrap_or(("", &path));
                self.missing.entry((folder.into(), reason)).or_default().push(name.into());
            }
        }
    }

    fn add_json(&mut self, path: String, json: Result<Value>, texts: Sensitivity) {
        self.add(path, json.map(|json| format!("{:#}\n", redact(json, texts))));
    }

    fn add_process(&mut self, process: ProcessReport, texts: Sensitivity) {
        let ProcessReport { address, diagnostics, metrics, status } = process;
        let kind = if status.is_some() { "store" } else { "scheduler" };
        let address = address.replace(|it: char| !it.is_ascii_alphanumeric() && it != '.', "-");
        let path = |name| format!("{kind}-{address}/{name}");
        self.add(path("metrics.txt"), metrics);
        for it in status {
            self.add_json(path("status.json"), it, Sensitivity::Harmless);
        }
        let log = diagnostics.map(|Diagnostics { version, config, log, .. }| {
            self.add_json(path("version.json"), Ok(version), Sensitivity::Harmless);
            self.add_json(path("config.json"), Ok(config), Sensitivity::Harmless);
            log.into_iter().map(|line| format!("{}\n", redact(line, texts))).collect()
        });
        self.add(path("log.jsonl"), log);
    }

    fn missing(&self) -> Vec<String> {
        let lines = self.missing.iter().map(|((folder, reason), names)| {
            if self.files.keys().any(|path| path.starts_with(&format!("{folder}/"))) {
                format!("{folder} ({}): {reason}", names.join(", "))
            } else {
                format!("{folder}: {reason}")
            }
        });
        lines.collect()
    }

    fn write(&self, file: File, folder: &str, time: Duration) -> std::io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
        for (path, content) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(time.as_secs());
            archive.append_data(&mut header, format!("{folder}/{path}"), content.as_bytes())?;
        }
        archive.into_inner()?.finish().map(drop)
    }
}
