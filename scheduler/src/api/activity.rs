//! `/page/activity`: the [requests of the last hour](crate::state::activity), for the page and `ctl top`. Keys are
//! included only with `?keys=show`.

use axum::extract::State;
use axum::http::Uri;
use serde_json::{Value, json};
use skerry_proto::activitypb::SlowRequest;

use super::Api;
use super::input::Parameters;
use crate::state::activity::{Hot, STEP};

pub(super) async fn show(State(api): State<Api>, uri: Uri) -> axum::Json<Value> {
    let shows_keys = Parameters::of(&uri).key("keys") == b"show";
    let key = |key: &[u8]| shows_keys.then(|| key.escape_ascii().to_string());
    let (samples, slow, hot_keys) = {
        let mut history = api.leader_state.activity();
        history.advance(api.leader_state.now());
        (history.samples(), history.slow(), history.hot_keys())
    };
    let slow = slow.into_iter().map(|(store, request): (u64, SlowRequest)| {
        json!({
            "at_ms": request.at_ms, "store": store, "region": request.region_id,
            "method": request.method, "key": key(&request.key), "total_us": request.total_us,
            "queue_us": request.queue_us, "latch_us": request.latch_us, "lock_us": request.lock_us,
            "log_us": request.log_us, "apply_us": request.apply_us,
        })
    });
    let hot_keys = hot_keys.into_iter().map(|Hot { store, key: hot, reads, writes }| {
        json!({
            "store": store, "region": hot.region_id, "key": key(&hot.key),
            "reads": reads, "writes": writes,
        })
    });
    axum::Json(json!({
        "step_seconds": STEP.as_secs(),
        "samples": samples,
        "slow": slow.collect::<Value>(),
        "hot_keys": hot_keys.collect::<Value>(),
    }))
}
