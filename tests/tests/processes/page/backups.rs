//! Compares the backup section of the web UI with `ctl health` and the metrics.

use serde_json::{Value, json};
use skerry_tests::client::http_with_body;
use skerry_tests::cluster::Cluster;
use skerry_tests::wait::until;

use super::{Page, browser};

mod slow {
    use super::*;

    #[test]
    fn the_page_shows_the_recovery_point_that_health_reports() {
        let cluster = Cluster::builder().separate_processes(1, 1).start();
        let Some(browser) = browser(cluster.env()) else { return };
        let mut page = Page::open(browser, cluster.address());
        page.until_text_contains("#backups", "No backups are scheduled");
        page.offers_valid_commands();

        cluster.ctl_ok(&format!("backup every 3h {}", cluster.env().path("backups").display()));
        let point = until("health has a recovery point", || {
            let point = page.ctl("health")["recovery_point"].clone();
            point["time_ms"].is_u64().then_some(point)
        });
        let time = page
            .browser
            .evaluate(&format!("new Date({}).toTimeString().slice(0, 8)", point["time_ms"]));
        page.until_text_contains("#backups", "Every3 h");
        page.until_text_contains("#backups", time.as_str().expect("a time of day"));
        assert!(cluster.ctl("health").stdout.contains(" old (checked "));
        let metrics = http_with_body(cluster.address(), "GET", "/metrics", "").1;
        assert!(metrics.contains("skerry_scheduler_recovery_point_age_seconds"));

        let change = |change: Value| {
            let response =
                http_with_body(cluster.address(), "POST", "/pd/api/v1/backup", &change.to_string());
            assert_eq!(response.0, 200, "{}", response.1);
        };
        let hostile = format!("<img src=x>{}", "x".repeat(200));
        change(json!({ "save_restore": { "name": "a", "record": { "source": hostile } } }));
        change(json!({ "mark_replaced": { "url": point["url"], "by_cluster_id": u64::MAX } }));
        page.until_text_contains("#backups", &hostile);
        page.until_text_contains("#backups", &format!("Cluster {}, a standby of", u64::MAX));

        page.offers_valid_commands();
        page.is_accessible(320, "dark");
        assert_eq!(page.browser.errors, [""; 0]);
    }
}
