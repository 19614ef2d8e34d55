//! TCP proxies between processes: partitions and slow links without root and without a second machine.
//!
//! Every store advertises the address of a proxy of its own, and others, clients too, reach it only through that.
//! For each connection the proxy looks up in `/proc` which store owns the other end, so a test can cut one direction
//! between two stores.
//!
//! A cut stalls traffic, like a broken cable under TCP: neither side is notified, and the data arrives late and in
//! order when the cut is healed, unless one side has given up.
//!
//! A direction can also be given a [shape](crate::link_shape): delay, bandwidth and loss.
//!
//! Connections to a separate scheduler pass through no proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use skerry_base::time::{Clock, SystemClock};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{mpsc, watch};

use crate::link_shape::{LinkShape, ShapedLink, Transmission};

/// The size of the copy buffer.
const BUFFER_BYTES: usize = 64 << 10;
/// The most buffers that are in flight in one direction of a connection. The proxy then stops reading.
const BUFFERS_IN_FLIGHT_MAX: usize = 512;
/// A connection reads on this long before its last bytes are sent, so that a late timer wastes no bandwidth.
const READ_AHEAD: Duration = Duration::from_millis(5);

/// One end of a connection: a store's index, or `None` for any other process.
pub type LinkEnd = Option<usize>;

/// The proxies of a cluster. Dropping it closes all connections.
pub struct ProxySet {
    /// A separate runtime, because a test blocks its own threads while processes start.
    runtime: Option<Runtime>,
    /// Directions in which nothing gets through.
    blocked_links: watch::Sender<BTreeSet<(LinkEnd, LinkEnd)>>,
    shaped_links: ShapedLinks,
    /// The data directories of the stores, by which their processes are known.
    directories: watch::Sender<Vec<PathBuf>>,
}

impl ProxySet {
    #[allow(clippy::new_without_default)] // It starts a thread: nothing like a default.
    pub fn new() -> ProxySet {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        ProxySet {
            runtime: Some(runtime.expect("a thread can be started")),
            blocked_links: watch::Sender::default(),
            shaped_links: ShapedLinks::default(),
            directories: watch::Sender::default(),
        }
    }

    /// Opens a proxy to `store`, a port of the process that keeps its data in `directory`, and returns its address.
    /// Processes are numbered in the order of their first proxy.
    pub fn open(&self, directory: PathBuf, store: SocketAddr) -> SocketAddr {
        let mut number = 0;
        self.directories.send_modify(|directories| {
            number = directories.iter().take_while(|known| **known != directory).count();
            if number == directories.len() {
                directories.push(directory);
            }
        });

        let runtime = self.runtime.as_ref().expect("it is there until the end");
        let address = SocketAddr::from(([127, 0, 0, 1], crate::process::free_port()));
        // Bind before the address is published.
        let listener = std::net::TcpListener::bind(address).expect("a free port");
        listener.set_nonblocking(true).expect("a socket can be switched");

        let cuts = self.blocked_links.subscribe();
        let shapes = Arc::clone(&self.shaped_links);
        let directories = self.directories.subscribe();

        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("a listening socket");
            while let Ok((incoming, from)) = listener.accept().await {
                let cuts = cuts.clone();
                let shapes = Arc::clone(&shapes);
                let directories = directories.clone();
                tokio::spawn(async move {
                    let known = directories.borrow().clone();
                    let found =
                        tokio::task::spawn_blocking(move || socket_owner(from, address, &known));
                    let end = found.await.unwrap_or(None);
                    // Both sides see its failure as a closed connection.
                    let _ = relay(incoming, store, (end, Some(number)), &cuts, &shapes).await;
                });
            }
        });

        address
    }

    /// Lets nothing through in this direction.
    pub fn block_link(&self, from: LinkEnd, to: LinkEnd) {
        self.blocked_links.send_modify(|cuts| cuts.extend([(from, to)]));
    }

    /// Sets the delay, bandwidth and loss of this direction, also for connections that are already open.
    pub fn shape_link(&self, from: LinkEnd, to: LinkEnd, shape: LinkShape) {
        let number = |end: LinkEnd| end.map_or(0, |store| store as u64 + 1);
        let seed = (number(from) << 32) + number(to);
        self.shaped_links.lock().insert((from, to), ShapedLink::new(shape, seed));
    }

    /// Unblocks all links. They keep their shapes.
    pub fn heal_partitions(&self) {
        self.blocked_links.send_modify(BTreeSet::clear);
    }
}

