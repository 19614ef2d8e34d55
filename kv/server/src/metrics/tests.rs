//! Unit tests of `metrics`.

use super::*;

#[test]
fn the_metrics_page_shows_counters_durations_and_samples_of_other_sources() {
    let metrics = Metrics::new(crate::fixtures::discard_logger());
    metrics.record_rpc("RawGet", "0", Duration::from_micros(700));
    metrics.record_rpc("RawGet", "0", Duration::from_micros(70));
    metrics.record_scheduler_call("store_heartbeat", super::CallOutcome::Ok);
    metrics.add_source(Box::new(|| {
        let of_family = |family: &str, value| {
            MetricSample::new("skerry_engine_table_bytes", "Table files.", value)
                .with_label("family", family)
        };
        vec![
            MetricSample::new("skerry_storage_writes_total", "Writes.", 9),
            of_family("lock", 5),
            of_family("raw", 6),
        ]
    }));

    let page = metrics.render();

    for line in [
        "skerry_rpc_requests_total{code=\"0\",method=\"RawGet\"} 2",
        "skerry_rpc_seconds_bucket{method=\"RawGet\",le=\"0.0001\"} 1",
        "skerry_rpc_seconds_bucket{method=\"RawGet\",le=\"0.001\"} 2",
        "skerry_scheduler_connected 1",
        "# TYPE skerry_storage_writes_total counter",
        "skerry_storage_writes_total 9",
        "# TYPE skerry_engine_table_bytes gauge",
        "skerry_engine_table_bytes{family=\"lock\"} 5",
        "skerry_engine_table_bytes{family=\"raw\"} 6",
    ] {
        assert!(page.lines().any(|actual| actual == line), "{line} is missing in\n{page}");
    }
    assert_eq!(page.matches("# TYPE skerry_engine_table_bytes").count(), 1);
}
