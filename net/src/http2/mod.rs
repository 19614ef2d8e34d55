//! The HTTP/2 policy of every port. [`crate::HttpServer`] applies it.
//!
//! The crate `h2` limits abuse by fixed counts, which an honest client exceeds after a stall or in the course of weeks.
//! So those limits are off, and a `filter` between the socket and `h2` sees the `frames` of both directions:
//!
//! 1. `abuse` charges a connection for frames that do no useful work. A connection that exceeds its allowance is
//!    closed. A client that spreads such frames over many connections, or reconnects, is slowed down.
//! 2. `inbound` rewrites what honest clients send and `h2` would reject: long runs of small DATA frames, and an
//!    `authority` that is a URL or a list of addresses.
//! 3. `streams` counts the open requests, and lets the connection read only as fast as their tasks start.
//!
//! **Invariant.** A flood of any kind of frame closes its connection. Checked by `every_flood_closes_its_connection`.
//!
//! **Invariant.** A request beyond the limit of its connection fails, and does not wait. Checked by
//! `requests_beyond_the_limit_get_an_error_and_the_connection_stays`.
//!
//! The rate of valid requests is not limited. `admission` shares memory and CPU time between them.

mod abuse;
mod authority;
mod filter;
mod inbound;
mod streams;
#[cfg(test)]
mod tests;

pub(crate) use self::abuse::ClientBuckets;
pub(crate) use self::filter::FrameFilter;
pub(crate) use self::streams::StreamExecutor;
