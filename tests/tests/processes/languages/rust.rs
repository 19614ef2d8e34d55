//! Tests Rust projects outside the workspace, whose `Cargo.toml` is taken from the guides.
//!
//! `make test-all` resolves their dependencies, and compiles the client's programs as documentation tests of
//! `kv/client`. `make nightly` builds and runs the projects as a user would: without our lock file, settings and
//! unified features.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use skerry_base::time::spawn;
use skerry_tests::client::http;
use skerry_tests::cluster::Cluster;
use skerry_tests::process::{Launcher, target_directory};
use skerry_tests::snippets::{self, blocks, checked_output};
use skerry_tests::wait::until;
use tempfile::TempDir;

const CLIENT: &str = "docs/use/rust.md";
const LIBRARY: &str = "docs/use/embedded.md";
const REPOSITORY: &str = r#"git = "https://github.com/OWNER/skerry""#;
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The client and its dependencies in this workspace.
const CLIENT_CRATES: [&str; 5] =
    ["skerry-base", "skerry-proto", "skerry-net", "skerry-client-core", "skerry-client"];

/// The most crates that an application compiles for the library. It has room for the differences between platforms.
const LIBRARY_CRATES_MAX: usize = 255;

/// The number of accounts in the guide's bank, and of concurrent callers.
const ACCOUNTS: usize = 4;
const OPENING_BALANCE: usize = 1_000;
const TRANSFERS_PER_PHASE: usize = 100;

struct Project {
    directory: TempDir,
    name: String,
}

impl Project {
    /// Makes a project with the page's first `toml` block. This checkout's `crate_path` replaces the repository.
    fn of(page: &str, crate_path: &str) -> Project {
        let name = format!("uses-{}", crate_path.replace('/', "-"));
        let path = format!("path = '{}/../{crate_path}'", env!("CARGO_MANIFEST_DIR"));
        let lines = blocks(page, "toml")[0].replace(REPOSITORY, &path);
        let manifest = format!("[package]\nname = '{name}'\nedition = '2024'\n{lines}");
        let project = Project { directory: tempfile::tempdir().expect("a directory"), name };
        project.write("Cargo.toml", &manifest);
        project.write("src/main.rs", "");
        project
    }

    /// Makes a project that uses axum and the packaged client, and no file of this checkout.
    fn with_packaged_client() -> Project {
        let name = "uses-packaged-client".to_string();
        let dependencies =
            blocks(CLIENT, "toml")[0].replace(REPOSITORY, &format!("version = '{VERSION}'"));
        let mut manifest = format!("[package]\nname = '{name}'\nedition = '2024'\n{dependencies}");
        manifest.push_str("axum = '0.8'\n[patch.crates-io]\n");

        let directory = package(&CLIENT_CRATES.map(|name| format!("--package={name}")));
        for name in CLIENT_CRATES {
            let archive = format!("package/{name}-{VERSION}.crate");
            checked_output(Command::new("tar").arg("xzf").arg(archive).current_dir(&directory));
            manifest.push_str(&format!("{name} = {{ path = '{name}-{VERSION}' }}\n"));
        }

        let project = Project { directory, name };
        project.write("Cargo.toml", &manifest);
        project
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.directory.path().join(file);
        std::fs::create_dir_all(path.parent().expect("a directory"))
            .expect("the directory is writable");
        std::fs::write(path, text).expect("the directory is writable");
    }

    fn cargo(&self, words: &str) -> Command {
        let mut cargo = Command::new("cargo");
        cargo.args(words.split(' ')).current_dir(&self.directory).env_remove("ROCKSDB_LIB_DIR");
        cargo
    }

