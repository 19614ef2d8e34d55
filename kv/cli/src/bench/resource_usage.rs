//! Resource usage of processes, from the kernel's counters and the stores' metrics.

use serde_json::{Value, json};
use skerry_server::metrics::{cpu_seconds, resident_bytes_of, written_bytes};

use crate::http::page;

/// The resources that a set of processes has used since they started.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ResourceUsage {
    /// CPU seconds.
    pub cpu: f64,
    /// Bytes written to disk.
    pub written: u64,
    /// Bytes in memory now.
    pub resident: u64,
}

impl ResourceUsage {
    /// Sums over the given process ids.
    pub(super) fn of(processes: &[u32]) -> ResourceUsage {
        processes.iter().fold(ResourceUsage::default(), |sum, process| ResourceUsage {
            cpu: sum.cpu + cpu_seconds(Some(*process)),
            written: sum.written + written_bytes(*process).unwrap_or(0),
            resident: sum.resident + resident_bytes_of(*process).unwrap_or(0),
        })
    }

    /// Returns the usage since `before`. Memory is the current value, not a difference.
    pub fn since(&self, before: &ResourceUsage) -> ResourceUsage {
        ResourceUsage {
            cpu: self.cpu - before.cpu,
            written: self.written.saturating_sub(before.written),
            resident: self.resident,
        }
    }

    pub(super) fn json(&self) -> Value {
        json!({
            "cpu_seconds": self.cpu, "written_bytes": self.written, "resident_bytes": self.resident,
        })
    }
}

/// Returns the total raft log bytes written by the stores at these status addresses, or `None` if one does not report
/// them.
pub(super) async fn raft_log_bytes(addresses: &[String]) -> Option<u64> {
    let mut sum = 0;
    for address in addresses {
        sum += counter(&page(address, "/metrics").await.ok()?, "skerry_raft_log_bytes_total")?;
    }
    (!addresses.is_empty()).then_some(sum)
}

/// The sum of a counter over its labels.
fn counter(page: &str, name: &str) -> Option<u64> {
    let values = page.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        // Another counter may begin with the same name.
        rest.starts_with([' ', '{']).then(|| rest.rsplit(' ').next()?.parse::<f64>().ok())?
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
        assert_eq!(counter(page, "a_total"), Some(7));
        assert_eq!(counter("a_total 1e3\n", "a_total"), Some(1_000));
        assert_eq!(counter(page, "b_total"), None);
    }

    #[test]
    fn this_process_has_memory_and_what_it_took_is_a_difference() {
        let now = ResourceUsage::of(&[std::process::id()]);
        assert!(now.resident > 1 << 20, "{now:?}");
        assert_eq!(
            now.since(&now),
            ResourceUsage { resident: now.resident, ..ResourceUsage::default() }
        );
        assert_eq!(ResourceUsage::of(&[]), ResourceUsage::default());
    }
}
