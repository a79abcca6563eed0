//! Tests of TLS, timeouts and connection limits on all three ports.

mod certificates;
mod limits;
mod timeouts;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use flotilla_client::{Connector, Security, Socket};
use flotilla_security::rustls::ClientConfig;
use flotilla_security::rustls::pki_types::pem::PemObject as _;
use flotilla_security::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use flotilla_security::rustls::sign::{CertifiedKey, SingleCertAndKey};
use flotilla_security::tls::{client_config, server_name};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::test_node::TIMEOUT;

/// The HTTP/2 preface and an empty SETTINGS frame.
const HTTP2_HANDSHAKE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Returns a TLS configuration that trusts the CAs in `trusted`, and presents the files `identity`.crt and
/// `identity`.key. Unlike a real client, it also presents an invalid certificate.
fn tls_config(trusted: &Path, identity: Option<&Path>, protocol: &[u8]) -> Arc<ClientConfig> {
    let mut config = Arc::unwrap_or_clone(client_config(trusted, None, protocol).unwrap());
    if let Some(identity) = identity {
        let chain = vec![CertificateDer::from_pem_file(format!("{}.crt", identity.display())).unwrap()];
        let key = PrivateKeyDer::from_pem_file(format!("{}.key", identity.display())).unwrap();
        let key = CertifiedKey::from_der(chain, key, config.crypto_provider()).unwrap();
        config.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(key));
    }
    Arc::new(config)
}

/// Opens a connection, and completes the client's side of the TLS handshake if there is a configuration.
async fn connect(address: SocketAddr, tls: Option<Arc<ClientConfig>>) -> io::Result<Box<dyn Socket>> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let Some(tls) = tls else { return Ok(Box::new(socket)) };
    Ok(Box::new(TlsConnector::from(tls).connect(server_name(&address.to_string()).unwrap(), socket).await?))
}

/// Opens a gRPC connection of its own, and makes one RPC on it.
async fn health_client(address: SocketAddr, security: &Security) -> Option<HealthClient<Channel>> {
    let connector = Connector::new(security, TIMEOUT).await.unwrap();
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    let mut client = HealthClient::new(endpoint.connect_with_connector(connector).await.ok()?);
    client.check(HealthCheckRequest::default()).await.ok().map(|_| client)
}

/// Waits until the node closes a connection, and returns what it has sent.
async fn read_until_closed(mut socket: impl AsyncRead + Unpin) -> String {
    let mut received = Vec::new();
    // A reset also closes the connection.
    let _ = timeout(TIMEOUT, socket.read_to_end(&mut received)).await.expect("the connection is still open");
    String::from_utf8_lossy(&received).into_owned()
}
