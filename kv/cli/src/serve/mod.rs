//! The commands that run servers, and the parts that they share.
//!
//! | module | purpose |
//! | --- | --- |
//! | `ready_file` | the file that says that a cluster is ready |
//! | `etcd_port` | the flags and the announcement of the port for etcd's API |
//! | `kubernetes` | the zone of a Kubernetes node |
//! | `restart` | restarts the process in place, after corruption or a full disk |
//! | `lifecycle` | a store under a supervisor: probes, and one restart at a time |
//! | `server` | `skerry server` |
//! | `scheduler` | `skerry scheduler` |
//! | `node` | `skerry node` |
//! | `playground` | `skerry playground` |

mod etcd_port;
mod kubernetes;
mod lifecycle;
pub(crate) mod node;
pub(crate) mod playground;
mod ready_file;
mod restart;
pub(crate) mod scheduler;
pub(crate) mod server;
