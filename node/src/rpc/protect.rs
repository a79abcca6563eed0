//! Handlers of the `Admin` RPCs for protected timestamps.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::ProtectRequest;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_types::{Key, KeySpan, Protection, RequestId, keys};
use tonic::Status;

use super::admission::Entered;
use super::status::{of_kv, refusal};

pub(super) async fn protect(entered: &Entered, asked: v1::ProtectRequest) -> Result<v1::ProtectResponse, Status> {
    let spans: Vec<KeySpan> = if asked.spans.is_empty() {
        vec![KeySpan { start: keys::SQL, end: Key::MAX }]
    } else {
        asked.spans.into_iter().map(span_in).collect::<Result<_, _>>()?
    };
    let asked = ProtectRequest {
        id: entered.request_id(asked.request_id.as_ref())?,
        spans,
        timestamp: asked.timestamp.map(Into::into),
        lifetime: Duration::from_millis(asked.lifetime_ms),
        owner: asked.owner,
    };
    let protection = entered.router.protect(asked, entered.deadline).await.map_err(|error| of_kv(&error))?;
    Ok(v1::ProtectResponse { protection: Some(protection_out(protection)) })
}

pub(super) async fn renew(
    entered: &Entered,
    asked: v1::RenewProtectionRequest,
) -> Result<v1::RenewProtectionResponse, Status> {
    let (id, lifetime) = (id_in(&asked.protection_id)?, Duration::from_millis(asked.lifetime_ms));
    let renewed = entered.router.renew_protection(id, lifetime, entered.deadline).await;
    let protection = renewed.map_err(|error| of_kv(&error))?;
    Ok(v1::RenewProtectionResponse { protection: Some(protection_out(protection)) })
}

pub(super) async fn unprotect(entered: &Entered, asked: v1::UnprotectRequest) -> Result<v1::UnprotectResponse, Status> {
    let id = id_in(&asked.protection_id)?;
    let released = entered.router.unprotect(id, entered.deadline).await.map_err(|error| of_kv(&error))?;
    Ok(v1::UnprotectResponse { released })
}

pub(super) async fn list(entered: &Entered) -> Result<v1::ProtectionsResponse, Status> {
    let protections = entered.router.protections(entered.deadline).await.map_err(|error| of_kv(&error))?;
    Ok(v1::ProtectionsResponse { protections: protections.list.into_iter().map(protection_out).collect() })
}

fn id_in(bytes: &Bytes) -> Result<RequestId, Status> {
    RequestId::try_from(&bytes[..]).map_err(|error| refusal(Reason::Invalid, &format!("protection_id: {error}")))
}

pub(super) fn span_in(span: v1::KeySpan) -> Result<KeySpan, Status> {
    let end = span.end.map_or(Key::MAX, Key::new);
    KeySpan::new(Key::new(span.start), end).map_err(|error| refusal(Reason::Invalid, &error.to_string()))
}

fn protection_out(protection: Protection) -> v1::Protection {
    v1::Protection {
        protection_id: Bytes::copy_from_slice(&protection.id.0),
        spans: protection.spans.into_iter().map(Into::into).collect(),
        timestamp: Some(protection.timestamp.into()),
        expires: Some(protection.expires.into()),
        owner: protection.owner,
    }
}
