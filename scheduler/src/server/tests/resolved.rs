//! Resolved timestamps: stores report them over gRPC, clients ask over HTTP.

use serde_json::json;
use skerry_proto::pdpb::ReportMinResolvedTsRequest;

use super::control::cluster_of_four;
use super::http::{ask, get};

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_is_resolved_as_far_as_all_stores_that_lead() {
    let served = cluster_of_four().await;
    assert_eq!(get(&served, "/min-resolved-ts").await["min_resolved_ts"], 0);

    for (store_id, min_resolved_ts) in [(1, 50), (2, 60), (3, 70), (4, 10), (1, 0)] {
        let report =
            ReportMinResolvedTsRequest { header: served.header(), store_id, min_resolved_ts };
        served.client().await.report_min_resolved_ts(report).await.expect("a report");
    }

    for (scope, lowest, stores) in [
        ("", 50, json!(null)),
        ("/3", 70, json!(null)),
        ("?scope=cluster", 50, json!({ "1": 50, "2": 60, "3": 70, "4": 10 })),
        ("?scope=2,3,9", 60, json!({ "2": 60, "3": 70, "9": u64::MAX })),
    ] {
        let expected = json!({
            "is_real_time": true, "min_resolved_ts": lowest, "stores_min_resolved_ts": stores,
        });
        assert_eq!(get(&served, &format!("/min-resolved-ts{scope}")).await, expected, "{scope}");
    }

    assert_eq!(ask(&served, "GET", "/pd/api/v1/min-resolved-ts/9").await.0, 404);
    assert_eq!(ask(&served, "GET", "/pd/api/v1/min-resolved-ts?scope=x").await.0, 400);
}
