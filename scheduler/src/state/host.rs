//! Derives the names of schedulers and stores from their hosts.

use std::net::IpAddr;

/// Returns the short name of the host in `address`, or its IP address. Returns `None` for the loopback, which does not
/// tell the processes of a cluster apart.
pub fn host_name(address: &str) -> Option<&str> {
    let (host, _port) = address.rsplit_once(':')?;
    let host = host.trim_matches(['[', ']']);
    match host.parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => None,
        Ok(_) => Some(host),
        Err(_) => host.split('.').next().filter(|name| !["", "localhost"].contains(name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_named_without_its_domain_and_the_loopback_not_at_all() {
        let named = ["db1:1", "db1.example.com:1", "10.0.0.1:1", "[fd00::1]:1"].map(host_name);
        assert_eq!(named, ["db1", "db1", "10.0.0.1", "fd00::1"].map(Some));
        assert_eq!(["localhost:1", "127.0.0.2:1", "[::1]:1", ":1", ""].map(host_name), [None; 5]);
    }
}
