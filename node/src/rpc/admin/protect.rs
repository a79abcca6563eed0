//! Handlers of the `Admin` RPCs for protected timestamps.

use std::time::Duration;

use bytes::Bytes;
use flotilla_kv::ProtectRequest;
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_types::{Key, KeySpan, Protection, RequestId, keys};
use tonic::Status;

use crate::rpc::admission::{Admission, Admitted};
use crate::rpc::status::{error_status, kv_status};

pub(super) async fn protect(
    admission: &Admission,
    admitted: &Admitted,
    request: v1::ProtectRequest,
) -> Result<v1::ProtectResponse, Status> {
    let spans: Vec<KeySpan> = if request.spans.is_empty() {
        vec![KeySpan { start: keys::SQL, end: Key::MAX }]
    } else {
        request.spans.into_iter().map(parse_span).collect::<Result<_, _>>()?
    };
    spans.iter().try_for_each(|span| admission.check_logical_span(span))?;
    let request = ProtectRequest {
        id: admitted.unscoped_request_id(request.request_id.as_ref())?,
        spans,
        timestamp: request.timestamp.map(Into::into),
        lifetime: Duration::from_millis(request.lifetime_ms),
        owner: request.owner,
    };
    let protection = admitted.router.protect(request, admitted.deadline).await.map_err(|error| kv_status(&error))?;
    Ok(v1::ProtectResponse { protection: Some(protection_message(protection)) })
}

pub(super) async fn renew(
    admitted: &Admitted,
    request: v1::RenewProtectionRequest,
) -> Result<v1::RenewProtectionResponse, Status> {
    let (id, lifetime) = (parse_id(&request.protection_id)?, Duration::from_millis(request.lifetime_ms));
    let renewed = admitted.router.renew_protection(id, lifetime, admitted.deadline).await;
    let protection = renewed.map_err(|error| kv_status(&error))?;
    Ok(v1::RenewProtectionResponse { protection: Some(protection_message(protection)) })
}

pub(super) async fn unprotect(
    admitted: &Admitted,
    request: v1::UnprotectRequest,
) -> Result<v1::UnprotectResponse, Status> {
    let id = parse_id(&request.protection_id)?;
    let released = admitted.router.unprotect(id, admitted.deadline).await.map_err(|error| kv_status(&error))?;
    Ok(v1::UnprotectResponse { released })
}

pub(super) async fn list(admitted: &Admitted) -> Result<v1::ProtectionsResponse, Status> {
    let protections = admitted.router.protections(admitted.deadline).await.map_err(|error| kv_status(&error))?;
    Ok(v1::ProtectionsResponse { protections: protections.list.into_iter().map(protection_message).collect() })
}

fn parse_id(bytes: &Bytes) -> Result<RequestId, Status> {
    RequestId::try_from(&bytes[..]).map_err(|error| error_status(Reason::Invalid, &format!("protection_id: {error}")))
}

pub(crate) fn parse_span(span: v1::KeySpan) -> Result<KeySpan, Status> {
    let end = span.end.map_or(Key::MAX, Key::new);
    KeySpan::new(Key::new(span.start), end).map_err(|error| error_status(Reason::Invalid, &error.to_string()))
}

fn protection_message(protection: Protection) -> v1::Protection {
    v1::Protection {
        protection_id: Bytes::copy_from_slice(&protection.id.0),
        spans: protection.spans.into_iter().map(Into::into).collect(),
        timestamp: Some(protection.timestamp.into()),
        expires: Some(protection.expires.into()),
        owner: protection.owner,
    }
}
