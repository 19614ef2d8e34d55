//! Protobuf conversions for reports and orders (`gcpb.Gc`). Shared by the gRPC service, the embedded library and the
//! simulator.

use skerry_proto::gcpb::{ReportRequest, ReportResponse};

use super::{Order, Report};

impl From<ReportRequest> for Report {
    /// Drops the store id.
    fn from(request: ReportRequest) -> Report {
        let free = request.free_of_locks.into_iter();
        Report {
            enforced: request.enforced,
            resolved_to: request.resolved_to,
            free: free.map(|range| (range.start_key, range.end_key)).collect(),
            collecting_to: request.collecting_to,
            regions: request.regions,
            regions_left: request.regions_left,
            dropped: request.records_dropped,
            obstacle: request.obstacle,
        }
    }
}

impl From<Order> for ReportResponse {
    /// The transport fills in the header.
    fn from(order: Order) -> ReportResponse {
        ReportResponse {
            header: None,
            safe_point: order.safe_point,
            lease_ms: u64::try_from(order.lease.as_millis()).unwrap_or(u64::MAX),
            resolve_to: order.resolve_to,
            collect_to: order.collect_to,
        }
    }
}
