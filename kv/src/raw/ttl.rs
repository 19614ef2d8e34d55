//! RawGetKeyTTL: the remaining lifetime of a pair.

use super::RawStore;
use crate::error::Result;
use crate::storage::RequestContext;

impl RawStore {
    /// Returns the seconds until `key` expires, at most its original TTL. Returns 0 if it never expires, and `None` if
    /// it is absent.
    pub async fn key_ttl(
        &self,
        context: &RequestContext,
        family: &str,
        key: &[u8],
    ) -> Result<Option<u64>> {
        // Read the clock only once. A pair that expired between two readings would report 0, which means "never".
        let live = self.get_live(context, family, key).await?;
        Ok(live.map(|(value, now_seconds)| value.ttl_at(now_seconds)))
    }
}
