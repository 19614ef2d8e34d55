//! A standby: a cluster that restores a continuous backup as it grows. `docs/operate/standby.md` is the guide.
//!
//! A *location* is the directory or bucket that holds the backups. The [log](crate::log) holds the changes between
//! backups, in numbered files called *segments*.
//!
//! 1. A command becomes the cluster's *writer*: it puts a random id into the scheduler's record. Stores learn it from
//!    their next heartbeat, and then refuse every request without that id.
//! 2. It restores the newest backup, and leaves etcd's tenants closed.
//! 3. It advances in *steps*, each to the checkpoint of a segment. A step is first read, verified and stored in a
//!    *journal* inside the standby. The writer then commits the journal in its record, and only then applies it. So any
//!    later command can finish the step, even if the location is gone.
//! 4. A restart from a newer backup is one large step, which begins by erasing the old data.
//! 5. A promotion finishes the last step, closes the location, records itself in the stores, raises the timestamps,
//!    opens the tenants, and deletes the scheduler's record.
//!
//! | module | purpose |
//! | --- | --- |
//! | `progress` | the part of the scheduler's record that commands resume from |
//! | `journal` | stores the changes of a step, and reads them back |
//! | `promotion_record` | the stores' record of a promotion, which outlasts a rollback of the scheduler |
//! | `mirror` | writes keyspaces, keys and tenants |
//! | `step` | reads a step from the location |
//! | `writer` | takes over the standby, and commits and applies its steps |
//! | `follow`, `promote` | the two commands |
//!
//! **Invariant.** Once it has restored its first backup, a standby can be promoted without the location, to a state
//! that does not mix the data of different or diverged clusters. Unless forced, that state never gets older. Checked by
//! `disaster_seeds_hold`.
//!
//! **Invariant.** Data is erased only on proof that it is a copy: the stores have a marker of the standby and no record
//! of a promotion, and the location names no promotion of this cluster. The scheduler's record proves nothing, because
//! it may be out of date. Checked by `disaster_seeds_hold`.
//!
//! A standby has no link to the other cluster, which learns of a promotion only through the location.

mod follow;
mod journal;
mod mirror;
mod progress;
mod promote;
mod promotion_record;
mod step;
mod writer;

pub use self::follow::{FollowEvent, FollowOptions, follow};
pub use self::promote::{PromoteOptions, PromoteReport, promote};
