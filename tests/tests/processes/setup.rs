//! `.ci/setup` on made-up machines. Each has its own programs, libraries and package manager, so the results do not
//! depend on what this machine has installed. `packaging/try-readme` runs it in real Debian roots.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use skerry_tests::process::TestEnv;
use skerry_tests::text_from_environment;

/// The programs that a made-up machine borrows. They are what any build of these tests has needed.
const BORROWED: &str = "ar awk bash c++ cat cc cp cut df dirname env grep head ln mkdir mktemp nproc rm sed sh sort tail \
                        tr uname";

/// A library with libclang's functions. Parsing yields `ERRORS` fatal diagnostics.
const FAKE_LIBCLANG: &str = "
    void *clang_createIndex() { return (void *)1; }
    void *clang_parseTranslationUnit() { return (void *)1; }
    unsigned clang_getNumDiagnostics() { return ERRORS; }
    void *clang_getDiagnostic() { return (void *)1; }
    int clang_getDiagnosticSeverity() { return 4; }";

/// Logs the packages that it is asked for, and copies the files of those that are in `packages/` into the machine.
const FAKE_APT_GET: &str = r#"
    [ "$1" = install ] || exit 100
    for word; do
      case $word in install | -* | DPkg::*) continue ;; esac
      echo "$word" >>"$ROOT/installed"
      [ ! -d "$ROOT/packages/$word" ] || cp -R "$ROOT/packages/$word/." "$ROOT"
    done"#;

/// A Debian machine on which its user is root, with all prerequisites except libclang and Maven.
struct Machine {
    env: TestEnv,
}

/// What a command has done.
struct Outcome {
    is_success: bool,
    output: String,
    installed: Vec<String>,
}

