//! Keeps a store's [`Fence`] in its data directory, so that a standby or a replaced cluster still refuses clients after
//! a restart while no scheduler responds. The file also lists the quota scopes that are over their [`Quotas`]. The
//! scheduler's first responses override the file.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skerry_proto::nodepb;
use skerry_raftstore::engine::files::replace_file;
use skerry_storage::storage::quotas::Quotas;
use slog::{Logger, warn};

use crate::scheduler_client::Fence;

/// A store that was never fenced has no such file.
const FILE_NAME: &str = "fence";

/// The state that is assumed if the file cannot be read. It refuses every client.
const FULLY_FENCED: FenceState =
    FenceState { standby_writer: u64::MAX, is_replaced: true, over_quota: BTreeSet::new() };

/// The contents of the file, which is JSON.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct FenceState {
    /// The id of the only client that a standby serves, or 0 if the cluster is not a standby.
    standby_writer: u64,
    /// Whether another cluster has replaced this one.
    is_replaced: bool,
    /// The quota scopes that have exceeded their quota.
    #[serde(default)]
    over_quota: BTreeSet<String>,
}

/// Keeps the file up to date with the fence and the quotas in memory.
pub(super) struct FenceFile {
    path: PathBuf,
    fence: Arc<Fence>,
    quotas: Arc<Quotas>,
    /// The state that was last loaded or written.
    saved: FenceState,
    logger: Logger,
}

impl FenceFile {
    /// Sets `fence` and `quotas` from the file. Call it before the store registers, or it would undo the scheduler's
    /// response.
    pub(super) fn load(
        directory: &Path,
        fence: &Arc<Fence>,
        quotas: &Arc<Quotas>,
        logger: &Logger,
    ) -> FenceFile {
        let path = directory.join(FILE_NAME);
        let saved = read(&path).unwrap_or_else(|error| {
            warn!(logger, "cannot read the fence file; refusing clients until a scheduler responds";
                "error" => %error);
            FULLY_FENCED
        });

        fence.set(saved.standby_writer, saved.is_replaced);
        let is_exceeded = saved.over_quota.iter().map(|scope| (scope.clone(), true)).collect();
        quotas.set(nodepb::Quotas { is_exceeded });

        FenceFile {
            path,
            fence: Arc::clone(fence),
            quotas: Arc::clone(quotas),
            saved,
            logger: logger.clone(),
        }
    }

    /// Saves changes after each heartbeat. This is a separate task, because heartbeats must not wait for the disk. Runs
    /// until the future is dropped.
    pub(super) async fn run(mut self) {
        loop {
            self.fence.updated().await;
            if let Err(error) = self.save() {
                warn!(self.logger, "cannot save the fence file; retrying after the next heartbeat";
                    "error" => %error);
            }
        }
    }

    /// Writes the file if the state has changed.
    fn save(&mut self) -> io::Result<()> {
        let state = FenceState {
            standby_writer: self.fence.standby_writer(),
            is_replaced: self.fence.is_replaced(),
            over_quota: self.quotas.exceeded_scopes().iter().map(ToString::to_string).collect(),
        };
        if state != self.saved {
            let bytes = serde_json::to_vec(&state)?;
            tokio::task::block_in_place(|| replace_file(&self.path, &bytes))?;
            self.saved = state;
        }
        Ok(())
    }
}

/// Reads the file. A missing file means that the store is not fenced.
fn read(path: &Path) -> io::Result<FenceState> {
    match std::fs::read(path) {
        Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(FenceState::default()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::discard_logger;

    fn load(directory: &Path) -> FenceFile {
        FenceFile::load(directory, &Arc::default(), &Arc::default(), &discard_logger())
    }

    fn after_restart(directory: &Path) -> (u64, bool) {
        let fence = load(directory).fence;
        (fence.standby_writer(), fence.is_replaced())
    }

    #[test]
    fn a_restart_keeps_the_last_fence() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = load(directory.path());

        for (standby_writer, is_replaced) in [(0, false), (7, false), (0, true), (0, false)] {
            file.fence.set(standby_writer, is_replaced);
            file.save().unwrap();
            assert_eq!(after_restart(directory.path()), (standby_writer, is_replaced));
        }
    }

    #[test]
    fn a_restart_keeps_enforcing_exceeded_quotas() {
        let directory = tempfile::tempdir().unwrap();
        let mut file = load(directory.path());

        for is_over in [true, false] {
            let is_exceeded = [("client/shop".to_string(), is_over)].into();
            file.quotas.set(nodepb::Quotas { is_exceeded });
            file.save().unwrap();

            let refusal =
                load(directory.path()).quotas.exceeded_scope_kind(b"key", &["shop".to_string()]);
            assert_eq!(refusal.is_some(), is_over);
        }
    }

    #[test]
    fn a_corrupted_fence_file_closes_the_store_until_the_scheduler_responds() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join(FILE_NAME), "garbage").unwrap();
        assert_eq!(after_restart(directory.path()), (u64::MAX, true));

        let mut file = load(directory.path());
        file.fence.set(0, false);
        file.save().unwrap();
        assert_eq!(after_restart(directory.path()), (0, false));
    }
}
