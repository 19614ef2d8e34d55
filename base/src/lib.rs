//! The few utilities that several crates need. Nothing here knows of regions, raft or the network.
//!
//! Layers, from the bottom:
//!
//! | module | purpose |
//! | --- | --- |
//! | `time` | the only access to clocks, randomness and threads |
//! | `random` | the seeded random number generator |
//! | `rate` | a limit on bytes per second |
//! | `backoff` | growing delays between attempts |
//! | `runtime` | timers, timeouts and tasks for async code that the simulator runs too |
//! | `budget` | memory that resource groups share |
//! | `key_scope` | the key ranges of limited clients |
//! | `hex` | keys as hexadecimal text |
//! | `planted` | the mechanism of the bugs that a test plants |
//! | `config` | the building blocks of the configuration |
//! | `size` | sizes as text for people |
//! | `metrics` | the parts of `/metrics` that stores and schedulers share |

pub mod backoff;
pub mod budget;
pub mod config;
pub mod hex;
pub mod key_scope;
#[cfg(feature = "metrics")]
pub mod metrics;
pub mod planted;
pub mod random;
pub mod rate;
pub mod runtime;
pub mod size;
pub mod time;
