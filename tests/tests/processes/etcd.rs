//! etcd's API, as real processes serve it.

mod reserved;
