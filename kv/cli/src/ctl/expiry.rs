//! The days that certificates have left, for `health`. A server's is the one that it shows in a handshake.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Map, Value};
use skerry_proto::metapb::Store;
use skerry_raftstore::time::{Clock, SystemClock};
use skerry_security::authority::DAY_S;

use super::{members, shown};
use crate::security::dialer;

/// A certificate with fewer days left gets a warning.
const DAYS_MIN: u64 = 30;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Each holder, with its whole days left. Empty without TLS.
pub(super) struct Expiries(Vec<(String, u64)>);

impl Expiries {
    pub(super) async fn ask(schedulers: &Value, stores: &[Store]) -> Expiries {
        let Some((own, authority)) = dialer().expiries_s() else { return Expiries(Vec::new()) };
        let schedulers = schedulers.as_array().into_iter().flatten();
        let schedulers = schedulers.map(|it| (shown(&it["name"]), members::address(it)));
        let stores = stores.iter().map(|it| (format!("store {}", it.id), it.address.clone()));
        let asked = schedulers.chain(stores).map(|(holder, address)| async move {
            let expiry =
                tokio::time::timeout(ANSWER_TIMEOUT, dialer().server_expiry_s(&address)).await;
            Some((holder, expiry.ok()??))
        });
        let here = [("this client".to_string(), own), ("the authority".to_string(), authority)];
        let all = join_all(asked).await.into_iter().flatten().chain(here);
        let now_s = SystemClock.wall_ms() / 1_000;
        Expiries(all.map(|(holder, end_s)| (holder, end_s.saturating_sub(now_s) / DAY_S)).collect())
    }

    /// Warns of the first to expire.
    pub(super) fn warnings(&self) -> Option<String> {
        let (holder, days) = self.0.iter().min_by_key(|(_, days)| *days)?;
        (*days < DAYS_MIN).then(|| format!("the certificate of {holder} has {days} days left"))
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = Vec<String>> {
        let row = |(holder, days): &(String, u64)| {
            vec!["certificate".to_string(), holder.clone(), format!("{days} days left")]
        };
        self.0.iter().map(row)
    }

    pub(super) fn in_json(&self) -> Map<String, Value> {
        self.0.iter().map(|(holder, days)| (holder.clone(), Value::from(*days))).collect()
    }
}
