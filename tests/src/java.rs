//! Java with `tikv-client-java`, which Maven fetches below the target directory.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::{install_lock, target_directory};

/// The client, and a logger for it.
pub const LIBRARIES: [&str; 3] = [
    "org.tikv:tikv-client-java:3.3.5",
    "org.slf4j:slf4j-api:1.7.36",
    "org.slf4j:slf4j-simple:1.7.36",
];

/// The client's timeouts begin at 100 ms, which a busy machine exceeds.
const TIMEOUTS: [&str; 8] = [
    "grpc.timeout_in_ms=60000ms",
    "grpc.forward_timeout_in_ms=60000ms",
    "grpc.warm_up_timeout_in_ms=60000ms",
    "grpc.pd_first_get_member_timeout_in_ms=60000ms",
    "grpc.health_check_timeout=60000",
    "rawkv.read_timeout_in_ms=60000",
    "rawkv.write_timeout_in_ms=60000",
    "rawkv.scan_timeout_in_ms=60000",
];

/// A JDK, and the libraries.
pub struct Java(Vec<PathBuf>);

/// Fetches the libraries if necessary. Returns why Java cannot run, if it cannot.
pub fn install_client() -> Result<Java, String> {
    Command::new("javac").arg("-version").output().map_err(|_| "no JDK is installed")?;
    let _alone = install_lock("java-client");
    LIBRARIES.into_iter().map(fetch).collect::<Result<_, _>>().map(Java)
}

fn fetch(library: &str) -> Result<PathBuf, String> {
    let directory = target_directory().join("java-client");
    let (_group, name) = library.split_once(':').expect("it has three parts");
    let jar = directory.join(name.replace(':', "-") + ".jar");
    // Written last, so that an interrupted copy is redone.
    let complete = jar.with_extension("complete");

    if !complete.exists() {
        let mut maven = Command::new("mvn");
        maven.args(["-q", "-B", "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy"]);
        maven.arg(format!("-Dartifact={library}")).arg("-Dmdep.overWriteReleases");
        maven.arg(format!("-DoutputDirectory={}", directory.display()));
        let output = maven.output().map_err(|error| format!("Maven cannot run: {error}"))?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        std::fs::write(complete, "").map_err(|error| error.to_string())?;
    }

    Ok(jar)
}

impl Java {
    /// Returns the command that runs a source file. The client logs to stderr.
    pub fn command(&self, source: &Path) -> Command {
        let mut java = Command::new("java");
        java.args(["-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-XX:-UsePerfData", "-cp"]);
        java.arg(std::env::join_paths(&self.0).expect("no path has a colon"));
        java.args(TIMEOUTS.map(|setting| format!("-Dtikv.{setting}"))).arg(source);
        java
    }
}
