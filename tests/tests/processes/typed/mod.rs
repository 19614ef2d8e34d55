//! Checks that every documented command works.
//!
//! 1. `typed/snippets.rs` collects it: from the documents, the program's own messages and `make help`.
//! 2. A command of the program runs, in a shell, in an empty directory, against a cluster of this test: its address
//!    takes the place of the usual one. Placeholders such as `ID` are variables of that shell ([`Runner::values`]).
//! 3. A server runs until it is ready, and keeps running if the next command starts a server too.
//! 4. `make VERB` gets a dry run: the verb is in `make help`, each `NAME=value` is read somewhere, and the program
//!    accepts the resulting arguments.
//! 5. Python and Rust snippets run as written.
//! 6. `typed/listed.rs` lists commands that cannot run, with the reason, and those that need setup.
//!
//! `make verify PART=processes FILTER="documented_command --nocapture"` prints what was done with each.

mod listed;
mod snippets;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::Permissions;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::process::Command;

use listed::{Handling, find_entry};
use serde_json::Value;
use skerry_tests::process::{Launcher, Process, TestEnv, binary, free_ports};
use skerry_tests::snippets::DOCUMENTED_SCHEDULER_ADDRESS;
use skerry_tests::wait::Stopwatch;
use skerry_tests::{client, python, report_skipped};
use snippets::{Grammar, Kind, Snippet};

/// Seconds that a command may take: many times what the slowest needs.
const TIMEOUT: &str = "60";
/// Flags that shorten a benchmark, since only its command line is under test.
const SHORT: &str = " --operations 100 --keys 1000";

/// How a documented command was checked.
enum Checked {
    Ran,
    Parsed(&'static str),
    Skipped(&'static str),
}

/// Where commands are run.
struct Runner<'a> {
    env: &'a TestEnv,
    grammar: &'a Grammar,
    /// Of `make help`.
    verbs: BTreeSet<String>,
    /// Four stores, so that one can leave.
    cluster: Process,
    /// Servers that earlier commands started and that are still needed.
    servers: Vec<Process>,
    /// The scheduler among them, which stores find without a flag.
    scheduler: Option<String>,
    /// How many servers were started: each has a directory of its own.
    started: usize,
}

impl<'a> Runner<'a> {
    fn new(env: &'a TestEnv, grammar: &'a Grammar) -> Runner<'a> {
        let quick = "[server]\nstore-heartbeat-interval = '200ms'\n\
                     [scheduler]\nleader-schedule-limit = 0\n";
        let launch = env.replicated_playground().flag("--stores", "4");
        let cluster = launch.flag("--config", env.write_file("quick.toml", quick)).start();

        let directory = env.path("target/debug");
        std::fs::create_dir_all(&directory).expect("a directory can be made");
        symlink(binary(), directory.join("skerry")).expect("the program can be put there");

        // A stand-in for `your-tests` in the documents: a client that needs the cluster's address.
        let client = "#!/bin/sh\nskerry ctl --scheduler-addr $PD_ENDPOINTS raw put hello world\n";
        let client = env.write_file("your-tests", client);
        std::fs::set_permissions(client, Permissions::from_mode(0o755))
            .expect("the path is writable");

        let verbs = snippets::verbs();
        Runner { env, grammar, verbs, cluster, servers: Vec::new(), scheduler: None, started: 0 }
    }

    /// Returns the values of placeholders, from the cluster's current state.
    fn values(&self) -> Vec<(String, String)> {
        let get = |path: &str| -> Value {
            let path = format!("/pd/api/v1{path}");
            let (_, body) = client::http(self.cluster.addresses().scheduler, "GET", &path);
            serde_json::from_str(&body).expect("JSON")
        };

        let regions = get("/regions");
        let stores = get("/stores");
        let region = &regions["regions"][0];
        let leader = &region["leader"]["store_id"];
        let peers = region["peers"].as_array().into_iter().flatten();
        let held: Vec<&Value> = peers.map(|peer| &peer["store_id"]).collect();
        let all = stores["stores"].as_array().into_iter().flatten();
        let spare = all.map(|store| &store["store"]["id"]).find(|id| !held.contains(id));
        let follower = held.iter().find(|store| **store != leader);

        let mut values = vec![
            ("ID".to_string(), leader.to_string()),
            ("REGION".to_string(), region["id"].to_string()),
        ];
        values.extend(follower.map(|store| ("STORE".to_string(), store.to_string())));
        values.extend(spare.map(|store| ("SPARE".to_string(), store.to_string())));

        // Each host has an address of its own on this machine, and so all its usual ports.
        let [.., high, low] = std::process::id().to_be_bytes();
        values.extend(
            (0..4).map(|host| {
                (format!("HOST{host}"), format!("127.{}.{low}.{}", high | 1, host + 1))
            }),
        );
        values.extend(listed::VALUES.map(|(name, value)| (name.to_string(), value.to_string())));

        values
    }

