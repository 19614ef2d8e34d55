//! The store as a library: a database in a directory, in this process.
//!
//! ```no_run
//! use skerry_kv::embedded::{Db, Error};
//!
//! # fn main() -> Result<(), Error> {
//! let db = Db::open("./db")?;
//! db.raw().put("apple", "red")?;
//! assert_eq!(db.raw().get("apple")?, Some(b"red".to_vec()));
//! assert!(!db.raw().update("pear", "green")?, "there is no pear to change");
//!
//! // The transaction is atomic, and is retried if it conflicts with another one.
//! db.transaction(|txn| {
//!     let motto = txn.get("draft")?.unwrap_or_default();
//!     txn.delete("draft")?;
//!     txn.put("motto", motto)
//! })?;
//! db.close()
//! # }
//! ```
//!
//! A [`Db`] has all methods of [`skerry_client::blocking::Client`], and `db.as_async()` is the async client.
//! [`Db::open`] runs one store without any socket. [`Db::from_config`] may run three or five, which replicate over gRPC
//! and also serve TiKV clients. [`Db::connect`] uses a cluster that runs elsewhere.
//!
//! # Guarantees
//!
//! 1. A write that has returned survives a crash of the process or the machine.
//! 2. Raw operations on one key are linearizable. Transactions are serializable.
//! 3. A transaction may last as long as old versions live: ten minutes, unless [`Settings`] or [`Db::keep`] say
//!    otherwise. After that it fails with [`Error::TooOld`].
//! 4. A directory can be open only once. Dropping a [`Db`] closes it like [`Db::close`], but ignores errors.
//! 5. A failed disk write ends the process, because the state of the disk is then unknown.
//!
//! | file | purpose |
//! | --- | --- |
//! | [`settings`] | the YAML file |
//! | `cluster` | the stores and their scheduler, on their own runtime |
//! | `scheduler` | the embedded scheduler, and in-process connections to it |
//! | `full_disk` | collects garbage early while the disk is full |
//! | `log_bridge` | passes log records to the application's logger, or to stderr |
//! | `no_backups` | refuses backup schedules, unless [`Db::with_backups`] has opened the database |
//! | `barrier` | keeps old versions for longer |

#![warn(missing_docs)]

use std::fmt;
use std::ops::Deref;
use std::path::Path;
use std::sync::Arc;

use skerry_client::blocking::Client;
use skerry_client_core::blocking::block_on;
use skerry_client_core::grpc::{GrpcExt as _, GrpcOptions, SchedulerClient, scheduler_client};
use skerry_proto::redaction::Redaction;
use skerry_raftstore::Error as StoreError;
use skerry_server::Error as ServerError;
use skerry_server::logging::RecentLinesDrain;
use slog::{Drain as _, Duplicate, Level, Logger, o};

use self::cluster::{ClusterSpec, EmbeddedCluster};
use self::log_bridge::{LogBridge, StderrDrain};

mod barrier;
mod cluster;
mod full_disk;
mod log_bridge;
mod no_backups;
mod scheduler;
pub mod settings;
#[cfg(test)]
mod tests;

pub use skerry_client::blocking::{Pairs, RawKeys, Transaction, Watch};
pub use skerry_client::{
    Change, CommitMode, Dialer, Error, ErrorDetails, ErrorKind, Event, Isolation, Options, Pair,
    Quota, Result, Scan, Start, Swapped, TryStreamExt, WatchOptions,
};
pub use skerry_server::node::backups::Backups;

pub use barrier::Barrier;
pub use settings::Settings;

/// An open database. `&Db` can be shared between threads.
pub struct Db {
    client: Client,
    scheduler: Arc<SchedulerClient>,
    /// `None` if the servers run elsewhere or have stopped.
    cluster: Option<EmbeddedCluster>,
}

