//! Heals a store from its peers when it detects corrupted data.
//!
//! 1. Corruption in the running store is recorded in the [`Marker`] file, and the program restarts.
//! 2. At startup, the marker or an engine that does not open gives the kind of corruption, and so the [`Remedy`].
//! 3. The scheduler has the affected replicas removed from their regions ([`skerry_scheduler::cluster::corruption`]).
//! 4. Only then are the replicas deleted. If all are affected, the store joins as a new one at the same address.
//!
//! If the regions cannot do without the replicas, the store does not start, and deletes nothing. The same holds if the
//! *other* replicas have lost writes that this store has. The store then raises an alarm at the scheduler.
//!
//! **Invariant.** The marker outlives every step, so a process that is killed in the middle resumes the healing.
//! Checked by `healing_resumes_after_a_kill_and_the_new_store_keeps_the_labels`.

use std::path::Path;
use std::sync::Once;
use std::time::Duration;
use std::{fs, io};

use skerry_base::time::{Clock as _, SystemClock};
use skerry_proto::types::StoreId;
use skerry_raftstore::corruption::set_alarm;
use skerry_raftstore::engine::directory::{
    DataDirectory, DirectoryOwner, DirectoryPurpose, owner_of,
};
use skerry_raftstore::{Corruption, CorruptionKind, Error as StoreError};
use skerry_scheduler::api::paths;
use skerry_scheduler::cluster::alarms::Alarm;
use skerry_scheduler::cluster::corruption::{CorruptedReplica, ReleaseRequest, ReleaseResponse};
use skerry_server::Error as ServerError;
use skerry_server::config::Config;
use skerry_server::node::Connectivity;
use skerry_server::node::engines::StoreEngines;
use skerry_server::node::marker::{Marker, may_run_unhealed, unsafe_corruption_recorder};
use slog::{Logger, error, warn};
use tokio::task::block_in_place;
use tokio::time::{sleep, timeout};

use super::error::StartError;
use crate::http::{HttpClient, decode_json};

type Result<T> = std::result::Result<T, StartError>;

/// How long the store waits for the next replica to be removed. Its intact replicas are out of service meanwhile.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// What a store does about corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    /// Give up the affected replicas, or all replicas if the engines cannot isolate the corruption.
    DropReplicas,
    /// Give up all replicas, because any of them may have lost a vote or an entry.
    WipeStore,
    /// Delete nothing and raise an alarm: this store may have the only copy of acknowledged writes.
    ReportDivergence { region_id: u64 },
    /// Neither serve nor delete anything, because it is not known which of the two is safe.
    Stop,
}

fn remedy_for(kind: &CorruptionKind) -> Remedy {
    match *kind {
        CorruptionKind::Table { .. } | CorruptionKind::Outvoted { .. } => Remedy::DropReplicas,
        CorruptionKind::File { .. }
        | CorruptionKind::Record
        | CorruptionKind::RaftLog { .. }
        | CorruptionKind::LostEntries { .. }
        | CorruptionKind::OldCopy => Remedy::WipeStore,
        CorruptionKind::Diverged { region_id } => Remedy::ReportDivergence { region_id },
        CorruptionKind::Unknown => Remedy::Stop,
    }
}

/// Which parts of a data directory are present.
#[derive(Clone, Copy, Debug)]
struct DirectoryParts {
    /// Whether `data/` has any file.
    has_data: bool,
    /// Whether RocksDB's `data/CURRENT` exists.
    has_current_file: bool,
    /// Whether `raft/` has any file.
    has_raft: bool,
}

impl DirectoryParts {
    fn read(directory: &Path) -> DirectoryParts {
        let has_files = |part: &str| {
            fs::read_dir(directory.join(part)).is_ok_and(|mut entries| entries.next().is_some())
        };
        DirectoryParts {
            has_data: has_files("data"),
            has_current_file: directory.join("data/CURRENT").exists(),
            has_raft: has_files("raft"),
        }
    }