    /// Rewrites a script to use this test's cluster.
    fn for_this_cluster(&self, script: &str) -> String {
        let here = self.cluster.addresses().scheduler.to_string();
        let script = script.replace("skerry ctl", &format!("skerry ctl --scheduler-addr {here}"));
        let script =
            script.replace("skerry shell", &format!("skerry shell --scheduler-addr {here}"));
        let etcd = self.cluster.etcd_address().to_string();
        script.replace(DOCUMENTED_SCHEDULER_ADDRESS, &here).replace("127.0.0.1:20200", &etcd)
    }

    /// Runs `script` and returns its output if it succeeds.
    fn shell(&self, script: &str) -> Result<String, String> {
        let script = format!("PATH=\"$PWD/target/debug:$PATH\"\n{script}");
        let output = Command::new("timeout")
            .args([TIMEOUT, "sh", "-euc", &script])
            .current_dir(self.env.path(""))
            .envs(self.values())
            .env_remove("MAKEFLAGS")
            .output()
            .expect("every system has timeout and sh");

        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        if output.status.success() {
            Ok(text(&output.stdout))
        } else {
            Err(format!("{}: {}{}", output.status, text(&output.stderr), text(&output.stdout)))
        }
    }

    /// The words of a single command, as the shell hands them over.
    fn words(&self, command: &str) -> Result<Vec<String>, String> {
        if command.contains(['|', ';', '&', '<', '>']) {
            return Err("this is more than one command to a shell".to_string());
        }
        let words = self.shell(&format!("printf '%s\\n' {command}"))?;
        Ok(words.lines().map(String::from).collect())
    }

    fn check(&mut self, snippet: &Snippet) -> Result<Checked, String> {
        let result = match (snippet.kind, find_entry(&snippet.text)) {
            (_, Some((_, Handling::Skip(reason)))) => return Ok(Checked::Skipped(reason)),
            (_, Some((_, Handling::ParseOnly(reason)))) => {
                self.check_arguments(&with_variables(&snippet.text))?;
                return Ok(Checked::Parsed(reason));
            }
            (Kind::Name, _) => return Ok(Checked::Parsed("the name of a command")),
            (Kind::Flag, _) => {
                self.check_flags(&snippet.text)?;
                return Ok(Checked::Parsed("a flag: some command has it"));
            }
            (Kind::Python, _) => self.python(&snippet.text),
            (Kind::Rust, _) => self.rust(&snippet.text),
            (Kind::Shell, _) if snippet.text.contains('\n') => self.script(&snippet.text),
            (Kind::Shell, entry) => {
                let mut words =
                    snippet.text.split(' ').skip_while(|word| snippets::is_setting(word));
                match (words.next(), words.next()) {
                    (Some("make"), _) => {
                        self.make(&snippet.text)?;
                        return Ok(Checked::Parsed("make: run dry"));
                    }
                    (Some("skerry" | "target/debug/skerry"), Some(verb)) => {
                        let before = match entry {
                            Some((_, Handling::After(before))) => before,
                            _ => "",
                        };
                        self.skerry(verb, &with_variables(&snippet.text), before)
                    }
                    (Some("curl"), _) => {
                        self.shell(&self.for_this_cluster(&snippet.text)).map(drop)
                    }
                    _ => Err("say in tests/tests/processes/typed/listed.rs why this cannot run"
                        .to_string()),
                }
            }
        };

        result.map(|()| Checked::Ran)
    }

    /// Runs lines as one script, which must stop its own background jobs.
    fn script(&mut self, lines: &str) -> Result<(), String> {
        self.stop_servers();
        self.shell(&format!("trap wait EXIT\n{}", self.for_this_cluster(lines))).map(drop)
    }

    fn skerry(&mut self, verb: &str, command: &str, before: &str) -> Result<(), String> {
        let is_asked = command.contains(" --help");
        if ["playground", "scheduler", "server"].contains(&verb) && !is_asked {
            let words = self.words(command)?;
            return self.serve(verb, &words[2..]);
        }

        self.stop_servers();
        let mut script = format!("{before}\n{command}");
        if verb == "bench" && !is_asked {
            script.push_str(SHORT);
            // `--separate` starts servers of its own.
            if !command.contains("--scheduler-addr") && !command.contains("--separate") {
                script.push_str(&format!(" --scheduler-addr {DOCUMENTED_SCHEDULER_ADDRESS}"));
            }
        }

        self.shell(&self.for_this_cluster(&script)).map(drop)
    }

