//! The HTTP interface through which the web UI and the shell control a playground.
//!
//! GET returns the [`Status`]. POST queues an [`Action`], and returns the status after it. The playground's main task
//! runs one action at a time, and finishes it even if the caller disconnects.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{MethodRouter, get};
use bytes::Bytes;
use clap::{Subcommand, ValueEnum};
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot, watch};

use crate::error::Result;
use crate::http::error_response;

/// Further actions are refused while this many are waiting.
const QUEUED_ACTIONS_MAX: usize = 16;

#[derive(Clone, Copy, Debug, Subcommand, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "lowercase")]
pub(crate) enum Action {
    /// Shut a store down gracefully; it keeps its data
    Stop {
        /// The id of the store
        store: u64,
    },
    /// Start a stopped store
    Start {
        /// The id of the store
        store: u64,
    },
    /// Cut a running store off from other stores, the scheduler and clients
    Isolate {
        /// The id of the store
        store: u64,
    },
    /// End the isolation of a store
    Reconnect {
        /// The id of the store
        store: u64,
    },
    /// Add an empty store
    Add,
    /// Run transfers between sample accounts, whose keys begin with sample/
    Load {
        /// Whether the load runs
        switch: LoadSwitch,
    },
}

#[derive(Clone, Copy, Debug, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum LoadSwitch {
    On,
    Off,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Status {
    pub(crate) stores: Vec<StoreStatus>,
    /// `None` while the sample load is off.
    pub(crate) load: Option<LoadStatus>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoreStatus {
    pub(crate) id: u64,
    pub(crate) address: String,
    pub(crate) state: StoreState,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum StoreState {
    Running,
    Isolated,
    Stopped,
}

/// The transactions of the sample load since it was switched on.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct LoadStatus {
    pub(crate) committed: u64,
    pub(crate) failed: u64,
    /// The error of the latest transaction, if that has failed.
    pub(crate) error: Option<String>,
}

/// An action, and where to send its result.
pub(super) type QueuedAction = (Action, oneshot::Sender<Result<()>>);

#[derive(Clone)]
struct Controls {
    actions: mpsc::Sender<QueuedAction>,
    status: watch::Receiver<Status>,
}

/// Returns the HTTP handlers, and the queue of the actions that they receive.
pub(super) fn handlers(
    status: watch::Receiver<Status>,
) -> (MethodRouter, mpsc::Receiver<QueuedAction>) {
    let (actions, queue) = mpsc::channel(QUEUED_ACTIONS_MAX);
    (get(get_status).post(post_action).with_state(Controls { actions, status }), queue)
}

async fn get_status(State(controls): State<Controls>) -> Response {
    let status = controls.status.borrow().clone();
    Json(status).into_response()
}

async fn post_action(State(controls): State<Controls>, body: Bytes) -> Response {
    let action = match serde_json::from_slice::<Action>(&body) {
        Ok(action) => action,
        Err(error) => return error_response(StatusCode::BAD_REQUEST, &error.to_string()),
    };

    // A refused action is dropped together with its sender, which the last arm reports.
    let (sender, result) = oneshot::channel();
    let _ = controls.actions.try_send((action, sender));
    match result.await {
        Ok(Ok(())) => get_status(State(controls)).await,
        Ok(Err(error)) => error_response(StatusCode::CONFLICT, &error.to_string()),
        Err(_) => {
            error_response(StatusCode::SERVICE_UNAVAILABLE, "the playground is busy or stopping")
        }
    }
}
