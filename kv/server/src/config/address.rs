//! Parses `HOST:PORT` addresses, with an optional scheme and trailing slash, and comma-separated lists of them. PD and
//! etcd clients accept all these forms, so Skerry does too. Certificates turn TLS on; the scheme does not.
//!
//! A malformed address has no port and fails configuration validation.

use std::net::{IpAddr, Ipv4Addr};

/// Normalizes an address by stripping `http://`, `https://` and trailing slashes.
pub fn normalize_address(address: &str) -> String {
    let address = address.trim();
    let bare = match address.split_once("://") {
        Some((scheme, rest)) if matches!(&*scheme.to_ascii_lowercase(), "http" | "https") => rest,
        _ => address,
    };
    bare.trim_end_matches('/').to_string()
}

/// Splits a comma-separated list into normalized addresses.
pub fn split_addresses(addresses: &str) -> Vec<String> {
    addresses.split(',').map(normalize_address).collect()
}

/// Normalizes the address of a scheduler. A host without a port gets the default port.
pub fn normalize_scheduler_address(address: &str) -> String {
    let address = normalize_address(address);
    // The colons inside the brackets of an IPv6 address do not introduce a port.
    let lacks_port = address.ends_with(']') || (!address.is_empty() && !address.contains(':'));
    if lacks_port { address + ":2379" } else { address }
}

/// Whether `address` is a normalized `HOST:PORT`.
pub fn is_address(address: &str) -> bool {
    let Some((host, port)) = address.rsplit_once(':') else { return false };
    let is_host_byte = |byte: u8| byte.is_ascii_graphic() && !b"/,".contains(&byte);
    !host.is_empty() && host.bytes().all(is_host_byte) && port.parse::<u16>().is_ok()
}

/// Returns the host of an address. An IPv6 host keeps its brackets.
pub fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

/// Returns the port of an address, or 0 if it has no valid one.
pub fn port_of(address: &str) -> u16 {
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(0)
}

/// Whether this is a wildcard address, which can be listened on but not connected to.
pub fn is_wildcard(address: &str) -> bool {
    let host = host_of(address).trim_start_matches('[').trim_end_matches(']');
    host.parse().is_ok_and(|host: IpAddr| host.is_unspecified())
}

/// Whether `host` is `localhost` or a loopback IP address.
pub fn is_loopback(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost" || bare.parse().is_ok_and(|host: IpAddr| host.is_loopback())
}

/// Returns the address at which this process can reach its own listener.
pub fn local_dial_address(address: &str) -> String {
    if is_wildcard(address) {
        format!("{}:{}", Ipv4Addr::LOCALHOST, port_of(address))
    } else {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_address_is_recognized_and_dialed_over_loopback() {
        for address in ["0.0.0.0:1", "[::]:1", "[0:0::0]:1"] {
            assert!(is_wildcard(address), "{address}");
            assert_eq!(local_dial_address(address), "127.0.0.1:1");
        }
        for address in ["127.0.0.1:1", "[::1]:1", "tikv:1", "0.0.0.0.example:1"] {
            assert!(!is_wildcard(address), "{address}");
            assert_eq!(local_dial_address(address), address);
        }
    }

    #[test]
    fn schemes_and_spaces_are_removed_from_an_address() {
        let forms =
            ["pd:2379", " pd:2379 ", "http://pd:2379", "https://pd:2379/", "HTTP://pd:2379"];
        assert_eq!(forms.map(normalize_address), ["pd:2379"; 5]);
        assert_eq!(split_addresses("http://a:1/, b:2,[::1]:3"), ["a:1", "b:2", "[::1]:3"]);
    }

    #[test]
    fn malformed_addresses_are_refused() {
        assert!(is_address("[::1]:3"));
        assert!(!is_address("zürich:1"), "no header can carry it");
        for text in ["", "pd", ":1", "pd:", "pd:x", "pd:70000", "ftp://pd:1", "a:1,b:2", "a b:1"] {
            assert!(!is_address(&normalize_address(text)), "{text}");
        }
    }

    #[test]
    fn a_missing_or_invalid_port_is_read_as_zero() {
        assert_eq!((host_of("[::1]:20160"), port_of("[::1]:20160")), ("[::1]", 20_160));
        assert_eq!((host_of("tikv"), port_of("tikv")), ("tikv", 0));
        assert_eq!(port_of("tikv:70000"), 0);
    }
}
