//! Named watches. Each is a barrier of the cluster, which a client may set although it is no admin.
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

/// Begins the name of a watch's barrier.
const WATCH_PREFIX: &str = "watch:";
const LAG_MS_MAX: u64 = 86_400_000;
/// Each that runs costs the scheduler a synced write every few seconds.
const WATCHES_MAX: usize = 256;
const NAME_BYTES_MAX: usize = 64;
/// The barrier stands this far before the checkpoint, because the consumer may have stored only an earlier one.
const MARGIN_MS: u64 = 300_000;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedWatch {
    pub name: String,
    /// The age of the checkpoint that it has reported last.
    pub lag_seconds: u64,
    pub seconds_left: u64,
}

impl Cluster {
    /// Creates or moves the barrier of a watch, or with `None` removes it.
    pub fn set_watch_barrier(
        &self,
        name: &str,
        checkpoint: Option<Ts>,
        now: Moment,
    ) -> Result<Decision<()>> {
        let is_plain = name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it));
        if !is_plain || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(invalid(format!(
                "the name of a watch has 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' and '.'"
            )));
        }
        let marks = self.safe_points()?;
        let name = BarrierName::new(&format!("{WATCH_PREFIX}{name}"));
        let Some(checkpoint) = checkpoint else {
            return Ok(Decision { response: (), changes: self.delete_barrier(name, now)?.changes });
        };
        if marks.barrier(&name, now.wall_ms).is_none()
            && named_watches(marks, now).count() >= WATCHES_MAX
        {
            return Err(invalid(format!(
                "there are {WATCHES_MAX} named watches already; `skerry ctl watches` lists them"
            )));
        }
        let ts = Ts::compose(checkpoint.physical_ms().saturating_sub(MARGIN_MS), 0);
        // The watch itself finds out whether the safe point has passed its checkpoint.
        let barrier = Barrier {
            ts: ts.get().max(marks.txn()),
            expires_ms: Some(checkpoint.physical_ms().min(now.wall_ms) + LAG_MS_MAX),
        };
        Ok(Decision { response: (), changes: vec![Change::Barrier(name, barrier)] })
    }
}

pub(crate) fn named_watches(marks: &SafePoints, now: Moment) -> impl Iterator<Item = NamedWatch> {
    marks.barriers(now.wall_ms).filter_map(move |(name, barrier)| {
        let left_ms = barrier.expires_ms? - now.wall_ms;
        Some(NamedWatch {
            name: name.name.strip_prefix(WATCH_PREFIX)?.to_string(),
            lag_seconds: LAG_MS_MAX.saturating_sub(left_ms) / 1_000,
            seconds_left: left_ms / 1_000,
        })
    })
}
