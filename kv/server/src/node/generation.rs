//! A store's part in noticing [old copies](skerry_scheduler::cluster::old_copy): a file with its directory's
//! generation, and the last watermark that it has heard from the scheduler.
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

const SAVE_INTERVAL_MIN: Duration = Duration::from_secs(2);

pub(super) struct Generation {
    path: PathBuf,
    /// The generation that is durable, and the newest watermark.
    state: Mutex<(u64, Watermark)>,
    heartbeat_accepted: Notify,
}

impl Generation {
    /// A file that is missing or corrupt is no evidence, and counts as generation 0.
    pub(super) fn load(directory: &Path) -> Arc<Generation> {
        let path = directory.join(GENERATION_FILE);
        let content = std::fs::read(&path).unwrap_or_default();
        let numbers = serde_json::from_slice::<([u64; 4], u64)>(&content)
            .ok()
            .filter(|(numbers, sum)| checksum(numbers) == *sum);
        let ([generation, incarnation, timestamp_limit_ms, id_bound], _) =
            numbers.unwrap_or_default();
        let state =
            Mutex::new((generation, Watermark { incarnation, timestamp_limit_ms, id_bound }));
        Arc::new(Generation { path, state, heartbeat_accepted: Notify::new() })
    }

    pub(super) fn get(&self) -> (u64, Watermark) {
        *self.state.lock()
    }

    /// Takes note of a heartbeat that the scheduler has accepted.
    pub(super) fn on_heartbeat_accepted(&self, watermark: Watermark) {
        self.state.lock().1 = watermark;
        self.heartbeat_accepted.notify_one();
    }

    /// Saves the next generation. On a full disk the old one stays.
    pub(super) fn advance(&self) {
        let (generation, Watermark { incarnation, timestamp_limit_ms, id_bound }) = self.get();
        let numbers = [generation + 1, incarnation, timestamp_limit_ms, id_bound];
        let content = serde_json::json!([numbers, checksum(&numbers)]).to_string();
        if tokio::task::block_in_place(|| replace_file(&self.path, content.as_bytes())).is_ok() {
            self.state.lock().0 += 1;
        }
    }

    /// Advances after heartbeats, which must not wait for the disk. Runs until the future is dropped.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            self.heartbeat_accepted.notified().await;
            self.advance();
            tokio::time::sleep(SAVE_INTERVAL_MIN).await;
        }
    }
}

fn checksum(numbers: &[u64; 4]) -> u64 {
    numbers.iter().fold(0, |sum, it| splitmix64(sum ^ it))
}