    /// Starts a server in its own directory. Local and default ports are replaced with free ones.
    fn serve(&mut self, verb: &str, words: &[String]) -> Result<(), String> {
        let has = |flag: &str| words.iter().any(|word| word == flag);
        let is_free = |flag: &str| {
            let address = words.iter().skip_while(|word| *word != flag).nth(1);
            address.is_none_or(|address| address.starts_with("127.0.0.1:"))
        };

        let mut launch = words.iter().fold(Launcher::new(verb), |launch, word| launch.arg(word));
        let ports = match verb {
            "playground" => vec!["--scheduler-addr", "--store-addr", "--status-addr"],
            "scheduler" => vec!["--addr"],
            _ => vec!["--addr", "--status-addr"],
        };
        for flag in ports.into_iter().filter(|flag| is_free(flag)) {
            let address = format!("127.0.0.1:{}", free_ports(3));
            if verb == "scheduler" {
                self.scheduler = Some(address.clone());
            }
            launch = launch.flag(flag, address);
        }

        if verb == "server" && is_free("--scheduler-addr") {
            let scheduler = self.scheduler.clone().unwrap_or_else(|| self.start_scheduler());
            launch = launch.flag("--scheduler-addr", scheduler);
        }
        if !has("--ephemeral") {
            launch = launch.flag("--data-dir", self.directory());
        }

        let started = launch.try_start().map_err(|output| format!("{output:#?}"))?;
        self.servers.push(started);
        Ok(())
    }

    fn start_scheduler(&mut self) -> String {
        let launch = self.env.scheduler().flag("--data-dir", self.directory());
        let address = launch.addresses().scheduler.to_string();
        self.servers.push(launch.start());
        address
    }

    fn directory(&mut self) -> std::path::PathBuf {
        self.started += 1;
        self.env.path(&format!("served-{}", self.started))
    }

    /// The last one first: stores before their scheduler.
    fn stop_servers(&mut self) {
        while let Some(server) = self.servers.pop() {
            server.stop().assert_success();
        }
        self.scheduler = None;
    }

    /// Checks that the program accepts these arguments.
    fn check_arguments(&self, command: &str) -> Result<(), String> {
        let mut words = self.words(command)?;
        words[0] = "skerry".to_string();
        if self.grammar.commands.contains(&words.join(" ")) {
            return Ok(());
        }
        let matched = skerry_cli::clap_command().try_get_matches_from(words);
        matched.map(drop).map_err(|error| error.to_string())
    }

    fn check_flags(&self, words: &str) -> Result<(), String> {
        let flags = words.split([' ', '=']).filter(|word| word.starts_with("--"));
        for flag in flags {
            if !self.grammar.flags.contains(flag) {
                return Err(format!("no command of the program has {flag}"));
            }
        }
        Ok(())
    }

    fn make(&self, command: &str) -> Result<(), String> {
        // The dots stand for any verb.
        let command = command.replace(" ...", "");
        for word in self.words(&command)?.iter().filter(|word| *word != "make") {
            match word.split_once('=').filter(|_| snippets::is_setting(word)) {
                Some((name, _)) if !is_read(name) => return Err(format!("nothing reads {name}")),
                None if !self.verbs.contains(word) => {
                    return Err(format!("`make help` has no {word}"));
                }
                _ => {}
            }
        }

        let dry = command.replacen("make", "make --no-print-directory -n", 1);
        let printed = self.shell(&format!("cd '{}'; {dry}", snippets::root().display()))?;
        let runs = printed.lines().filter_map(|line| line.trim().strip_prefix("exec "));
        runs.filter(|run| run.contains("/skerry")).try_for_each(|run| self.check_arguments(run))
    }

    fn python(&self, lines: &str) -> Result<(), String> {
        let installed = if lines.contains("from skerry import") {
            python::install_package(&self.env.path("venv"), &[])
        } else {
            python::install_client()
        };
        match installed {
            Ok(interpreter) => {
                let file = self.env.write_file("lines.py", &self.for_this_cluster(lines));
                let run = format!("'{}' '{}'", interpreter.display(), file.display());
                self.shell(&run).map(drop)
            }
            Err(reason) => {
                report_skipped("lines of Python in documents", &reason);
                Ok(())
            }
        }
    }

    fn rust(&self, lines: &str) -> Result<(), String> {
        let copies = rust_lines();
        let copy = copies.iter().find(|(copy, _)| normalized(copy) == normalized(lines));
        let Some((_, run)) = copy else {
            return Err(
                "copy it into rust_lines() of tests/tests/processes/typed/mod.rs".to_string()
            );
        };
        // The snippets use relative paths; everything else in this process uses absolute ones.
        std::env::set_current_dir(self.env.path("")).expect("it is there");
        let result = run();
        std::env::set_current_dir(snippets::root()).expect("it is there");
        result.map_err(|error| error.to_string())
    }
}

