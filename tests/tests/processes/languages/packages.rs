//! Skerry's packages for Python and JavaScript. Each test installs one into an empty project, as its guide says.
//!
//! The packages have test suites in their own languages. This module starts the clusters for them, and passes these in
//! environment variables:
//!
//! | variable | meaning |
//! | --- | --- |
//! | `SKERRY_NODES` | the URLs of a cluster without TLS, separated by commas |
//! | `SKERRY_PIDS` | the processes of these nodes, for the suite that freezes and kills them |
//! | `SKERRY_TLS_NODE`, `SKERRY_TLS_CERTS` | a cluster with TLS and the keyspace `shop`, and its certificates |

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use skerry_tests::process::{TestEnv, ctl};
use skerry_tests::snippets::{self, checked_output, repository_path};
use skerry_tests::wait::until;
use skerry_tests::{client, javascript, python, report_skipped};

const PYTHON_GUIDE: &str = "docs/use/python.md";
const JAVASCRIPT_GUIDE: &str = "docs/use/javascript.md";

/// A virtual environment with the package.
struct PythonProject {
    interpreter: PathBuf,
    env: TestEnv,
}

impl PythonProject {
    /// Returns `None` if the test must be skipped.
    fn create(tools: &[&str]) -> Option<PythonProject> {
        let env = TestEnv::new();
        let interpreter = python::install_package(&env.path("venv"), tools)
            .inspect_err(|reason| report_skipped("the Python package", reason))
            .ok()?;
        Some(PythonProject { interpreter, env })
    }

    fn python(&self) -> Command {
        let mut python = Command::new(&self.interpreter);
        python.current_dir(self.env.path(""));
        python
    }

    /// Returns the command that runs the tests in the files that match `pattern`.
    fn suite(&self, pattern: &str) -> Command {
        let mut python = self.python();
        // Without `-B`, Python would leave compiled files in the repository.
        python.args(["-B", "-m", "unittest", "discover", "-p", pattern, "-s"]);
        python.arg(repository_path("kv/client/python/tests"));
        python
    }
}

/// A project of npm with the package.
struct JavaScriptProject {
    env: TestEnv,
}

impl JavaScriptProject {
    /// Returns `None` if the test must be skipped.
    fn create() -> Option<JavaScriptProject> {
        let env = TestEnv::new();
        javascript::install_package(&env.path(""))
            .inspect_err(|reason| report_skipped("the JavaScript package", reason))
            .ok()?;
        Some(JavaScriptProject { env })
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.env.path(""));
        command
    }

    fn npm_install(&self) -> Command {
        let mut npm = self.command("npm");
        npm.args(["install", "--no-audit", "--no-fund"]);
        npm
    }

    /// Copies a file into the project, where it can import the package, and returns the copy.
    fn copy(&self, file: &Path) -> PathBuf {
        let copy = self.env.path("").join(file.file_name().expect("a file has a name"));
        fs::copy(file, &copy).expect("the file can be copied");
        copy
    }

    /// Returns the command that runs the tests in these files.
    fn suite(&self, names: &[&str]) -> Command {
        let directory = repository_path("kv/client/javascript/test");
        self.copy(&directory.join("support.mjs"));

        let mut node = self.command("node");
        node.arg("--test").args(names.iter().map(|name| self.copy(&directory.join(name))));
        node
    }
}

/// Runs a package's main suite.
fn run_with_playgrounds(mut suite: Command) {
    let env = TestEnv::new();
    let config = env.write_file("gc.toml", "gc.poll-interval = '100ms'");
    let cluster = env.playground().flag("--config", config).start();
    let node = cluster.addresses().scheduler;

    // The suite needs a timestamp that is too old for a watch.
    ctl(node, "gc run").assert_success();
    until("the store enforces a safe point", || {
        let (status, _) = client::http(node, "GET", "/kv/txn/key?at=1");
        (status == 410).then_some(())
    });

    let tls_env = TestEnv::new();
    let tls_cluster = tls_env.playground().args("--tls --api-version 2").start();
    let tls_node = tls_cluster.addresses().scheduler;
    let certs = tls_env.path("data/certs");
    ctl(tls_node, &format!("keyspace create shop --certs {}", certs.display())).assert_success();

    suite.env("SKERRY_NODES", format!("http://{node}"));
    suite.env("SKERRY_TLS_NODE", format!("https://{tls_node}")).env("SKERRY_TLS_CERTS", certs);
    checked_output(&mut suite);
}

