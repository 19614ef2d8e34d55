//! The settings that connections to stores and to schedulers share.

use std::time::Duration;

use tonic::transport::Endpoint;

use crate::error::{Error, ErrorDetails, Result};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A machine that loses power closes no connection, so a silent one is pinged. PD treats more frequent pings as abuse.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(10);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the settings of a connection to `address`.
pub fn endpoint(address: &str) -> Result<Endpoint> {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|error| {
        let message = format!("address {address:?} cannot be used: {error}");
        Error::Open(ErrorDetails::from(message).with_source(error))
    })?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT))
}
