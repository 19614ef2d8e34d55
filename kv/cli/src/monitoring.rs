//! `skerry monitoring`: prints the files for Prometheus and Grafana, and the page about each alert. They are part of
//! the program, so they always name the metrics of its version.

use clap::Subcommand;

use crate::error::{Error, Result};
use crate::process::say;

mod dashboard;

const PROMETHEUS: &str = include_str!("monitoring/prometheus.yml");
const ALERTS: &str = include_str!("monitoring/alerts.yml");
/// Has one section for each alert, titled with its name.
const RUNBOOK: &str = include_str!("../../../docs/operate/alerts.md");

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print a Prometheus configuration for a playground, to use or adapt
    Prometheus,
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
        Command::Prometheus => say(PROMETHEUS),
        Command::Alerts => say(ALERTS),
        Command::Dashboard => say(&format!("{:#}\n", dashboard::dashboard())),
        Command::Explain { alert: None } => say(RUNBOOK),
        Command::Explain { alert: Some(alert) } => say(&page_of(&alert)?),
    }
    Ok(())
}

/// Returns the name and the text of each alert's page.
fn pages() -> impl Iterator<Item = (&'static str, &'static str)> {
    RUNBOOK.split("\n## ").skip(1).filter_map(|section| section.split_once('\n'))
}

fn page_of(alert: &str) -> Result<String> {
    match pages().find(|(name, _)| name.eq_ignore_ascii_case(alert)) {
        Some((name, text)) => Ok(format!("{name}\n{}\n", text.trim_end())),
        None => {
            let names: Vec<&str> = pages().map(|(name, _)| name).collect();
            Err(Error(format!("there is no alert {alert:?}; choose from {}", names.join(", "))))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_alert_has_a_page_and_says_how_to_find_it() {
        let rules = ALERTS.split("- alert: ").skip(1).filter_map(|rule| rule.split_once('\n'));
        let (names, rules): (Vec<&str>, Vec<&str>) = rules.unzip();
        assert_eq!(names, pages().map(|(name, _)| name).collect::<Vec<_>>());
        for (name, rule) in names.into_iter().zip(rules) {
            assert!(rule.contains(&format!("skerry monitoring explain {name}\n")), "{rule}");
            assert!(page_of(name).is_ok_and(|page| page.contains("**What to do.**")), "{name}");
        }
        assert!(page_of("Skerry").is_err_and(|error| error.0.contains("SkerryStoreDown")));
    }
}