#[test]
fn the_python_package_passes_its_tests_and_runs_its_guide() {
    let Some(project) = PythonProject::create(&[]) else { return };
    run_with_playgrounds(project.suite("test_*.py"));

    let tikv_interpreter = match python::install_client() {
        Ok(interpreter) => interpreter,
        Err(reason) => return report_skipped("the Python page", &reason),
    };
    snippets::run(PYTHON_GUIDE, "python", "main.py", |file| {
        let uses_tikv = fs::read_to_string(file).unwrap().contains("import tikv");
        let mut python = if uses_tikv { Command::new(&tikv_interpreter) } else { project.python() };
        python.arg(file);
        python
    });
}

#[test]
fn the_javascript_package_passes_its_tests_and_runs_its_guide() {
    let Some(project) = JavaScriptProject::create() else { return };
    let files = ["client.test.mjs", "failures.test.mjs", "transactions.test.mjs"];
    run_with_playgrounds(project.suite(&files));

    snippets::run(JAVASCRIPT_GUIDE, "js", "main.mjs", |file| {
        let mut node = project.command("node");
        node.arg(project.copy(file));
        node
    });
}

mod slow {
    use skerry_tests::cluster::Cluster;

    use super::*;

    /// Runs a package's suite that freezes a node and kills the leader.
    fn run_with_three_nodes(mut suite: Command) {
        let cluster = Cluster::builder().start();
        let leader = cluster.scheduler_leader();
        cluster.transfer_all_leaders(leader);

        let nodes = [0, 1, 2].map(|offset| cluster.store((leader + offset) % 3));
        let urls = nodes.map(|node| format!("http://{}", node.scheduler_address()));
        let pids = nodes.map(|node| node.pid().expect("the node runs").to_string());
        checked_output(
            suite.env("SKERRY_NODES", urls.join(",")).env("SKERRY_PIDS", pids.join(",")),
        );

        assert!(until("the leader has exited", || nodes[0].take_exit()).was_killed());
    }

    #[test]
    fn python_transfers_survive_the_kill_of_the_leader() {
        let Some(project) = PythonProject::create(&[]) else { return };
        run_with_three_nodes(project.suite("failover.py"));
    }

    #[test]
    fn javascript_transfers_survive_the_kill_of_the_leader() {
        let Some(project) = JavaScriptProject::create() else { return };
        run_with_three_nodes(project.suite(&["failover.mjs"]));
    }

    #[test]
    fn mypy_accepts_the_python_package_and_its_guide() {
        let Some(project) = PythonProject::create(&["mypy"]) else { return };
        let mypy = ["-m", "mypy", "--strict"];
        checked_output(project.python().args(mypy).arg(repository_path("kv/client/python/src")));

        let examples = snippets::blocks(PYTHON_GUIDE, "python");
        for example in examples.iter().filter(|example| !example.contains("import tikv")) {
            checked_output(project.python().args(mypy).args(["-c", example]));
        }
    }

    #[test]
    fn tsc_accepts_the_javascript_package_and_its_guide() {
        let Some(project) = JavaScriptProject::create() else { return };
        let mut install = project.npm_install();
        let installed =
            install.args(["typescript@5.9.3", "@types/node@20.19.43"]).output().unwrap();
        if !installed.status.success() {
            return report_skipped("TypeScript", &String::from_utf8_lossy(&installed.stderr));
        }

        let mut tsc = project.command("npx");
        tsc.args(["tsc", "--noEmit", "--strict", "--checkJs", "--module", "nodenext"]);
        tsc.arg(repository_path("kv/client/javascript/test/types.ts"));
        for (index, example) in snippets::blocks(JAVASCRIPT_GUIDE, "js").iter().enumerate() {
            tsc.arg(project.env.write_file(&format!("example{index}.mts"), example));
        }
        checked_output(&mut tsc);
    }
}
