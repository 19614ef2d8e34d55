//! Resource usage of processes, from the kernel's counters and the stores' metrics.

use serde::Serialize;
use skerry_base::metrics::process::read_bytes;
use skerry_server::metrics::{cpu_seconds, resident_bytes_of, written_bytes};

use crate::http::get_body;

/// The resources that a set of processes has used since they started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct ResourceUsage {
    /// The CPU time used.
    pub cpu_seconds: f64,
    /// Bytes written to disk.
    pub written_bytes: u64,
    /// Bytes read, also from the page cache.
    #[serde(skip)]
    pub read_bytes: u64,
    /// Bytes in memory now.
    pub resident_bytes: u64,
}

impl ResourceUsage {
    /// Returns the total usage of the processes with the given ids.
    pub(super) fn from_pids(pids: impl IntoIterator<Item = u32>) -> ResourceUsage {
        let mut total = ResourceUsage::default();
        for pid in pids {
            total.cpu_seconds += cpu_seconds(Some(pid));
            total.written_bytes += written_bytes(pid).unwrap_or(0);
            total.read_bytes += read_bytes(pid).unwrap_or(0);
            total.resident_bytes += resident_bytes_of(pid).unwrap_or(0);
        }
        total
    }

    /// Returns the usage since `before`. Memory is the current value, not a difference.
    pub fn since(&self, before: &ResourceUsage) -> ResourceUsage {
        ResourceUsage {
            cpu_seconds: self.cpu_seconds - before.cpu_seconds,
            written_bytes: self.written_bytes.saturating_sub(before.written_bytes),
            read_bytes: self.read_bytes.saturating_sub(before.read_bytes),
            resident_bytes: self.resident_bytes,
        }
    }
}

/// Returns the total raft log bytes written by the stores at these status addresses.
pub(super) async fn raft_log_bytes(addresses: &[String]) -> Option<u64> {
    counter_total(addresses, "skerry_raft_log_bytes_total").await
}

/// Sums the counter `name` over the stores at these status addresses. Returns `None` if one does not report it or
/// there are no addresses.
pub async fn counter_total(addresses: &[String], name: &str) -> Option<u64> {
    if addresses.is_empty() {
        return None;
    }

    let mut total = 0;
    for address in addresses {
        let metrics = get_body(address, "/metrics").await.ok()?;
        total += sum_counter(&metrics, name)?;
    }
    Some(total)
}

/// Sums the counter `name` over all its labels in a page of Prometheus metrics. Returns `None` if it is missing.
fn sum_counter(page: &str, name: &str) -> Option<u64> {
    let values = page.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        // Another counter may begin with the same name.
        if !rest.starts_with([' ', '{']) {
            return None;
        }
        rest.rsplit(' ').next()?.parse::<f64>().ok()
    });
    values.map(|value| value as u64).reduce(|sum, value| sum + value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_counter_is_the_sum_of_its_labels_and_of_no_other_counter() {
        let page =
            "# HELP a_total x\na_total{kind=\"x\"} 3\na_total{kind=\"y\"} 4\na_total_more 9\n";
        assert_eq!(sum_counter(page, "a_total"), Some(7));
        assert_eq!(sum_counter("a_total 1e3\n", "a_total"), Some(1_000));
        assert_eq!(sum_counter(page, "b_total"), None);
    }

    #[test]
    fn resource_usage_reports_resident_memory_and_subtracts_counters() {
        let now = ResourceUsage::from_pids([std::process::id()]);
        assert!(now.resident_bytes > 1 << 20, "{now:?}");
        assert_eq!(
            now.since(&now),
            ResourceUsage { resident_bytes: now.resident_bytes, ..ResourceUsage::default() }
        );
        assert_eq!(ResourceUsage::from_pids([]), ResourceUsage::default());
    }
}