    /// A part that is missing as a whole is more likely an unmounted volume than corruption. The exception is an
    /// interrupted wipe, which deletes `data/CURRENT` and then `raft/`.
    fn is_volume_missing(self, has_marker: bool) -> bool {
        let is_half_wiped = has_marker && !self.has_current_file;
        !self.has_data || (!self.has_raft && !is_half_wiped)
    }
}

/// From now on, records any corruption that the store in `directory` detects, and calls `restart`.
pub(super) fn restart_on_corruption(directory: &Path, restart: fn() -> io::Result<()>) {
    let marker = Marker::new(directory);
    // Several threads may read the same corrupted block. The later ones wait here until the process is replaced.
    let first = Once::new();
    set_alarm(move |corruption| {
        first.call_once(|| {
            // If this fails, the caller exits with the corruption as its reason.
            let _ = marker.write(corruption).and_then(|()| restart());
        });
    });
}

/// The counterpart of [`restart_on_corruption`] for a store that may not heal, and exits instead. Records only the
/// corruption that must prevent the next start, so that an operator can still repair a file and start the store.
pub(super) fn record_unsafe_corruption(directory: &Path) {
    set_alarm(unsafe_corruption_recorder(directory));
}

/// Opens the engines of one store, and heals them if necessary.
pub(super) struct Healer<'a> {
    pub(super) config: &'a Config,
    pub(super) directory: &'a Path,
    pub(super) connectivity: &'a Connectivity,
    pub(super) scheduler: HttpClient,
    pub(super) logger: &'a Logger,
}

