//! Delays, limits and drops the packets between the members of a [network](crate::network).
//!
//! The kernel's `netem` could do this, but many kernels are built without it. Instead, each member has a TUN device,
//! and routes a shaped link through it. The relay reads a packet from the sender's device, and writes it to the
//! receiver's when it is due. TCP therefore sees real delay and loss, and its congestion control reacts to them.

use std::collections::BTreeMap;
use std::ffi::{c_int, c_short};
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{Opcode, Updater, ioctl, opcode};
use skerry_base::time::{Clock, SystemClock};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;

use crate::link_shape::{LinkShape, ShapedLink};
use crate::wait::sleep_for_async;

/// The size of jumbo frames. Smaller packets would cost the relay more CPU time.
pub(crate) const MTU: usize = 9_000;
/// The most packets that are in flight in one direction. Further ones are dropped.
const PACKETS_IN_FLIGHT_MAX: usize = 16_384;

type Device = Arc<AsyncFd<File>>;
/// The shaped directions, by sender and receiver.
type Directions = Arc<Mutex<BTreeMap<(Ipv4Addr, Ipv4Addr), Direction>>>;

struct Direction {
    link: ShapedLink,
    /// Packets, each with the time of its arrival.
    in_flight: mpsc::Sender<(Duration, Vec<u8>)>,
    dropped_packets: u64,
}

impl Direction {
    fn send(&mut self, packet: &[u8]) {
        if !self.link.filters_out(packet.len(), opens_connection(packet))
            && let Some(arrives_at) =
                self.link.transmit_packet(packet.len(), SystemClock.monotonic())
        {
            let _dropped_if_full = self.in_flight.try_send((arrives_at, packet.to_vec()));
        } else {
            self.dropped_packets += 1;
        }
    }
}

pub(crate) struct PacketRelay {
    /// A separate runtime, so that a busy test does not delay packets.
    runtime: Option<Runtime>,
    devices: BTreeMap<Ipv4Addr, Device>,
    directions: Directions,
}

impl PacketRelay {
    pub(crate) fn new() -> PacketRelay {
        // A network does not get slower when its machines are busy. On Linux, this affects only the calling thread.
        let raise_priority = || {
            let _needs_root = rustix::process::setpriority_process(None, -10);
        };
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .on_thread_start(raise_priority)
            .enable_all()
            .build();

        PacketRelay {
            runtime: Some(runtime.expect("a thread can be started")),
            devices: BTreeMap::new(),
            directions: Directions::default(),
        }
    }

    fn runtime(&self) -> &Runtime {
        self.runtime.as_ref().expect("it is there until the end")
    }

    pub(crate) fn has_device(&self, member: Ipv4Addr) -> bool {
        self.devices.contains_key(&member)
    }

    /// Begins to relay the packets of a member's device.
    #[allow(unsafe_code, reason = "tokio has no safe way to poll a device")]
    pub(crate) fn add_device(&mut self, member: Ipv4Addr, file: File) {
        let device = {
            let _entered = self.runtime().enter();
            // SAFETY: A `File` owns its descriptor, and keeps it open until it is dropped.
            let registered = unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) };
            Arc::new(registered.expect("it can be polled"))
        };
        self.runtime().spawn(receive(member, Arc::clone(&device), Arc::clone(&self.directions)));
        self.devices.insert(member, device);
    }

    /// Sets the shape of one direction between two members that have devices. Packets in flight still arrive.
    pub(crate) fn shape_link(&self, from: Ipv4Addr, to: Ipv4Addr, shape: LinkShape) {
        let (in_flight, arriving) = mpsc::channel(PACKETS_IN_FLIGHT_MAX);
        self.runtime().spawn(deliver(arriving, Arc::clone(&self.devices[&to])));

        let seed = (u64::from(from.to_bits()) << 32) + u64::from(to.to_bits());
        let link = ShapedLink::new(shape, seed);
        self.directions
            .lock()
            .insert((from, to), Direction { link, in_flight, dropped_packets: 0 });
    }

    /// Returns how many packets the links have dropped since they got their present shapes.
    pub(crate) fn dropped_packets(&self) -> u64 {
        self.directions.lock().values().map(|direction| direction.dropped_packets).sum()
    }
}

impl Drop for PacketRelay {
    fn drop(&mut self) {
        // Do not wait for the shutdown, because this may run inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Queues each packet that a member sends on the link to its destination.
async fn receive(from: Ipv4Addr, device: Device, directions: Directions) {
    let mut buffer = vec![0; MTU];
    loop {
        let read = device.async_io(Interest::READABLE, |mut file| file.read(&mut buffer)).await;
        let Ok(length) = read else { return };
        let packet = &buffer[..length];

        if let Some(to) = destination(packet)
            && let Some(direction) = directions.lock().get_mut(&(from, to))
        {
            direction.send(packet);
        }
    }
}

async fn deliver(mut arriving: mpsc::Receiver<(Duration, Vec<u8>)>, device: Device) {
    while let Some((arrives_at, packet)) = arriving.recv().await {
        if let Some(remaining) = arrives_at.checked_sub(SystemClock.monotonic()) {
            sleep_for_async(remaining).await;
        }
        let _dropped_on_error = device.get_ref().write_all(&packet);
    }
}

/// Returns the destination of an IPv4 packet, and `None` for any other packet.
fn destination(packet: &[u8]) -> Option<Ipv4Addr> {
    let octets: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    let version = packet[0] >> 4;
    (version == 4).then_some(Ipv4Addr::from(octets))
}

/// Returns whether an IPv4 packet is the first of a TCP handshake.
fn opens_connection(packet: &[u8]) -> bool {
    const TCP: u8 = 6;
    const SYN: u8 = 0x02;
    const ACK: u8 = 0x10;

    let protocol = packet[9];
    let header_bytes = 4 * usize::from(packet[0] & 0x0f);
    let tcp_flags = packet.get(header_bytes + 13);
    protocol == TCP && tcp_flags.is_some_and(|flags| flags & (SYN | ACK) == SYN)
}

/// Creates a device that exists until the file is closed. Each read or write of the file carries one IP packet.
#[allow(unsafe_code, reason = "only an ioctl creates a TUN device")]
pub(crate) fn create_tun_device(name: &str) -> io::Result<File> {
    const TUNSETIFF: Opcode = opcode::write::<c_int>(b'T', 202);
    const IFF_TUN: c_short = 0x0001;
    const IFF_NO_PI: c_short = 0x1000;

    /// The kernel's `struct ifreq`.
    #[repr(C)]
    #[derive(Default)]
    struct InterfaceRequest {
        name: [u8; 16],
        flags: c_short,
        padding: [u8; 22],
    }

    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open("/dev/net/tun", flags, Mode::empty())?);
    let mut request = InterfaceRequest { flags: IFF_TUN | IFF_NO_PI, ..Default::default() };
    request.name[..name.len()].copy_from_slice(name.as_bytes());

    // SAFETY: TUNSETIFF reads and writes one `struct ifreq`. The request has its size, and any bytes are valid in it.
    unsafe { ioctl(&file, Updater::<TUNSETIFF, _>::new(&mut request)) }?;
    Ok(file)
}
