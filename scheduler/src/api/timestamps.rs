//! `/admin/reset-ts`: moves the cluster's timestamps forward, as a restore does. They can never move back.

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::routing::post;
use serde::Deserialize;
use skerry_proto::types::Ts;

use super::input::{parsed, refused};
use super::{Answer, Api, Json};

/// The largest jump without `force-use-larger`, as in PD. A jump cannot be undone, and ages all locks and versions.
const JUMP_MS_MAX: u64 = 24 * 3_600_000;
/// The largest jump at all, which leaves room for the timestamps that follow.
const FORCED_JUMP_MS_MAX: u64 = 100 * 365 * JUMP_MS_MAX;

pub(super) fn router() -> Router<Api> {
    Router::new().route("/admin/reset-ts", post(raise))
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Wanted {
    /// A timestamp as decimal text.
    tso: String,
    #[serde(default)]
    force_use_larger: bool,
}

async fn raise(State(api): State<Api>, body: Bytes) -> Answer<&'static str> {
    let Wanted { tso, force_use_larger } = parsed(&body)?;
    let wanted: u64 = tso.parse().map_err(|_| refused(format!("{tso:?} is not a timestamp")))?;
    let wanted = Ts::from(wanted);
    let jump_ms = wanted.physical_ms().saturating_sub(api.leader_state.now().wall_ms);
    if jump_ms > if force_use_larger { FORCED_JUMP_MS_MAX } else { JUMP_MS_MAX } {
        let hours = jump_ms / 3_600_000;
        return Err(refused(format!(
            "{tso} is {hours} hours ahead of the clock; more than 24 need force-use-larger, and more than a century \
             is refused"
        )));
    }
    api.leader_state.raise_timestamps_above(wanted).await?;
    Ok(Json("all further timestamps are higher"))
}
