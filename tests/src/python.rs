//! Python with `tikv-client` and `tikv-python`, or schemathesis, in a virtual environment below the target directory.

use std::path::PathBuf;
use std::process::Command;

use crate::process::{install_lock, target_directory};

/// The package and the only Python it has current wheels for (Linux x86-64 and macOS); older releases of
/// it have none for any Python that is still maintained.
const PACKAGE: &str = "tikv-client==0.0.4";
const VERSION: &str = "3.11";
/// The client in pure Python, and all that it depends on.
const PURE_PYTHON_PACKAGES: [&str; 4] =
    ["tikv-python==0.1.1", "grpcio==1.86.1", "protobuf==7.37.1", "typing_extensions==4.16.0"];

/// An interpreter of [`VERSION`], by any of its names.
fn find_interpreter() -> Option<PathBuf> {
    let version = "import sys; print('%d.%d' % sys.version_info[:2])";
    ["python3.11", "python3", "/usr/bin/python3", "python"].into_iter().find_map(|name| {
        let output = Command::new(name).args(["-c", version]).output().ok()?;
        let found = String::from_utf8_lossy(&output.stdout).trim() == VERSION;
        found.then(|| PathBuf::from(name))
    })
}

/// Returns the interpreter of a virtual environment with the packages, creating the environment if necessary.
pub fn install_client() -> Result<PathBuf, String> {
    ensure_virtualenv("python-client", &format!("{PACKAGE}\n{}", PURE_PYTHON_PACKAGES.join("\n")))
}

/// Like [`install_client`], for schemathesis.
pub fn install_schemathesis() -> Result<PathBuf, String> {
    ensure_virtualenv("schemathesis", include_str!("../python/schemathesis.txt"))
}

/// Creates the named virtual environment if necessary, and returns its interpreter. `packages` has one per line.
fn ensure_virtualenv(name: &str, packages: &str) -> Result<PathBuf, String> {
    let _alone = install_lock(name);
    let directory = target_directory().join(name);
    let interpreter = directory.join("bin").join("python");

    // Written last, so that an interrupted setup is redone.
    let complete = directory.join("complete");
    if std::fs::read_to_string(&complete).is_ok_and(|installed| installed == packages) {
        return Ok(interpreter);
    }

    let system = find_interpreter()
        .ok_or_else(|| format!("{name} needs Python {VERSION}, which is not installed"))?;
    let run = |command: &mut Command| {
        let output = command.output().map_err(|error| error.to_string())?;
        let stderr = || String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then_some(()).ok_or_else(stderr)
    };

    run(Command::new(system).args(["-m", "venv", "--clear"]).arg(&directory))
        .map_err(|error| format!("cannot create a virtual environment: {error}"))?;
    run(Command::new(&interpreter)
        .args(["-m", "pip", "install", "--quiet"])
        .args(["--only-binary=:all:", "--no-deps"])
        .args(packages.lines().filter(|line| !line.starts_with('#'))))
    .map_err(|error| format!("{name} cannot be installed: {error}"))?;

    std::fs::write(&complete, packages).map_err(|error| error.to_string())?;
    Ok(interpreter)
}
