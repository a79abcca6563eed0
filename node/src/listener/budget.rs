//! Divides the process's limit on open files (`RLIMIT_NOFILE`) among storage and the kinds of connections.
//!
//! The kernel has one pool of descriptors for files and sockets. If connections emptied it, the storage engines could
//! not create their next file, and the node would have to exit. Each consumer therefore has a fixed share, and clients
//! get what remains.

pub use flotilla_storage::os::open_files::limit as open_file_limit;
use flotilla_storage::os::open_files::storage_share;
use thiserror::Error;

use super::ConnectionLimits;

/// The lowest supported limit. It is the default soft limit on Linux.
const LIMIT_MIN: usize = 1024;
/// Descriptors for everything else: standard streams, event queues, listening sockets, the connection that each port
/// is about to reject, name resolution, the temporary file of SQL, and reads of certificates and of /proc.
const PROCESS_FILES: usize = 32;
/// Bounds of the share for each direction of peer connections. A node keeps three connections to each peer, and
/// opens others briefly for snapshots and RPCs.
const PEER_FILES: (usize, usize) = (128, 8192);
/// Bounds of the share of the HTTP port, which serves probes, scrapes and the console.
const HTTP_FILES: (usize, usize) = (32, 256);

/// By default, a process accepts one client connection for this much of its memory budget. An idle one needs about a
/// tenth of it.
const MEMORY_PER_CLIENT: usize = 512 << 10;

/// The limit on open files is too low to run on.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error(
    "the limit on open files is {0}, but at least {LIMIT_MIN} are needed; raise the hard limit with `ulimit -n`, \
     LimitNOFILE in a systemd unit, or `--ulimit nofile` for a container"
)]
pub struct TooFewFiles(usize);

/// The maximum number of connections of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileBudget {
    pub(super) clients: usize,
    /// Connections accepted on the peer port.
    pub(super) peers: usize,
    /// Connections to the peer ports of other nodes.
    pub(super) dialled: usize,
    pub(super) http: usize,
}

impl FileBudget {
    /// Divides `limit` descriptors for a node, after setting aside the share of its store.
    ///
    /// # Errors
    /// Fails if `limit` is below 1,024.
    pub fn for_node(limit: usize) -> Result<Self, TooFewFiles> {
        let budget = Self::for_gateway(limit)?;
        let peers = budget.dialled;
        Ok(Self { clients: budget.clients - storage_share(limit) - peers, peers, ..budget })
    }

    /// Lowers the number of client connections to what `memory_bytes` allows, unless `limits` has an explicit number.
    #[must_use]
    pub fn within_memory(self, memory_bytes: usize, limits: ConnectionLimits) -> Self {
        let allowed = if limits.clients_max.is_some() { usize::MAX } else { memory_bytes / MEMORY_PER_CLIENT };
        Self { clients: self.clients.min(allowed), ..self }
    }

    /// Divides `limit` descriptors for a process that has neither a store nor a peer port.
    ///
    /// # Errors
    /// Fails if `limit` is below 1,024.
    pub fn for_gateway(limit: usize) -> Result<Self, TooFewFiles> {
        if limit < LIMIT_MIN {
            return Err(TooFewFiles(limit));
        }
        let dialled = (limit / 16).clamp(PEER_FILES.0, PEER_FILES.1);
        let http = (limit / 64).clamp(HTTP_FILES.0, HTTP_FILES.1);
        Ok(Self { clients: limit - PROCESS_FILES - dialled - http, peers: 0, dialled, http })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up_to_the_limit() {
        for limit in (LIMIT_MIN..5000).chain([20_000, 65_536, 1 << 20, 1 << 30]) {
            let FileBudget { clients, peers, dialled, http } = FileBudget::for_node(limit).unwrap();
            assert_eq!(clients + peers + dialled + http + PROCESS_FILES + storage_share(limit), limit);
            assert!(clients >= 192, "{clients} clients with a limit of {limit}");
        }
        assert_eq!(FileBudget::for_node(LIMIT_MIN - 1), Err(TooFewFiles(LIMIT_MIN - 1)));
    }
}
