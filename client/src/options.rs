//! Client configuration.

use std::path::PathBuf;
use std::time::Duration;

use flotilla_security::password::Password;
use flotilla_types::Limits;

use crate::error::Error;

/// How a client protects its connections and proves who it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Security {
    /// TLS 1.3. The client verifies each node's certificate against `ca.crt` and against the name that it dialled.
    Tls {
        /// The directory with `ca.crt`, `client.USER.crt` and `client.USER.key`. The files are read again for each new
        /// connection, so they can be renewed while the application runs.
        certs_dir: PathBuf,
        /// The user whose certificate the client presents. `None` presents no certificate.
        user: Option<String>,
    },
    /// No encryption and no authentication, for nodes that run with `--insecure`.
    Insecure,
}

/// The name and password with which a client logs in.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The user's name.
    pub user: String,
    /// The user's password.
    pub password: Password,
}

/// Whether a client connects to nodes other than those passed to [`Client::connect`](crate::Client::connect). It never
/// learns of any from a gateway.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[cfg_attr(feature = "args", derive(clap::ValueEnum))]
pub enum Discovery {
    /// Only if a given address is one that a node advertises, and so not a load balancer or a forwarded port.
    #[default]
    Auto,
    /// Also if the given addresses are those of a load balancer.
    Always,
    /// Use only the given addresses.
    Never,
}

/// Client configuration for [`Client::connect`](crate::Client::connect).
///
/// ```
/// use std::time::Duration;
///
/// let mut options = flotilla_client::Options::secure("certs", "app");
/// options.timeout = Duration::from_secs(5);
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Options {
    /// Whether and how to use TLS.
    pub security: Security,
    /// If set, the client logs in with this password, and logs in again whenever its token needs renewal. This requires
    /// TLS. Default: none.
    pub credentials: Option<Credentials>,
    /// Timeout for a request, including its retries. Writes are retried for at most one minute, because the cluster may
    /// not deduplicate older request ids. Default: 30 s.
    pub timeout: Duration,
    /// Whether `timeout` also ends a request whose data is still moving over a slow link. If false, it expires only
    /// while there is no progress. [`Client::with_timeout`](crate::Client::with_timeout) sets this. Default: false.
    pub hard_timeout: bool,
    /// Timeout for the first attempt of a request. It doubles after each attempt that times out. A request that makes
    /// no progress for longer is sent again. Default: 5 s.
    pub attempt_timeout: Duration,
    /// How long a node may send nothing, not even the response to a health check, before a waiting request is also
    /// sent to another node. This is the delay that a hung node causes. At most a quarter of the request's timeout is
    /// used. A new connection gets a quarter of this time, or all of it if there is no other address, and at most an
    /// eighth of the timeout. The default is the time that the cluster takes to replace a hung leader. Default: 1 s.
    pub silence_timeout: Duration,
    /// Timeout for establishing a TCP connection, and again for the TLS handshake. Default: 2 s.
    pub connect_timeout: Duration,
    /// Number of connections to each node, used round-robin. More than one helps only if the CPU core that drives a
    /// connection is the bottleneck. The shared stream uses a single connection. Default: 1.
    pub connections_per_node: usize,
    /// Whether single-key operations, batches and conditional transactions share one gRPC stream per node. This takes
    /// much less CPU than one RPC per operation. Default: true.
    pub streams: bool,
    /// Initial delay between attempts. It doubles, with jitter, up to `backoff_max`. Default: 10 ms.
    pub backoff_min: Duration,
    /// Maximum delay between attempts, unless a node requests a longer one. Default: 500 ms.
    pub backoff_max: Duration,
    /// Whether to retry a request that an overloaded cluster rejects. If false, the request fails at once with
    /// `OVERLOADED` and a retry delay. Turn this off in a service with open-loop load, where waiting requests would
    /// pile up. Default: true.
    pub wait_for_capacity: bool,
    /// Whether to discover and use nodes other than those passed to `connect`. Default: [`Discovery::Auto`].
    pub discovery: Discovery,
    /// Interval between refreshes of the node list. Default: 30 s.
    pub discovery_interval: Duration,
    /// Size limit for requests and responses, in bytes. Raise it if the cluster's size limits were raised. Default:
    /// enough for the cluster's default limits.
    pub message_bytes_max: usize,
    /// If set, connecting fails after this time if all addresses keep refusing the connection.
    pub refused_wait: Option<Duration>,
}

impl Options {
    /// Returns the default options for connecting with TLS and the certificate of `user` in `certs_dir`.
    #[must_use]
    pub fn secure(certs_dir: impl Into<PathBuf>, user: impl Into<String>) -> Self {
        Self::new(Security::Tls { certs_dir: certs_dir.into(), user: Some(user.into()) })
    }

    /// Returns the default options for connecting with TLS and logging in with a password. `certs_dir` needs to contain
    /// only `ca.crt`.
    #[must_use]
    pub fn with_password(certs_dir: impl Into<PathBuf>, user: impl Into<String>, password: Password) -> Self {
        let credentials = Some(Credentials { user: user.into(), password });
        Self { credentials, ..Self::new(Security::Tls { certs_dir: certs_dir.into(), user: None }) }
    }

    /// Checks that a password may be sent.
    pub(crate) fn check_encrypted(&self) -> Result<(), Error> {
        if self.security == Security::Insecure {
            let message =
                "a password is never sent without TLS: start the nodes with --certs-dir, or omit the password";
            return Err(Error::Tls { message: message.to_owned() });
        }
        Ok(())
    }

    /// Returns the default options for connecting to nodes that run with `--insecure`.
    #[must_use]
    pub fn insecure() -> Self {
        Self::new(Security::Insecure)
    }

    /// Returns the default options with the given `security`.
    #[must_use]
    pub fn new(security: Security) -> Self {
        Self {
            security,
            credentials: None,
            timeout: Duration::from_secs(30),
            hard_timeout: false,
            attempt_timeout: Duration::from_secs(5),
            silence_timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_secs(2),
            connections_per_node: 1,
            streams: true,
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_millis(500),
            wait_for_capacity: true,
            discovery: Discovery::Auto,
            discovery_interval: Duration::from_secs(30),
            message_bytes_max: Limits::default().message_bytes(),
            refused_wait: None,
        }
    }
}

/// Upper bound on timeouts, so that computing a deadline cannot overflow `Instant`.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(86_400);

/// Maximum time for which a write is retried. A range normally remembers request ids for deduplication at least this
/// long; only one with more than 1,000 transactions per second forgets them sooner.
pub(crate) const RETRY_WINDOW: Duration = Duration::from_secs(60);
