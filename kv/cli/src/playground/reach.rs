//! Finds the host to advertise for a playground that listens on all interfaces, as in a container.
//!
//! Clients dial the addresses that the scheduler returns, so those must be reachable from outside. A container does not
//! know its address in advance, so its image passes `auto`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use crate::error::{Error, Result};

/// Stands for the machine's own address.
const AUTO: &str = "auto";

/// An address reserved for documentation. The route to it identifies the outbound interface.
const ELSEWHERE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 9);

/// Resolves the value of `--advertise-host`.
pub(super) fn host(argument: &str) -> Result<String> {
    if argument != AUTO {
        return Ok(argument.to_string());
    }
    let own = own_address().map_err(|error| {
        Error(format!(
            "--advertise-host auto: this machine has no address that others reach ({error}); name a host"
        ))
    })?;
    Ok(own.to_string())
}

/// Returns the address of the outbound interface. Sends no packets.
fn own_address() -> std::io::Result<IpAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.connect(ELSEWHERE)?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_taken_as_it_is_and_auto_is_an_address_that_leads_here() {
        assert_eq!(host("tikv").expect("a name"), "tikv");
        match host(AUTO) {
            Ok(own) => {
                let own: IpAddr = own.parse().expect("an address");
                assert!(!own.is_unspecified() && UdpSocket::bind((own, 0)).is_ok(), "{own}");
            }
            // A machine without any network.
            Err(error) => assert!(error.to_string().contains("name a host"), "{error}"),
        }
    }
}
