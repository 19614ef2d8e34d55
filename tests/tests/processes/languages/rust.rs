//! Tests Rust projects outside the workspace, whose `Cargo.toml` is taken from the guides.
//!
//! `make test-all` resolves their dependencies, and compiles the client's programs as documentation tests of
//! `kv/client`. `make nightly` builds and runs the projects as a user would: without our lock file, settings and
//! unified features.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use skerry_tests::process::target_directory;
use skerry_tests::snippets::{self, blocks, checked_output};
use tempfile::TempDir;

const CLIENT: &str = "docs/use/rust.md";
const LIBRARY: &str = "docs/use/embedded.md";
const REPOSITORY: &str = r#"git = "https://github.com/OWNER/skerry""#;

struct Project {
    directory: TempDir,
    name: String,
}

impl Project {
    /// Makes a project with the page's first `toml` block. This checkout's `folder` takes the place of the repository.
    fn of(page: &str, folder: &str) -> Project {
        let name = format!("uses-{}", folder.replace('/', "-"));
        let path = format!("path = '{}/../{folder}'", env!("CARGO_MANIFEST_DIR"));
        let lines = blocks(page, "toml")[0].replace(REPOSITORY, &path);
        let manifest = format!("[package]\nname = '{name}'\nedition = '2024'\n{lines}");
        let project = Project { directory: tempfile::tempdir().expect("a directory"), name };
        project.write("Cargo.toml", &manifest);
        project.write("src/main.rs", "");
        project
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.directory.path().join(file);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("the directory is ours");
        std::fs::write(path, text).expect("the directory is ours");
    }

    fn cargo(&self, words: &str) -> Command {
        let mut cargo = Command::new("cargo");
        cargo.args(words.split(' ')).current_dir(&self.directory).env_remove("ROCKSDB_LIB_DIR");
        cargo
    }

    /// Returns the names of all crates that a build compiles.
    fn crates(&self) -> BTreeSet<String> {
        self.write("Cargo.lock", &snippets::read_repository_file("Cargo.lock"));
        let tree = checked_output(&mut self.cargo("tree --offline --prefix none"));
        tree.lines().filter_map(|line| line.split(' ').next()).map(String::from).collect()
    }

    /// Builds a program and returns its path. Optimising it would take five times as long.
    fn build(&self, code: &str) -> PathBuf {
        self.write("src/main.rs", code);
        let target = target_directory().join("other-projects");
        let mut build = self.cargo("build --config profile.dev.package.'*'.opt-level=0");
        build.envs([("CARGO_PROFILE_DEV_DEBUG", "false"), ("CARGO_INCREMENTAL", "0")]);
        checked_output(build.env("CARGO_TARGET_DIR", &target));
        target.join("debug").join(&self.name)
    }
}

#[test]
fn only_the_library_needs_rocksdb_libclang_protoc_raft_and_prometheus() {
    let client = Project::of(CLIENT, "kv/client").crates();
    let library = Project::of(LIBRARY, "kv").crates();
    assert!(client.contains("skerry-client"), "{client:?}");
    for name in ["librocksdb-sys", "clang-sys", "protobuf-build", "raft", "prometheus"] {
        assert!(library.contains(name) && !client.contains(name), "{name}");
    }
}

#[test]
#[ignore = "nightly"]
fn the_rust_page_runs_in_another_project() {
    let project = Project::of(CLIENT, "kv/client");
    snippets::run(CLIENT, "rust,no_run", "main.rs", |file| {
        Command::new(project.build(&std::fs::read_to_string(file).expect("it was just written")))
    });
}

#[test]
#[ignore = "nightly"]
fn the_library_runs_in_another_project() {
    let project = Project::of(LIBRARY, "kv");
    let target = target_directory().display().to_string();
    let config = blocks(LIBRARY, "toml")[1].replace("/path/to/skerry/target", &target);
    project.write(".cargo/config.toml", &config);
    let lines = &blocks(LIBRARY, "rust")[0];
    let code = format!("fn main() -> Result<(), Box<dyn std::error::Error>> {{ {lines} Ok(()) }}");
    // Without cargo's library path, so that the page's flags alone find RocksDB.
    checked_output(Command::new(project.build(&code)).env_clear().current_dir(&project.directory));
}
