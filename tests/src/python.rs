//! Virtual environments for Python. Those with `tikv-client` and `tikv-python`, or with schemathesis, are kept below
//! the target directory. Skerry's own package is installed into a new one each time.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{install_lock, target_directory};
use crate::snippets::{checked_output, repository_path};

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

/// Creates a virtual environment in `directory`, installs Skerry's package and `tools` with pip, and returns the
/// interpreter. Fails if this machine lacks Python or the dependencies, and panics if the package cannot be installed.
pub fn install_package(directory: &Path, tools: &[&str]) -> Result<PathBuf, String> {
    let interpreter = create_virtualenv(directory)?;
    let dependencies = include_str!("../python/package.txt");
    let wheels = ensure_directory("python-wheels", dependencies, |wheels| {
        run(pip(&interpreter, "download", dependencies).arg("--dest").arg(wheels))
    })?;

    checked_output(
        Command::new(&interpreter)
            .args(["-m", "pip", "install", "--no-index", "--find-links"])
            .arg(wheels)
            .arg(repository_path("kv/client/python"))
            .args(tools),
    );
    Ok(interpreter)
}

/// Creates the named virtual environment if necessary, and returns its interpreter. `packages` has one per line.
fn ensure_virtualenv(name: &str, packages: &str) -> Result<PathBuf, String> {
    let directory = ensure_directory(name, packages, |directory| {
        run(&mut pip(&create_virtualenv(directory)?, "install", packages))
    })?;
    Ok(directory.join("bin/python"))
}

/// Returns the named directory below the target directory. Calls `fill` unless it already has these packages.
fn ensure_directory(
    name: &str,
    packages: &str,
    fill: impl FnOnce(&Path) -> Result<(), String>,
) -> Result<PathBuf, String> {
    let _alone = install_lock(name);
    let directory = target_directory().join(name);

    // Written last, so that an interrupted setup is redone.
    let complete = directory.join("complete");
    if std::fs::read_to_string(&complete).is_ok_and(|installed| installed == packages) {
        return Ok(directory);
    }

    fill(&directory).map_err(|error| format!("{name} cannot be installed: {error}"))?;
    std::fs::write(&complete, packages).map_err(|error| error.to_string())?;
    Ok(directory)
}

/// Creates an empty virtual environment, and returns its interpreter.
fn create_virtualenv(directory: &Path) -> Result<PathBuf, String> {
    let system = find_interpreter().ok_or_else(|| format!("Python {VERSION} is not installed"))?;
    run(Command::new(system).args(["-m", "venv", "--clear"]).arg(directory))
        .map_err(|error| format!("cannot create a virtual environment: {error}"))?;
    Ok(directory.join("bin/python"))
}

/// Returns a command that installs or downloads exactly these packages, which are given one per line.
fn pip(interpreter: &Path, verb: &str, packages: &str) -> Command {
    let mut command = Command::new(interpreter);
    command.args(["-m", "pip", verb, "--quiet", "--only-binary=:all:", "--no-deps"]);
    command.args(packages.lines().filter(|line| !line.starts_with('#')));
    command
}

/// Runs a command, and returns its standard error if it fails.
fn run(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| error.to_string())?;
    let stderr = || String::from_utf8_lossy(&output.stderr).into_owned();
    output.status.success().then_some(()).ok_or_else(stderr)
}