    /// Returns the names of all dependencies that a build compiles, each once for every version of it.
    fn crates(&self) -> Vec<String> {
        self.write("Cargo.lock", &snippets::read_repository_file("Cargo.lock"));
        let tree = checked_output(&mut self.cargo("tree --offline --prefix none"));

        // The first line is the project itself. `(*)` marks a crate that was listed before.
        let packages: BTreeSet<&str> =
            tree.lines().skip(1).map(|line| line.trim_end_matches(" (*)")).collect();
        packages.iter().filter_map(|package| package.split(' ').next()).map(String::from).collect()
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
    assert!(client.contains(&"skerry-client".to_string()), "{client:?}");
    for name in ["librocksdb-sys", "clang-sys", "protobuf-build", "raft", "prometheus"] {
        let name = name.to_string();
        assert!(library.contains(&name) && !client.contains(&name), "{name}");
    }
}

#[test]
fn the_library_leaves_the_heavy_dependencies_to_the_program() {
    let library = Project::of(LIBRARY, "kv").crates();

    let heavy = ["age", "bcrypt", "object_store", "pprof", "rcgen", "reqwest", "slog-term"];
    for name in heavy.into_iter().chain(["skerry-workspace-hack"]) {
        assert!(!library.contains(&name.to_string()), "{name}");
    }
    assert!(library.len() <= LIBRARY_CRATES_MAX, "{} crates: {library:?}", library.len());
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

/// Packages the selected crates, or else the default members, without compiling them.
/// The archives are in `package/` of the returned directory.
fn package(selection: &[String]) -> TempDir {
    let directory = tempfile::tempdir().expect("a directory");
    let mut cargo = Command::new("cargo");
    cargo.args(["package", "--no-verify", "--offline", "--allow-dirty"]).args(selection);
    cargo.arg("--target-dir").arg(directory.path());
    checked_output(cargo.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/..")));
    directory
}

#[test]
fn the_client_the_library_and_the_program_can_be_packaged() {
    let directory = package(&[]);
    for name in ["skerry-client", "skerry-kv", "skerry"] {
        assert!(
            directory.path().join(format!("package/{name}-{VERSION}.crate")).exists(),
            "{name}"
        );
    }
}

/// What the callers of the bank share with the test.
#[derive(Default)]
struct Progress {
    transfers: AtomicUsize,
    should_stop: AtomicBool,
}

/// Repeats a request to the bank while it is unavailable. Returns the status and the body of the response.
fn call_bank(bank: SocketAddr, method: &str, path: &str) -> (u16, String) {
    until("the bank is available", || {
        let (status, body) = http(bank, method, path);
        (status != 503).then_some((status, body))
    })
}

/// Moves one coin at a time to the next account. Returns how many were moved.
fn transfer_until_stopped(bank: SocketAddr, from: usize, progress: &Progress) -> usize {
    let to = (from + 1) % ACCOUNTS;
    let mut moved = 0;

    while !progress.should_stop.load(Ordering::Relaxed) {
        let (status, body) =
            call_bank(bank, "PUT", &format!("/transfers/{from}-{moved}/{from}/{to}/1"));
        if status == 200 {
            moved += 1;
            progress.transfers.fetch_add(1, Ordering::Relaxed);
        } else {
            assert_eq!(body, "insufficient funds");
        }
    }

    moved
}

#[test]
#[ignore = "nightly"]
fn an_axum_service_on_the_packaged_client_transfers_through_the_kill_of_a_leader() {
    let code = &blocks(CLIENT, "rust,no_run,edition2024")[0];
    let program = Project::with_packaged_client().build(code);
    let cluster = Cluster::builder().separate_processes(1, 3).start();
    cluster.wait_until_replicated(3);
    let mut service = Launcher::new(&cluster.address().to_string()).program(&program).spawn();
    let bank: SocketAddr = service.next_line().trim().parse().expect("it prints its address");

    let progress = Arc::new(Progress::default());
    let callers: [_; ACCOUNTS] = std::array::from_fn(|from| {
        let progress = Arc::clone(&progress);
        spawn("caller", move || transfer_until_stopped(bank, from, &progress))
    });
    let wait_for_transfers = || {
        let goal = progress.transfers.load(Ordering::Relaxed) + TRANSFERS_PER_PHASE;
        until("transfers succeed", || {
            (progress.transfers.load(Ordering::Relaxed) >= goal).then_some(())
        });
    };

    wait_for_transfers();
    cluster.store(cluster.leader()).kill();
    wait_for_transfers();
    progress.should_stop.store(true, Ordering::Relaxed);
    let moved = callers.map(|caller| caller.join().expect("no caller fails"));

    // Unlike their sum, the exact balances also reveal a transfer that was lost or applied twice.
    for (account, sent) in moved.into_iter().enumerate() {
        let received = moved[(account + ACCOUNTS - 1) % ACCOUNTS];
        let expected = OPENING_BALANCE + received - sent;
        assert_eq!(
            call_bank(bank, "GET", &format!("/balances/{account}")),
            (200, expected.to_string())
        );
    }
}
