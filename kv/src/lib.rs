//! Skerry as a library.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`embedded`] | opens a database in this process, or connects to a cluster |

pub mod embedded;
