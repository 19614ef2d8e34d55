//! Sends requests at a fixed rate during an event, however slowly the cluster responds.

use std::pin::pin;
use std::time::Duration;

use skerry_cli::error::Result;
use tokio::task::JoinSet;

use super::scene::Report;

/// Starts `rate` numbered requests per second until `event` ends, and waits for all of them. Reports their latencies,
/// counted from when each was due, under `label`. A request returns whether it succeeded.
pub(super) async fn measure_during<T, F>(
    report: &mut Report,
    label: &str,
    rate: u64,
    request: impl Fn(u64) -> F,
    event: impl Future<Output = Result<T>>,
) -> Result<T>
where
    F: Future<Output = bool> + Send + 'static,
{
    eprintln!("measuring {label}");
    let mut event = pin!(event);
    let mut ticks = tokio::time::interval(Duration::from_nanos(1_000_000_000_u64.div_ceil(rate)));
    let mut requests = JoinSet::new();

    let event_result = loop {
        let due_at = tokio::select! {
            result = &mut event => break result?,
            due_at = ticks.tick() => due_at,
        };
        let response = request(requests.len() as u64);
        requests.spawn(async move {
            let has_succeeded = response.await;
            (due_at.elapsed(), has_succeeded)
        });
    };

    let mut outcomes = requests.join_all().await;
    outcomes.sort_unstable();

    for (what, percent) in [("median", 50_usize), ("p99", 99), ("slowest", 100)] {
        let rank = (outcomes.len() * percent).div_ceil(100).saturating_sub(1);
        if let Some((latency, _)) = outcomes.get(rank) {
            report.add(format!("{label}, {what}"), latency.as_secs_f64() * 1e3, "ms");
        }
    }

    let failures = outcomes.iter().filter(|(_, has_succeeded)| !has_succeeded).count();
    report.add(format!("{label}, failed"), failures as f64, "");
    Ok(event_result)
}
