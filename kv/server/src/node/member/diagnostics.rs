//! Makes a scheduler follow the cluster's log level and serve `/diagnostics`. Both read the local copy of the
//! scheduler's state, so they also work without a leader.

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
use crate::server::diagnostics::Diagnostics;
use crate::server::hooks;
use crate::tasks::shutdown_signal;

const LOG_LEVEL_POLL_INTERVAL: Duration = Duration::from_secs(1);

impl SchedulerMember {
    /// Returns how the scheduler's state is laid out in the engine, which depends on whether it is replicated.
    fn layout(&self) -> Layout {
        if self.replica.get().is_some() { Layout::Group } else { Layout::Single }
    }

    /// Polls the cluster's override of `log.level` and applies it to this process, until the port is closed.
    pub(super) async fn follow_log_level(&self) -> Result<()> {
        let mut current_level = None;
        loop {
            // Read on another thread, because this task also accepts connections.
            let layout = self.layout();
            let engine = self.engine.clone();
            if let Ok(Ok(mut overrides)) = spawn_blocking(move || layout.overrides(&*engine)).await
            {
                let name = overrides.all.remove(LOG_LEVEL);
                let level = serde_json::from_value(json!(name)).ok();
                if level != current_level {
                    current_level = level;
                    logging::override_level(None, level);
                    let name = name.as_deref().unwrap_or("unset");
                    info!(self.logger, "the cluster's {} is now {}", LOG_LEVEL, name);
                }
            }

            let port_closed = shutdown_signal(&self.is_port_closed);
            if timeout(LOG_LEVEL_POLL_INTERVAL, port_closed).await.is_ok() {
                return Ok(());
            }
        }
    }

    /// Adds `/diagnostics` and CPU profiles to `routes`.
    pub(super) fn with_diagnostics(self: Arc<Self>, routes: Routes) -> Routes {
        let handler = move || std::future::ready(Json(block_in_place(|| self.diagnostics())));
        routes
            .into_axum_router()
            .route(paths::DIAGNOSTICS, get(handler))
            .route(hooks::PROFILE_PATH, get(hooks::serve_profile))
            .into()
    }

    /// Collects this process's diagnostics, and the addresses at which the other nodes serve theirs.
    fn diagnostics(&self) -> Diagnostics {
        let mut diagnostics = Diagnostics::new(json!({ "scheduler": self.config }));

        // Ignore read errors: the log is most useful exactly when the stored state cannot be read.
        for row in self.layout().load_without_regions(&*self.engine.view()).unwrap_or_default() {
            match row {
                Change::Store(store) if store.state() != StoreState::Tombstone => {
                    diagnostics.stores.push(store.status_address)
                }
                Change::MemberList(list) => {
                    let addresses = list.members.into_values().map(|member| member.address);
                    diagnostics.schedulers.extend(addresses);
                }
                _ => {}
            }
        }

        if diagnostics.schedulers.is_empty() {
            diagnostics.schedulers.push(self.config.advertised_address().to_string());
        }
        diagnostics
    }
}
