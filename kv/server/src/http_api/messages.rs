//! The events of a watch as JSON, for `watch` and for `skerry ctl watch`.

use serde::Serialize;
use skerry_client::{Change, Event, Result, Ts, Watch};

use super::reply::Data;

/// A token must fit a header, also at a proxy. That of a raw watch is longer from about 200 regions on.
pub(super) const TOKEN_BYTES_MAX: usize = 6_000;

#[derive(Serialize)]
pub struct Message {
    #[serde(flatten)]
    pub body: Body,
    /// As text, because JavaScript would round it. Raw changes have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ts: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub token: Option<String>,
}

/// See [`Event`].
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Body {
    /// The first message. Its token lets a consumer resume that has had no event yet.
    Start,
    Commit {
        changes: Vec<Item>,
    },
    DeleteRange {
        start: Data,
        end: Data,
    },
    Reload {
        start: Data,
        end: Data,
        pairs: Vec<Item>,
    },
    Checkpoint,
}

/// See [`Change`].
#[derive(Serialize)]
pub struct Item {
    pub key: Data,
    pub value: Option<Data>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at: Option<u64>,
}

pub struct Messages {
    watch: Watch,
    has_started: bool,
    /// Then only checkpoints get a token.
    has_long_tokens: bool,
}

impl Messages {
    pub fn new(watch: Watch) -> Messages {
        Messages { watch, has_started: false, has_long_tokens: false }
    }

    /// Cancelling it loses nothing.
    pub async fn next(&mut self) -> Result<Message> {
        let (ts, body) = match std::mem::replace(&mut self.has_started, true) {
            false => (self.watch.start_ts(), Body::Start),
            true => parts(self.watch.next().await?),
        };
        let wants_token = !self.has_long_tokens || matches!(body, Body::Checkpoint);
        let token = wants_token.then(|| self.watch.token()).flatten();
        if let Some(token) = &token {
            self.has_long_tokens = token.len() > TOKEN_BYTES_MAX;
        }
        Ok(Message { body, ts: (ts != Ts::ZERO).then(|| ts.get().to_string()), token })
    }
}

fn parts(event: Event) -> (Ts, Body) {
    let item = |Change { key, value, expires_at }| Item {
        key: Data(key),
        value: value.map(Data),
        expires_at,
    };
    let items = |changes: Vec<Change>| changes.into_iter().map(item).collect();
    match event {
        Event::Commit { ts, changes } => (ts, Body::Commit { changes: items(changes) }),
        Event::DeleteRange { ts, start, end } => {
            (ts, Body::DeleteRange { start: Data(start), end: Data(end) })
        }
        Event::Reload { ts, start, end, pairs } => {
            (ts, Body::Reload { start: Data(start), end: Data(end), pairs: items(pairs) })
        }
        Event::Checkpoint(ts) => (ts, Body::Checkpoint),
    }
}