impl Healer<'_> {
    /// Opens the engines without looking at the marker.
    fn open(&self) -> skerry_server::Result<StoreEngines> {
        block_in_place(|| {
            StoreEngines::open(self.config, self.connectivity, self.directory, self.logger)
        })
    }

    /// Opens the engines as they are. Fails if the marker records corruption with which the store must not run.
    pub(super) fn open_without_healing(&self) -> Result<StoreEngines> {
        let marker = Marker::new(self.directory);
        if let Some(corruption) = marker.read()
            && !may_run_unhealed(&corruption.kind)
        {
            return Err(StartError::HealingDisabled { corruption, marker: marker.path });
        }
        Ok(self.open()?)
    }

    /// Opens the engines. Heals them first if they are corrupted, or if the marker records earlier corruption.
    pub(super) async fn open_and_heal(&self) -> Result<StoreEngines> {
        let marker = Marker::new(self.directory);
        let (engines, corruption) = match (self.open(), marker.read()) {
            (Ok(engines), Some(recorded)) => (Some(engines), recorded),
            (Err(ServerError::Store(StoreError::Corrupted(detected))), recorded)
                if !DirectoryParts::read(self.directory).is_volume_missing(recorded.is_some()) =>
            {
                // An existing marker takes precedence, because it may forbid deleting anything.
                if recorded.is_none() {
                    // The disk may be full. Healing works without the marker, unless it is interrupted.
                    let _ = marker.write(&detected);
                }
                (None, recorded.unwrap_or(*detected))
            }
            (opened, _) => return Ok(opened?),
        };

        let healed = self.heal(engines, &corruption, &marker).await;

        // After a refusal the next start serves the intact replicas, until it detects the corruption again.
        let is_refused =
            matches!(healed, Err(StartError::NotReleased { .. } | StartError::UnknownOwner(_)));
        if healed.is_ok() || (is_refused && may_run_unhealed(&corruption.kind)) {
            let _ = marker.remove();
        }
        healed
    }

    /// Applies the remedy for `corruption`. `engines` is `None` if they do not open.
    async fn heal(
        &self,
        engines: Option<StoreEngines>,
        corruption: &Corruption,
        marker: &Marker,
    ) -> Result<StoreEngines> {
        let Some(DirectoryOwner { cluster_id, store_id }) = owner_of(self.directory) else {
            return Err(StartError::UnknownOwner(corruption.clone()));
        };

        let engines = match remedy_for(&corruption.kind) {
            Remedy::Stop => {
                let marker = marker.path.clone();
                return Err(StartError::UnknownKind { corruption: corruption.clone(), marker });
            }
            Remedy::ReportDivergence { region_id } => {
                return Err(self.report_divergence(store_id, region_id, corruption, marker).await);
            }
            Remedy::DropReplicas => match engines {
                Some(engines) if engines.is_healed(&corruption.kind)? => return Ok(engines),
                engines => engines,
            },
            Remedy::WipeStore => {
                // The engines hold the directory's lock, which the wipe needs.
                drop(engines);
                None
            }
        };
        error!(self.logger, "this store has detected corrupted data, and tries to heal";
            "event" => "healing-started", "reason" => %corruption);

        let store_id = StoreId::new(store_id);
        let release_all = self.request_for_all_replicas(cluster_id, &corruption.kind);
        if let Some(engines) = engines
            && self.drop_replicas(&engines, store_id, &release_all, corruption).await?
        {
            return Ok(engines);
        }

        // A replica must leave its region before it is deleted, because it forgets its votes and entries.
        self.wait_for_release(store_id, &release_all, corruption).await?;
        let purpose = DirectoryPurpose::replicated_store(&self.config.raft_engine);
        DataDirectory::wipe(self.directory, purpose)?;
        warn!(self.logger, "gave up all replicas; this store joins as a new one";
            "event" => "healing-wiped-store", "former id" => store_id.get());
        Ok(self.open()?)
    }

    fn request_for_all_replicas(&self, cluster_id: u64, kind: &CorruptionKind) -> ReleaseRequest {
        let what = match kind {
            CorruptionKind::OldCopy => "its data directory, an old copy,",
            _ => "its data directory",
        };
        ReleaseRequest {
            cluster_id,
            address: self.config.server.advertised().to_string(),
            what: what.to_string(),
            kind: Some(kind.clone()),
            replicas: None,
        }
    }

    /// Gives up only the affected replicas. Returns `false` if that cannot remove the corruption.
    async fn drop_replicas(
        &self,
        engines: &StoreEngines,
        store_id: StoreId,
        release_all: &ReleaseRequest,
        corruption: &Corruption,
    ) -> Result<bool> {
        let Some(affected) = engines.locate_corruption(&corruption.kind)? else { return Ok(false) };
        let replicas =
            affected.regions.iter().map(|region| CorruptedReplica::new(region, store_id));
        let request = ReleaseRequest {
            what: affected.description.clone(),
            replicas: Some(replicas.collect()),
            ..release_all.clone()
        };
        self.wait_for_release(store_id, &request, corruption).await?;

        match engines.discard_corrupted_replicas(store_id, &affected) {
            Ok(()) => {
                warn!(self.logger, "gave up corrupted replicas; the scheduler adds new ones";
                    "event" => "healing-dropped-replicas", "regions" => affected.regions.len());
                Ok(true)
            }
            Err(ServerError::Store(StoreError::Corrupted(_))) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Raises an alarm at the scheduler, and returns the error to exit with.
    async fn report_divergence(
        &self,
        store_id: u64,
        region_id: u64,
        corruption: &Corruption,
        marker: &Marker,
    ) -> StartError {
        let advice = format!(
            "To keep these writes, stop the region's other stores, delete {}, start store {store_id} and run `skerry \
             ctl recover --lost` with the others. To give them up, move its data directory aside and start \
             it empty: that directory may hold their only copy.",
            marker.path.display()
        );
        let alarm = Alarm {
            name: format!("diverged-{store_id}"),
            title: format!(
                "The leader of region {region_id} lacks acknowledged writes that store {store_id} has [{}]",
                corruption.kind
            ),
            advice: format!(
                "Another store was probably started from an old copy, and this one has stopped. {advice}"
            ),
        };

        let raise = async {
            while self.scheduler.post(paths::ALARMS, &alarm).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        };
        // If the alarm cannot be raised, the health check still reports that this store is down.
        let _ = timeout(RELEASE_TIMEOUT, raise).await;
        StartError::Diverged { corruption: corruption.clone(), advice }
    }

    /// Repeats `request` until the regions have removed the replicas. Fails if the scheduler refuses, or if no replica
    /// is removed for [`RELEASE_TIMEOUT`].
    async fn wait_for_release(
        &self,
        store_id: StoreId,
        request: &ReleaseRequest,
        corruption: &Corruption,
    ) -> Result<()> {
        let path = paths::with_parameter(paths::STORE_CORRUPTION, store_id.get());
        let mut fewest_remaining = usize::MAX;
        let mut last_progress = SystemClock.monotonic();

        let reason = loop {
            let response = timeout(RELEASE_TIMEOUT, self.scheduler.post(&path, &request)).await;
            // From the outside in, the results are those of the timeout, the request and the decoding.
            let (remaining, reason) = match response.map(|result| result.map(decode_json)) {
                Ok(Ok(Ok(ReleaseResponse::Done))) => return Ok(()),
                Ok(Ok(Ok(ReleaseResponse::Refused(reason)))) => break reason,
                Ok(Ok(Ok(ReleaseResponse::Waiting { left, reason }))) => (left, reason),
                Ok(Err(error)) => (fewest_remaining, error.to_string()),
                Ok(Ok(Err(_))) | Err(_) => {
                    (fewest_remaining, "the scheduler is not responding".to_string())
                }
            };

            if remaining < fewest_remaining {
                fewest_remaining = remaining;
                last_progress = SystemClock.monotonic();
            } else if SystemClock.monotonic().saturating_sub(last_progress) > RELEASE_TIMEOUT {
                break reason;
            }
            sleep(RETRY_DELAY).await;
        };
        Err(StartError::NotReleased { corruption: corruption.clone(), reason })
    }
}

#[cfg(test)]
mod tests {
    use skerry_raftstore::CorruptionKind::*;

    use super::*;

    #[test]
    fn the_kind_of_corruption_decides_what_is_deleted_and_whether_the_store_may_run_unhealed() {
        let region_id = 7;
        let cases = [
            (Table { path: "data/000012.sst".into() }, Remedy::DropReplicas, true),
            (Outvoted { region_id }, Remedy::DropReplicas, false),
            (File { path: "data/CURRENT".into() }, Remedy::WipeStore, true),
            (Record, Remedy::WipeStore, true),
            (RaftLog { region_id }, Remedy::WipeStore, true),
            (LostEntries { region_id }, Remedy::WipeStore, false),
            (OldCopy, Remedy::WipeStore, true),
            (Diverged { region_id }, Remedy::ReportDivergence { region_id }, false),
            (Unknown, Remedy::Stop, false),
        ];

        for (kind, remedy, may_run) in cases {
            assert_eq!(remedy_for(&kind), remedy, "{kind}");
            assert_eq!(may_run_unhealed(&kind), may_run, "{kind}");
        }
    }

    #[test]
    fn a_missing_part_is_an_unmounted_volume_unless_a_wipe_was_interrupted() {
        let complete = DirectoryParts { has_data: true, has_current_file: true, has_raft: true };
        let no_current = DirectoryParts { has_current_file: false, ..complete };
        let cases = [
            (complete, false, false),
            (no_current, false, false),
            (DirectoryParts { has_data: false, ..no_current }, true, true),
            (DirectoryParts { has_raft: false, ..complete }, true, true),
            (DirectoryParts { has_raft: false, ..no_current }, true, false),
        ];

        for (parts, without_marker, with_marker) in cases {
            assert_eq!(parts.is_volume_missing(false), without_marker, "{parts:?}");
            assert_eq!(parts.is_volume_missing(true), with_marker, "{parts:?}");
        }
    }
}
