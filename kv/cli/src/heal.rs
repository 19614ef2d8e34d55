//! Starts the store of `skerry server` or `skerry node`, and heals it from its peers when it meets corrupted data.
//!
//! 1. Corruption in the running store is noted in the file `DAMAGED`, and the program starts anew in the same process.
//! 2. At startup, a note or an engine that does not open shows what is corrupted ([`skerry_server::node::corruption`]).
//! 3. The scheduler has the replicas concerned removed from their regions ([`skerry_scheduler::load_client::corruption`]).
//! 4. Only then are they deleted. If that is all of them, the store joins as a new one at the same address.
//!
//! If the regions cannot do without the replicas, the program exits with the corruption as its reason, and deletes
//! nothing. So it does if the *other* replicas have lost what this one has. It then raises an alarm at the scheduler.
//!
//! **Invariant.** The note outlives every step, so a process that is killed in the middle goes on where it was.
//! Checked by `a_healing_that_was_killed_goes_on_and_the_new_store_has_the_labels_of_the_old`.

use std::os::fd::BorrowedFd;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;
use std::{env, fs, io};

use parking_lot::Mutex;
use rustix::io::{FdFlags, fcntl_setfd};
use skerry_base::time::{Clock as _, SystemClock};
use skerry_proto::types::StoreId;
use skerry_raftstore::Error as StoreError;
use skerry_raftstore::corruption::{DIVERGED, raise_alarm, set_alarm};
use skerry_raftstore::engine::directory::{DataDirectory, DirectoryPurpose, owner_of};
use skerry_raftstore::engine::files::replace_file;
use skerry_scheduler::api::paths;
use skerry_scheduler::cluster::alarms::Alarm;
use skerry_scheduler::cluster::corruption::{CorruptedReplica, ReleaseRequest, ReleaseResponse};
use skerry_server::config::Config;
use skerry_server::node::engines::StoreEngines;
use skerry_server::node::{Connectivity, Node};
use skerry_server::tasks::scrub::OUTVOTED_PREFIX;
use skerry_server::{Error, Result};
use skerry_storage::storage::ApiVersion;
use slog::{Logger, error, warn};
use tokio::sync::watch;
use tokio::task::block_in_place;

use crate::http::{decode_json, http_client};

/// Holds the text of the error.
const CORRUPTION_MARKER_FILE: &str = "DAMAGED";

/// How long the store waits for the next replica to be removed. Its intact replicas are out of service meanwhile.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Opens and starts the store at `directory`, like [`Node::start`].
pub(crate) async fn start_store(
    config: &Config,
    wanted: Option<ApiVersion>,
    directory: &Path,
    link: Connectivity,
    halted: watch::Receiver<bool>,
    logger: &Logger,
) -> Result<Option<Node>> {
    let healer = Healer { config, directory, link: &link, logger };
    let opened = if config.storage.heal_corruption {
        healer.open_and_heal().await?
    } else {
        healer.open()?
    };
    let started = Node::start(config.clone(), wanted, opened, link, halted, logger.clone()).await;
    if let Err(Error::Store(error)) = &started {
        raise_alarm(error);
    }
    if let Ok(Some(node)) = &started {
        node.enable_backup_jobs(skerry_admin::worker::start);
    }
    started
}

struct Healer<'a> {
    config: &'a Config,
    directory: &'a Path,
    link: &'a Connectivity,
    logger: &'a Logger,
}

