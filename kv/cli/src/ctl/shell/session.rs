//! The commands of the shell, and the state that lasts between them.

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand, ValueEnum};
use serde_json::json;
use skerry_base::config::spelling::nearest;
use skerry_client::{Isolation, Options, Transaction};
use skerry_proto::etcd::DEFAULT_NAME;

use super::{playground, words};
use crate::ctl::connection::Connection;
use crate::ctl::data::{Context, KeyKind, Tenant, Verb};
use crate::ctl::output::CommandOutput;
use crate::error::{Error, Result};
use crate::help;
use crate::output::text::parse_tenant_name;
use crate::process::print_stdout;
use crate::serve::playground::controls::Action;

#[derive(Debug, Parser)]
#[command(multicall = true, max_term_width = 100, help_template = "{all-args}")]
pub(super) enum Command {
    #[command(flatten)]
    Verb(Verb),
    /// Begin a serializable transaction: it reads one snapshot, and others see its writes only after the commit
    Begin {
        /// Commit even if another transaction has changed keys that this one has only read
        #[arg(long)]
        snapshot_isolation: bool,
    },
    /// Commit the open transaction
    Commit,
    /// Discard the writes of the open transaction, and release its locks
    Rollback,
    /// Choose the keys that later commands work on
    #[command(subcommand)]
    Use(Selection),
    /// List, stop, start, isolate or add the stores of a playground, or run its sample load
    Playground {
        #[command(subcommand)]
        action: Option<Action>,
    },
    /// Print how long each command takes, or stop doing so
    Timing { switch: Switch },
    /// Leave the shell; an open transaction is rolled back
    #[command(visible_alias = "quit")]
    Exit,
}

#[derive(Debug, Subcommand)]
pub(super) enum Selection {
    /// Raw keys
    Raw,
    /// Transactional keys
    Txn,
    /// The keys of an etcd tenant
    Etcd {
        /// The name of the tenant
        #[arg(default_value = DEFAULT_NAME, value_parser = parse_tenant_name)]
        tenant: String,
    },
    /// Another keyspace for raw and transactional keys, with API version 2
    Keyspace {
        /// The name of the keyspace
        name: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Switch {
    On,
    Off,
}

/// Returns the syntax of all commands, for parsing, help and completion.
pub(super) fn grammar() -> clap::Command {
    let mut grammar = Command::command().mut_subcommands(|verb| help::with_verb_examples(verb, ""));
    grammar.build();
    grammar
}

pub(super) struct Session {
    grammar: clap::Command,
    connection: Connection,
    /// The name of the connection's keyspace, if the user has chosen one.
    keyspace: Option<String>,
    kind: KeyKind,
    txn: Option<Transaction>,
    pub(super) is_json: bool,
    pub(super) shows_timing: bool,
    pub(super) has_exited: bool,
}

impl Session {
    pub(super) async fn open(
        schedulers: &[String],
        keyspace: Option<String>,
        is_json: bool,
    ) -> Result<Session> {
        let connection =
            Connection::open(schedulers).await?.in_keyspace(keyspace.as_deref()).await?;
        Ok(Session {
            grammar: grammar(),
            connection,
            keyspace,
            kind: KeyKind::Txn,
            txn: None,
            is_json,
            shows_timing: false,
            has_exited: false,
        })
    }

    pub(super) fn prompt(&self) -> String {
        let keyspace = self.keyspace.as_ref().map(|name| format!(":{name}")).unwrap_or_default();
        match &self.kind {
            KeyKind::Raw => format!("raw{keyspace}> "),
            KeyKind::Txn if self.txn.is_some() => format!("txn{keyspace}*> "),
            KeyKind::Txn => format!("txn{keyspace}> "),
            KeyKind::Etcd(tenant) => format!("etcd:{}> ", tenant.name),
        }
    }

    /// Parses a line. Returns `None` if it is empty, a comment, or a request for help, which is printed.
    pub(super) fn parse(&mut self, line: &str) -> Result<Option<Command>> {
        let words = words::split(line)?;
        let Some((name, arguments)) = words.split_first() else { return Ok(None) };
        // Users of SQL and Redis type `BEGIN` and `GET`.
        let name = name.to_lowercase();

        if Selection::has_subcommand(&name) {
            return Err(Error(format!(
                "switch with `use {name}`, and then type commands without `{name}`"
            )));
        }
        // clap treats the first word as a path, and would take `old/delete.txt` for `delete`.
        if self.grammar.find_subcommand(&name).is_none() {
            let commands = self.grammar.get_subcommands().map(clap::Command::get_name);
            let guess = nearest(&name, commands)
                .map(|command| format!(" (did you mean {command}?)"))
                .unwrap_or_default();
            return Err(Error(format!(
                "unknown command {name:?}{guess}; `help` lists the commands"
            )));
        }

        let words = [&[name.as_str()][..], arguments].concat();
        match self.grammar.try_get_matches_from_mut(words) {
            Ok(matches) => Ok(Some(Command::from_arg_matches(&matches)?)),
            Err(error) if error.use_stderr() => {
                Err(Error(error.to_string().trim_start_matches("error: ").trim_end().to_string()))
            }
            Err(help) => {
                print_stdout(&help.to_string());
                Ok(None)
            }
        }
    }

    /// Runs a command. The session stays usable if the future is dropped.
    pub(super) async fn run(&mut self, command: Command) -> Result<CommandOutput> {
        match command {
            Command::Verb(verb) => self.context().run(verb).await,
            Command::Begin { snapshot_isolation: true } => self.begin(Isolation::Snapshot).await,
            Command::Begin { .. } => self.begin(Isolation::Serializable).await,
            Command::Commit => self.commit().await,
            Command::Rollback => {
                self.take_transaction()?.rollback().await;
                Ok(confirmation("rolled back"))
            }
            Command::Use(selection) => self.select(selection).await,
            Command::Playground { action } => playground::run(&self.connection.http, action).await,
            Command::Timing { switch } => {
                self.shows_timing = switch == Switch::On;
                Ok(CommandOutput::NONE)
            }
            Command::Exit => {
                self.has_exited = true;
                Ok(CommandOutput::NONE)
            }
        }
    }

    /// Returns what to tell a user who cancels `command` while it runs.
    pub(super) fn cancellation_message(&self, command: &Command) -> &'static str {
        match command {
            Command::Commit => "cancelled; the transaction may or may not have committed",
            Command::Verb(verb) if verb.is_write() && self.txn.is_none() => {
                "cancelled; the write may or may not have taken effect"
            }
            Command::Playground { action: Some(_) } => {
                "cancelled; the action may still take effect"
            }
            _ => "cancelled",
        }
    }

    pub(super) fn context(&mut self) -> Context<'_> {
        Context {
            connection: &self.connection,
            kind: &self.kind,
            txn: self.txn.as_mut(),
            is_json: self.is_json,
            is_shell: true,
        }
    }

