//! The one path through which a process accepts connections on any port, and dials other nodes
//! (docs/design/adr/0021-tls-and-one-listener.md).
//!
//! ```text
//!  accept ─► take a slot ─► TLS handshake ─► the protocol's handshake ─► requests
//!            slots.rs       tls.rs           http2.rs, http1.rs, Raft
//!                           └────────── one deadline ──────────┘
//! ```
//!
//! The module guarantees that:
//!
//! - Connections never use the file descriptors of storage, and no port uses those of another port ([`FileBudget`]).
//! - A connection that has not authenticated cannot keep others out: on a full port, a new connection replaces it.
//! - No user can take all connections of the client and SQL ports, and an administrator can always connect.
//! - A connection is closed if it does not complete its handshakes in time, or stops reading.
//! - TLS handshakes run on a thread of their own, so a flood of them does not delay heartbeats or requests.
//! - New certificates take effect without a restart, and a connection is closed once the certificate of its other end
//!   has expired, is revoked or is no longer trusted.
//!
//! It verifies certificates, but does not decide what their owners may do. Servers do that for each request, with the
//! [`ConnectionInfo`] in its extensions.

mod accept;
mod budget;
mod certificates;
mod connection;
mod dial;
pub mod http1;
pub mod http2;
mod mismatch;
mod postgres;
mod rejections;
mod slots;
mod stream;
mod tls;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

pub use flotilla_security::tls::Port;
use flotilla_security::tls::{NodeTls, TlsError};
use thiserror::Error;

pub use self::accept::Listener;
pub(crate) use self::accept::is_disconnect;
pub use self::budget::{FileBudget, TooFewFiles, open_file_limit};
pub use self::certificates::CertificateStatus;
pub use self::connection::{Connection, ConnectionInfo, Control};
pub use self::dial::{DialError, Dialer};
pub use self::slots::remote_host;
pub use self::stream::Stream;
use self::tls::Tls;

/// The limits on connections that an operator can set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionLimits {
    /// Maximum number of client connections, if it should be lower than the [`FileBudget`] allows.
    pub clients_max: Option<usize>,
    /// Time in which a new connection must complete the TLS handshake and the handshake of its protocol.
    pub handshake_timeout: Duration,
}

impl Default for ConnectionLimits {
    fn default() -> Self {
        Self { clients_max: None, handshake_timeout: Duration::from_secs(10) }
    }
}

/// The reason why [`Sockets`] could not be set up.
#[derive(Debug, Error)]
pub enum SocketsError {
    /// The certificate directory cannot be used.
    #[error(transparent)]
    Certificates(#[from] TlsError),
    /// The thread for TLS handshakes could not be started.
    #[error("cannot start the thread for TLS handshakes: {0}")]
    Thread(#[from] io::Error),
}

/// Creates the listeners and the dialer of a process, which share its certificates and its file descriptors.
pub struct Sockets {
    /// `None` with `--insecure`.
    tls: Option<Arc<Tls>>,
    budget: FileBudget,
    /// The client, SQL and etcd ports share one limit.
    client_slots: Arc<slots::Slots>,
    handshake_timeout: Duration,
    dialer: Dialer,
}

impl Sockets {
    /// Loads the certificates in `certs_dir`, and reloads them for as long as a listener or a dialer exists. Without a
    /// directory, all connections are plaintext.
    ///
    /// # Errors
    /// Fails if a certificate or key is missing or invalid.
    pub async fn open(
        certs_dir: Option<PathBuf>,
        limits: ConnectionLimits,
        mut budget: FileBudget,
    ) -> Result<Self, SocketsError> {
        let tls = match certs_dir {
            Some(dir) => {
                let loaded = tokio::task::spawn_blocking(move || NodeTls::load(&dir)).await;
                Some(Tls::start(loaded.map_err(io::Error::other)??)?)
            }
            None => None,
        };
        match limits.clients_max {
            Some(requested) if requested > budget.clients => tracing::warn!(
                requested,
                allowed = budget.clients,
                "the limit on open files allows fewer client connections than --connections-max; raise that limit"
            ),
            Some(requested) => budget.clients = requested,
            None => {}
        }
        let dialer = Dialer::new(tls.clone(), budget.dialled);
        let client_slots = accept::slots(Port::Client, budget.clients, tls.is_some());
        Ok(Self { tls, budget, client_slots, handshake_timeout: limits.handshake_timeout, dialer })
    }

    /// Binds `address` as the given port. Call it once for each port, because the listener takes the port's whole share
    /// of the file descriptors.
    ///
    /// # Errors
    /// Fails if the address cannot be resolved or bound.
    pub async fn bind(&self, port: Port, address: &str) -> io::Result<Listener> {
        let slots = match port {
            Port::Client | Port::Sql | Port::Etcd => Arc::clone(&self.client_slots),
            Port::Peer => accept::slots(port, self.budget.peers, self.tls.is_some()),
            Port::Http => accept::slots(port, self.budget.http, self.tls.is_some()),
        };
        Listener::bind(address, port, slots, self.tls.clone(), self.handshake_timeout).await
    }

    /// Returns whether connections use TLS.
    #[must_use]
    pub const fn is_secure(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the dialer for connections to the peer ports of nodes.
    #[must_use]
    pub fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }

    /// Logs a warning if connections are not encrypted, or if the node certificate does not cover one of the
    /// `advertised` addresses (`host:port`). The latter is checked again after every reload. It is not an error,
    /// because a new certificate needs no restart.
    pub fn log_warnings<'a>(&self, advertised: impl IntoIterator<Item = &'a String>) {
        let Some(tls) = &self.tls else {
            tracing::warn!(
                "running with --insecure: nothing is encrypted, and anyone who can reach a port can read and write \
                 all data"
            );
            return;
        };
        tls.certificates.set_advertised(advertised.into_iter().cloned().collect());
    }

    /// Returns the status of this process's own certificate, on which its readiness depends.
    #[must_use]
    pub fn certificate_status(&self) -> CertificateStatus {
        CertificateStatus(self.tls.as_ref().map(|tls| Arc::clone(&tls.certificates)))
    }
}
