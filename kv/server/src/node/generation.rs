//! A store's part in detecting [old copies](skerry_scheduler::cluster::old_copy): a file with the generation of its
//! data directory, and the last watermark that it has received from the scheduler. The *generation* is a counter that
//! grows while the store runs. The [`Watermark`] bounds the timestamps and ids that the scheduler has issued.
//!
//! The generation grows only while the scheduler accepts the store, so an old copy cannot catch up by running.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::splitmix64;
use skerry_proto::nodepb::Watermark;
use skerry_raftstore::engine::files::replace_file;
use tokio::sync::Notify;

use crate::scheduler_client::GENERATION_FILE;

/// The minimum time between two writes of the file after heartbeats.
const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// The generation file of a data directory. It holds JSON of the form
/// `[[generation, incarnation, timestamp_limit_ms, id_bound], checksum]`.
pub(super) struct Generation {
    path: PathBuf,
    state: Mutex<GenerationState>,
    /// Wakes [`Generation::run`].
    heartbeat_accepted: Notify,
}

/// The values that a store reports to the scheduler.
#[derive(Clone, Copy)]
pub(super) struct GenerationState {
    /// The latest generation that is durable.
    pub(super) generation: u64,
    /// The newest watermark, which may not be saved yet.
    pub(super) watermark: Watermark,
}

impl Generation {
    /// Reads the file. A missing or corrupt file proves nothing, and counts as generation 0.
    pub(super) fn load(directory: &Path) -> Arc<Generation> {
        let path = directory.join(GENERATION_FILE);
        let content = std::fs::read(&path).unwrap_or_default();
        let numbers = match serde_json::from_slice::<([u64; 4], u64)>(&content) {
            Ok((numbers, stored_checksum)) if checksum(&numbers) == stored_checksum => numbers,
            _ => [0; 4],
        };

        let [generation, incarnation, timestamp_limit_ms, id_bound] = numbers;
        let watermark = Watermark { incarnation, timestamp_limit_ms, id_bound };
        Arc::new(Generation {
            path,
            state: Mutex::new(GenerationState { generation, watermark }),
            heartbeat_accepted: Notify::new(),
        })
    }

    pub(super) fn get(&self) -> GenerationState {
        *self.state.lock()
    }

    /// Records the watermark of a heartbeat that the scheduler has accepted, and lets the generation advance.
    pub(super) fn on_heartbeat_accepted(&self, watermark: Watermark) {
        self.state.lock().watermark = watermark;
        self.heartbeat_accepted.notify_one();
    }

    /// Saves the next generation. If the write fails, for example on a full disk, the old generation stays.
    pub(super) fn advance(&self) {
        let GenerationState { generation, watermark } = self.get();
        let Watermark { incarnation, timestamp_limit_ms, id_bound } = watermark;
        let numbers = [generation + 1, incarnation, timestamp_limit_ms, id_bound];
        let content = serde_json::json!([numbers, checksum(&numbers)]).to_string();

        // A generation is reported only once it is durable. Otherwise a restarted store would look like an old copy.
        if tokio::task::block_in_place(|| replace_file(&self.path, content.as_bytes())).is_ok() {
            self.state.lock().generation += 1;
        }
    }

    /// Advances the generation after accepted heartbeats. This is a separate task, because heartbeats must not wait for
    /// the disk. Runs until the future is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.heartbeat_accepted.notified().await;
            self.advance();
            tokio::time::sleep(SAVE_INTERVAL_MIN).await;
        }
    }
}

fn checksum(numbers: &[u64; 4]) -> u64 {
    numbers.iter().fold(0, |sum, number| splitmix64(sum ^ number))
}
