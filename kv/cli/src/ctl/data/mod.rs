//! One set of verbs for raw keys, transactional keys and etcd tenants. `ctl raw`, `ctl txn`, `ctl etcd kv` and the
//! shell all run them through [`Context`].
//!
//! | module | purpose |
//! | --- | --- |
//! | `verbs` | the syntax |
//! | `tenant` | the requests to an etcd tenant |
//! | `printer` | the output of many pairs |
//! | `read` | `get`, `scan`, `count` and `ttl` |
//! | `miss` | hints for reads that find nothing |
//! | `write` | `put`, `delete`, `cas` and `load` |
//! | `watch`, `inspect` | the verbs of those names |

use std::ffi::OsString;

use clap::{Args, Subcommand};
use skerry_client::Transaction;
use skerry_proto::etcd::DEFAULT_NAME;

pub(super) use self::tenant::Tenant;
pub(super) use self::verbs::Verb;
use super::connection::Connection;
use super::globals::Globals;
use super::output::CommandOutput;
use super::{lock_waits, locks};
use crate::error::{Error, Result};
use crate::output::text::parse_tenant_name;

mod inspect;
mod miss;
mod printer;
mod read;
mod tenant;
mod verbs;
mod watch;
mod write;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Read and write keys without transactions
    Raw {
        #[command(flatten)]
        scope: KeyspaceFlag,
        #[command(subcommand)]
        verb: Verb,
    },
    /// Read and write transactional keys; each command is one transaction
    Txn {
        #[command(flatten)]
        scope: KeyspaceFlag,
        #[command(subcommand)]
        command: TxnCommand,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum TxnCommand {
    #[command(flatten)]
    Verb(Verb),
    /// List the transactions that hold locks, the oldest first, or abort one
    Locks(locks::Arguments),
    /// List the transactions that wait for locks, the longest wait first; in all keyspaces unless one is given
    Waits(lock_waits::Arguments),
}

#[derive(Debug, Args)]
pub(super) struct KeyspaceFlag {
    /// The keyspace, with API version 2; default: DEFAULT
    #[arg(long, global = true, value_name = "NAME", help_heading = "Global options")]
    keyspace: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct EtcdArguments {
    /// The etcd tenant
    #[arg(long, global = true, value_name = "NAME", help_heading = "Global options")]
    #[arg(default_value = DEFAULT_NAME, value_parser = parse_tenant_name)]
    tenant: String,
    #[command(subcommand)]
    verb: Verb,
}

pub(super) async fn run(command: Command, globals: &Globals) -> Result<CommandOutput> {
    let connection = Connection::open(&globals.schedulers).await?;
    let (scope, kind, verb) = match command {
        Command::Raw { scope, verb } => (scope, KeyKind::Raw, verb),
        Command::Txn { scope, command: TxnCommand::Verb(verb) } => (scope, KeyKind::Txn, verb),
        Command::Txn { command: TxnCommand::Locks(arguments), .. } => {
            return connection.explain_failure(locks::run(arguments, &connection)).await;
        }
        Command::Txn { scope, command: TxnCommand::Waits(arguments) } => {
            return lock_waits::run(arguments, scope.keyspace.as_deref(), &connection).await;
        }
    };

    let connection = connection.in_keyspace(scope.keyspace.as_deref()).await?;
    let result = Context::new(&connection, &kind, globals.is_json).run(verb).await;
    connection.client.close().await;
    result
}

pub(super) async fn run_etcd(arguments: EtcdArguments, globals: &Globals) -> Result<CommandOutput> {
    let connection = Connection::open(&globals.schedulers).await?;
    let kind = KeyKind::Etcd(Box::new(Tenant::open(&connection, &arguments.tenant).await?));
    Context::new(&connection, &kind, globals.is_json).run(arguments.verb).await
}

/// The keys that a verb works on. Keys of different kinds are separate, even if they have the same name.
pub(super) enum KeyKind {
    Raw,
    Txn,
    Etcd(Box<Tenant>),
}

/// Everything that a verb needs besides its arguments.
pub(super) struct Context<'a> {
    pub(super) connection: &'a Connection,
    pub(super) kind: &'a KeyKind,
    /// The shell's open transaction. Without one, each verb on transactional keys is a transaction of its own.
    pub(super) txn: Option<&'a mut Transaction>,
    pub(super) is_json: bool,
    pub(super) is_shell: bool,
}

impl<'a> Context<'a> {
    /// Returns the context of a `ctl` command.
    fn new(connection: &'a Connection, kind: &'a KeyKind, is_json: bool) -> Context<'a> {
        Context { connection, kind, txn: None, is_json, is_shell: false }
    }

    pub(super) async fn run(mut self, verb: Verb) -> Result<CommandOutput> {
        let connection = self.connection;
        connection.explain_failure(Box::pin(self.dispatch(verb))).await
    }

    async fn dispatch(&mut self, verb: Verb) -> Result<CommandOutput> {
        match verb {
            Verb::Get(arguments) => self.get(arguments).await,
            Verb::Put(arguments) => self.put(arguments).await,
            Verb::Delete { keys, prefix: false, notation } => self.delete(&keys, notation).await,
            Verb::Delete { keys, prefix: true, notation } => {
                self.delete_prefix(notation.parse(single_key(&keys, "--prefix")?)).await
            }
            Verb::Scan(arguments) => self.scan(arguments).await,
            Verb::Count { range, past } => self.count(range.into_scan(), past.at).await,
            Verb::Cas { pair, old, ttl } => self.compare_and_swap(pair, old, ttl).await,
            Verb::Watch(arguments) => self.watch(arguments).await,
            Verb::Load { file, notation } => self.load(&file, notation).await,
            Verb::Inspect { key, limit, notation } => {
                self.inspect(&notation.parse(key), limit).await
            }
            Verb::Ttl { key, notation } => self.ttl(notation.parse(key)).await,
        }
    }

    fn check_ttl_supported(&self) -> Result<()> {
        match self.kind {
            KeyKind::Raw => Ok(()),
            KeyKind::Txn if self.is_shell => {
                Err(Error("only raw keys can expire; switch with `use raw`".to_string()))
            }
            KeyKind::Txn => {
                Err(Error("only raw keys can expire; use `raw put` with --ttl".to_string()))
            }
            KeyKind::Etcd(_) => {
                Err(Error("etcd keys expire with their leases, which etcdctl manages".to_string()))
            }
        }
    }
}

/// Returns the only key, or an error that says that `flag` takes exactly one.
fn single_key<'a>(keys: &'a [OsString], flag: &str) -> Result<&'a OsString> {
    match keys {
        [key] => Ok(key),
        _ => Err(Error(format!("{flag} takes one KEY"))),
    }
}
