//! The few utilities that several crates need. Nothing here knows about regions, raft or the network.
//!
//! Layers, from the bottom:
//!
//! | module | purpose |
//! | --- | --- |
//! | `time` | the only access to the operating system's clocks, entropy and threads |
//! | `random` | a deterministic random number generator, for a given seed |
//! | `rate` | a limit on bytes per second |
//! | `backoff` | growing delays between attempts |
//! | `runtime` | timers, timeouts and tasks for async code that the simulator runs too |
//! | `holdings` | who holds the memory of a budget, and whose connections give it back |
//! | `budget` | memory that is shared fairly between clients (`ResourceGroup`, unrelated to TiKV's) |
//! | `key_scope` | the key ranges of clients whose certificates allow only some keys |
//! | `hex` | keys as hexadecimal text |
//! | `planted` | deliberate bugs that tests enable, to check that the simulator finds them |
//! | `config` | the building blocks of the configuration |
//! | `size` | human-readable sizes |
//! | `metrics` | the parts of `/metrics` that stores and schedulers share |

pub mod backoff;
pub mod budget;
pub mod config;
pub mod hex;
mod holdings;
pub mod key_scope;
#[cfg(feature = "metrics")]
pub mod metrics;
pub mod planted;
pub mod random;
pub mod rate;
pub mod runtime;
pub mod size;
pub mod time;
