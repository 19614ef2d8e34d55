//! `make bench WHAT=scenario`: measures, from outside the cluster, how an event affects clients.
//!
//! 1. Servers are started as separate processes, and the keys are split into regions.
//! 2. The event happens while clients write, or just before.
//! 3. Each figure is printed, as a table row or JSON.
//!
//! | scenario | what happens | module |
//! | --- | --- | --- |
//! | `failover` | the store with the most leaders is killed | `dead_store` |
//! | `leader-eviction` | all leaders are evicted from a store | `moves` |
//! | `split` | a region under write load is split repeatedly | `moves` |
//! | `cut` | a region under write load is split into many at once | `moves` |
//! | `restart` | a store is killed and restarted | `dead_store` |
//! | `fill` | two empty stores join one that has data | `fill` |
//! | `fill-unlimited` | the same, without the snapshot rate limit | `fill` |
//! | `idle` | nothing | `quiet` |
//! | `timestamps` | many clients request timestamps | `quiet` |
//! | `requests` | gets and puts run with all stores up, with one dead, and while it returns | `requests` |
//! | `pools` | puts run with the default thread pools, and with those of 64 cores | `requests` |
//! | `elections` | the store with the most leaders is killed, while most regions are idle | `requests` |
//! | `transfers` | TiKV's Go client and ours move money between accounts | `transfers` |
//! | `tenants` | many etcd tenants write | `tenants` |
//! | `overwrite` | one key is overwritten with large values | `growth` |
//! | `data` | the amount of data grows, and then the store is killed | `growth`, `recovery` |
//! | `gc` | a few keys change between rounds of garbage collection | `gc` |
//! | `lists` | lists of keys grow, and are emptied | `growth` |
//! | `histories` | one key gets more and more versions | `growth` |
//!
//! An interrupt ends the scenario and prints the figures so far.

use serde_json::{Value, json};
use skerry_cli::bench::servers::commands::ServerSpec;
use skerry_cli::bench::servers::{Servers, read_file, start};
use skerry_cli::error::{Error, Result};
use skerry_cli::output::text::table;
use skerry_cli::process::{StopSignals, print_stdout};

pub use self::scene::Arguments;
use self::scene::{Name, Report, Scene};
use crate::page;

mod clients;
mod dead_store;
mod fill;
mod gc;
mod growth;
mod moves;
mod paced;
mod quiet;
mod recovery;
mod requests;
mod scene;
mod tenants;
mod transfers;

/// Refuses flags that the scenario cannot honour.
fn check_arguments(arguments: &Arguments) -> Result<()> {
    if arguments.compare_etcd && !matches!(arguments.name, Name::Requests | Name::Transfers) {
        let reason = "--compare-etcd is only for the scenarios requests and transfers";
        return Err(Error(reason.to_string()));
    }

    if !arguments.only.is_empty() && arguments.name != Name::Transfers {
        return Err(Error("--only is only for the scenario transfers".to_string()));
    }

    let has_own_settings = matches!(arguments.name, Name::Pools | Name::Overwrite | Name::Gc);

    if has_own_settings && arguments.config.is_some() {
        return Err(Error(format!("{} does not support --config", arguments.name.name())));
    }

    let lacks_tls = has_own_settings
        || matches!(arguments.name, Name::Tenants | Name::Elections | Name::Transfers);

    if lacks_tls && arguments.tls {
        return Err(Error(format!("{} does not support --tls", arguments.name.name())));
    }

    if arguments.etcd && arguments.name != Name::Failover {
        return Err(Error(format!("{} is not measured on etcd", arguments.name.name())));
    }

    if arguments.name == Name::Cut && arguments.regions < 2 {
        let reason = "cut: --regions says into how many, 2 or more";
        return Err(Error(reason.to_string()));
    }

    Ok(())
}

pub async fn run(arguments: Arguments) -> Result<()> {
    check_arguments(&arguments)?;
    let mut signals = StopSignals::install()?;

    let stores = arguments.stores.unwrap_or(arguments.name.stores());
    let spec = ServerSpec {
        has_tls: arguments.tls,
        program: arguments.program.clone(),
        system: arguments.system(),
        schedulers: 1,
        stores,
        has_separate_processes: true,
        settings: match &arguments.config {
            Some(path) => read_file(path)?,
            None => arguments.name.settings().to_string(),
        },
        scratch: arguments.scratch.clone().unwrap_or_else(std::env::temp_dir),
    };
    let servers = start(&spec, &mut signals).await?;

    let mut report = Report::default();
    let result = tokio::select! {
        result = play(&arguments, spec, servers, &mut report) => result,
        () = signals.next() => {
            Err(Error("interrupted; the results are partial".to_string()))
        }
    };

    print_results(&arguments, stores, &report, result.is_ok());
    result
}

async fn play(
    arguments: &Arguments,
    spec: ServerSpec,
    servers: Servers,
    report: &mut Report,
) -> Result<()> {
    let mut scene = Scene::new(arguments, spec, servers).await?;
    match arguments.name {
        Name::Failover => dead_store::play(&mut scene, report).await,
        Name::LeaderEviction => moves::evict(&mut scene, report).await,
        Name::Split => moves::split(&mut scene, report).await,
        Name::Cut => moves::cut(&mut scene, report).await,
        Name::Restart => dead_store::restart(&mut scene, report).await,
        Name::Fill | Name::FillUnlimited => fill::play(&mut scene, report).await,
        Name::Idle => quiet::idle(&mut scene, report).await,
        Name::Timestamps => quiet::timestamps(&mut scene, report).await,
        Name::Requests => requests::play(&mut scene, report).await,
        Name::Pools => requests::pools(&mut scene, report).await,
        Name::Elections => requests::elections(&mut scene, report).await,
        Name::Transfers => transfers::play(&mut scene, report).await,
        Name::Gc => gc::play(&mut scene, report).await,
        Name::Tenants => tenants::play(&scene, report).await,
        Name::Overwrite => growth::overwrite(&scene, report).await,
        Name::Data => growth::data(&mut scene, report).await,
        Name::Lists => growth::lists(&mut scene, report).await,
        Name::Histories => growth::histories(&mut scene, report).await,
    }
}

fn print_results(arguments: &Arguments, stores: u16, report: &Report, is_complete: bool) {
    let name = arguments.name.name();

    if arguments.json {
        let figures = report.figures.iter().map(
            |figure| json!({ "what": figure.what, "value": figure.value, "unit": figure.unit }),
        );
        let all = json!({
            "complete": is_complete, "scenario": name,
            "target": arguments.system().name(), "regions": arguments.regions, "stores": stores,
            "figures": figures.collect::<Vec<Value>>(), "rates": report.rates,
            "loads": report.loads,
        });
        return print_stdout(&format!("{all}\n"));
    }

    if !report.loads.is_empty() {
        print_stdout(&format!("{}\n", page::loads_table(report.loads.iter())));
    }

    let heading = ["scenario", "regions", "what", "figure"].map(String::from).to_vec();
    let rows = report.figures.iter().map(|figure| {
        let value = format!("{} {}", rounded(figure.value), figure.unit);
        let regions = arguments.regions.to_string();
        vec![name.clone(), regions, figure.what.clone(), value]
    });
    print_stdout(&table(&std::iter::once(heading).chain(rows).collect::<Vec<_>>()));
}

/// Rounds to about three digits, or to an integer if the value is large.
fn rounded(value: f64) -> String {
    match value.abs() {
        size if size >= 100.0 => format!("{value:.0}"),
        size if size >= 10.0 => format!("{value:.1}"),
        size if size >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests;
