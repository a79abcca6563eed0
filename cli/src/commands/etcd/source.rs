//! Reads the etcd cluster that an import copies.

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use etcd_client::{ConnectOptions, GetOptions, GetResponse, ResponseHeader};
use flotilla_client::args::password;
use flotilla_client::{Password, Socket};
use flotilla_proto::v1;
use flotilla_security::tls::{ALPN_GRPC, server_name};
use futures::{StreamExt, TryStreamExt, stream};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, crypto};
use tonic::Code;
use tonic::codegen::StdError;
use tonic::transport::{Endpoint, Uri};

use crate::args::EtcdImportArgs;
use crate::failure::Failure;

/// The size at which a page aims, and the limit on its keys. Pages are large because etcd counts all remaining keys for
/// each one. The limit bounds what etcd loads when large values follow small ones.
const PAGE_BYTES: usize = 16 << 20;
const PAGE_KEYS_MAX: usize = 10_000;
/// The first page is small, because nothing is known about the values yet. Each is at most this much larger than the
/// one before.
const PAGE_GROWTH: usize = 8;
/// A larger response is discarded, and requested again with fewer keys.
const RESPONSE_BYTES_MAX: usize = 256 << 20;
/// Number of leases that are read concurrently.
const LEASE_READS: usize = 32;
/// The attempts of a request beyond one for each member, and the pause between attempts. They outlast an election.
const EXTRA_ATTEMPTS: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The revision of the source that is copied.
#[derive(Debug, Clone, Copy)]
pub(super) struct Snapshot {
    pub(super) cluster_id: u64,
    pub(super) revision: i64,
    pub(super) raft_term: u64,
    pub(super) keys: u64,
}

impl Snapshot {
    /// Checks that a response shows the source still at this revision.
    fn check(&self, response: &GetResponse) -> Result<(), Failure> {
        let header = header(response)?;
        if header.cluster_id() != self.cluster_id {
            return Err(Failure::Stopped("the URLs in --from belong to different etcd clusters".to_owned()));
        }
        if header.revision() == self.revision {
            return Ok(());
        }
        Err(Failure::Stopped(format!(
            "the source has changed during the import, from revision {} to {}: stop all its writers and import again; \
             an expiring lease also writes, so wait until the leases of the stopped clients have expired",
            self.revision,
            header.revision()
        )))
    }
}

/// The position of the next page.
pub(super) struct Cursor {
    start: Vec<u8>,
    keys_max: usize,
}

impl Cursor {
    pub(super) fn first() -> Self {
        Self { start: vec![0], keys_max: PAGE_GROWTH }
    }
}

struct Member {
    url: String,
    /// `host:port`.
    address: String,
    tls: Option<TlsConnector>,
    client: OnceCell<etcd_client::Client>,
}

/// A client that uses one member until a request fails, and then the next one.
pub(super) struct Source {
    members: Vec<Member>,
    /// The index of the member in use.
    current: AtomicUsize,
    user: Option<(String, Password)>,
    timeout: Duration,
}

impl Source {
    /// Checks the options and reads their files, but does not connect. `timeout` applies to each attempt of a request.
    pub(super) fn new(args: &EtcdImportArgs, timeout: Duration) -> Result<Self, Failure> {
        let identity = args.from_cert.as_deref().zip(args.from_key.as_deref());
        let tls = args.from_cacert.as_deref().map(|ca| tls_connector(ca, identity)).transpose()?;
        let members = args.from.iter().map(|url| Member::new(url, tls.as_ref())).collect::<Result<_, _>>()?;
        let read_password = |user: &String| match &args.from_password_file {
            Some(file) => password::from_file(file),
            None => password::prompt(&format!("Password of {user} in the source: "), "--from-password-file"),
        };
        let password = args.from_user.as_ref().map(read_password).transpose().map_err(Failure::Usage)?;
        Ok(Self { members, current: AtomicUsize::new(0), user: args.from_user.clone().zip(password), timeout })
    }

    /// Returns the current revision.
    pub(super) async fn snapshot(&self) -> Result<Snapshot, Failure> {
        let response = self.get(&[0], GetOptions::new().with_from_key().with_count_only()).await?;
        let (header, keys) = (header(&response)?, response.count().unsigned_abs());
        Ok(Snapshot {
            cluster_id: header.cluster_id(),
            revision: header.revision(),
            raft_term: header.raft_term(),
            keys,
        })
    }

    /// Checks with a linearizable read that nothing was written since `snapshot`.
    pub(super) async fn check_unchanged(&self, snapshot: &Snapshot) -> Result<(), Failure> {
        snapshot.check(&self.get(&[0], GetOptions::new().with_count_only()).await?)
    }

