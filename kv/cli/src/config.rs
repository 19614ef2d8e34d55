//! `skerry config`: validates configuration files, and prints the keys with their meanings and defaults.

use std::path::PathBuf;

use clap::Subcommand;
use skerry_server::config::{load, reference};

use crate::error::{Error, Result};
use crate::process::say;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Validate FILE and print every problem, one per line
    Check {
        /// The TOML file
        file: PathBuf,
    },
    /// Explain keys, and whether they can be changed while the cluster runs
    Explain {
        /// A key, with or without its section, or a whole section; default: all
        #[arg(value_name = "KEY")]
        keys: Vec<String>,
    },
    /// Print every key with its default and its meaning, as markdown
    Reference,
    /// Print a TOML file with every key at its default
    Default,
}

pub(super) fn run(command: Command) -> Result<()> {
    match command {
        Command::Check { file } => {
            let (name, problems) = (file.display(), load::check(&file)?);
            problems.iter().for_each(|problem| say(&format!("{problem}\n")));
            match problems.len() {
                0 => say(&format!("{name}: ok\n")),
                count => {
                    let what = if count == 1 { "problem" } else { "problems" };
                    let reason = format!("{name} cannot be used: {count} {what}");
                    return Err(Error(reason));
                }
            }
        }
        Command::Explain { keys } => {
            say(&reference::explained(&keys).map_err(Error)?);
        }
        Command::Reference => say(&reference::markdown()),
        Command::Default => say(&reference::default_toml()),
    }
    Ok(())
}
