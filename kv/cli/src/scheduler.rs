//! `skerry scheduler`: the placement driver in a process of its own; a playground starts it beside a store.

use std::path::PathBuf;

use clap::Args;
use skerry_kv::node::scheduler::{self, Opened, bind};

use super::ready_file::{ReadyFile, ReadyInfo};
use super::{Common, StopSignals, checked, data_directory, recover, say, serve, set};
use crate::error::Result;

#[derive(Debug, Args)]
pub(super) struct Arguments {
    #[command(flatten)]
    common: Common,
    /// Where to listen for both gRPC and HTTP; port 0 picks a free port
    #[arg(long, value_name = "HOST:PORT")]
    addr: Option<String>,
    /// The address given to clients and stores, if it differs from --addr
    #[arg(long, value_name = "HOST:PORT")]
    advertise_addr: Option<String>,
    /// Keep data here; default `scheduler` below `storage.data-dir`
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Rebuild lost scheduler data from the stores; list the status addresses of all of them
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    recover: Vec<String>,
    /// Stores that will not come back, by id; only with --recover
    #[arg(long, value_name = "ID,...", value_delimiter = ',', requires = "recover")]
    lost: Vec<u64>,
    /// Write this file when ready: name=value lines for scripts. Removed on exit
    #[arg(long, value_name = "FILE")]
    ready_file: Option<PathBuf>,
}

pub(super) fn run(arguments: Arguments) -> Result<()> {
    let mut config = arguments.common.load()?.config;
    set(&mut config.scheduler.addr, arguments.addr);
    set(&mut config.scheduler.advertise_addr, arguments.advertise_addr);
    let mut config = checked(config)?;
    let ready_file = ReadyFile::at(arguments.ready_file)?;
    let directory =
        arguments.data_dir.unwrap_or_else(|| data_directory(&config.storage, "scheduler"));
    serve(&config.clone(), async |logger| {
        let mut signals = StopSignals::catch()?;
        let listener = bind(&mut config.scheduler, "--addr").await?;
        if !arguments.recover.is_empty() {
            let lost = arguments.lost.iter().copied().collect();
            let witnesses = recover::ask(&arguments.recover).await?;
            scheduler::recover(&witnesses, &lost, &config.scheduler, &directory)?;
        }
        let opened = Opened::open(&config.scheduler, &directory, logger)?;
        let opened = opened.keeping_reserve(&config.storage);
        let scheduler = config.scheduler.advertised().to_string();
        let ready = format!("Ready: scheduler {scheduler}\n");
        ready_file.write(&ReadyInfo { scheduler, data: directory, ..ReadyInfo::default() })?;
        say(&ready);
        Ok(opened.serve(listener, async { signals.next().await }).await?)
    })
}
