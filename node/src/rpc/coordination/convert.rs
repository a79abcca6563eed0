//! Conversions between the messages of the public API and the types of `flotilla_coordination`. The `Kv` service uses
//! them too, for fences, sessions, and the steps of a transaction.

use std::time::Duration;

use bytes::Bytes;
use flotilla_coordination::{Action, Claim, CoordinationError, Name, NewTask, SessionId, TaskId, WriteConditions};
use flotilla_proto::reason::Reason;
use flotilla_proto::v1;
use flotilla_types::{Fence, Timestamp};
use tonic::Status;

use crate::auth::Principal;
use crate::rpc::admission::redact;
use crate::rpc::status::{error_status, internal, kv_status, required};

const ATTEMPTS_DEFAULT: u32 = 5;

/// Converts an error of the coordinator, without the keys that `principal` should not see.
pub(crate) fn coordination_status(principal: &Principal, error: CoordinationError) -> Status {
    let reason = match error {
        CoordinationError::Kv(error) => return kv_status(&redact(principal, error)),
        CoordinationError::Invalid(_) => Reason::Invalid,
        CoordinationError::TooLarge(_) => Reason::TooLarge,
        CoordinationError::SessionExpired(_) => Reason::SessionExpired,
        CoordinationError::Fenced(_) => Reason::Fenced,
        CoordinationError::MemberExists { .. } => Reason::KeyExists,
        CoordinationError::SubscriptionNotFound { .. } => Reason::SubscriptionNotFound,
        CoordinationError::Corrupt(_) => return internal(&error.to_string()),
    };
    error_status(reason, &error.to_string())
}

fn invalid(error: impl ToString) -> Status {
    error_status(Reason::Invalid, &error.to_string())
}

/// Returns the value of a field for which zero selects `default`.
pub(super) fn nonzero_or<T: Default + PartialEq>(value: T, default: T) -> T {
    if value == T::default() { default } else { value }
}

pub(super) fn parse_name(name: &str) -> Result<Name, Status> {
    Name::new(name).map_err(invalid)
}

pub(super) fn parse_session(id: &Bytes) -> Result<SessionId, Status> {
    SessionId::from_bytes(id).map_err(invalid)
}

pub(super) fn session_bytes(id: SessionId) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

pub(super) fn parse_task(id: &Bytes) -> Result<TaskId, Status> {
    TaskId::from_bytes(id).map_err(invalid)
}

pub(crate) fn task_bytes(id: TaskId) -> Bytes {
    Bytes::copy_from_slice(&id.0)
}

pub(super) fn parse_claim(claim: &v1::TaskClaim) -> Result<Claim, Status> {
    Ok(Claim { task: parse_task(&claim.task_id)?, number: claim.number })
}

/// Returns the name of a fence's lock, and its token.
pub(super) fn parse_fence(fence: &v1::Fence) -> Result<(Name, Timestamp), Status> {
    Ok((parse_name(&fence.name)?, required(fence.token, "fence.token")?.into()))
}

pub(crate) fn parse_fences(fences: &[v1::Fence]) -> Result<Vec<Fence>, Status> {
    if fences.len() > Fence::COUNT_MAX {
        return Err(invalid(format!(
            "request has too many fences: {}, the limit is {}",
            fences.len(),
            Fence::COUNT_MAX
        )));
    }
    fences.iter().map(|fence| parse_fence(fence).map(|(name, token)| Fence::of_lock(name.as_str(), token))).collect()
}

/// Validates the fences and the session of a write. Returns `None` for a plain write, which has neither.
pub(crate) fn write_conditions(
    fences: &[v1::Fence],
    session: Option<&Bytes>,
) -> Result<Option<Box<WriteConditions>>, Status> {
    if fences.is_empty() && session.is_none() {
        return Ok(None);
    }
    let (fences, session) = (parse_fences(fences)?, session.map(parse_session).transpose()?);
    Ok(Some(Box::new(WriteConditions { fences, session })))
}

pub(crate) fn enqueue(queue: &str, tasks: Vec<v1::NewTask>) -> Result<Action, Status> {
    let tasks = tasks.into_iter().map(|v1::NewTask { payload, delay_ms, attempts_max }| NewTask {
        payload,
        delay: Duration::from_millis(delay_ms),
        attempts_max: nonzero_or(attempts_max, ATTEMPTS_DEFAULT),
    });
    Ok(Action::Enqueue(parse_name(queue)?, tasks.collect()))
}

pub(crate) fn complete(queue: &str, claims: &[v1::TaskClaim]) -> Result<Action, Status> {
    Ok(Action::Complete(parse_name(queue)?, claims.iter().map(parse_claim).collect::<Result<_, _>>()?))
}

pub(crate) fn publish(topic: &str, payloads: Vec<Bytes>) -> Result<Action, Status> {
    Ok(Action::Publish(parse_name(topic)?, payloads))
}

pub(crate) fn acknowledge(acknowledgement: &v1::Acknowledgement) -> Result<Action, Status> {
    let v1::Acknowledgement { topic, subscription, first_offset, last_offset } = acknowledgement;
    let offsets = *first_offset..last_offset.saturating_add(1);
    Ok(Action::Acknowledge(parse_name(topic)?, parse_name(subscription)?, offsets))
}

/// Returns the size of the client's data in an action on a queue or topic, in bytes.
pub(crate) fn payload_bytes(action: &Action) -> usize {
    match action {
        Action::Enqueue(_, tasks) => tasks.iter().map(|task| task.payload.len()).sum(),
        Action::Publish(_, payloads) => payloads.iter().map(Bytes::len).sum(),
        Action::Fail(_, _, error, _) => error.len(),
        _ => 0,
    }
}
