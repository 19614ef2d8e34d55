//! `skerry ctl diagnose`: collects the state of a cluster into one archive for a bug report.
//!
//! 1. Each scheduler on the command line lists all processes from its local state, so that no leader is needed.
//! 2. The version, configuration, log and metrics of each process are fetched, and the cluster's state from the leader.
//! 3. Everything goes through [`redact`], except the metrics and the CPU profiles, which contain no user data.
//! 4. Files that could not be fetched are listed in `missing.txt`, with the reason.
//!
//! **Invariant.** The archive has no key, value or secret, whatever `log.redact` is. Checked by
//! `a_diagnostic_archive_contains_no_user_data`.
//!
//! The command reads no files, so it collects nothing from a process that has exited.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use clap::Args;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use serde_json::{Value, json};
use skerry_base::time::{Clock, SystemClock};
use skerry_scheduler::api::paths::{self, PREFIX};
use skerry_scheduler::api::responses::StoreList;
use skerry_server::config::address::normalize_address;
use skerry_server::server::diagnostics::{Diagnostics, version};
use skerry_server::server::hooks::PROFILE_PATH;

use self::redact::{Sensitivity, redact};
use super::globals::Globals;
use super::output::CommandOutput;
use crate::error::{Error, Result};
use crate::http::{decode_json, get_ok_bytes, member_address};
use crate::profiling;

mod redact;

/// The timeout of each request. Requests run concurrently.
const TIMEOUT: Duration = Duration::from_secs(15);
/// How long a process may take for a CPU profile beyond its duration. A busy one is slow to resolve function names.
const PROFILE_TIMEOUT: Duration = Duration::from_secs(60);

/// The files in the archive's `cluster` directory: the name of each, and the prefix and path of its API endpoint.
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
/// The cluster files that contain free-form messages, which may quote keys.
const FILES_WITH_MESSAGES: [&str; 4] = ["health", "gc", "overview", "events"];

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// The archive to create, which must not exist; default: skerry-diagnose-TIME.tar.gz
    file: Option<PathBuf>,
    /// The status addresses of stores, in case no scheduler can list them
    #[arg(long, value_delimiter = ',', value_name = "HOST:PORT,...")]
    status_addr: Vec<String>,
    /// Record a CPU profile of each process for this long; the profiler keeps about 90 MB until the process restarts
    #[arg(long, default_value_t = 0, value_name = "SECONDS")]
    #[arg(value_parser = clap::value_parser!(u64).range(..=profiling::SECONDS_MAX))]
    profile_seconds: u64,
}

pub(super) async fn run(arguments: Arguments, globals: &Globals) -> Result<CommandOutput> {
    let now = Duration::from_millis(SystemClock.wall_ms());
    let time = humantime::format_rfc3339_seconds(UNIX_EPOCH + now).to_string();
    let name = format!("skerry-diagnose-{}", time.replace([':', '-'], ""));
    let path = arguments.file.unwrap_or_else(|| format!("{name}.tar.gz").into());

    let cluster_requests = CLUSTER_FILES.map(async |(name, prefix, path)| {
        (name, with_timeout(globals.http.get_unprefixed::<Value>(&format!("{prefix}{path}"))).await)
    });
    let (cluster, mut processes) =
        tokio::join!(join_all(cluster_requests), fetch_processes(globals, &arguments.status_addr));
    let cluster: BTreeMap<_, _> = cluster.into_iter().collect();

    // Profiles come last, so that they cover the same time and do not show the requests above.
    let seconds = arguments.profile_seconds;
    if seconds > 0 {
        join_all(processes.iter_mut().map(|process| process.fetch_profile(seconds))).await;
    }

    let sensitivity = text_sensitivity(&cluster, &processes);
    let mut archive = Archive::default();
    for process in processes {
        archive.add_process(process, sensitivity);
    }
    for (name, json) in cluster {
        let sensitivity =
            if FILES_WITH_MESSAGES.contains(&name) { sensitivity } else { Sensitivity::Harmless };
        archive.add_json(format!("cluster/{name}.json"), json, sensitivity);
    }

    let missing = archive.missing();
    if archive.files.is_empty() {
        let first_missing = missing.first().map_or("", String::as_str);
        return Err(Error(format!(
            "no process responds ({first_missing}); name stores with --status-addr"
        )));
    }
    archive.add_json("ctl-version.json".into(), Ok(version()), Sensitivity::Harmless);
    let missing_text: String = missing.iter().map(|line| format!("{line}\n")).collect();
    archive.add("missing.txt".into(), Ok(missing_text.into()));

    File::create_new(&path)
        .and_then(|file| archive.write(file, &name, now))
        .map_err(|error| Error(format!("cannot write {}: {error}", path.display())))?;

    let file = path.display().to_string();
    let count = archive.files.len();
    let mut text = format!("wrote {file}: {count} files, without keys, values or secrets\n");
    text.extend(missing.iter().map(|line| format!("missing: {line}\n")));
    if seconds == 0 {
        text += "If the cluster is slow, add --profile-seconds 10 to include CPU profiles.\n";
    }
    if sensitivity == Sensitivity::Unredacted {
        text += "Messages are left out: a process has log.redact = false, or the leader could not be asked.\n";
    }
    Ok(CommandOutput { text, json: json!({ "file": file, "files": count, "missing": missing }) })
}

