//! A connection to the etcd API of the source or the target of a copy.

use std::error::Error as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use etcd_client::ConnectOptions;
use flotilla_client::args::password;
use flotilla_client::{Password, Socket};
use flotilla_security::tls::{ALPN_GRPC, server_name};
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

use crate::args::EtcdAccess;
use crate::failure::Failure;

/// The attempts of a request beyond one for each member, and the pause between attempts. They outlast an election.
const EXTRA_ATTEMPTS: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

struct Member {
    url: String,
    /// `host:port`.
    address: String,
    tls: Option<TlsConnector>,
    client: OnceCell<etcd_client::Client>,
}

/// A client that uses one member until a request fails, and then the next one.
pub(super) struct Connection {
    /// `source` or `target`.
    role: &'static str,
    members: Vec<Member>,
    /// The index of the member in use.
    current: AtomicUsize,
    user: Option<(String, Password)>,
    timeout: Duration,
}

impl Connection {
    /// Checks the options and reads their files, but does not connect. `timeout` applies to each attempt of a request.
    pub(super) fn new(access: &EtcdAccess<'_>, timeout: Duration) -> Result<Self, Failure> {
        let EtcdAccess { role, flag, urls, cacert, identity, user, password_file } = *access;
        let tls = cacert.map(|ca| tls_connector(ca, identity)).transpose()?;
        let members = urls.iter().map(|url| Member::new(flag, url, tls.as_ref())).collect::<Result<_, _>>()?;
        let read_password = |user| match password_file {
            Some(file) => password::from_file(file),
            None => password::prompt(&format!("Password of {user} in the {role}: "), &format!("{flag}-password-file")),
        };
        let password = user.map(read_password).transpose().map_err(Failure::Usage)?;
        Ok(Self { role, members, current: AtomicUsize::new(0), user: user.map(str::to_owned).zip(password), timeout })
    }

    /// Sends an idempotent request, and repeats it on the other members while they are unavailable.
    pub(super) async fn call<T, F>(&self, request: impl Fn(etcd_client::Client) -> F) -> Result<T, CallError>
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
                return Err(CallError {
                    code,
                    message: format!("a request to the {} {} has failed: {message}", self.role, member.url),
                });
            }
            index = (index + 1) % self.members.len();
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

pub(super) struct CallError {
    pub(super) code: Code,
    message: String,
}

impl From<CallError> for Failure {
    fn from(error: CallError) -> Self {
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
    fn new(flag: &str, url: &str, tls: Option<&TlsConnector>) -> Result<Self, Failure> {
        let invalid = |problem: &str| Failure::Usage(format!("{flag} {url}: {problem}"));
        let uri = url.parse::<Uri>().ok().filter(|uri| matches!(uri.path(), "" | "/"));
        let address = uri.as_ref().and_then(|uri| Some(format!("{}:{}", uri.host()?, uri.port_u16()?)));
        let address = address.ok_or_else(|| invalid("expected a URL such as https://etcd-1:2379"))?;
        match (uri.as_ref().and_then(Uri::scheme_str), tls) {
            (None, _) | (Some("http"), None) | (Some("https"), Some(_)) => {}
            (Some("https"), None) => return Err(invalid(&format!("https needs {flag}-cacert"))),
            (Some(_), _) => return Err(invalid(&format!("use https with {flag}-cacert, and http without it"))),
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

/// Loads the CA certificates of the server, and a client certificate with its key.
#[expect(deprecated, reason = "ring has no post-quantum key exchange, but is the provider of all our TLS")]
fn tls_connector(ca: &Path, identity: Option<(&Path, &Path)>) -> Result<TlsConnector, Failure> {
    let unusable =
        |path: &Path, error: &dyn std::fmt::Display| Failure::Usage(format!("cannot use {}: {error}", path.display()));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_needs_a_port_and_must_agree_with_the_tls_options() {
        let address = |url: &str| Member::new("--from", url, None).ok().map(|member| member.address);
        for url in ["http://etcd:2379", "http://etcd:2379/", "etcd:2379"] {
            assert_eq!(address(url).as_deref(), Some("etcd:2379"), "{url}");
        }
        for url in ["https://etcd:2379", "http://etcd", "http://etcd:2379/v3", "unix://etcd:2379"] {
            assert_eq!(address(url), None, "{url}");
        }
    }
}
