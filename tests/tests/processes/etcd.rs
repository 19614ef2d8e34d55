//! etcd's API, as real processes serve it.

mod backups;
mod reserved;
mod tenants;
