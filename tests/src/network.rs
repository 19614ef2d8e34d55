//! Gives each process its own network namespace, connected by one bridge, as if it ran on a separate machine.
//!
//! 1. [`Network::new`] creates the bridge, if the machine allows it. The test reaches the members through it.
//! 2. [`Network::add_member`] creates a namespace with an address. A process started in it has no other network.
//! 3. [`Network::block_link`] blackholes the route from one member to another: packets in this direction are silently
//!    dropped. Clients still reach every member.
//! 4. [`Network::heal_partitions`] restores all routes. TCP retransmits lost packets in its own time.
//! 5. [`Network::shape_link`] routes one direction through a relay that delays, limits and drops its packets.
//!
//! Unlike the proxies of `proxy.rs`, this can lose acknowledgements and leave connections half open.
//!
//! A test has at most one network at a time, in the test's [own namespaces](crate::root).

use std::net::{IpAddr, Ipv4Addr};
use std::process::Command;

use parking_lot::Mutex;

use crate::link_shape::LinkShape;
use crate::packet_relay::{MTU, PacketRelay, create_tun_device};

const BRIDGE: &str = "br0";
/// The end of the veth pair inside the namespace.
const INNER_INTERFACE: &str = "eth0";
/// The device inside the namespace that leads to the relay.
const RELAY_INTERFACE: &str = "relay0";
/// The same for the test itself, and for the other clients beside it.
const CLIENT_RELAY_INTERFACE: &str = "relay1";
/// The last number of the bridge's address; members count from one.
const BRIDGE_HOST: u8 = 254;

pub struct Network {
    members: Mutex<u8>,
    /// The blocked directions, as (sender, receiver).
    blocked_links: Mutex<Vec<(usize, usize)>>,
    /// Started when the first link is shaped.
    relay: Mutex<Option<PacketRelay>>,
}

impl Network {
    /// Creates a network without members. Fails if the machine does not allow it.
    pub fn new() -> Result<Network, String> {
        assert!(crate::root::is_in_namespaces(), "a network would disturb other tests");
        ip(&format!("link add name {BRIDGE} type bridge"))?;
        ip(&format!("addr add {}/24 dev {BRIDGE}", address(BRIDGE_HOST)))?;
        ip(&format!("link set dev {BRIDGE} up"))?;
        Ok(Network {
            members: Mutex::default(),
            blocked_links: Mutex::default(),
            relay: Mutex::default(),
        })
    }

    /// Adds a member. Returns its namespace and its address.
    pub fn add_member(&self) -> Result<(String, IpAddr), String> {
        let mut members = self.members.lock();
        *members += 1;
        let namespace = namespace(*members);
        let address = address(*members);
        let outside = format!("veth{members}");
        ip(&format!("netns add {namespace}"))?;
        ip(&format!("link add {outside} type veth peer name {INNER_INTERFACE} netns {namespace}"))?;
        ip(&format!("link set {outside} master {BRIDGE} up"))?;
        ip(&format!("-n {namespace} addr add {address}/24 dev {INNER_INTERFACE}"))?;
        ip(&format!("-n {namespace} link set {INNER_INTERFACE} up"))?;
        ip(&format!("-n {namespace} link set lo up"))?;
        Ok((namespace, address.into()))
    }

    /// Drops everything that one member sends to another. Members count from zero here, like a cluster's stores.
    pub fn block_link(&self, from: usize, to: usize) {
        let mut cuts = self.blocked_links.lock();
        if !cuts.contains(&(from, to)) {
            route("add", from, to);
            cuts.push((from, to));
        }
    }

    /// Sets the shape of one direction. `None` stands for the clients. This needs access to `/dev/net/tun`.
    pub fn shape_link(&self, from: Option<usize>, to: Option<usize>, shape: LinkShape) {
        let [from, to] = [from, to].map(|end| end.map_or(BRIDGE_HOST, member));
        let configure = |words: String| ip(&words).expect("a link can be shaped");
        let relay_device = |end| match end {
            BRIDGE_HOST => (String::new(), CLIENT_RELAY_INTERFACE),
            _ => (format!("-n {} ", namespace(end)), RELAY_INTERFACE),
        };

        let mut relay = self.relay.lock();
        let relay = relay.get_or_insert_with(PacketRelay::new);
        for end in [from, to] {
            if !relay.has_device(address(end)) {
                let (in_namespace, interface) = relay_device(end);
                let device = create_tun_device(interface).expect("a TUN device can be created");
                if end != BRIDGE_HOST {
                    configure(format!("link set {interface} netns {}", namespace(end)));
                }
                configure(format!("{in_namespace}link set {interface} mtu {MTU} up"));
                relay.add_device(address(end), device);
            }
        }
        relay.shape_link(address(from), address(to), shape);

        // The route of a blocked link has the metric 0, and so takes precedence.
        let (in_namespace, interface) = relay_device(from);
        configure(format!(
            "{in_namespace}route replace {}/32 dev {interface} src {} metric 1",
            address(to),
            address(from)
        ));
    }

    /// Returns how many packets the links have dropped since they got their present shapes.
    pub fn dropped_packets(&self) -> u64 {
        self.relay.lock().as_ref().map_or(0, PacketRelay::dropped_packets)
    }

    /// Unblocks all links. They keep their shapes.
    pub fn heal_partitions(&self) {
        let cuts = std::mem::take(&mut *self.blocked_links.lock());
        for (from, to) in cuts {
            route("del", from, to);
        }
    }
}

impl Drop for Network {
    /// Frees the names for the test's next network. The kernel would remove a namespace's devices only later.
    fn drop(&mut self) {
        for member in 1..=*self.members.get_mut() {
            let _ = ip(&format!("link del veth{member}"));
            let _ = ip(&format!("netns del {}", namespace(member)));
        }
        for interface in [CLIENT_RELAY_INTERFACE, BRIDGE] {
            let _ = ip(&format!("link del {interface}"));
        }
    }
}

fn route(verb: &str, from: usize, to: usize) {
    let namespace = namespace(member(from));
    let address = address(member(to));
    ip(&format!("-n {namespace} route {verb} blackhole {address}/32"))
        .unwrap_or_else(|reason| panic!("a route cannot be changed: {reason}"));
}

/// Converts the number of an instance, which counts from zero, to that of its member.
fn member(number: usize) -> u8 {
    u8::try_from(number + 1).expect("few members")
}

fn address(member: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 213, 0, member)
}

fn namespace(member: u8) -> String {
    format!("member-{member}")
}

/// Runs `ip` with these space-separated arguments.
fn ip(words: &str) -> Result<(), String> {
    let output = Command::new("ip").args(words.split(' ')).output();
    let output = output.map_err(|error| format!("the program ip cannot be run: {error}"))?;
    if output.status.success() {
        Ok(())
    } else {
        Err(format!("ip {words}: {}", String::from_utf8_lossy(&output.stderr).trim()))
    }
}
