//! Protected timestamps, which exempt old versions from garbage collection.

use std::time::Duration;

use flotilla_proto::v1;
use flotilla_types::{KeySpan, RequestId, Timestamp, milliseconds};

use crate::client::Client;
use crate::error::Error;
use crate::request_id::bytes_of;
use crate::transport::retry::RetrySafety;

/// The parameters of [`Client::protect`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Protect {
    /// The spans to protect, in logical keys. If empty, all application keys and all tables are protected.
    pub spans: Vec<KeySpan>,
    /// The timestamp to protect. `None` selects the current time, which covers all writes acknowledged so far.
    pub timestamp: Option<Timestamp>,
    /// The time until the protection expires, at most 366 days.
    pub lifetime: Duration,
    /// A free-form description of the protection's owner and purpose.
    pub owner: String,
}

impl Client {
    /// Protects a timestamp from garbage collection until the protection is released or expires.
    ///
    /// Read the protected data with [`Client::get_at`] or [`ScanOptions::at`](crate::ScanOptions::at).
    ///
    /// # Errors
    /// `BELOW_GC_THRESHOLD` if some of the data may already have been garbage-collected. `TOO_MANY_PROTECTIONS` if the
    /// cluster's limit is reached. See also [`Error`].
    pub async fn protect(&self, protect: Protect) -> Result<v1::Protection, Error> {
        let id = self.request_id().await?;
        let request = v1::ProtectRequest {
            request_id: Some(bytes_of(id)),
            spans: protect.spans.into_iter().map(Into::into).collect(),
            timestamp: protect.timestamp.map(Into::into),
            lifetime_ms: milliseconds(protect.lifetime),
            owner: protect.owner,
        };
        let response =
            self.admin(RetrySafety::Deduplicated(id), request, |mut admin, r| async move { admin.protect(r).await });
        protection(response.await?.protection)
    }

    /// Renews a protection, so that it expires `lifetime` from now. Renew well before the current expiration.
    ///
    /// # Errors
    /// `PROTECTION_NOT_FOUND` if the protection has expired or was released. See also [`Error`].
    pub async fn renew_protection(&self, id: RequestId, lifetime: Duration) -> Result<v1::Protection, Error> {
        let request = v1::RenewProtectionRequest { protection_id: bytes_of(id), lifetime_ms: milliseconds(lifetime) };
        let response =
            self.admin(RetrySafety::Idempotent, request, |mut admin, r| async move { admin.renew_protection(r).await });
        protection(response.await?.protection)
    }

    /// Releases a protection and returns whether it existed.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn unprotect(&self, id: RequestId) -> Result<bool, Error> {
        let request = v1::UnprotectRequest { protection_id: bytes_of(id) };
        let response =
            self.admin(RetrySafety::Idempotent, request, |mut admin, r| async move { admin.unprotect(r).await });
        Ok(response.await?.released)
    }

    /// Lists the cluster's protections in order of creation.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn protections(&self) -> Result<Vec<v1::Protection>, Error> {
        let request = v1::ProtectionsRequest {};
        let response =
            self.admin(RetrySafety::Idempotent, request, |mut admin, r| async move { admin.protections(r).await });
        Ok(response.await?.protections)
    }
}

fn protection(response: Option<v1::Protection>) -> Result<v1::Protection, Error> {
    response.ok_or(Error::BadResponse { message: "the protection is missing" })
}
