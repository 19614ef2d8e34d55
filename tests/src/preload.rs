//! Small C libraries that are preloaded into a process under test to intercept its calls to the operating system.

use std::path::PathBuf;
use std::process::Command;

use skerry_base::time::splitmix64;

/// Compiles a library on first use and returns its path.
pub fn compile(name: &str, text: &str) -> Result<PathBuf, String> {
    if !cfg!(target_os = "linux") {
        return Err(format!("the library {name} is for Linux"));
    }

    let version = text.bytes().fold(0, |mixed, byte| splitmix64(mixed ^ u64::from(byte)));
    let executable = std::env::current_exe().map_err(|error| error.to_string())?;
    let directory = executable.parent().ok_or("the test binary has no parent directory")?;
    let library = directory.join(format!("{name}-{version:016x}.so"));
    if library.exists() {
        return Ok(library);
    }

    let unfinished = directory.join(format!("{name}-{version:016x}-{}.tmp", std::process::id()));
    let source = unfinished.with_extension("c");
    std::fs::write(&source, text).map_err(|error| error.to_string())?;

    let compiled = ["clang", "cc", "gcc"].into_iter().find_map(|compiler| {
        let mut command = Command::new(compiler);
        command.args(["-O2", "-shared", "-fPIC", "-fvisibility=hidden", "-o"]);
        command.arg(&unfinished).arg(&source).args(["-ldl", "-lpthread"]).output().ok()
    });
    let compiled = compiled.ok_or("no C compiler was found")?;
    let _ = std::fs::remove_file(&source);

    if !compiled.status.success() {
        return Err(String::from_utf8_lossy(&compiled.stderr).into_owned());
    }

    // Two test binaries may compile it at once; the atomic rename leaves one complete copy.
    std::fs::rename(&unfinished, &library).map_err(|error| error.to_string())?;
    Ok(library)
}
