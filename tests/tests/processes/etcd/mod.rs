//! etcd's API, as real processes serve it.

mod auth;
mod backups;
mod forwarding;
mod gateway;
mod large;
mod port;
mod reserved;
mod snapshots;
mod tenant_ca;
mod tenants;
mod watches;
