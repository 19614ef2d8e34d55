//! The scripts around cargo: the cache of `.ci/run`, the download of RocksDB, and the settings of `.cargo/rustc`.
//!
//! Each test runs the real scripts in a small project.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use skerry_tests::process::TestEnv;

const SCRIPTS: [&str; 4] = [".ci/run", ".ci/rocksdb", ".ci/common", ".cargo/rustc"];

/// A cargo project with copies of our scripts.
struct Project(PathBuf);

impl Project {
    fn new(env: &TestEnv, directory: &str, package: &str, main: &str) -> Project {
        let project = Project(env.path(directory));
        let manifest = format!(
            "[package]\nname = '{package}'\nversion = '0.1.0+7.7.7'\nedition = '2024'\n[workspace]"
        );
        project.write("Cargo.toml", &manifest);
        project.write(".cargo/config.toml", "build.rustc = '.cargo/rustc'");
        project.write("Makefile", "verify:\n\t@cargo run --offline\n");
        project.write("src/main.rs", &format!("fn main() {{ {main} }}"));

        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for script in SCRIPTS {
            project.write(script, "");
            fs::copy(root.join(script), project.0.join(script)).expect("the script exists");
        }
        project
    }

    fn write(&self, path: &str, content: &str) {
        let path = self.0.join(path);
        fs::create_dir_all(path.parent().expect("it is in the project")).expect("a directory");
        fs::write(path, content).expect("the project is writable");
    }

    fn try_run(&self, script: &str) -> Output {
        let mut bash = Command::new("bash");
        for variable in ["CARGO_TARGET_DIR", "MAKEFLAGS", "ROCKSDB", "ROCKSDB_LIB_DIR"] {
            bash.env_remove(variable);
        }
        bash.env("SKERRY_CI_CACHE", self.0.with_file_name("cache"));
        bash.args(["-ec", script]).current_dir(&self.0).output().expect("bash is installed")
    }

    /// Returns the standard output of a script that must succeed.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        let output = self.try_run(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

#[test]
fn ci_compiles_a_fresh_clone_only_if_its_contents_differ() {
    let env = TestEnv::new();
    let clone = |name, word| Project::new(&env, name, "app", &format!("print!({word:?})"));
    let compiles = |project: &Project| project.run("bash .ci/run 2>&1").contains("Compiling");

    // This one's files are older than every artifact, and have the same sizes.
    let older = clone("older", "old");
    assert!(compiles(&clone("first", "new")));
    assert!(!compiles(&clone("same", "new")));
    assert_eq!(older.run("bash .ci/run"), "old");

    older.run("echo >>.cargo/rustc");
    assert!(compiles(&older), "the compiler's settings have changed");

    // As if the clock had gone back since the last run.
    older.run("find ../cache/checkout/target -exec touch -d tomorrow {} +");
    assert_eq!(clone("later", "new").run("echo >>.cargo/rustc; bash .ci/run"), "new");

    // Git sets this variable for its hooks.
    older.run("git init -q; GIT_DIR=$PWD/.git bash .ci/run; git status");

    assert!(!older.try_run("rm src/main.rs; bash .ci/run").status.success());
}

#[test]
fn only_development_builds_have_test_code() {
    let env = TestEnv::new();
    for (package, condition) in
        [("skerry-base", "planted_bugs"), ("tokio", r#"feature = "test-util""#)]
    {
        let main = format!(r#"print!("{{}}", cfg!({condition}))"#);
        let project = Project::new(&env, package, package, &main);
        assert_eq!(project.run("cargo run --offline"), "true");
        assert_eq!(project.run("cargo run --offline --release"), "false");
    }
}

#[test]
fn the_prebuilt_rocksdb_needs_its_checksum_its_version_and_a_development_build() {
    let env = TestEnv::new();
    let project = Project::new(&env, "a project", "librocksdb-sys", r#"print!(env!("PREBUILT"))"#);
    project.write(
        "build.rs",
        r#"fn main() {
            println!("cargo::rerun-if-changed=build.rs");
            println!("cargo::rustc-env=PREBUILT={}", std::env::var("ROCKSDB_LIB_DIR").is_ok());
        }"#,
    );
    let uses_prebuilt = |flags| project.run(&format!("cargo run --offline {flags}")) == "true";
    assert!(!uses_prebuilt(""));

    let release = "../repository/org/rocksdb/rocksdbjni/7.7.7";
    project.run(&format!(
        "mkdir -p {release}; cd {release}
         cc -shared -x c /dev/null -o librocksdbjni-linux64.so
         cp librocksdbjni-linux64.so librocksdbjni-linux-aarch64.so
         python3 -m zipfile -c rocksdbjni-7.7.7-linux64.jar *.so"
    ));
    let download =
        format!("MAVEN_REPOSITORY=file://{} .ci/rocksdb 2>&1", env.path("repository").display());

    project.write(".ci/fetched.sha256", "1234  rocksdbjni-7.7.7-linux64.jar\n");
    assert!(project.run(&download).contains("does not have the checksum"));
    assert!(!uses_prebuilt(""));

    project.run(&format!("(cd {release}; sha256sum *.jar) >.ci/fetched.sha256"));
    project.run(&download);
    assert!(uses_prebuilt(""));
    assert!(!uses_prebuilt("--release"));

    project.run("sed -i s/0.1.0+7.7.7/0.2.0+8.8.8/ Cargo.toml");
    assert!(!uses_prebuilt(""));
}