impl Healer<'_> {
    fn open(&self) -> Result<StoreEngines> {
        block_in_place(|| StoreEngines::open(self.config, self.link, self.directory, self.logger))
    }

    async fn open_and_heal(&self) -> Result<StoreEngines> {
        let note = self.directory.join(CORRUPTION_MARKER_FILE);
        let noted = fs::read(&note).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        set_alarm({
            let note = note.clone();
            move |error| drop(restart(&note, error))
        });
        let (opened, corruption) = match (self.open(), noted.filter(|text| !text.is_empty())) {
            (Err(Error::Store(met @ StoreError::Corrupted { .. })), noted)
                if !self.is_volume_missing(noted.is_some()) =>
            {
                (None, noted.unwrap_or_else(|| met.to_string()))
            }
            (Ok(opened), Some(corruption)) => (Some(opened), corruption),
            (opened, _) => return opened,
        };
        // Without space for the note, only a kill in the middle needs an operator.
        let _ = replace_file(&note, corruption.as_bytes());
        let healed = self.heal(opened, &corruption).await;
        // After a refusal the next start serves the intact replicas, until a checksum shows the corruption again.
        if healed.is_ok()
            || matches!(healed, Err(Error::Startup(_))) && !is_silent_corruption(&corruption)
        {
            let _ = fs::remove_file(note);
        }
        healed
    }

    /// A part that is missing as a whole is more likely a volume that is not mounted than corruption. The exception is
    /// a healing that was killed in step 4, which deletes `data/CURRENT` and then `raft/`.
    fn is_volume_missing(&self, has_note: bool) -> bool {
        let has_files =
            |part| fs::read_dir(self.directory.join(part)).is_ok_and(|mut it| it.next().is_some());
        let is_half_wiped = has_note && !self.directory.join("data/CURRENT").exists();
        !has_files("data") || !has_files("raft") && !is_half_wiped
    }

    /// Steps 2 to 4. `corruption` is the text of the error.
    async fn heal(&self, opened: Option<StoreEngines>, corruption: &str) -> Result<StoreEngines> {
        let Some((cluster_id, store_id)) = owner_of(self.directory) else {
            return Err(Error::Startup(corruption.to_string()));
        };
        if corruption.contains(DIVERGED) {
            return Err(self.report_divergence(store_id, corruption).await);
        }
        let opened = match opened {
            Some(opened) if opened.is_healed(corruption)? => return Ok(opened),
            opened => opened,
        };
        error!(self.logger, "this store has met corrupted data, and tries to heal"; "reason" => corruption);
        let store_id = StoreId::new(store_id);
        let address = self.config.server.advertised().to_string();
        let what = if corruption.contains("is an old copy") {
            "its data directory, an old copy,"
        } else {
            "its data directory"
        };
        let whole = ReleaseRequest { cluster_id, address, what: what.to_string(), replicas: None };
        if let Some(opened) = opened
            && let Some(local) = opened.locate_corruption(corruption)?
        {
            let replicas = local
                .regions
                .iter()
                .map(|region| CorruptedReplica::new(region, store_id))
                .collect();
            let request = ReleaseRequest {
                what: local.description.clone(),
                replicas: Some(replicas),
                ..whole.clone()
            };
            self.wait_for_release(store_id, &request, corruption).await?;
            match opened.discard_corrupted_replicas(store_id, &local) {
                Ok(()) => {
                    warn!(self.logger, "gave up corrupted replicas; the scheduler adds new ones";
                        "regions" => local.regions.len());
                    return Ok(opened);
                }
                Err(Error::Store(StoreError::Corrupted { .. })) => {}
                Err(error) => return Err(error),
            }
        }
        self.wait_for_release(store_id, &whole, corruption).await?;
        DataDirectory::wipe(
            self.directory,
            DirectoryPurpose::replicated_store(&self.config.raft_engine),
        )?;
        warn!(self.logger, "gave up all replicas; this store joins as a new one"; "former id" => store_id.get());
        self.open()
    }

    /// Returns the reason to exit with.
    async fn report_divergence(&self, store_id: u64, corruption: &str) -> Error {
        let region = corruption.split_once(" is ").map_or("a region", |(region, _)| region);
        let advice = format!(
            "To keep these writes, stop the region's other stores, delete {}, start store {store_id} and run `skerry \
             ctl recover --lost` with the others. To give them up, move its data directory aside and start \
             it empty: that directory may hold their only copy.",
            self.directory.join(CORRUPTION_MARKER_FILE).display()
        );
        let alarm = Alarm {
            name: format!("diverged-{store_id}"),
            title: format!(
                "The leader of {region} lacks acknowledged writes that store {store_id} has"
            ),
            advice: format!(
                "Another store was probably started from an old copy, and this one has stopped. {advice}"
            ),
        };
        let http = http_client(self.config.server.schedulers());
        let raise = async {
            while http.post(paths::ALARMS, &alarm).await.is_err() {
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        // Without the alarm, the cluster is still unhealthy for lack of this store.
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, raise).await;
        Error::Startup(format!("{corruption}. {advice}"))
    }

    /// Step 3.
    async fn wait_for_release(
        &self,
        store_id: StoreId,
        request: &ReleaseRequest,
        corruption: &str,
    ) -> Result<()> {
        let http = http_client(self.config.server.schedulers());
        let path = paths::with_parameter(paths::STORE_CORRUPTION, store_id.get());
        let mut fewest = usize::MAX;
        let mut since = SystemClock.monotonic();
        let reason = loop {
            let answer = tokio::time::timeout(RELEASE_TIMEOUT, http.post(&path, &request)).await;
            let (left, reason) = match answer.map(|answer| answer.map(decode_json)) {
                Ok(Ok(Ok(ReleaseResponse::Done))) => return Ok(()),
                Ok(Ok(Ok(ReleaseResponse::Refused(reason)))) => break reason,
                Ok(Ok(Ok(ReleaseResponse::Waiting { left, reason }))) => (left, reason),
                Ok(Err(error)) => (fewest, error.to_string()),
                Ok(Ok(Err(_))) | Err(_) => (fewest, "the scheduler is not responding".to_string()),
            };
            if left < fewest {
                (fewest, since) = (left, SystemClock.monotonic());
            } else if SystemClock.monotonic().saturating_sub(since) > RELEASE_TIMEOUT {
                break reason;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        let corruption = corruption.trim_end_matches('.');
        Err(Error::Startup(format!("{corruption}. Its replicas are not given up: {reason}")))
    }
}

/// Whether no checksum shows this corruption. Such a replica must not run again: it might vote, or answer wrongly.
fn is_silent_corruption(corruption: &str) -> bool {
    corruption.starts_with(OUTVOTED_PREFIX)
        || corruption.contains(DIVERGED)
        || corruption.contains("has lost acknowledged entries")
}

/// Step 1. Returns only if it has failed.
fn restart(note: &Path, corruption: &StoreError) -> io::Result<()> {
    // Several threads may meet the same block.
    static FIRST: Mutex<()> = Mutex::new(());
    let _first = FIRST.lock();
    replace_file(note, corruption.to_string().as_bytes())?;
    // The log engine's files would stay open in the new program, and keep their space after they are deleted.
    for entry in fs::read_dir("/dev/fd").into_iter().flatten().flatten() {
        if let Some(number) =
            entry.file_name().to_str().and_then(|name| name.parse().ok()).filter(|it| *it > 2)
        {
            #[allow(
                unsafe_code,
                reason = "setting this flag is harmless even if the file was closed meanwhile"
            )]
            let _ = fcntl_setfd(unsafe { BorrowedFd::borrow_raw(number) }, FdFlags::CLOEXEC);
        }
    }
    Err(Command::new(env::current_exe()?).args(env::args_os().skip(1)).exec())
}