/// Decides whether messages may contain unmarked keys. One decision covers the whole archive, because the errors of one
/// process appear in the messages of others.
fn text_sensitivity(
    cluster: &BTreeMap<&str, Result<Value>>,
    processes: &[ProcessReport],
) -> Sensitivity {
    // The scheduler also has the settings of stores that are unreachable now.
    if let Ok(settings) = &cluster["store-settings"]
        && let Some(stores) = settings["stores"].as_array()
        && stores.iter().any(|store| store["file"]["log.redact"] == "false")
    {
        return Sensitivity::Unredacted;
    }

    // The cluster files come from the leader, so we must know whether it redacts.
    if let Ok(leader) = &cluster["leader"]
        && let Ok(urls) = decode_json::<Vec<String>>(leader["client_urls"].clone())
    {
        let leader_address = member_address(&urls);
        let has_leader_diagnostics = processes
            .iter()
            .any(|process| process.address == leader_address && process.diagnostics.is_ok());
        if !has_leader_diagnostics {
            return Sensitivity::Unredacted;
        }
    }

    let mut all_diagnostics = processes.iter().flat_map(|process| &process.diagnostics);
    if all_diagnostics.all(|diagnostics| diagnostics.redacts) {
        Sensitivity::Redacted
    } else {
        Sensitivity::Unredacted
    }
}

async fn with_timeout<T, E: Into<Error>>(request: impl Future<Output = Result<T, E>>) -> Result<T> {
    match tokio::time::timeout(TIMEOUT, request).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err(Error(format!("no response in {} s", TIMEOUT.as_secs()))),
    }
}

/// The kind of process behind an address.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Scheduler,
    Store,
}

/// The responses of one scheduler or store.
struct ProcessReport {
    address: String,
    diagnostics: Result<Diagnostics>,
    metrics: Result<Bytes>,
    /// A store's `/status` document. `None` for a scheduler.
    status: Option<Result<Value>>,
    /// `None` if no CPU profile was requested.
    profile: Option<Result<Bytes>>,
}

impl ProcessReport {
    async fn fetch(address: String, role: Role) -> ProcessReport {
        let get = async |path| with_timeout(get_ok_bytes(&address, path)).await;
        let get_json = async |path| Result::<Value>::Ok(serde_json::from_slice(&get(path).await?)?);

        let status =
            async { if role == Role::Store { Some(get_json("/status").await) } else { None } };
        let (diagnostics, metrics, status) =
            tokio::join!(get_json(paths::DIAGNOSTICS), get("/metrics"), status);
        ProcessReport {
            address,
            diagnostics: diagnostics.and_then(|json| Ok(decode_json(json)?)),
            metrics,
            status,
            profile: None,
        }
    }

    /// Fetches a CPU profile, unless the process is unreachable or has refused this certificate.
    async fn fetch_profile(&mut self, seconds: u64) {
        if self.diagnostics.is_err() {
            return;
        }

        let path = format!("{PROFILE_PATH}?seconds={seconds}");
        let limit = Duration::from_secs(seconds) + PROFILE_TIMEOUT;
        let response = tokio::time::timeout(limit, get_ok_bytes(&self.address, &path)).await;
        self.profile = Some(response.unwrap_or_else(|elapsed| Err(elapsed.into())));
    }
}

