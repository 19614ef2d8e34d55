//! Ends a request's wait for the scheduler, or for another store, once this store no longer serves its region.
//!
//! A store that is cut off from the cluster, but not from its clients, loses its scheduler and its leaders together.
//! The region error sends a client to the new leader. It would otherwise wait for its timeout, which can be a minute.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::TxnStore;
use crate::storage::RequestContext;
use crate::txn::error::{Error, Result};

/// How often a waiting request checks its region.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl TxnStore {
    /// Returns the output of `wait`, or a region error if that comes first.
    pub(in crate::txn) async fn while_serving<T>(
        &self,
        context: &RequestContext,
        wait: impl Future<Output = T>,
    ) -> Result<T> {
        // Boxed only when it is polled, which happens only if `wait` is not ready at once.
        let region_error = pin!(async { Box::pin(self.wait_for_region_error(context)).await });
        match select(pin!(wait), region_error).await {
            Either::Left((output, _)) => Ok(output),
            Either::Right((error, _)) => Err(error),
        }
    }

    async fn wait_for_region_error(&self, context: &RequestContext) -> Error {
        let Some(runtime) = &self.runtime else { return pending().await };
        loop {
            runtime.sleep(CHECK_INTERVAL).await;
            // The view itself is not needed. Taking one fails with the region error that the client must get.
            if let Err(error) = self.view(context).await {
                return error;
            }
        }
    }
}