impl Drop for ProxySet {
    fn drop(&mut self) {
        // Do not wait for the shutdown, because this may run inside another runtime.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

type BlockedLinks = watch::Receiver<BTreeSet<(LinkEnd, LinkEnd)>>;
type ShapedLinks = Arc<Mutex<BTreeMap<(LinkEnd, LinkEnd), ShapedLink>>>;

/// Carries bytes both ways until one side closes.
async fn relay(
    incoming: TcpStream,
    store: SocketAddr,
    (from, to): (LinkEnd, LinkEnd),
    cuts: &BlockedLinks,
    shapes: &ShapedLinks,
) -> io::Result<()> {
    let mut watched = cuts.clone();
    // A cut also blocks new connections.
    wait_until_unblocked(&mut watched, (from, to)).await;

    let outgoing = TcpStream::connect(store).await?;
    incoming.set_nodelay(true)?;
    outgoing.set_nodelay(true)?;

    let (from_incoming, to_incoming) = incoming.into_split();
    let (from_store, to_store) = outgoing.into_split();
    tokio::select! {
        output = copy_one_way(from_incoming, to_store, (from, to), cuts.clone(), shapes) => output,
        output = copy_one_way(from_store, to_incoming, (to, from), cuts.clone(), shapes) => output,
    }
}

/// Copies until `source` ends and all its bytes have arrived.
async fn copy_one_way(
    mut source: impl AsyncRead + Unpin,
    mut target: impl AsyncWrite + Unpin,
    direction: (LinkEnd, LinkEnd),
    mut cuts: BlockedLinks,
    shapes: &ShapedLinks,
) -> io::Result<()> {
    // Sending and delivering run concurrently, so that a delay does not limit the throughput.
    let (in_flight, mut arriving) = mpsc::channel::<(Duration, Vec<u8>)>(BUFFERS_IN_FLIGHT_MAX);

    let send = async move {
        let mut buffer = vec![0; BUFFER_BYTES];
        // After a reset too, the bytes that are in flight still arrive.
        while let Ok(count @ 1..) = source.read(&mut buffer).await {
            wait_until_unblocked(&mut cuts, direction).await;
            let Transmission { sent_at, arrives_at } = transmit(shapes, direction, count);
            if in_flight.send((arrives_at, buffer[..count].to_vec())).await.is_err() {
                break;
            }
            // Each connection queues one buffer at a time, so they share the bandwidth.
            sleep_until(sent_at.saturating_sub(READ_AHEAD)).await;
        }
        drop(in_flight);
        io::Result::Ok(())
    };
    let deliver = async move {
        while let Some((arrives_at, bytes)) = arriving.recv().await {
            sleep_until(arrives_at).await;
            target.write_all(&bytes).await?;
        }
        io::Result::Ok(())
    };

    tokio::try_join!(send, deliver)?;
    Ok(())
}

/// Queues bytes on a link. Without a shape, they are due at once.
fn transmit(shapes: &ShapedLinks, direction: (LinkEnd, LinkEnd), bytes: usize) -> Transmission {
    let mut shapes = shapes.lock();
    let link = shapes.get_mut(&direction);
    link.map(|link| link.transmit(bytes, SystemClock.monotonic())).unwrap_or_default()
}

async fn sleep_until(deadline: Duration) {
    if let Some(remaining) = deadline.checked_sub(SystemClock.monotonic()) {
        crate::wait::sleep_for_async(remaining).await;
    }
}

async fn wait_until_unblocked(cuts: &mut BlockedLinks, direction: (LinkEnd, LinkEnd)) {
    // An error means that the proxies are shutting down.
    let _ = cuts.wait_for(|cuts| !cuts.contains(&direction)).await;
}

/// Which store has the socket at `from` that is connected to `to`.
fn socket_owner(from: SocketAddr, to: SocketAddr, directories: &[PathBuf]) -> LinkEnd {
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let inode = socket_inode(&table, from, to)?;
    let link = PathBuf::from(format!("socket:[{inode}]"));

    for process in fs::read_dir("/proc").ok()?.flatten() {
        let Ok(arguments) = fs::read(process.path().join("cmdline")) else { continue };
        let mut words = arguments.split(|byte| *byte == 0);
        let place = |word: &[u8]| directories.iter().position(|known| is_path(known, word));
        let Some(number) = words.find_map(place) else { continue };

        let Ok(files) = fs::read_dir(process.path().join("fd")) else { continue };
        if files.flatten().any(|file| fs::read_link(file.path()).is_ok_and(|target| target == link))
        {
            return Some(number);
        }
    }

    None
}

fn is_path(path: &Path, word: &[u8]) -> bool {
    path.as_os_str().as_encoded_bytes() == word
}

/// Finds the socket's inode in `/proc/net/tcp`.
fn socket_inode(table: &str, from: SocketAddr, to: SocketAddr) -> Option<&str> {
    // Addresses are in hexadecimal; all are on this machine, so ports say enough.
    let ends_with = |field: &str, port: u16| field.ends_with(&format!(":{port:04X}"));
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_it = ends_with(fields.get(1)?, from.port()) && ends_with(fields.get(2)?, to.port());
        is_it.then_some(*fields.get(9)?)
    })
}

#[cfg(target_os = "linux")]
#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_socket_is_found_by_its_addresses() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let to = listener.local_addr().expect("an address");
        let stream = TcpStream::connect(to).expect("a connection");
        let from = stream.local_addr().expect("an address");
        let table = fs::read_to_string("/proc/net/tcp").expect("Linux");
        let inode = socket_inode(&table, from, to).expect("the connection is listed");
        let mine = fs::read_dir("/proc/self/fd").expect("open files").flatten();
        let links: Vec<PathBuf> = mine.filter_map(|file| fs::read_link(file.path()).ok()).collect();
        assert!(links.contains(&PathBuf::from(format!("socket:[{inode}]"))));
        // No process was started with this directory.
        assert_eq!(socket_owner(from, to, &[PathBuf::from("/no/such/directory")]), None);
    }
}
