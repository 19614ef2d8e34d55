//! `skerry shell`: runs the [verbs](super::data) of `ctl` and transactions, from a terminal or from a script.
//!
//! The main thread blocks while it waits for a line. Meanwhile the runtime's worker keeps the connections and the locks
//! of an open transaction alive.

use std::cell::RefCell;
use std::io::{IsTerminal as _, stdin};
use std::path::{Path, PathBuf};

use clap::Args;
use rustyline::error::ReadlineError;
use rustyline::history::DefaultHistory;
use rustyline::{CompletionType, Config, Editor};
use skerry_base::time::{Clock as _, SystemClock};
use tokio::runtime::Runtime;

use self::completion::Completion;
use self::session::{Command, Session};
use crate::error::{Error, Result};
use crate::flags::{DEFAULT_SCHEDULER, SCHEDULER_VARIABLE, parse_schedulers};
use crate::process::build_runtime;
use crate::security::{self, CERTS_VARIABLE};
use crate::tls_flags::TlsFiles;

mod completion;
mod playground;
mod session;
mod words;

const HISTORY_LINES_MAX: usize = 1_000;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The schedulers, separated by commas
    #[arg(long, alias = "endpoints", env = SCHEDULER_VARIABLE)]
    #[arg(default_value = DEFAULT_SCHEDULER, value_name = "HOST:PORT,...")]
    scheduler_addr: String,
    /// Use TLS with the certificates in this directory, as ctl does
    #[arg(long, env = CERTS_VARIABLE, value_name = "DIR", help_heading = "TLS")]
    certs: Option<PathBuf>,
    /// The keyspace, with API version 2; default: DEFAULT
    #[arg(long, value_name = "NAME")]
    keyspace: Option<String>,
    /// Print one line of JSON for each result, instead of text
    #[arg(long)]
    json: bool,
    /// Keep the command history in this file, or with an empty name in none; default: ~/.skerry_history
    #[arg(long, env = "SKERRY_HISTORY_FILE", value_name = "FILE")]
    history_file: Option<String>,
}

pub(crate) fn run(arguments: Arguments, tls_files: &TlsFiles) -> Result<()> {
    let schedulers = parse_schedulers(&arguments.scheduler_addr)?;
    security::set_dialer(tls_files.dialer(arguments.certs.as_deref())?);
    let runtime = build_runtime(1)?;
    let mut session =
        runtime.block_on(Session::open(&schedulers, arguments.keyspace, arguments.json))?;
    if !stdin().is_terminal() {
        return runtime.block_on(run_script(session));
    }

    let history_file = match arguments.history_file.as_deref() {
        Some("") => None,
        Some(path) => Some(PathBuf::from(path)),
        None => std::env::home_dir().map(|home| home.join(".skerry_history")),
    };
    eprintln!(
        "Connected to {}. Type `help` for the commands, and Ctrl-D to leave.",
        schedulers.join(",")
    );
    session.shows_timing = true;

    // The line editor shares the session, to complete keys.
    let mut session = RefCell::new(session);
    let result = run_interactively(&session, &runtime, history_file.as_deref());
    if runtime.block_on(session.get_mut().close()) {
        eprintln!("The open transaction was rolled back.");
    }
    result
}

/// Runs the lines of standard input, up to the first one that fails.
async fn run_script(mut session: Session) -> Result<()> {
    for (index, line) in stdin().lines().enumerate() {
        let running = async {
            match session.parse(&line?)? {
                Some(command) => run_and_print(&mut session, command).await,
                None => Ok(()),
            }
        };
        let result = running.await;

        if let Err(error) = result {
            session.close().await;
            return Err(Error(format!("line {}: {error}", index + 1)));
        }
        if session.has_exited {
            break;
        }
    }

    // A script that was cut short must not look as if it had written its keys.
    if session.close().await {
        return Err(Error(
            "the script ended without `commit`; its transaction was rolled back".to_string(),
        ));
    }
    Ok(())
}

fn run_interactively(
    session: &RefCell<Session>,
    runtime: &Runtime,
    mut history_file: Option<&Path>,
) -> Result<()> {
    let config = Config::builder()
        .max_history_size(HISTORY_LINES_MAX)?
        .auto_add_history(true)
        .history_ignore_space(true)
        .completion_type(CompletionType::List)
        .build();
    let mut editor: Editor<Completion<'_>, DefaultHistory> = Editor::with_config(config)?;
    editor.set_helper(Some(Completion { session, runtime }));
    if let Some(path) = history_file {
        // The file does not exist before the first use. Other problems are reported when it is written.
        let _ = editor.load_history(path);
    }

    while !session.borrow().has_exited {
        let prompt = session.borrow().prompt();
        let input = match editor.readline(&prompt) {
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => break,
            result => result?,
        };

        if let Some(path) = history_file
            && let Err(error) = editor.append_history(path)
        {
            eprintln!("warning: cannot save the history in {}: {error}", path.display());
            history_file = None;
        }
        if let Err(error) = runtime.block_on(run_input(&mut session.borrow_mut(), &input)) {
            eprintln!("error: {error}");
        }
    }
    Ok(())
}

/// Runs what the user has entered. Pasted text may have several lines: an error or Ctrl-C skips the remaining ones, so
/// that a `commit` among them does not commit half of a transaction.
async fn run_input(session: &mut Session, input: &str) -> Result<()> {
    for line in input.lines() {
        let Some(command) = session.parse(line)? else { continue };
        let cancellation_message = session.cancellation_message(&command);
        tokio::select! {
            // The first poll installs the signal handler, which must happen before the command starts.
            biased;
            Ok(()) = tokio::signal::ctrl_c() => {
                eprintln!("\n{cancellation_message}");
                break;
            }
            result = run_and_print(session, command) => result?,
        }
        if session.has_exited {
            break;
        }
    }
    Ok(())
}

async fn run_and_print(session: &mut Session, command: Command) -> Result<()> {
    let is_timed = !matches!(command, Command::Use(_) | Command::Timing { .. } | Command::Exit);
    let started_at = SystemClock.monotonic();
    let output = session.run(command).await?;
    let elapsed = SystemClock.monotonic().saturating_sub(started_at);

    output.print(session.is_json);
    if is_timed && session.shows_timing {
        eprintln!("({:.1} ms)", elapsed.as_secs_f64() * 1_000.0);
    }
    Ok(())
}
