//! Tests the web UI with very many regions. A real scheduler receives the heartbeats of fake stores.
//!
//! The test checks that the page can be used. `make bench WHAT=browser` also prints the browser's processor time for an
//! update and for a step of zoom, which includes parsing, layout and painting. `REGIONS` and `STORES` set the size.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use skerry_base::time::splitmix64;
use skerry_proto::metapb::{Peer, Region, RegionEpoch, Store};
use skerry_proto::pdpb::{
    BootstrapRequest, PutStoreRequest, RegionHeartbeatRequest, RequestHeader,
    StoreHeartbeatRequest, StoreStats, TimeInterval,
};
use skerry_tests::browser::Browser;
use skerry_tests::client::{cluster_id, http, scheduler};
use skerry_tests::number_from_environment;
use skerry_tests::process::{TestEnv, target_directory};
use skerry_tests::wait::{Stopwatch, sleep_for};
use tokio_stream::StreamExt;

use super::{Page, browser, each};

/// Far above the ids that the scheduler allocates.
const FIRST_ID: u64 = 1_000_000;
/// The imaginary stores obey no instruction, and send only one heartbeat.
const STILL: &str = "[scheduler]\nleader-schedule-limit = 0\nregion-schedule-limit = 0\nhot-region-schedule-limit = 0\n\
    store-disconnect-timeout = '10m'\n";

fn report(number: u64, count: u64, store_count: u64) -> RegionHeartbeatRequest {
    let key = |number: u64| {
        if number.is_multiple_of(count) { String::new() } else { format!("{number:09}") }
    };
    let chance = splitmix64(number);
    let peer = |step: u64| Peer {
        id: (FIRST_ID + number) * 10 + step,
        store_id: 1 + (chance % store_count + step) % store_count,
        ..Peer::default()
    };

    let region = Region {
        id: FIRST_ID + number,
        start_key: key(number).into(),
        end_key: key(number + 1).into(),
        region_epoch: Some(RegionEpoch { conf_ver: 3, version: 2 }),
        peers: [0, 1, 4].map(peer).into(),
    };

    RegionHeartbeatRequest {
        region: Some(region),
        leader: Some(peer(0)),
        term: 6,
        approximate_size: (40 + chance % 100) << 20,
        bytes_written: chance % 1_000_000,
        interval: Some(TimeInterval { start_timestamp: 1, end_timestamp: 11 }),
        ..RegionHeartbeatRequest::default()
    }
}

/// Registers the stores and reports `count` regions.
async fn populate(address: SocketAddr, count: u64) {
    let store_count = number_from_environment("STORES").unwrap_or(15);
    let mut client = scheduler(address);
    let cluster_id = cluster_id(&mut client).await.expect("it runs");
    let header = || Some(RequestHeader { cluster_id, ..RequestHeader::default() });

    let store = |id: u64| {
        let address = format!("10.0.{}.{}:20160", id / 256, id % 256);
        let version = "8.5.5".to_string();
        Some(Store { id, address, version, ..Store::default() })
    };

    let region = Region {
        id: FIRST_ID,
        region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
        peers: vec![Peer { id: 100, store_id: 1, ..Peer::default() }],
        ..Region::default()
    };
    let first = BootstrapRequest { header: header(), store: store(1), region: Some(region) };
    client.bootstrap(first).await.expect("bootstrap");

    for id in 1..=store_count {
        client
            .put_store(PutStoreRequest { header: header(), store: store(id) })
            .await
            .expect("put");
        let stats = Some(StoreStats { store_id: id, ..StoreStats::default() });
        client
            .store_heartbeat(StoreHeartbeatRequest { header: header(), stats })
            .await
            .expect("beat");
    }

    // A stream belongs to one store.
    let mut by_leader: BTreeMap<u64, Vec<RegionHeartbeatRequest>> = BTreeMap::new();
    for number in 0..count {
        let report =
            RegionHeartbeatRequest { header: header(), ..report(number, count, store_count) };
        by_leader.entry(report.leader.unwrap_or_default().store_id).or_default().push(report);
    }

    for led in by_leader.into_values() {
        let responses = client.region_heartbeat(tokio_stream::iter(led)).await.expect("a stream");
        responses.into_inner().all(|_| true).await;
    }
}

/// Returns the processor time of the page's main thread so far, in milliseconds.
fn busy_ms(browser: &mut Browser) -> f64 {
    let metrics = browser.call("Performance.getMetrics", json!({}));
    let found = each(&metrics["metrics"]).find(|metric| metric["name"] == "ThreadTime");
    1_000.0 * found.and_then(|metric| metric["value"].as_f64()).expect("Chromium has this metric")
}

fn measure(page: &mut Page, count: u64) {
    let browser = &mut page.browser;
    browser.call("Performance.enable", json!({}));
    let updates = "performance.getEntriesByName(new URL('page/overview', location).href).length";
    browser.evaluate("performance.clearResourceTimings()");
    let before = busy_ms(browser);
    sleep_for(Duration::from_secs(30));
    let update =
        (busy_ms(browser) - before) / browser.evaluate(updates).as_f64().expect("a number");

    let before = busy_ms(browser);
    for key in ["+", "-"].repeat(10) {
        browser.press(key);
        browser.evaluate("new Promise(requestAnimationFrame)");
    }
    let zoom = (busy_ms(browser) - before) / 20.0;
    println!("{count} regions: an update takes {update:.1} ms, a step of zoom {zoom:.1} ms");
    for path in ["/page/regions", "/page/overview"] {
        let watch = Stopwatch::start();
        let (_, body) = http(page.scheduler, "GET", path);
        println!("  {path}: {} bytes in {:.1?}", body.len(), watch.elapsed());
    }
    browser.screenshot("body", "body", &target_directory().join(format!("pictures/{count}.png")));
}

mod slow {
    use super::*;

    #[test]
    fn the_web_ui_can_select_one_of_very_many_regions() {
        let wanted = number_from_environment("REGIONS");
        // More than fit into one response.
        let count = wanted.unwrap_or(12_000);
        let env = TestEnv::new();
        let Some(browser) = browser(&env) else { return };
        let process = env.scheduler().flag("--config", env.write_file("still.toml", STILL)).start();
        let address = process.addresses().scheduler;
        tokio::runtime::Runtime::new().expect("a runtime").block_on(populate(address, count));
        let mut page = Page::open(browser, address);
        page.browser
            .wait_until(&format!("document.querySelector('#strip').ariaValueMax == {count}"));
        page.until_text_contains("#verdict", "All is well");
        page.until_text_contains(".store h3", "Store 2 on 10.0.0.2");
        page.browser.wait_until("document.querySelectorAll('.store:not(details *)').length <= 12");
        page.browser.evaluate("document.querySelector('#strip').focus()");
        if wanted.is_some() {
            measure(&mut page, count);
        }

        for key in ["End", "ArrowLeft"].into_iter().chain(["+"; 20]) {
            page.browser.press(key);
        }
        page.until_text_contains("#region h3", &format!("Region {}", FIRST_ID + count - 2));
        let position = page.browser.evaluate(&format!("({count} - 1).toLocaleString('en')"));
        page.until_text_contains(
            "#strip-caption",
            &format!("{0} to {0} of", position.as_str().expect("text")),
        );
        page.browser.click("#zoom-all");
        page.browser.click("#strip");
        let middle = format!(
            "Math.abs(document.querySelector('#strip').ariaValueNow / {count} - 0.5) < 0.05"
        );
        page.browser.wait_until(&middle);
        assert_eq!(page.browser.errors, [""; 0]);
    }
}
