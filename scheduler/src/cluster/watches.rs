//! Named watches. A watch that has a name holds back garbage collection with a barrier, which a client may set without
//! being an admin.
//!
//! **Invariant.** A watch's barrier expires a day after its checkpoint, however often it is set again.
//! Checked by `a_named_watch_holds_collection_until_its_checkpoint_is_a_day_old`.

use serde::{Deserialize, Serialize};
use skerry_proto::types::Ts;

use super::{Cluster, Decision, invalid};
use crate::Result;
use crate::gc::{Barrier, BarrierName, SafePoints};
use crate::persist::Change;
use crate::state::moment::Moment;

/// The prefix of the name of a watch's barrier.
const WATCH_PREFIX: &str = "watch:";
/// How long after its checkpoint a watch's barrier expires: one day.
const LAG_MS_MAX: u64 = 86_400_000;
/// The most named watches. Each running watch costs the scheduler a synced write every few seconds.
const WATCHES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
/// How far the barrier is set before the checkpoint, because the consumer may have stored only an earlier checkpoint.
const MARGIN_MS: u64 = 300_000;

/// The status of a named watch, for display.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedWatch {
    pub name: String,
    /// The age of the last checkpoint that the watch has reported.
    pub lag_seconds: u64,
    /// The time until the watch's barrier expires.
    pub seconds_left: u64,
}

impl Cluster {
    /// Creates or moves the barrier of a watch, or removes it if `checkpoint` is `None`.
    pub fn set_watch_barrier(
        &self,
        name: &str,
        checkpoint: Option<Ts>,
        now: Moment,
    ) -> Result<Decision<()>> {
        let has_valid_characters =
            name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
        if !has_valid_characters || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(invalid(format!(
                "the name of a watch has 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' and '.'"
            )));
        }

        let safe_points = self.safe_points()?;
        let name = BarrierName::new(&format!("{WATCH_PREFIX}{name}"));
        let Some(checkpoint) = checkpoint else {
            return Ok(Decision { response: (), changes: self.delete_barrier(name, now)?.changes });
        };

        let is_new = safe_points.barrier(&name, now.wall_ms).is_none();
        if is_new && named_watches(safe_points, now).count() >= WATCHES_MAX {
            return Err(invalid(format!(
                "there are {WATCHES_MAX} named watches already; `skerry ctl watches` lists them"
            )));
        }

        let ts = Ts::compose(checkpoint.physical_ms().saturating_sub(MARGIN_MS), 0);
        // The watch itself finds out whether the safe point has passed its checkpoint.
        let barrier = Barrier {
            ts: ts.get().max(safe_points.txn()),
            expires_ms: Some(checkpoint.physical_ms().min(now.wall_ms) + LAG_MS_MAX),
        };
        Ok(Decision { response: (), changes: vec![Change::Barrier(name, barrier)] })
    }
}

/// Returns the named watches whose barriers have not expired.
pub(crate) fn named_watches(
    safe_points: &SafePoints,
    now: Moment,
) -> impl Iterator<Item = NamedWatch> {
    safe_points.barriers(now.wall_ms).filter_map(move |(name, barrier)| {
        let remaining_ms = barrier.expires_ms? - now.wall_ms;
        Some(NamedWatch {
            name: name.name.strip_prefix(WATCH_PREFIX)?.to_string(),
            lag_seconds: LAG_MS_MAX.saturating_sub(remaining_ms) / 1_000,
            seconds_left: remaining_ms / 1_000,
        })
    })
}