    /// Rolls back the open transaction, and closes the client. Returns whether there was a transaction.
    pub(super) async fn close(&mut self) -> bool {
        let had_transaction = self.txn.take().is_some();
        self.connection.client.close().await;
        had_transaction
    }

    async fn begin(&mut self, isolation: Isolation) -> Result<CommandOutput> {
        self.check_no_transaction()?;
        if !matches!(self.kind, KeyKind::Txn) {
            return Err(Error(
                "`begin` needs transactional keys; switch with `use txn`".to_string(),
            ));
        }

        // The default timeout is longer than that of `ctl`, which leaves a person time to release a lock.
        let options = Options::default().with_isolation(isolation);
        let txn = self.connection.client.with_options(options).begin().await?;
        let start_ts = txn.start_ts().get();
        self.txn = Some(txn);
        Ok(CommandOutput {
            text: format!("began at {start_ts}\n"),
            json: json!({ "start_ts": start_ts }),
        })
    }

    async fn commit(&mut self) -> Result<CommandOutput> {
        match self.take_transaction()?.commit().await {
            Ok(commit_ts) => Ok(CommandOutput {
                text: format!("committed at {commit_ts}\n"),
                json: json!({ "ok": true, "commit_ts": commit_ts.get() }),
            }),
            Err(error @ skerry_client::Error::Unknown(_)) => Err(error.into()),
            Err(error) => Err(Error(format!("not committed: {error}"))),
        }
    }

    async fn select(&mut self, selection: Selection) -> Result<CommandOutput> {
        // Otherwise later writes would seem to belong to the transaction, but could not be rolled back.
        self.check_no_transaction()?;

        match selection {
            Selection::Raw => self.kind = KeyKind::Raw,
            Selection::Txn => self.kind = KeyKind::Txn,
            Selection::Etcd { tenant } => {
                self.kind = KeyKind::Etcd(Box::new(Tenant::open(&self.connection, &tenant).await?));
            }
            Selection::Keyspace { .. } if matches!(self.kind, KeyKind::Etcd(_)) => {
                return Err(Error(
                    "etcd keys are in no keyspace; first switch with `use txn` or `use raw`"
                        .to_string(),
                ));
            }
            Selection::Keyspace { name } => {
                self.connection = self.connection.in_keyspace(Some(&name)).await?;
                self.keyspace = Some(name);
            }
        }
        Ok(CommandOutput::NONE)
    }

    fn take_transaction(&mut self) -> Result<Transaction> {
        self.txn
            .take()
            .ok_or_else(|| Error("no transaction is open; `begin` opens one".to_string()))
    }

    fn check_no_transaction(&self) -> Result<()> {
        if self.txn.is_some() {
            return Err(Error(
                "a transaction is open; end it with `commit` or `rollback`".to_string(),
            ));
        }
        Ok(())
    }
}

fn confirmation(message: &str) -> CommandOutput {
    CommandOutput { text: format!("{message}\n"), json: json!({ "ok": true }) }
}
