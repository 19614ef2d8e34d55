//! The clients: Skerry's own in Rust, Python and JavaScript, and TiKV's in Go.
//!
//! Each is a thin interpreter. Those in other languages are processes, which read the [steps](Step::to_json) of one
//! transaction as a line of JSON, and print a line with this response:
//!
//! | field | content |
//! | --- | --- |
//! | `outcome` | `committed`, `failed` if nothing was written, or `unknown` |
//! | `results` | for each step, the list of the pairs that it has read, unless the transaction has failed |
//! | `commit_mode` | how the Go client has committed: `2pc`, `async_commit` or `1pc` |
//! | `error` | the message of the error, if any |

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::{Value, json};
use skerry_base::random::Rng;
use skerry_client::blocking::{self, Transaction};
use skerry_client::{CommitMode, Error, Isolation, Options, Pair, Scan};
use skerry_tests::cluster::Cluster;
use skerry_tests::process::{Launcher, Process, TestEnv};
use skerry_tests::snippets::{read_repository_file, repository_path};
use skerry_tests::wait::until_ok;
use skerry_tests::{javascript, python, report_skipped};

use super::build_go_program;
use super::steps::{Repertoire, Step, needs_validation};

/// A Rust transaction has one of these deadlines. The first ends before an election does, so that faults leave commits
/// with an unknown outcome. The second is enough for a slow machine.
const DEADLINES: [Duration; 2] = [Duration::from_millis(300), Duration::from_secs(5)];
const GO_COMMIT_MODES: [&str; 3] = ["2pc", "async_commit", "1pc"];

/// The languages of the clients that can be serializable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Language {
    Rust,
    Python,
    JavaScript,
}

/// The programs that the test needs.
pub(super) struct Programs {
    pub(super) checker: PathBuf,
    go: PathBuf,
    python: Launcher,
    javascript: Launcher,
    /// The directory in which the packages are installed.
    _project: TestEnv,
}

impl Programs {
    /// Builds and installs them. If a language is missing, reports the test as skipped and returns `None`.
    pub(super) fn install() -> Option<Programs> {
        let checker = build_go_program("checker")?;
        let go = build_go_program("interpreter")?;
        let project = TestEnv::new();

        let python = python::install_package(&project.path("venv"), &[])
            .inspect_err(|reason| report_skipped("the Python package", reason))
            .ok()?;
        let script = repository_path("tests/python/interpreter.py");
        let python = Launcher::new(&script.to_string_lossy()).program(&python);

        javascript::install_package(&project.path(""))
            .inspect_err(|reason| report_skipped("the JavaScript package", reason))
            .ok()?;
        // Node.js looks for packages beside the script.
        let source = read_repository_file("tests/javascript/interpreter.mjs");
        let script = project.write_file("interpreter.mjs", &source);
        let javascript = Launcher::new(&script.to_string_lossy()).program(Path::new("node"));

        Some(Programs { checker, go, python, javascript, _project: project })
    }
}

enum Interpreter {
    Rust(blocking::Client, Rng),
    Process(Process),
}

/// A client that runs one transaction at a time.
pub(super) struct Client {
    pub(super) name: String,
    pub(super) repertoire: Repertoire,
    interpreter: Interpreter,
}

impl Client {
    /// Starts all clients. Those of the language `weakened` use snapshot isolation for the same transactions.
    pub(super) fn start_all(
        cluster: &Cluster,
        programs: &Programs,
        weakened: Option<Language>,
    ) -> Vec<Client> {
        let mut clients = Vec::new();

        let mut options = Options::default();
        if weakened == Some(Language::Rust) {
            options = options.with_isolation(Isolation::Snapshot);
        }
        for mode in [CommitMode::TwoPhase, CommitMode::OnePhase, CommitMode::Async] {
            clients.push(Client::rust(
                cluster,
                &format!("Rust {mode:?}"),
                options.with_commit(mode),
            ));
        }
        clients.push(Client::rust(cluster, "Rust nearest reads", options.with_nearest_reads(true)));

        let mut nodes: Vec<String> = cluster.endpoints().split(',').map(String::from).collect();
        for (language, launcher) in
            [(Language::Python, &programs.python), (Language::JavaScript, &programs.javascript)]
        {
            // Each prefers another node, so that more faults hit a node that is committing for a client.
            nodes.rotate_left(1);
            let isolation = if weakened == Some(language) { "snapshot" } else { "serializable" };
            let launcher = launcher.clone().arg(nodes.join(",")).arg(isolation);
            clients.push(Client::spawn(
                format!("{language:?}"),
                Repertoire::WithoutLocks,
                &launcher,
            ));
        }

        for locking in ["optimistic", "pessimistic"] {
            let launcher = Launcher::new(&cluster.endpoints()).arg(locking).program(&programs.go);
            clients.push(Client::spawn(
                format!("Go {locking}"),
                Repertoire::WithoutValidation,
                &launcher,
            ));
        }
        clients
    }

