//! Finds the local process that has opened a TCP connection, by reading `/proc`.
//!
//! A scan takes milliseconds, and nodes open hundreds of connections at once. With one scan for each, connections would
//! time out while they wait, and be opened again. All connections that wait therefore share the next scan.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use parking_lot::Mutex;
use procfs::process::FDTarget;

/// The number of scans after which a connection counts as closed. Reading `/proc/net/tcp` is not atomic, and can miss
/// an entry while other sockets close.
const SCANS_MAX: usize = 3;

/// The local and the remote port of a socket. Both are needed, because connections to different peers can share a
/// local port.
type Ports = [u16; 2];

/// The connections of the processes that have one of some markers on their command line.
pub(crate) struct Owners {
    markers: Vec<String>,
    /// The start times and the results of the latest scans, oldest first.
    scans: Mutex<VecDeque<(Instant, BTreeMap<Ports, usize>)>>,
}

impl Owners {
    /// A marker is matched against the arguments of a process, each followed by a NUL byte.
    pub(crate) fn new(markers: Vec<String>) -> Self {
        Self { markers, scans: Mutex::default() }
    }

    /// Returns the position of the marker of the process whose socket has `ports`, and was connected at `since`.
    /// Returns `None` if the socket has been closed, or belongs to another process. Blocks.
    pub(crate) fn find(&self, ports: Ports, since: Instant) -> Option<usize> {
        let mut scans = self.scans.lock();
        loop {
            // In an earlier scan, the ports may have belonged to another connection.
            let later: Vec<_> = scans.iter().filter(|(began, _)| *began >= since).collect();
            let owner = later.iter().find_map(|(_, owners)| owners.get(&ports).copied());
            if owner.is_some() || later.len() == SCANS_MAX {
                return owner;
            }
            if scans.len() == SCANS_MAX {
                scans.pop_front();
            }
            let began = Instant::now();
            scans.push_back((began, self.scan()));
        }
    }

    fn scan(&self) -> BTreeMap<Ports, usize> {
        let table = std::fs::read_to_string("/proc/net/tcp").unwrap_or_default();
        let sockets: BTreeMap<u64, Ports> = table.lines().filter_map(established).collect();
        let mut owners = BTreeMap::new();
        for process in procfs::process::all_processes().into_iter().flatten().flatten() {
            let command = process.cmdline().unwrap_or_default().join("\0") + "\0";
            let Some(owner) = self.markers.iter().position(|marker| command.contains(marker.as_str())) else {
                continue;
            };
            for fd in process.fd().into_iter().flatten().flatten() {
                if let FDTarget::Socket(inode) = fd.target
                    && let Some(ports) = sockets.get(&inode)
                {
                    owners.insert(*ports, owner);
                }
            }
        }
        owners
    }
}

/// Returns the inode and the ports in a line of `/proc/net/tcp`, if its connection is established. Unlike procfs, does
/// not parse the other lines, of which there can be thousands.
fn established(line: &str) -> Option<(u64, Ports)> {
    let (_, fields) = line.split_once(':')?;
    // The two addresses and the state have fixed widths: " 0100007F:1F90 0100007F:C350 01".
    if fields.get(29..31)? != "01" {
        return None;
    }
    let port = |at: usize| u16::from_str_radix(fields.get(at..at + 4)?, 16).ok();
    let inode = fields.split_ascii_whitespace().nth(8)?.parse().ok()?;
    Some((inode, [port(10)?, port(24)?]))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn waiting_connections_share_the_scans() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let streams: Vec<_> = (0..20).map(|_| TcpStream::connect(address).unwrap()).collect();
        let name = std::env::current_exe().unwrap();
        let markers = ["no-such-process", name.file_name().unwrap().to_str().unwrap()].map(str::to_owned);
        let (owners, since) = (Owners::new(markers.to_vec()), Instant::now());

        let local_port = |stream: &TcpStream| stream.local_addr().unwrap().port();
        assert_eq!(owners.find([local_port(&streams[0]), 1], since), None, "the remote port differs");
        let latest = owners.scans.lock()[SCANS_MAX - 1].0;
        for stream in &streams {
            assert_eq!(owners.find([local_port(stream), address.port()], since), Some(1));
        }
        assert_eq!(owners.find([1, 1], since), None);
        assert_eq!(owners.scans.lock()[SCANS_MAX - 1].0, latest);
    }
}