/// Fetches the reports of the given schedulers, and then those of the given stores and of every process that the
/// schedulers list.
async fn fetch_processes(globals: &Globals, stores: &[String]) -> Vec<ProcessReport> {
    let Globals { schedulers, http, .. } = globals;
    let fetch =
        |address: &String| ProcessReport::fetch(normalize_address(address), Role::Scheduler);
    let scheduler_reports = join_all(schedulers.iter().map(fetch));
    // The store list is a fallback for schedulers that deny `/diagnostics` to this certificate.
    let store_list = with_timeout(http.get::<StoreList>(paths::STORES));
    let (mut reports, store_list) = tokio::join!(scheduler_reports, store_list);

    let mut remaining: BTreeSet<_> =
        stores.iter().map(|address| (normalize_address(address), Role::Store)).collect();
    for info in store_list.unwrap_or_default().stores {
        remaining.insert((info.store.status_address, Role::Store));
    }
    for diagnostics in reports.iter().flat_map(|report| &report.diagnostics) {
        remaining.extend(
            diagnostics.schedulers.iter().map(|address| (address.clone(), Role::Scheduler)),
        );
        remaining.extend(diagnostics.stores.iter().map(|address| (address.clone(), Role::Store)));
    }
    remaining.retain(|(address, _)| reports.iter().all(|report| report.address != *address));

    let requests = remaining.into_iter().map(|(address, role)| ProcessReport::fetch(address, role));
    reports.extend(join_all(requests).await);
    reports
}

/// The archive, in memory until it is written.
#[derive(Default)]
struct Archive {
    /// The content of each file, by path.
    files: BTreeMap<String, Bytes>,
    /// The names of the files that could not be fetched, grouped by directory and reason.
    missing: BTreeMap<(String, String), Vec<String>>,
}

impl Archive {
    /// Adds a file without redacting it, or records why it is missing.
    fn add(&mut self, path: String, content: Result<Bytes>) {
        match content {
            Ok(content) => {
                self.files.insert(path, content);
            }
            Err(Error(reason)) => {
                let (directory, name) = path.split_once('/').unwrap_or(("", &path));
                self.missing.entry((directory.into(), reason)).or_default().push(name.into());
            }
        }
    }

    fn add_json(&mut self, path: String, json: Result<Value>, sensitivity: Sensitivity) {
        self.add(path, json.map(|json| format!("{:#}\n", redact(json, sensitivity)).into()));
    }

    fn add_process(&mut self, process: ProcessReport, sensitivity: Sensitivity) {
        let ProcessReport { address, diagnostics, metrics, status, profile } = process;
        let kind = if status.is_some() { "store" } else { "scheduler" };
        let address = address.replace(|c: char| !c.is_ascii_alphanumeric() && c != '.', "-");
        let path = |name| format!("{kind}-{address}/{name}");

        self.add(path("metrics.txt"), metrics);
        if let Some(profile) = profile {
            self.add(path("cpu.pprof"), profile);
        }
        if let Some(status) = status {
            self.add_json(path("status.json"), status, Sensitivity::Harmless);
        }

        match diagnostics {
            Ok(Diagnostics { version, config, log, .. }) => {
                self.add_json(path("version.json"), Ok(version), Sensitivity::Harmless);
                self.add_json(path("config.json"), Ok(config), Sensitivity::Harmless);
                let lines = log.into_iter().map(|line| format!("{}\n", redact(line, sensitivity)));
                self.add(path("log.jsonl"), Ok(lines.collect::<String>().into()));
            }
            Err(error) => self.add(path("log.jsonl"), Err(error)),
        }
    }

    /// Returns the lines of `missing.txt`. A line names individual files only if their directory has other files.
    fn missing(&self) -> Vec<String> {
        let lines = self.missing.iter().map(|((directory, reason), names)| {
            if self.files.keys().any(|path| path.starts_with(&format!("{directory}/"))) {
                format!("{directory} ({}): {reason}", names.join(", "))
            } else {
                format!("{directory}: {reason}")
            }
        });
        lines.collect()
    }

    /// Writes the files as a gzipped tar archive, under `directory` and with `time` as their modification time.
    fn write(&self, file: File, directory: &str, time: Duration) -> std::io::Result<()> {
        let mut archive = tar::Builder::new(GzEncoder::new(file, flate2::Compression::default()));
        for (path, content) in &self.files {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(time.as_secs());
            archive.append_data(&mut header, format!("{directory}/{path}"), &content[..])?;
        }

        archive.into_inner()?.finish()?;
        Ok(())
    }
}
