//! Generates the exercises of `docs/learn/labs.md`, and scores their labs. It runs in the root of the repository.
//!
//! | arguments | action |
//! | --- | --- |
//! | `lab NAME DIRECTORY [CARGO_FLAG...]` | scores a project or one lab on the sources in a directory |
//! | `exercise PROJECT` | makes a working copy without the bodies of the project's functions |
//! | `check PREFIX` | tests the exercises whose names have this prefix |

// This program only drives other processes, so it uses the real clock, threads and environment.
#![allow(clippy::disallowed_methods)]

mod catalog;
mod exercise;
mod runner;
mod sources;

use std::fs;
use std::io::{Error, Result};
use std::path::Path;
use std::process::ExitCode;

use crate::catalog::PROJECTS;
use crate::runner::Runner;
use crate::sources::Sources;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let result = match arguments.as_slice() {
        ["lab" | "exercise", "", ..] => {
            println!("{}", catalog::overview());
            Ok(())
        }
        ["lab", name, directory, flags @ ..] => score(name, Path::new(directory), flags),
        ["exercise", name] => exercise::create(Path::new("."), name),
        ["check", prefix] => check(prefix),
        _ => Err(Error::other("run this program through make: see docs/learn/labs.md")),
    };

    if let Err(error) = result {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Runs the labs that `name` selects, and fails unless all pass.
fn score(name: &str, directory: &Path, cargo_flags: &[&str]) -> Result<()> {
    let labs = catalog::select_labs(name)?;
    let failures = Runner::open()?.run(&Sources::read(directory)?, &labs, cargo_flags)?;
    if let Some(first) = failures.first() {
        first.explain();
    }

    if directory == Path::new(".") && Path::new(exercise::DIRECTORY).exists() {
        println!(
            "\nThis was Skerry's own code. To score yours, run the command in your copy under exercises/."
        );
    }
    let score = format!("\nScore: {} of {}", labs.len() - failures.len(), labs.len());
    if !failures.is_empty() {
        return Err(Error::other(score));
    }
    println!("{score}");
    Ok(())
}

/// Checks that each exercise compiles and fails its labs, and that they pass with the bodies restored.
fn check(prefix: &str) -> Result<()> {
    let mut projects: Vec<&str> = PROJECTS.iter().map(|(name, _)| *name).collect();
    projects.retain(|name| name.starts_with(prefix) && !catalog::functions(name).is_empty());
    if projects.is_empty() {
        return Err(Error::other(format!("there is no exercise {prefix}")));
    }

    let runner = Runner::open()?;
    let original = Sources::read(Path::new("."))?;
    for project in &projects {
        println!("\nProject {project} must fail without the bodies");
        let copy = exercise::without_bodies(&original, &catalog::functions(project))?;
        if runner.run(&copy, &catalog::select_labs(project)?, &[])?.is_empty() {
            return Err(Error::other(format!("project {project} passes without the bodies")));
        }
    }

    // A learner could skip a function that no lab calls. Logging the calls finds it without a build for each function.
    let functions: Vec<_> = projects.iter().copied().flat_map(catalog::functions).collect();
    let restored = exercise::with_logged_calls(&original, &functions)?;
    for project in projects {
        println!("\nProject {project} must pass with the bodies restored");
        let labs = catalog::select_labs(project)?;
        if let Some(failure) = runner.run(&restored, &labs, &[])?.first() {
            failure.explain();
            return Err(Error::other(format!("project {project} fails with Skerry's own code")));
        }

        let output: String =
            labs.iter().map(|lab| fs::read_to_string(runner.log(lab))).collect::<Result<_>>()?;
        let mut uncalled = catalog::functions(project);
        uncalled.retain(|function| !output.contains(&exercise::call_message(function)));
        if !uncalled.is_empty() {
            return Err(Error::other(format!("no lab of project {project} calls {uncalled:?}")));
        }
    }
    Ok(())
}
