//! Builds the test program for the current Go client, below the target directory.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{install_lock, target_directory};

/// Compiles `tests/clients/go`. Returns the program's path, or why there is none.
pub fn build_client() -> Result<PathBuf, String> {
    let _alone = install_lock("go-client");
    let program = target_directory().join("go-client");
    build(Path::new("."), &program).map(|()| program)
}

/// The error that [`build`] returns if Go is missing, as opposed to a compile error.
pub const NOT_INSTALLED: &str = "Go is not installed";

/// Compiles a package or a file with the dependencies of `tests/clients/go`.
pub fn build(source: &Path, program: &Path) -> Result<(), String> {
    let runs = |go: &&str| Command::new(go).arg("version").output().is_ok();
    let compiler = ["go", "/usr/local/go/bin/go"].into_iter().find(runs).ok_or(NOT_INSTALLED)?;
    let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/go");
    // Go itself sees whether anything has changed.
    let mut build = Command::new(compiler);
    build.args(["build", "-o"]).arg(program).arg(source).current_dir(module);
    let built = build.output().map_err(|error| error.to_string())?;
    if built.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&built.stderr).into_owned())
    }
}
