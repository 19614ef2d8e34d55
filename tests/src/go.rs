//! Builds the test program for the current Go client, below the target directory.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::target_directory;

/// The compiler, if there is one: nothing else of the project needs it.
pub fn compiler() -> Option<&'static str> {
    let places = ["go", "/usr/local/go/bin/go"];
    places.into_iter().find(|go| Command::new(go).arg("version").output().is_ok())
}

/// Compiles `tests/clients/go`. Returns the program's path, or the compiler's error.
pub fn with_client(compiler: &str) -> Result<PathBuf, String> {
    let program = target_directory().join("go-client");
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/go");
    // Go itself sees whether anything has changed.
    let mut build = Command::new(compiler);
    build.args(["build", "-o"]).arg(&program).arg(".").current_dir(source);
    let built = build.output().map_err(|error| error.to_string())?;
    match built.status.success() {
        true => Ok(program),
        false => Err(String::from_utf8_lossy(&built.stderr).into_owned()),
    }
}
