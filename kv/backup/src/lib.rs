//! Backups of a running cluster, restores, and moving data in and out. `docs/operate/backup.md` is the guide.
//!
//! # What a backup is
//!
//! A [`Repository`] is a directory or a bucket. It holds numbered backups of one cluster, which share their data files:
//!
//! ```text
//! owner                 the cluster that has claimed the location
//! promoted              closes the location: a standby has replaced that cluster
//! backups/000007        the manifest of backup 7: JSON, then its SHA-256
//! data/TS-SHA256        records, compressed; TS is the timestamp of the backup that wrote the file
//! unfinished            the manifest of an interrupted backup, as far as it got
//! increments/3          the third incremental save of that backup: the pieces finished since the second
//! log/000012/345        segment 12,345 of the log, if the backup is continuous
//! abandoned             the cluster has gone on with another schedule, so a silent log does not mean that it is dead
//! oldest                a hint: the number of the oldest backup, once some have expired
//! shared                all schedulers have seen this location, when a schedule was set
//! pin-TS-READER         a restore or a standby needs the backups from this timestamp on
//! ```
//!
//! A [`Manifest`] divides all keys into *pieces* of a few megabytes. A piece is a stack of *layers*: the first has the
//! pairs at some timestamp, and each further one has the versions committed after the layer below.
//!
//! | backup | at | piece `a..m`                | piece `m..`                | what had happened                  |
//! | ------ | -- | --------------------------- | -------------------------- | ---------------------------------- |
//! | 1      | 10 | A(10)                       | M(10)                      |                                    |
//! | 2      | 20 | A(10) A(10..20)             | M(10)                      | a few keys below `m` were written  |
//! | 3      | 30 | A(30)                       | M(10) M(20..30)            | most keys below `m` were rewritten |
//! |        |    | *A(10) A(10..20) A(20..30)* |                            | *retired by backup 3*              |
//!
//! When a stack has grown too high, it is rewritten. The old stack stays in that one manifest as a *retired* piece, so
//! that backup 3 can still restore the moment 25. Raw pairs have no versions: their layers hold the keys that the
//! store remembers as changed. If the store does not know them, a changed raw piece is read again in full.
//!
//! A range deletion can remove versions before a backup has read them. The manifest then has a *gap*: that range cannot
//! be restored between the previous backup and the deletion. If the piece's layers hold deleted keys, it is retired.
//!
//! # The files of this crate
//!
//! Layers, from the bottom:
//!
//! | module | purpose |
//! | --- | --- |
//! | `error`, `planted`, `meter`, `text` | the errors; the bugs that a test plants; progress and its rate; messages |
//! | `isolation` | keeps the failure of one etcd tenant from ending a job |
//! | `manifest`, `encryption` | the contents of a backup; its key |
//! | `repository`, `range` | the directory or bucket; ranges of keys |
//! | `history`, `cut`, `cursor` | whose history a location holds; a snapshot of raw pairs; read a range by pages |
//! | `moment`, `target` | read the pairs of one moment; write pairs to a cluster |
//! | `access` | what a store needs to open a repository |
//! | `jobs` | delegates reading and writing the files of an object store to the stores |
//! | `cluster` | the interface to the cluster |
//! | `pin`, `probe` | keep what is being read from expiring; prove that all schedulers share a location |
//! | `owner` | keeps a cluster from extending the history of another |
//! | `export`, `etcd` | back up one piece; one tenant of etcd's API |
//! | `log` | records all changes between backups, and replays them |
//! | `verify`, `inspect` | check backups; find the recovery point. Neither needs a cluster |
//! | `draft`, `expire` | the manifest of a backup under way; delete old backups |
//! | `create`, `restore` | make a backup; restore one |
//! | `import` | copies from another cluster |
//! | `service`, `serve`, `json_lines` | run the schedule; run a job on a store; copy from and to lines of JSON |
//! | `omissions` | lists the data that such a copy leaves out |
//! | `standby` | follows the log in a second cluster, and promotes that cluster |
//!
//! # Invariants
//!
//! 1. A manifest is written last, and never changed. All files that it names are complete by then.
//! 2. A manifest names every file that it needs, so no backup depends on another one's manifest.
//! 3. A backup reuses files only from the backup before it. [`expire`] relies on that.
//! 4. Nothing is read from a file before its checksum has been compared.
//! 5. A backup has no gap at its own timestamp, and every file that it names was there when it began.
//!
//! Checked by `only_one_of_two_concurrent_backups_is_completed`, `a_lost_manifest_takes_no_other_backup_with_it`,
//! `expiry_deletes_only_what_no_later_backup_needs`, `any_flipped_byte_is_found_and_its_file_named` and
//! `a_lost_file_is_skipped_by_a_restore_and_replaced_by_the_next_backup`.
//!
//! This crate has no clock, thread or socket of its own, so it also runs in the simulator. It does not
//! read the formats of TiKV's `br`.
//!
//! The entry points return boxed futures. An `async fn` would be compiled again in each crate that awaits it, and
//! without optimisation in a development build of the command line.

pub mod access;
pub mod cluster;
pub mod create;
mod cursor;
mod cut;
mod draft;
pub mod encryption;
mod error;
pub mod etcd;
pub mod expire;
mod export;
pub mod history;
pub mod import;
pub mod inspect;
pub mod isolation;
pub mod jobs;
pub mod json_lines;
pub mod log;
pub mod manifest;
pub mod meter;
pub mod moment;
pub mod omissions;
mod owner;
mod pin;
pub mod planted;
pub mod probe;
pub mod range;
pub mod repository;
pub mod restore;
pub mod serve;
pub mod service;
pub mod standby;
pub mod target;
#[cfg(test)]
mod tests;
pub mod text;
pub mod verify;

pub use error::{Error, OwnershipError, Result};
pub use manifest::Manifest;
pub use meter::ProgressMeter;
pub use moment::Moment;
pub use repository::Repository;
