//! Detects retries of a write that was already applied (docs/design/durability.md, "Requests take effect once").
//!
//! Every version stores the id of the request that wrote it, so a retry is detected from the key's own versions,
//! whichever range holds the key after a split. A request id contains its issue time, which bounds the versions to
//! search.

use std::time::Duration;

use flotilla_storage::engine::Reader;
use flotilla_storage::mvcc::{self, Version};
use flotilla_types::{Key, RangeError, RequestId, Timestamp};

use super::outcome::EvalError;
use super::recent_writes::WriteHint;
use super::request_index::RequestIndex;

/// Allowance for the difference between a client's clock and the leaseholder's. Earlier attempts of a request are
/// searched for among versions newer than its issue time minus this.
pub(crate) const ISSUE_TIME_SLACK: Duration = Duration::from_secs(2);

/// How long a client may keep retrying a request.
pub(crate) const RETRY_WINDOW: Duration = Duration::from_secs(60);

/// Returns the time at which the request id was issued.
fn issue_time(id: RequestId) -> Timestamp {
    Timestamp::from_wall(id.issued_ms().saturating_mul(1_000_000))
}

/// Returns a timestamp below all versions that any attempt of the request can have written.
pub(crate) fn attempts_lower_bound(id: RequestId) -> Timestamp {
    issue_time(id).minus(ISSUE_TIME_SLACK)
}

/// Rejects a request whose issue time is too far in the future. Its versions could be written as low as `floor`, where
/// a retry would not search for them.
pub(crate) fn check_issue_time(id: RequestId, floor: Timestamp) -> Result<(), EvalError> {
    let timestamp = issue_time(id);
    if timestamp < floor.plus(ISSUE_TIME_SLACK) {
        return Ok(());
    }
    Err(EvalError::Rejected(RangeError::FutureTimestamp { timestamp }))
}

/// The result of searching a key for an earlier attempt of a request.
pub(super) enum Lookup {
    /// An earlier attempt wrote this version.
    Applied(Version),
    /// No earlier attempt wrote the key. Holds the key's newest version, if any.
    Newest(Option<Version>),
}

/// Searches `key` for a version written by request `id`. Reads only the newest version, unless an earlier attempt is
/// possible and the key was written after the request was issued.
pub(super) fn lookup(
    reader: &dyn Reader,
    requests: &RequestIndex,
    key: &Key,
    id: RequestId,
    now: Timestamp,
    hint: WriteHint,
) -> Result<Lookup, EvalError> {
    let (newest, after) = (mvcc::newest(reader, key)?, attempts_lower_bound(id));
    if hint != WriteHint::Unknown || newest.as_ref().is_none_or(|version| version.timestamp <= after) {
        return Ok(Lookup::Newest(newest));
    }
    let oldest = now.minus(RETRY_WINDOW);
    let written_at = if issue_time(id) >= oldest {
        requests.find(reader, key, id, after)?
    } else {
        // Bound the search for a request that is past the retry window: the key may have millions of newer versions.
        let mut found = None;
        let visit = |at, writer| found = found.or((writer == Some(id)).then_some(at));
        if !mvcc::each_writer(reader, key, after, Timestamp::MAX, mvcc::SCAN_BUDGET_BYTES, visit)? && found.is_none() {
            return Err(EvalError::TooOld(oldest));
        }
        found
    };
    let Some(at) = written_at else { return Ok(Lookup::Newest(newest)) };
    // The index may list a version that has been garbage-collected.
    let version = mvcc::newest_at(reader, key, at)?.filter(|version| version.timestamp == at);
    version.map(Lookup::Applied).ok_or(EvalError::TooOld(oldest))
}

/// Returns the timestamp at which an earlier attempt of the request wrote `key`, if one did.
pub(super) fn earlier_attempt(
    reader: &dyn Reader,
    requests: &RequestIndex,
    key: &Key,
    id: RequestId,
    now: Timestamp,
) -> Result<Option<Timestamp>, EvalError> {
    Ok(match lookup(reader, requests, key, id, now, WriteHint::Unknown)? {
        Lookup::Applied(version) => Some(version.timestamp),
        Lookup::Newest(_) => None,
    })
}

/// Returns the error for a request id that a client has used for two different requests.
pub(super) fn request_id_reused(id: RequestId) -> EvalError {
    let message = format!("request id {id} was already used for a different request: use a new id for each request");
    EvalError::Rejected(RangeError::Invalid { message })
}
