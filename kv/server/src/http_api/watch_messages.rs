//! The events of a watch as JSON, for `watch` and for `skerry ctl watch`.

use serde::Serialize;
use skerry_client::{Change, Event, Result, Ts, Watch};

use super::reply::JsonBytes;

/// A token must fit a header, also at a proxy. That of a raw watch is longer from about 200 regions on.
pub(super) const TOKEN_BYTES_MAX: usize = 6_000;

#[derive(Serialize)]
pub struct WatchMessage {
    #[serde(flatten)]
    pub body: WatchMessageBody,
    /// As text, because JavaScript would round it. Raw changes have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ts: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// See [`Event`].
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum WatchMessageBody {
    /// The first message. Its token lets a consumer resume that has had no event yet.
    Start,
    Commit {
        changes: Vec<WatchItem>,
    },
    DeleteRange {
        start: JsonBytes,
        end: JsonBytes,
    },
    Reload {
        start: JsonBytes,
        end: JsonBytes,
        pairs: Vec<WatchItem>,
    },
    Checkpoint,
}

/// See [`Change`].
#[derive(Serialize)]
pub struct WatchItem {
    pub key: JsonBytes,
    pub value: Option<JsonBytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<u64>,
}

pub struct WatchMessages {
    watch: Watch,
    has_started: bool,
    /// Then only checkpoints get a token.
    has_long_tokens: bool,
}

impl WatchMessages {
    pub fn new(watch: Watch) -> WatchMessages {
        WatchMessages { watch, has_started: false, has_long_tokens: false }
    }

    /// Cancelling it loses nothing.
    pub async fn next(&mut self) -> Result<WatchMessage> {
        let (ts, body) = if std::mem::replace(&mut self.has_started, true) {
            convert_event(self.watch.next().await?)
        } else {
            (self.watch.start_ts(), WatchMessageBody::Start)
        };
        let wants_token = !self.has_long_tokens || matches!(body, WatchMessageBody::Checkpoint);
        let token = wants_token.then(|| self.watch.token()).flatten();
        if let Some(token) = &token {
            self.has_long_tokens = token.len() > TOKEN_BYTES_MAX;
        }
        Ok(WatchMessage { body, ts: (ts != Ts::ZERO).then(|| ts.get().to_string()), token })
    }
}

fn convert_event(event: Event) -> (Ts, WatchMessageBody) {
    let item = |Change { key, value, expires_at, .. }| WatchItem {
        key: JsonBytes(key),
        value: value.map(JsonBytes),
        expires_at,
    };
    let items = |changes: Vec<Change>| changes.into_iter().map(item).collect();
    match event {
        Event::Commit { ts, changes } => (ts, WatchMessageBody::Commit { changes: items(changes) }),
        Event::DeleteRange { ts, start, end } => {
            (ts, WatchMessageBody::DeleteRange { start: JsonBytes(start), end: JsonBytes(end) })
        }
        Event::Reload { ts, start, end, pairs } => (
            ts,
            WatchMessageBody::Reload {
                start: JsonBytes(start),
                end: JsonBytes(end),
                pairs: items(pairs),
            },
        ),
        Event::Checkpoint(ts) => (ts, WatchMessageBody::Checkpoint),
    }
}
