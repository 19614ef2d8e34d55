//! Projects of npm with Skerry's package.

use std::path::Path;
use std::process::Command;

use crate::snippets::{checked_output, repository_path};

/// Makes `directory` a project, and installs the package with npm. Fails if this machine lacks npm, and panics if the
/// package cannot be installed.
pub fn install_package(directory: &Path) -> Result<(), String> {
    Command::new("npm").arg("--version").output().map_err(|_| "npm is not installed")?;

    std::fs::write(directory.join("package.json"), "{}").expect("the directory is writable");
    checked_output(
        Command::new("npm")
            .args(["install", "--no-audit", "--no-fund"])
            .arg(repository_path("kv/client/javascript"))
            .current_dir(directory),
    );
    Ok(())
}
