//! The JSON form of watch events, which the HTTP API and the verb `watch` of `skerry ctl` share.

use serde::Serialize;
use skerry_client::{Change, Event, Result, Ts, Watch};

use super::reply::JsonBytes;

/// The longest resume token that fits in an HTTP header, even through a proxy. The token of a raw watch exceeds this at
/// about 200 regions.
pub(super) const TOKEN_BYTES_MAX: usize = 6_000;

/// One event of a watch, with its timestamp and resume token.
#[derive(Serialize)]
pub struct WatchMessage {
    #[serde(flatten)]
    pub body: WatchMessageBody,
    /// The timestamp, as a string because JavaScript would round the number. Raw changes have no timestamp.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ts: Option<String>,
    /// The token with which a new watch resumes after this message.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// The type and content of a message. All variants but `Start` correspond to those of [`Event`].
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum WatchMessageBody {
    /// The first message. Its token lets a consumer resume even before it has received an event.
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

/// The JSON form of a [`Change`] to one key.
#[derive(Serialize)]
pub struct WatchItem {
    pub key: JsonBytes,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<JsonBytes>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<u64>,
}

/// Converts the events of a [`Watch`] into messages.
pub struct WatchMessages {
    watch: Watch,
    has_started: bool,
    /// Whether the latest token exceeded [`TOKEN_BYTES_MAX`]. If so, only checkpoints carry a token.
    has_long_tokens: bool,
}

impl WatchMessages {
    pub fn new(watch: Watch) -> WatchMessages {
        WatchMessages { watch, has_started: false, has_long_tokens: false }
    }

    /// Waits for the next message. This is cancel-safe: dropping the future loses no event.
    pub async fn next(&mut self) -> Result<WatchMessage> {
        let (ts, body) = if self.has_started {
            convert_event(self.watch.next().await?)
        } else {
            self.has_started = true;
            (self.watch.start_ts(), WatchMessageBody::Start)
        };

        let wants_token = !self.has_long_tokens || matches!(body, WatchMessageBody::Checkpoint);
        let token = if wants_token { self.watch.token() } else { None };
        if let Some(token) = &token {
            self.has_long_tokens = token.len() > TOKEN_BYTES_MAX;
        }

        let ts = if ts == Ts::ZERO { None } else { Some(ts.get().to_string()) };
        Ok(WatchMessage { body, ts, token })
    }
}

fn convert_changes(changes: Vec<Change>) -> Vec<WatchItem> {
    changes
        .into_iter()
        .map(|Change { key, value, expires_at, .. }| WatchItem {
            key: JsonBytes(key),
            value: value.map(JsonBytes),
            expires_at,
        })
        .collect()
}

/// Splits an event into its timestamp and the body of its message. A raw change has [`Ts::ZERO`].
fn convert_event(event: Event) -> (Ts, WatchMessageBody) {
    match event {
        Event::Commit { ts, changes } => {
            (ts, WatchMessageBody::Commit { changes: convert_changes(changes) })
        }
        Event::DeleteRange { ts, start, end } => {
            (ts, WatchMessageBody::DeleteRange { start: JsonBytes(start), end: JsonBytes(end) })
        }
        Event::Reload { ts, start, end, pairs } => (
            ts,
            WatchMessageBody::Reload {
                start: JsonBytes(start),
                end: JsonBytes(end),
                pairs: convert_changes(pairs),
            },
        ),
        Event::Checkpoint(ts) => (ts, WatchMessageBody::Checkpoint),
    }
}