    pub(super) fn rust(cluster: &Cluster, name: &str, options: Options) -> Client {
        let client =
            until_ok("a client connects", || blocking::Client::connect(&cluster.endpoints()));
        let interpreter =
            Interpreter::Rust(client.with_options(options), Rng::for_purpose(0, name));
        Client { name: name.into(), repertoire: Repertoire::All, interpreter }
    }

    fn spawn(name: String, repertoire: Repertoire, launcher: &Launcher) -> Client {
        Client { name, repertoire, interpreter: Interpreter::Process(launcher.spawn_with_stdin()) }
    }

    /// Runs a transaction, and returns the response.
    pub(super) fn run(&mut self, steps: &[Step]) -> Value {
        match &mut self.interpreter {
            Interpreter::Rust(client, rng) => {
                let deadline = DEADLINES[rng.index(DEADLINES.len())];
                run_in_rust(&client.with_deadline(deadline), steps)
            }
            Interpreter::Process(process) => {
                let request: Value = steps.iter().map(Step::to_json).collect();
                process.write_line(&request.to_string());
                serde_json::from_str(&process.next_line()).expect("an interpreter prints JSON")
            }
        }
    }

    /// Returns the kinds of commits that this client must contribute to a history.
    pub(super) fn commit_kinds(&self) -> Vec<String> {
        if self.repertoire == Repertoire::WithoutValidation {
            GO_COMMIT_MODES.map(|mode| format!("{} {mode}", self.name)).into()
        } else {
            vec![self.name.clone()]
        }
    }

    /// Returns which of [`Client::commit_kinds`] a transaction is, if any. A serializable client must have validated.
    pub(super) fn commit_kind(&self, steps: &[Step], response: &Value) -> Option<String> {
        if response["outcome"] != "committed" {
            return None;
        }
        match response["commit_mode"].as_str() {
            Some(mode) => Some(format!("{} {mode}", self.name)),
            None => needs_validation(steps).then(|| self.name.clone()),
        }
    }
}

fn run_in_rust(client: &blocking::Client, steps: &[Step]) -> Value {
    let mut results = Vec::new();
    let committed = client.begin().and_then(|mut txn| {
        for step in steps {
            let pairs = execute(&mut txn, step)?;
            results.push(pairs.iter().map(pair_to_json).collect::<Value>());
        }
        txn.commit()
    });

    match committed {
        Ok(_) => json!({ "outcome": "committed", "results": results }),
        Err(error @ Error::Unknown(_)) => {
            json!({ "outcome": "unknown", "results": results, "error": error.to_string() })
        }
        Err(error) => {
            assert!(error.is_retryable(), "{steps:?}: {error:?}");
            json!({ "outcome": "failed", "error": error.to_string() })
        }
    }
}

/// Runs a step, and returns the pairs that it reads.
fn execute(txn: &mut Transaction, step: &Step) -> Result<Vec<Pair>, Error> {
    let bytes = |key: &char| key.to_string().into_bytes();
    let found =
        |key, value: Option<Vec<u8>>| value.map(|value| (bytes(key), value)).into_iter().collect();

    match step {
        Step::Get(key) => Ok(found(key, txn.get(bytes(key))?)),
        Step::GetForUpdate(key) => Ok(found(key, txn.get_for_update(bytes(key))?)),
        Step::Scan { range, limit, reverse } => txn.scan(
            Scan::range(bytes(&range.start), bytes(&range.end)).with_reverse(*reverse),
            *limit,
        ),
        Step::Put(key, value) => txn.put(bytes(key), value).map(|()| Vec::new()),
        Step::Delete(key) => txn.delete(bytes(key)).map(|()| Vec::new()),
    }
}

fn pair_to_json((key, value): &Pair) -> Value {
    json!([String::from_utf8_lossy(key), String::from_utf8_lossy(value)])
}
