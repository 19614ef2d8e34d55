//! Client latency during leader eviction and region splits, compared with the worst latency of an equally long quiet
//! period.

use std::time::Duration;

use skerry_base::time::{Clock, SystemClock};
use skerry_cli::bench::keys::key_at;
use skerry_cli::bench::regions;
use skerry_cli::error::{Error, Result};
use skerry_cli::http::{HttpClient, http_client};
use skerry_scheduler::api::paths;
use skerry_scheduler::api::requests::NewBalancer;
use skerry_scheduler::api::responses::RegionList;

use super::clients::Background;
use super::dead_store::leading_store;
use super::scene::{Report, Scene};

/// How long latency is observed after a split.
const AFTER_CUT: Duration = Duration::from_millis(500);
/// Polling interval.
const PAUSE: Duration = Duration::from_millis(10);
/// Splits per trial: a single one would not show how often a split is slow.
const CUTS: u32 = 10;
/// Timeout for evicting the leaders.
const LEAVE_TIME_MAX: Duration = Duration::from_secs(60);

/// Evicts all leaders from a store, as before maintenance.
pub(super) async fn evict(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let clock = SystemClock;
    let watched = scene.watched();
    let schedulers = scene.servers.addresses();
    let http = http_client(schedulers.clone());

    let mut gone = vec![];
    let mut worst = vec![];
    let mut usual = vec![];
    let mut failed = 0;

    for _ in 0..scene.arguments.trials {
        let (store, _) = leading_store(&schedulers, scene.target.as_skerry()?).await?;
        let background = Background::start(&scene.target, scene.arguments.clients);
        tokio::time::sleep(watched).await;

        let began = clock.monotonic();
        let body = NewBalancer { name: "evict-leader-scheduler".into(), store_id: Some(store) };
        http.post(paths::BALANCERS, &body).await?;
        while leads(&http, store).await? {
            if clock.monotonic() - began > LEAVE_TIME_MAX {
                return Err(Error(format!("store {store} does not give up its leaders")));
            }
            tokio::time::sleep(PAUSE).await;
        }
        gone.push((clock.monotonic() - began).as_secs_f64());

        tokio::time::sleep(watched).await;
        let history = background.stop().await;
        worst.push(history.worst_ms(began, clock.monotonic()));
        usual.push(history.worst_ms(began.saturating_sub(watched), began));
        failed += history.failed();
        if report.rates.is_empty() {
            report.rates = history.rates(began);
        }

        http.delete(&paths::with_parameter(paths::BALANCER, format!("{}-{store}", body.name)))
            .await?;
    }

    report.add_trials("longest operation", worst, "ms");
    report.add_trials("longest operation before", usual, "ms");
    report.add("failed operations", failed as f64, "");
    report.add_trials("until the store leads nothing", gone, "s");
    Ok(())
}

async fn leads(http: &HttpClient, store: u64) -> Result<bool> {
    let all: RegionList = http.get(paths::REGIONS).await?;
    Ok(all.regions.iter().any(|region| region.leader_store() == Some(store)))
}

/// Splits regions under write load, one at a time.
pub(super) async fn split(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let clock = SystemClock;
    let watched = scene.watched();
    let http = http_client(scene.servers.addresses());
    let cluster = scene.target.as_skerry()?;

    let background = Background::start(&scene.target, scene.arguments.clients);
    tokio::time::sleep(watched).await;

    let mut cuts = Vec::new();
    let count = CUTS * scene.arguments.trials;
    for number in 1..=count {
        // Golden-ratio steps never repeat a split point, and mostly land in large regions.
        let place = (f64::from(number) * 0.618_034).fract();
        let key: String =
            cluster.boundary(&key_at(place)).iter().map(|byte| format!("{byte:02X}")).collect();
        cuts.push(clock.monotonic());
        http.split_regions(vec![key]).await?;
        tokio::time::sleep(AFTER_CUT).await;
    }

    let history = background.stop().await;
    let around: Vec<_> = cuts.iter().map(|cut| (*cut, *cut + AFTER_CUT)).collect();
    let worst = around.iter().map(|(from, to)| history.worst_ms(*from, *to)).collect();

    let before = cuts[0].saturating_sub(watched);
    let looks = (watched.as_nanos() / AFTER_CUT.as_nanos()) as u32;
    let usual = (0..looks).map(|look| before + AFTER_CUT * look);
    let usual: Vec<_> = usual.map(|from| (from, from + AFTER_CUT)).collect();
    let usual_of_keys = history.worst_of_keys_ms(&usual);
    let usual = usual.into_iter().map(|(from, to)| history.worst_ms(from, to)).collect();

    report.rates = history.rates(cuts[0]);
    let of_keys = history.worst_of_keys_ms(&around);
    report.add("longest operation of a key around a cut, p99 of keys", of_keys, "ms");
    report.add_trials("longest operation around a cut", worst, "ms");
    report.add("longest operation of a key before, p99 of keys", usual_of_keys, "ms");
    report.add_trials("longest operation of as long a while before", usual, "ms");
    report.add("failed operations", history.failed() as f64, "");
    Ok(())
}

/// Splits one region under write load into many, and times how long until each has its replicas and a leader.
pub(super) async fn cut(scene: &mut Scene<'_>, report: &mut Report) -> Result<()> {
    let clock = SystemClock;
    let watched = scene.watched();
    let schedulers = scene.servers.addresses();
    let count = scene.arguments.regions;
    let replicas = scene.servers.stores().len().min(3);

    let background = Background::start(&scene.target, scene.arguments.clients);
    tokio::time::sleep(watched).await;

    let began = clock.monotonic();
    regions::pre_split(&schedulers, scene.target.as_skerry()?, count, replicas).await?;
    let ended = clock.monotonic();

    tokio::time::sleep(watched).await;
    let history = background.stop().await;

    report.rates = history.rates(began);
    let took = (ended - began).as_secs_f64();
    report.add(format!("until one region is {count}, which serve"), took, "s");
    report.add("longest operation meanwhile", history.worst_ms(began, ended), "ms");
    let before = history.worst_ms(began.saturating_sub(watched), began);
    report.add("longest operation before", before, "ms");
    report.add("failed operations", history.failed() as f64, "");
    Ok(())
}
