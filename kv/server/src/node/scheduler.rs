//! Binds a scheduler's port.

use skerry_scheduler::config::SchedulerConfig;
use tokio::net::TcpListener;

use crate::error::Result;
use crate::server;

/// Binds a scheduler's port, and replaces port 0 in `config` with the assigned port. `flag` is the address flag to name
/// in errors.
pub async fn bind(config: &mut SchedulerConfig, flag: &str) -> Result<TcpListener> {
    let bound = server::listen(&mut config.addr, flag).await?;
    server::fill_in_port(&mut config.advertise_addr, &bound)?;
    Ok(bound)
}
