//! `skerry completions` and `skerry man`: shell completions and manual pages, generated from the clap definitions.

use std::path::{Path, PathBuf};

use clap::{Args, Command};
use clap_complete::Shell;
use clap_mangen::Man;

use crate::error::{Error, Result};
use crate::process::print_stdout;

#[derive(Debug, Args)]
pub(super) struct Completions {
    /// The shell to generate completions for
    shell: Shell,
}

#[derive(Debug, Args)]
pub(super) struct Manual {
    /// Write one page for each command into this directory, which is created if it is missing
    #[arg(value_name = "DIR")]
    directory: Option<PathBuf>,
}

/// Prints the completion script.
pub(super) fn completions(arguments: Completions, mut command: Command) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(arguments.shell, &mut command, "skerry", &mut script);
    print_stdout(&String::from_utf8_lossy(&script));
    Ok(())
}

/// Prints the page about the whole program, or writes all pages.
pub(super) fn manual(arguments: Manual, command: Command) -> Result<()> {
    match arguments.directory {
        Some(directory) => write_pages(&directory, command).map_err(|error| {
            let directory = directory.display();
            Error(format!("cannot write the manual to {directory}: {error}"))
        }),
        None => {
            let mut page = Vec::new();
            Man::new(command).render(&mut page).expect("writing to memory cannot fail");
            print_stdout(&String::from_utf8_lossy(&page));
            Ok(())
        }
    }
}

fn write_pages(directory: &Path, command: Command) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(command, directory)
}
