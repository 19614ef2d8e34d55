//! What a scheduler does from its own copy of the rows, and so also without a leader: it follows the cluster's log
//! level, and serves `/diagnostics`.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::routing::get;
use serde_json::json;
use skerry_proto::metapb::StoreState;
use skerry_raftstore::engine::Engine;
use skerry_scheduler::api::paths;
use skerry_scheduler::persist::{Change, Layout};
use slog::info;
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::timeout;
use tonic::service::Routes;

use super::SchedulerMember;
use crate::config::online::LOG_LEVEL;
use crate::error::Result;
use crate::logging;
use crate::node::shutdown_signal;
use crate::server::diagnostics::Diagnostics;

const LOG_LEVEL_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl SchedulerMember {
    fn layout(&self) -> Layout {
        if self.replica.get().is_some() { Layout::Group } else { Layout::Single }
    }

    /// Runs until the port is closed.
    pub(super) async fn follow_log_level(&self) -> Result<()> {
        let mut current = None;
        loop {
            // On another thread, because this task also accepts connections.
            let layout = self.layout();
            let engine = self.engine.clone();
            if let Ok(Ok(mut overrides)) = spawn_blocking(move || layout.overrides(&*engine)).await
            {
                let name = overrides.all.remove(LOG_LEVEL);
                let level = serde_json::from_value(json!(name)).ok();
                if std::mem::replace(&mut current, level) != level {
                    logging::override_level(None, level);
                    info!(
                        self.logger,
                        "the cluster's {} is now {}",
                        LOG_LEVEL,
                        name.as_deref().unwrap_or("unset")
                    );
                }
            }
            if timeout(LOG_LEVEL_POLL_INTERVAL, shutdown_signal(&self.is_port_closed)).await.is_ok()
            {
                return Ok(());
            }
        }
    }

    pub(super) fn with_diagnostics(self: Arc<Self>, routes: Routes) -> Routes {
        let page = move || std::future::ready(Json(block_in_place(|| self.diagnostics())));
        routes.into_axum_router().route(paths::DIAGNOSTICS, get(page)).into()
    }

    fn diagnostics(&self) -> Diagnostics {
        let mut found = Diagnostics::new(json!({ "scheduler": self.config }));
        // The log is worth most when the rows cannot be read.
        for row in self.layout().load(&*self.engine.view()).unwrap_or_default() {
            match row {
                Change::Store(store) if store.state() != StoreState::Tombstone => {
                    found.stores.push(store.status_address)
                }
                Change::MemberList(list) => {
                    found.schedulers.extend(list.members.into_values().map(|it| it.address))
                }
                _ => {}
            }
        }
        if found.schedulers.is_empty() {
            found.schedulers.push(self.config.advertised_address().to_string());
        }
        found
    }
}