impl Machine {
    fn new() -> Machine {
        let machine = Machine { env: TestEnv::new() };
        let host_path = text_from_environment("PATH").expect("tests run with a path");
        for name in BORROWED.split(' ') {
            let found = std::env::split_paths(&host_path)
                .map(|directory| directory.join(name))
                .find(|path| path.is_file());
            let program = found.unwrap_or_else(|| panic!("{name} is not installed"));
            if matches!(name, "cc" | "c++") {
                // Compilers look for their own helpers.
                machine.add_program(
                    &format!("bin/{name}"),
                    &format!("PATH='{host_path}' exec '{}' \"$@\"", program.display()),
                );
            } else {
                symlink(program, machine.create_path(&format!("bin/{name}"))).expect("a link");
            }
        }

        for name in ["curl", "dpkg", "make", "unzip"] {
            machine.add_program(&format!("bin/{name}"), "");
        }
        machine.add_program("bin/id", "echo 0");
        machine.add_program("bin/apt-get", FAKE_APT_GET);
        machine.add_program("bin/rustc", "echo rustc 9.0.0");
        machine.add_program("bin/cargo", r#"[ "$1" != run ] || $RUSTC_WRAPPER rustc"#);

        machine.add_program("packages/maven/bin/mvn", r#"echo "$*" >>"$ROOT/maven.log""#);
        machine.add_library(
            "packages/libclang-dev/usr/lib/llvm-14/lib/libclang-14.so.1",
            FAKE_LIBCLANG,
            0,
        );
        machine.copy_clone();
        machine
    }

    /// Copies the scripts, and points their absolute paths into this machine.
    fn copy_clone(&self) {
        let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        let scripts = fs::read_dir(repository.join(".ci")).expect("it exists");
        let scripts =
            scripts.map(|entry| format!(".ci/{}", entry.expect("an entry").file_name().display()));
        for name in scripts.chain(["Cargo.toml".to_string(), "Cargo.lock".to_string()]) {
            fs::copy(repository.join(&name), self.create_path(&format!("clone/{name}")))
                .expect("a copy");
        }

        let setup = self.env.path("clone/.ci/setup");
        let root = self.env.path("").display().to_string();
        let text = fs::read_to_string(&setup).expect("it was copied");
        let text = text.replace("/usr/l", &format!("{root}usr/l")).replace(":/usr/sbin:/sbin", "");
        fs::write(setup, text).expect("it is writable");

        // Only a first build needs free disk space.
        fs::create_dir_all(self.env.path("clone/target/debug/deps")).expect("a directory");
    }

    /// Returns a path in the machine, and creates its directory.
    fn create_path(&self, name: &str) -> PathBuf {
        let path = self.env.path(name);
        fs::create_dir_all(path.parent().expect("it is in the machine")).expect("a directory");
        path
    }

    fn add_program(&self, name: &str, script: &str) {
        let path = self.create_path(name);
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).expect("a file");
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("the path is writable");
    }

    fn add_library(&self, name: &str, source: &str, errors: u32) {
        let source = self.env.write_file("library.c", source);
        let mut compiler = Command::new("cc");
        compiler
            .args(["-shared", "-fPIC", &format!("-DERRORS={errors}"), "-o"])
            .arg(self.create_path(name));
        assert!(compiler.arg(source).status().expect("a C compiler").success());
    }

    fn run(&self, command: &str) -> Outcome {
        let installed = self.env.write_file("installed", "");
        let output = Command::new("/bin/sh")
            .args(["-c", &format!("exec 2>&1; {command}")])
            .current_dir(self.env.path("clone"))
            .env_clear()
            .envs([
                ("PATH", self.env.path("bin")),
                ("ROOT", self.env.path("")),
                ("HOME", self.env.path("home")),
            ])
            .output()
            .expect("a shell");

        Outcome {
            is_success: output.status.success(),
            output: String::from_utf8_lossy(&output.stdout).into_owned(),
            installed: fs::read_to_string(installed)
                .expect("a file")
                .lines()
                .map(String::from)
                .collect(),
        }
    }

    #[track_caller]
    fn assert_installs(&self, command: &str, packages: &[&str]) {
        let Outcome { is_success, output, installed } = self.run(command);
        assert!(is_success, "{output}");
        assert_eq!(installed, packages, "{output}");
    }

    /// Checks that a command stops without installing anything, and returns its last line.
    #[track_caller]
    fn advice_of(&self, command: &str) -> String {
        let Outcome { is_success, output, installed } = self.run(command);
        assert!(!is_success && installed.is_empty(), "{output}");
        output.lines().last().expect("it says why").trim().to_string()
    }
}

#[test]
fn files_that_only_look_like_libclang_do_not_count() {
    let machine = Machine::new();
    machine.add_library("usr/lib/llvm-14/lib/libclang-cpp.so.14", FAKE_LIBCLANG, 0);
    machine.add_library("usr/lib/libclang.so", "int unrelated;", 0);
    fs::write(machine.create_path("usr/local/lib/libclang-19.so"), "").unwrap();
    symlink("deleted", machine.create_path("usr/local/lib/libclang.so.18")).unwrap();

    machine.assert_installs(".ci/setup --release", &["libclang-dev"]);
    assert_eq!(machine.run(".ci/setup --release").output, "");
}

#[test]
fn a_newer_libclang_without_its_headers_gets_them() {
    let machine = Machine::new();
    let newer = "usr/lib/x86_64-linux-gnu/libclang-15.so.1";
    machine.add_library("usr/lib/llvm-14/lib/libclang-14.so.1", FAKE_LIBCLANG, 0);
    machine.add_library(newer, FAKE_LIBCLANG, 1);

    // The package manager reports success, but the package has not helped.
    let Outcome { is_success, output, .. } = machine.run(".ci/setup --release");
    assert!(!is_success && output.contains(newer), "{output}");

    machine.add_library(&format!("packages/libclang-15-dev/{newer}"), FAKE_LIBCLANG, 0);
    machine.assert_installs(".ci/setup --release", &["libclang-15-dev"]);
}

#[test]
fn programs_that_exist_but_do_not_work_are_installed() {
    let machine = Machine::new();
    fs::copy(machine.env.path("bin/c++"), machine.create_path("packages/g++/bin/c++")).unwrap();
    machine.add_program("bin/c++", r#"[ "$1" = --version ]"#);
    machine.add_program("bin/mvn", "echo there is no JVM; exit 1");

    machine.assert_installs(".ci/setup", &["g++", "libclang-dev", "maven"]);
    assert!(fs::read_to_string(machine.env.path("maven.log")).unwrap().contains("rocksdbjni"));
}

#[test]
fn maven_is_installed_only_as_the_last_way_to_the_prebuilt_rocksdb() {
    let machine = Machine::new();
    machine.assert_installs("ROCKSDB=source .ci/setup", &["libclang-dev"]);

    // This machine's curl downloads nothing.
    machine.assert_installs("MAVEN_REPOSITORY=file:///mirror .ci/setup", &["maven"]);
}

#[test]
fn without_root_one_printed_command_installs_everything() {
    let machine = Machine::new();
    machine.add_program("bin/id", "echo 1000");
    machine.add_program("bin/sudo", r#"[ "$1" != -n ] && exec "$@""#);

    let for_gate = machine.advice_of(".ci/setup --verify");
    for package in ["libclang-dev", "maven", "shellcheck"] {
        assert!(for_gate.contains(package), "{for_gate}");
    }

    machine.assert_installs(&machine.advice_of(".ci/setup"), &["libclang-dev", "maven"]);
    machine.assert_installs(".ci/setup", &[]);
}

#[test]
fn another_system_gets_the_command_of_its_own_package_manager() {
    let machine = Machine::new();
    fs::remove_file(machine.env.path("bin/dpkg")).unwrap();
    machine.add_program("bin/dnf", "exit 1");

    assert_eq!(machine.advice_of(".ci/setup"), "dnf install -y clang-devel maven");
}

#[test]
fn a_variable_that_misleads_the_build_is_named() {
    let machine = Machine::new();
    machine.assert_installs(".ci/setup --release", &["libclang-dev"]);

    let variables = "LIBCLANG_PATH CC CFLAGS AR CXX CXXFLAGS PROTOC RUSTC_WRAPPER";
    for variable in variables.split(' ') {
        let advice = machine.advice_of(&format!("{variable}=/gone .ci/setup --release"));
        assert!(advice.ends_with(&format!("unset {variable}")), "{advice}");
    }
}

#[test]
fn an_old_rust_is_refused() {
    let machine = Machine::new();
    machine.assert_installs(".ci/setup --release", &["libclang-dev"]);
    machine.add_program("bin/rustc", "echo rustc 1.63.0");
    machine.add_program("bin/rustup", "");

    assert!(machine.advice_of(".ci/setup --release").contains("rustup update stable"));
}
