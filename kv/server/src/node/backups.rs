//! The interface through which an embedded cluster runs backups. `skerry-admin` implements it, so an application that
//! makes no backups compiles neither the clients of object stores nor encryption.

use std::convert::Infallible;
use std::sync::{Arc, Weak};

use futures_util::future::BoxFuture;
use skerry_scheduler::leader_state::LeaderState;
use skerry_scheduler::server::ProbeLocation;
use slog::Logger;

use crate::scheduler_client::SchedulerClient;
use crate::server::kv_service::BackupWorker;

/// The code that runs scheduled backups. Its only value is `skerry_admin::BACKUPS`.
#[derive(Clone, Copy, Debug)]
pub struct Backups {
    /// Tests the location of a new schedule.
    pub probe_location: ProbeLocation,
    /// Creates the worker that runs the jobs of one store.
    pub start_worker: fn(Arc<SchedulerClient>) -> BackupWorker,
    /// Runs the schedule of the only scheduler, which listens at the given address without TLS.
    pub run_schedule: fn(String, Weak<LeaderState>, Logger) -> BoxFuture<'static, Infallible>,
}
