//! Recovery from losses that replication does not cover: of the schedulers' disks ([`rebuild`]), or of most replicas of
//! a region ([`majority`]). An operator starts both.

pub mod majority;
pub mod rebuild;