/// Turns placeholders into shell variables: `offline ID` becomes `offline $ID`.
fn with_variables(command: &str) -> String {
    let mut whole = String::new();
    let is_end = |character: char| !character.is_ascii_alphanumeric() && character != '_';
    for piece in command.split_inclusive(is_end) {
        let name = piece.trim_end_matches(is_end);
        let is_name = name.len() > 1
            && name.starts_with(|first: char| first.is_ascii_uppercase())
            && !name.contains(|character: char| character.is_ascii_lowercase());
        whole.push_str(if is_name { "$" } else { "" });
        whole.push_str(piece);
    }
    whole
}

/// Whether the Makefile, a script or a test looks at a variable.
fn is_read(name: &str) -> bool {
    let pattern = format!("\"{name}\"|[$][({{]?{name}\\b");

    let mut search = Command::new("git");
    search.args([
        "grep",
        "--untracked",
        "-qE",
        &pattern,
        "--",
        "Makefile",
        ".ci",
        "*/run",
        "*.rs",
        "*.sh",
    ]);

    search.current_dir(snippets::root()).status().expect("git searches").success()
}

/// Code without white space and comments.
fn normalized(code: &str) -> String {
    let lines = code.lines().map(|line| line.split("//").next().unwrap_or_default());
    lines.flat_map(str::split_whitespace).collect()
}

type Outcome = Result<(), Box<dyn std::error::Error>>;
type Lines = (&'static str, fn() -> Outcome);

/// Lines of Rust as text and as a function.
macro_rules! lines {
    ($($line:tt)*) => {{
        #[allow(unused_variables)]
        fn run() -> Outcome {
            $($line)*
            Ok(())
        }
        (stringify!($($line)*), run)
    }};
}

/// The lines of Rust in documents, copied, so that they are compiled.
fn rust_lines() -> [Lines; 3] {
    [
        lines! {
            let db = skerry_kv::embedded::Db::open("./db")?;
            db.raw().put("apple", "red")?;
            db.transaction(|txn| {
                let motto = txn.get("draft")?.unwrap_or_default();
                txn.delete("draft")?;
                txn.put("motto", motto)
            })?;
            db.close()?;
        },
        lines! {
            use skerry_kv::embedded::Db;

            let db = Db::open("./db")?;
            db.raw().put("apple", "red")?;
            assert_eq!(db.raw().get("apple")?, Some(b"red".to_vec()));
            db.transaction(|txn| {
                let motto = txn.get("draft")?.unwrap_or_default();
                txn.delete("draft")?;
                txn.put("motto", motto)
            })?;
            db.close()?;
        },
        lines! {
            let directory = tempfile::tempdir()?;
            let db = skerry_kv::embedded::Db::open(directory.path())?;
        },
    ]
}

#[test]
fn every_documented_command_works() {
    let grammar = Grammar::of_program();
    let snippets = snippets::find_all(&grammar);
    let env = TestEnv::new();
    let mut runner = Runner::new(&env, &grammar);

    let mut seen = BTreeSet::new();
    let mut broken = Vec::new();
    let mut tally: BTreeMap<String, usize> = BTreeMap::new();

    for command in &snippets {
        if !seen.insert((command.kind, &command.text)) {
            continue;
        }
        let watch = Stopwatch::start();
        let done = match runner.check(command) {
            Ok(Checked::Ran) => "ran".to_string(),
            Ok(Checked::Parsed(reason)) => format!("parsed but not run: {reason}"),
            Ok(Checked::Skipped(reason)) => format!("skipped: {reason}"),
            Err(reason) => {
                broken.push(format!(
                    "{}: `{}`: {}",
                    command.source,
                    command.text.trim(),
                    reason.trim()
                ));
                "does not work".to_string()
            }
        };

        println!("{:.1?} {}: {}: {done}", watch.elapsed(), command.source, command.text.trim());
        *tally.entry(done).or_default() += 1;
    }

    runner.stop_servers();
    runner.cluster.stop().assert_success();

    println!("\n{} commands in {} places:", seen.len(), snippets.len());
    for (done, count) in tally.iter() {
        println!("{count:5} {done}");
    }

    for (entry, _) in listed::LISTED {
        if !snippets
            .iter()
            .any(|command| find_entry(&command.text).is_some_and(|(found, _)| found == *entry))
        {
            broken.push(format!(
                "no text mentions `{entry}`: take it out of tests/tests/processes/typed/listed.rs"
            ));
        }
    }

    for (copy, _) in rust_lines() {
        if !snippets.iter().any(|command| normalized(&command.text) == normalized(copy)) {
            broken.push(format!(
                "no document has these lines; take them out of tests/tests/processes/typed/mod.rs: {copy}"
            ));
        }
    }

    let hint = "fix the document or the program; what cannot run, and what placeholders stand for, is \
                in tests/tests/processes/typed/listed.rs";
    assert!(
        broken.is_empty(),
        "{} things do not work; {hint}:\n{}",
        broken.len(),
        broken.join("\n")
    );
}