    /// Returns the leases that exist now, because etcd cannot read them at a revision.
    pub(super) async fn leases(&self) -> Result<Vec<v1::EtcdLease>, Failure> {
        let listed = self.call(|mut client| async move { client.leases().await }).await?;
        let ids: Vec<i64> = listed.leases().iter().map(etcd_client::LeaseStatus::id).collect();
        let read = |id| async move {
            let lease = self.call(move |mut client| async move { client.lease_time_to_live(id, None).await }).await?;
            Ok::<_, Failure>(v1::EtcdLease { id, ttl_seconds: lease.granted_ttl() })
        };
        let mut leases: Vec<_> = stream::iter(ids).map(read).buffer_unordered(LEASE_READS).try_collect().await?;
        // The TTL of a lease that has just ended is zero.
        leases.retain(|lease| lease.ttl_seconds > 0);
        Ok(leases)
    }

    /// Returns the keys of `snapshot` from `cursor` on, and the cursor for the rest. Fails if the source has changed.
    pub(super) async fn page(
        &self,
        snapshot: &Snapshot,
        Cursor { start, mut keys_max }: Cursor,
    ) -> Result<(Vec<v1::EtcdKey>, Option<Cursor>), Failure> {
        let mut response = loop {
            let options = GetOptions::new().with_from_key().with_revision(snapshot.revision);
            match self.get(&start, options.with_limit(keys_max as i64)).await {
                Ok(response) => break response,
                Err(error) => {
                    // A compaction beyond the revision, which is also OUT_OF_RANGE, implies a change.
                    self.check_unchanged(snapshot).await?;
                    let may_be_large = [Code::OutOfRange, Code::ResourceExhausted, Code::DeadlineExceeded];
                    if keys_max == 1 || !may_be_large.contains(&error.code) {
                        return Err(error.into());
                    }
                    keys_max = keys_max.div_ceil(PAGE_GROWTH);
                }
            }
        };
        snapshot.check(&response)?;
        let keys: Vec<_> = response.take_kvs().into_iter().map(key_message).collect();
        let bytes = keys.iter().map(|key| key.key.len() + key.value.len()).sum();
        let cursor = keys
            .last()
            .filter(|_| response.more())
            .map(|last| Cursor { start: [&last.key[..], &[0]].concat(), keys_max: next_page_keys(keys.len(), bytes) });
        Ok((keys, cursor))
    }

    async fn get(&self, key: &[u8], options: GetOptions) -> Result<GetResponse, SourceError> {
        self.call(|client| {
            let mut kv = client.kv_client().max_decoding_message_size(RESPONSE_BYTES_MAX);
            let (key, options) = (key.to_vec(), options.clone());
            async move { kv.get(key, Some(options)).await }
        })
        .await
    }

    /// Sends a read, and repeats it on the other members while they are unavailable.
    async fn call<T, F>(&self, request: impl Fn(etcd_client::Client) -> F) -> Result<T, SourceError>
    where
        F: Future<Output = Result<T, etcd_client::Error>>,
    {
        let (mut index, mut attempts) = (self.current.load(Ordering::Relaxed), 0);
        loop {
            let member = &self.members[index];
            let attempt = async {
                let client = member.client.get_or_try_init(|| member.connect(self.user.as_ref())).await?;
                request(client.clone()).await
            };
            let (code, message) = match tokio::time::timeout(self.timeout, attempt).await {
                Ok(Ok(response)) => {
                    self.current.store(index, Ordering::Relaxed);
                    return Ok(response);
                }
                Ok(Err(etcd_client::Error::GRpcStatus(status))) => describe(&status),
                Ok(Err(error)) => (Code::Internal, error.to_string()),
                Err(_) => (Code::DeadlineExceeded, format!("no response within {:?} (--timeout)", self.timeout)),
            };
            attempts += 1;
            let attempts_max = match code {
                Code::Unavailable => self.members.len() + EXTRA_ATTEMPTS,
                Code::DeadlineExceeded => self.members.len(),
                _ => 1,
            };
            if attempts >= attempts_max {
                return Err(SourceError { code, message: format!("cannot read the source {}: {message}", member.url) });
            }
            index = (index + 1) % self.members.len();
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

struct SourceError {
    code: Code,
    message: String,
}

impl From<SourceError> for Failure {
    fn from(error: SourceError) -> Self {
        Self::Stopped(error.message)
    }
}

/// Returns the code and the message of a status. One with a cause is a failure of the connection, whatever its code.
fn describe(status: &tonic::Status) -> (Code, String) {
    match std::iter::successors(status.source(), |error| (*error).source()).last() {
        Some(cause) => (Code::Unavailable, cause.to_string()),
        None => (status.code(), status.message().to_owned()),
    }
}

impl Member {
    fn new(url: &str, tls: Option<&TlsConnector>) -> Result<Self, Failure> {
        let invalid = |problem: &str| Failure::Usage(format!("--from {url}: {problem}"));
        let uri = url.parse::<Uri>().ok().filter(|uri| matches!(uri.path(), "" | "/"));
        let address = uri.as_ref().and_then(|uri| Some(format!("{}:{}", uri.host()?, uri.port_u16()?)));
        let address = address.ok_or_else(|| invalid("expected a URL such as https://etcd-1:2379"))?;
        match (uri.as_ref().and_then(Uri::scheme_str), tls) {
            (None, _) | (Some("http"), None) | (Some("https"), Some(_)) => {}
            (Some("https"), None) => return Err(invalid("https needs --from-cacert")),
            (Some(_), _) => return Err(invalid("use https with --from-cacert, and http without it")),
        }
        Ok(Self { url: url.to_owned(), address, tls: tls.cloned(), client: OnceCell::new() })
    }

    /// Creates a client that reconnects by itself, and logs in.
    async fn connect(&self, user: Option<&(String, Password)>) -> Result<etcd_client::Client, etcd_client::Error> {
        let (address, tls) = (self.address.clone(), self.tls.clone());
        let connector = tower::service_fn(move |_: Uri| open(address.clone(), tls.clone()));
        // With the scheme https, tonic would expect to perform the handshake.
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address))?.http2_adaptive_window(true);
        let channel = etcd_client::Channel::Tonic(endpoint.connect_with_connector_lazy(connector));
        let options = user.map(|(name, password)| {
            ConnectOptions::new().with_user(name.as_str(), password.expose()).with_auto_token_refresh(true)
        });
        etcd_client::Client::from_channel(channel, options).await
    }
}

async fn open(address: String, tls: Option<TlsConnector>) -> Result<TokioIo<Box<dyn Socket>>, StdError> {
    let tcp = TcpStream::connect(&address).await?;
    tcp.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(TokioIo::new(Box::new(tcp))) };
    let name = server_name(&address)?;
    Ok(TokioIo::new(Box::new(tls.connect(name, tcp).await?)))
}

