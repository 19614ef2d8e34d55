//! Formats the output of commands for a terminal.
//!
//! | module | purpose |
//! | --- | --- |
//! | `text` | keys, values and tables for a terminal |
//! | `progress` | the progress of a long command |

pub(crate) mod progress;
pub mod text;
