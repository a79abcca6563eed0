//! Readiness checks, through the standard gRPC health service.

use flotilla_proto::reason::NOT_READY_HEADER;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::error::Error;
use crate::options::{Options, Security};
use crate::transport::connector::Connector;
use crate::transport::failure::Failure;
use crate::transport::pool::Pool;

/// Whether a node or a gateway should receive clients. It is the state that `/readyz` reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Readiness {
    /// The process serves requests, and a node has caught up since its start.
    Ready,
    /// The process is not ready, for the given reason.
    NotReady(String),
}

/// Checks once whether the node or gateway at `address` is ready, within `options.timeout`. Contacts no other address,
/// and presents no credentials: of the certificate directory, it reads only `ca.crt` and `ca.crl`.
///
/// # Errors
/// [`Error::BadEndpoint`] if the address is invalid, [`Error::Tls`] if `ca.crt` is unusable, and
/// [`Error::Unreachable`] if there is no response.
pub async fn readiness(address: &str, options: &Options) -> Result<Readiness, Error> {
    let security = match &options.security {
        Security::Tls { certs_dir, .. } => Security::Tls { certs_dir: certs_dir.clone(), user: None },
        Security::Insecure => Security::Insecure,
    };
    let connector = Connector::new(&security, options.connect_timeout).await?;
    let mut health = HealthClient::new(Pool::new(&[address.to_owned()], options, connector)?.first().channel());
    let response = match tokio::time::timeout(options.timeout, health.check(HealthCheckRequest::default())).await {
        Ok(response) => response.map_err(|status| Failure::from_status(&status, address).error)?,
        Err(_) => return Err(Failure::timed_out(address, options.timeout).error),
    };
    if response.get_ref().status() == ServingStatus::Serving {
        return Ok(Readiness::Ready);
    }
    let reason = response.metadata().get_bin(NOT_READY_HEADER).and_then(|value| value.to_bytes().ok());
    let reason = reason.map(|reason| String::from_utf8_lossy(&reason).into_owned());
    Ok(Readiness::NotReady(reason.unwrap_or_else(|| "no reason was given".to_owned())))
}
