//! `skerry monitoring`: prints the files for Prometheus and Grafana, and the runbook for each alert. They are compiled
//! into the program, so they always match the metrics of its version.

use std::path::PathBuf;

use clap::Subcommand;
use serde_json::json;
use skerry_net::SecurityConfig;
use skerry_net::authority::{CertDirectory, METRICS};
use skerry_scheduler::api::paths::{PREFIX, PROMETHEUS_TARGETS};

use crate::error::{Error, Result};
use crate::flags::{DEFAULT_SCHEDULER, SCHEDULER_VARIABLE, parse_schedulers};
use crate::process::print_stdout;
use crate::security::CERTS_VARIABLE;
use crate::tls_flags::TlsFiles;

mod dashboard;

/// The start of the Prometheus configuration. It ends inside the scrape job, which [`prometheus_config`] completes.
const PROMETHEUS_TEMPLATE: &str = include_str!("prometheus.yml");
const ALERTS: &str = include_str!("alerts.yml");
/// The runbook. It has one section for each alert, titled with the alert's name.
/// The file is a symbolic link to `docs/operate/alerts.md`, so that cargo copies the page into the package.
const RUNBOOK: &str = include_str!("runbook");

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print a Prometheus configuration that finds all processes through the schedulers
    Prometheus {
        /// All schedulers, separated by commas
        #[arg(long, env = SCHEDULER_VARIABLE, default_value = DEFAULT_SCHEDULER, value_name = "HOST:PORT,...")]
        scheduler_addr: String,
        /// Use TLS; Prometheus reads ca.crt, metrics.crt and metrics.key, or tls.crt and tls.key, from this directory
        #[arg(long, env = CERTS_VARIABLE, value_name = "DIR")]
        certs: Option<PathBuf>,
        #[command(flatten)]
        tls_files: TlsFiles,
    },
    /// Print the alert rules for Prometheus
    Alerts,
    /// Print a Grafana dashboard, as JSON
    Dashboard,
    /// Explain an alert, and what to do about it
    Explain {
        /// The alert's name, such as SkerryStoreDown; default: all
        alert: Option<String>,
    },
}

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Prometheus { scheduler_addr, certs, tls_files } => {
            let mut security = SecurityConfig::default();
            if let Some(certs) = certs {
                security.use_cert_directory(&CertDirectory::new(&certs), METRICS.file_stem);
            }
            if !tls_files.is_empty() {
                tls_files.apply(&mut security)?;
            }

            let schedulers = parse_schedulers(&scheduler_addr)?;
            print_stdout(&prometheus_config(&schedulers, &security)?);
        }
        Command::Alerts => print_stdout(ALERTS),
        Command::Dashboard => print_stdout(&format!("{:#}\n", dashboard::dashboard())),
        Command::Explain { alert: None } => print_stdout(RUNBOOK),
        Command::Explain { alert: Some(alert) } => print_stdout(&runbook_section(&alert)?),
    }
    Ok(())
}

/// Returns a Prometheus configuration that discovers its targets through `schedulers`.
fn prometheus_config(schedulers: &[String], security: &SecurityConfig) -> Result<String> {
    let has_tls = security.tls_mode().is_some();
    let scheme = if has_tls { "https" } else { "http" };

    let mut job = vec![format!("scheme: {scheme}")];
    if has_tls {
        job.push("tls_config: &skerry_tls".into());
        let files =
            [("ca", &security.ca_path), ("cert", &security.cert_path), ("key", &security.key_path)];
        for (kind, path) in files {
            let path = std::path::absolute(path)?;
            job.push(format!("  {kind}_file: {}", json!(path.to_string_lossy())));
        }
    }

    job.push("# Each scheduler lists all processes, so any one of them may be down.".into());
    job.push("http_sd_configs:".into());
    for scheduler in schedulers {
        job.push(format!("  - url: {scheme}://{scheduler}{PREFIX}{PROMETHEUS_TARGETS}"));
        job.push("    refresh_interval: 15s".into());
        if has_tls {
            job.push("    tls_config: *skerry_tls".into());
        }
    }

    Ok(format!("{PROMETHEUS_TEMPLATE}    {}\n", job.join("\n    ")))
}

/// Returns the name and the text of each alert's section in the runbook.
fn runbook_sections() -> impl Iterator<Item = (&'static str, &'static str)> {
    RUNBOOK.split("\n## ").skip(1).filter_map(|section| section.split_once('\n'))
}

fn runbook_section(alert: &str) -> Result<String> {
    match runbook_sections().find(|(name, _)| name.eq_ignore_ascii_case(alert)) {
        Some((name, text)) => Ok(format!("{name}\n{}\n", text.trim_end())),
        None => {
            let names: Vec<&str> = runbook_sections().map(|(name, _)| name).collect();
            Err(Error(format!("there is no alert {alert:?}; choose from {}", names.join(", "))))
        }
    }
}

#[cfg(test)]
mod tests;