/// Loads the CA certificates of the source, and a client certificate with its key.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but is the provider of all our TLS")]
fn tls_connector(ca: &Path, identity: Option<(&Path, &Path)>) -> Result<TlsConnector, Failure> {
    let unusable = |path: &Path, error: &dyn std::fmt::Display| {
        Failure::Usage(format!("cannot use {} for the source: {error}", path.display()))
    };
    let certificates = |path: &Path| {
        let found = CertificateDer::pem_file_iter(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
        let found = found.map_err(|error| unusable(path, &error))?;
        if found.is_empty() { Err(unusable(path, &"it has no PEM certificate")) } else { Ok(found) }
    };
    let mut roots = RootCertStore::empty();
    for certificate in certificates(ca)? {
        roots.add(certificate).map_err(|error| unusable(ca, &error))?;
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(crypto::ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().map_err(|error| unusable(ca, &error))?;
    let builder = builder.with_root_certificates(roots);
    let mut config = match identity {
        Some((certificate, path)) => {
            let key = PrivateKeyDer::from_pem_file(path).map_err(|error| unusable(path, &error))?;
            builder.with_client_auth_cert(certificates(certificate)?, key).map_err(|error| unusable(path, &error))?
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![ALPN_GRPC.to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

fn header(response: &GetResponse) -> Result<&ResponseHeader, Failure> {
    response.header().ok_or_else(|| Failure::Stopped("a response of the source has no header".to_owned()))
}

fn key_message(pair: etcd_client::KeyValue) -> v1::EtcdKey {
    let (create_revision, mod_revision) = (pair.create_revision(), pair.mod_revision());
    let (version, lease) = (pair.version(), pair.lease());
    let (key, value) = pair.into_key_value();
    v1::EtcdKey { key: key.into(), value: value.into(), create_revision, mod_revision, version, lease }
}

/// Returns the limit for the page that follows one with `keys` keys of `bytes` in total.
fn next_page_keys(keys: usize, bytes: usize) -> usize {
    (PAGE_BYTES / bytes.div_ceil(keys).max(1)).min(keys * PAGE_GROWTH).clamp(1, PAGE_KEYS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_grow_gradually_and_shrink_at_once() {
        assert_eq!(next_page_keys(8, 800), 64);
        assert_eq!(next_page_keys(4096, 409_600), PAGE_KEYS_MAX);
        assert_eq!(next_page_keys(100, 100 << 20), 16);
        assert_eq!(next_page_keys(1, 2 * PAGE_BYTES), 1);
    }

    #[test]
    fn a_url_needs_a_port_and_must_agree_with_the_tls_options() {
        let address = |url: &str| Member::new(url, None).ok().map(|member| member.address);
        for url in ["http://etcd:2379", "http://etcd:2379/", "etcd:2379"] {
            assert_eq!(address(url).as_deref(), Some("etcd:2379"), "{url}");
        }
        for url in ["https://etcd:2379", "http://etcd", "http://etcd:2379/v3", "unix://etcd:2379"] {
            assert_eq!(address(url), None, "{url}");
        }
    }
}
