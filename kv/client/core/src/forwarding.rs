//! Chooses the *proxy*: the store through which another one is reached while the link to it is broken. Nodes use this
//! for work that no other machine can do in their place: to look up the transaction behind a lock, and for backups.
//!
//! 1. When a request to a store fails, the next ones go through the first other store on the scheduler's list.
//! 2. When a forwarded request fails, the next proxy takes over. After the last proxy, the store is tried directly
//!    again.
//! 3. The store is also tried directly again once a proxy has been in use for a minute.
//!
//! **Invariant.** A raw write is never forwarded. A proxy that hangs could deliver it after the client's next write.
//! The exception is `UnsafeDestroyRange`, which fails if a response is lost, and whose caller has given the range up.
//! Checked by `a_raw_write_is_never_forwarded`.
//!
//! Forwarding neither resends requests nor probes links. So the request that meets a broken link is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use skerry_base::time::MonotonicTime;
use skerry_proto::types::StoreId;

/// For how long a proxy stays in use.
const PROXY_TTL: Duration = Duration::from_secs(60);
/// While requests fail, the list of stores is fetched from the scheduler at this interval.
const STORE_REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks which stores are currently reached through which proxies.
#[derive(Default)]
pub(crate) struct Proxies {
    /// The candidates for proxies: all stores, as the scheduler last listed them.
    pub(crate) stores: BTreeSet<StoreId>,
    next_refresh_at: MonotonicTime,
    /// For each store that has a proxy: the proxy, and the time at which its use ends.
    in_use: BTreeMap<StoreId, (StoreId, MonotonicTime)>,
}

impl Proxies {
    /// Returns the proxy to use for `store`, or `None` to use the direct link.
    pub(crate) fn proxy_for(&self, store: StoreId, now: MonotonicTime) -> Option<StoreId> {
        let &(proxy, expires_at) = self.in_use.get(&store)?;
        (now < expires_at).then_some(proxy)
    }

    /// Returns whether the caller should refresh [`Proxies::stores`] now. If so, schedules the next refresh.
    pub(crate) fn begin_refresh_if_due(&mut self, now: MonotonicTime) -> bool {
        let is_due = now >= self.next_refresh_at;
        if is_due {
            self.next_refresh_at = now + STORE_REFRESH_INTERVAL;
        }
        is_due
    }

    /// Selects the next path to `store` after a failure. `failed` is the proxy that was used, or `None` for the direct
    /// link.
    pub(crate) fn on_failure(
        &mut self,
        store: StoreId,
        failed: Option<StoreId>,
        now: MonotonicTime,
    ) {
        // Requests that fail together count once.
        if self.proxy_for(store, now) != failed {
            return;
        }

        match self.stores.iter().find(|&&proxy| proxy != store && Some(proxy) > failed) {
            Some(&proxy) => self.in_use.insert(store, (proxy, now + PROXY_TTL)),
            None => self.in_use.remove(&store),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_that_fail_late_do_not_bring_back_a_proxy_that_has_failed() {
        let [store, first, second] = [1, 2, 3].map(StoreId::new);
        let now = Duration::ZERO;
        let mut proxies = Proxies { stores: [first, second].into(), ..Proxies::default() };
        for failed_proxy in [None, Some(first), None] {
            proxies.on_failure(store, failed_proxy, now);
        }
        assert_eq!(proxies.proxy_for(store, now), Some(second));
    }
}