impl Db {
    /// Opens or creates the database in `path`.
    ///
    /// ```no_run
    /// # use skerry_kv::embedded::*;
    /// let db = Db::open("./db")?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn open(path: impl AsRef<Path>) -> Result<Db> {
        Db::with(&Settings::at(path.as_ref()))
    }

    /// Opens the database that a YAML file describes; see [`settings`].
    ///
    /// ```no_run
    /// # use skerry_kv::embedded::*;
    /// let db = Db::from_config("config.yaml")?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn from_config(file: impl AsRef<Path>) -> Result<Db> {
        Db::with(&Settings::read(file.as_ref())?)
    }

    /// Opens the database that these settings describe.
    ///
    /// ```no_run
    /// # use skerry_kv::embedded::*;
    /// let db = Db::with(&Settings::at("./db").with_memory_budget(1 << 30))?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn with(settings: &Settings) -> Result<Db> {
        Db::open_with(settings, None)
    }

    /// Like [`Db::with`], but a database of several servers also runs scheduled backups. Their code is in the crate
    /// `skerry-admin`, because it has many dependencies.
    ///
    /// ```no_run
    /// # use skerry_kv::embedded::*;
    /// let db = Db::with_backups(&Settings::at("./db").with_servers(3), skerry_admin::BACKUPS)?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn with_backups(settings: &Settings, backups: Backups) -> Result<Db> {
        Db::open_with(settings, Some(backups))
    }

    fn open_with(settings: &Settings, backups: Option<Backups>) -> Result<Db> {
        settings
            .check()
            .map_err(|error| Error::Invalid(ErrorDetails::from_source(ErrorKind::Other, error)))?;

        let logger = if settings.debug {
            // As in a server's log, the user's keys and values are hidden.
            Redaction::Hidden.apply();
            let drains = Duplicate(RecentLinesDrain, StderrDrain).ignore_res();
            Logger::root(drains.filter_level(Level::Debug).ignore_res(), o!())
        } else {
            Logger::root(LogBridge, o!())
        };

        let mut spec = ClusterSpec::from_settings(settings, logger)?;
        spec.backups = backups;
        Db::start(spec)
    }

    fn start(spec: ClusterSpec) -> Result<Db> {
        let (cluster, client) = EmbeddedCluster::open(spec)?;
        let scheduler = Arc::clone(&cluster.scheduler);
        Ok(Db { client: client.into(), scheduler, cluster: Some(cluster) })
    }

    /// Connects to a running cluster: `HOST:PORT` of its scheduler, or several separated by commas.
    ///
    /// ```no_run
    /// # use skerry_kv::embedded::*;
    /// let db = Db::connect("db1,db2,db3")?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn connect(schedulers: &str) -> Result<Db> {
        Db::connect_with(schedulers, Dialer::default())
    }

    /// Like [`Db::connect`], with TLS if `dialer` has certificates.
    pub fn connect_with(schedulers: &str, dialer: Dialer) -> Result<Db> {
        let addresses = scheduler_client::parse_addresses(schedulers);
        let scheduler = Arc::new(block_on(SchedulerClient::connect_with(&addresses, dialer))?);
        let client = block_on(skerry_client::Client::from_scheduler(
            Arc::clone(&scheduler),
            GrpcOptions::STREAM,
        ))?;
        Ok(Db { client: client.into(), scheduler, cluster: None })
    }

    /// Finishes the work in progress and releases the directory. Open watches end with [`Error::Open`].
    ///
    /// ```no_run
    /// # use skerry_kv::embedded::*;
    /// let db = Db::open("./db")?;
    /// db.close()?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn close(mut self) -> Result<()> {
        self.stop()
    }

    /// Closes the client, and stops the servers if they run in this process and have not stopped yet.
    fn stop(&mut self) -> Result<()> {
        self.client.close();
        self.cluster.take().map_or(Ok(()), EmbeddedCluster::stop)
    }
}

impl fmt::Debug for Db {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Db").field("client", &self.client).finish_non_exhaustive()
    }
}

impl Deref for Db {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl Drop for Db {
    fn drop(&mut self) {
        let _ = self.stop();
    }
}

/// Converts an error of the servers to the error that applications see.
fn from_server_error(error: ServerError) -> Error {
    match &error {
        ServerError::Store(StoreError::DirectoryLocked(path)) => {
            let message = format!(
                "{} is open already, in this process or in another one: close it there first",
                path.display()
            );
            Error::Open(ErrorDetails::new(ErrorKind::AlreadyOpen, message).with_source(error))
        }
        ServerError::Store(StoreError::DiskFull { .. }) => {
            Error::Open(ErrorDetails::from_source(ErrorKind::DiskFull, error))
        }
        ServerError::Store(StoreError::NewerVersion { .. }) => {
            Error::Open(ErrorDetails::from_source(ErrorKind::NewerVersion, error))
        }
        // An application may discard a corrupted database, so no other failure is reported as corruption.
        ServerError::Store(StoreError::Corrupted { .. }) => {
            Error::Corrupted(ErrorDetails::from_source(ErrorKind::Other, error))
        }
        ServerError::AddressTaken(_) | ServerError::Drained(_) => {
            Error::Busy(ErrorDetails::from_source(ErrorKind::Other, error))
        }
        _ => Error::Open(ErrorDetails::from_source(ErrorKind::Other, error)),
    }
}
