//! E1 and E2: each revision is the effect of one request, and each response is that of the model at its revision.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use flotilla_etcd::EtcdError;
use flotilla_etcd::protocol::request_op::Request;
use flotilla_etcd::protocol::response_op::Response;

use super::model::{Draft, evaluate};
use super::{Call, LOCK_PREFIX, Truth};

/// Calls `visit` for a request and for all that are nested in it.
pub(crate) fn visit_requests(request: &Request, visit: &mut impl FnMut(&Request)) {
    visit(request);
    if let Request::RequestTxn(txn) = request {
        let nested = txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref());
        nested.for_each(|request| visit_requests(request, visit));
    }
}

/// Removes all headers from a response, and returns the revision of the outermost one.
pub(crate) fn take_revision(response: &mut Response) -> i64 {
    let header = match response {
        Response::ResponseRange(range) => range.header.take(),
        Response::ResponsePut(put) => put.header.take(),
        Response::ResponseDeleteRange(delete) => delete.header.take(),
        Response::ResponseTxn(txn) => {
            txn.responses.iter_mut().filter_map(|op| op.response.as_mut()).for_each(|it| _ = take_revision(it));
            txn.header.take()
        }
    };
    header.unwrap_or_default().revision
}

fn has_written(response: &Response) -> bool {
    match response {
        Response::ResponseRange(_) => false,
        Response::ResponsePut(_) => true,
        Response::ResponseDeleteRange(delete) => delete.deleted > 0,
        Response::ResponseTxn(txn) => txn.responses.iter().filter_map(|op| op.response.as_ref()).any(has_written),
    }
}

/// Checks all calls, and returns the number of those that took effect although their outcome is unknown.
pub(super) fn check(truth: &Truth, calls: &[Call]) -> Result<usize, String> {
    let (mut unexplained, mut unknown) = (BTreeSet::from_iter(2..=truth.revision()), Vec::new());
    for call in calls {
        match &call.outcome {
            None | Some((_, Err(EtcdError::Ambiguous))) => unknown.push(call),
            Some((at, Err(error))) => check_error(truth, call, *at, error)?,
            Some((_, Ok((revision, response)))) => {
                check_response(truth, call, *revision, response)?;
                if has_written(response) && !unexplained.remove(revision) {
                    return Err(format!("E1: revision {revision} was also given to another request than {call:?}"));
                }
            }
        }
    }
    unexplained.retain(|revision| !ends_lease(truth, *revision) && !changes_lock(truth, *revision));
    let explains = |call: &Call, revision: i64| {
        let (index, could_precede) = (revision as usize, call.floor.revision < revision);
        could_precede
            && call.began <= truth.log.revisions[index].written_at
            && evaluate(&truth.states[..index], 0, &call.request).is_ok_and(|(_, events)| events == truth.events[index])
    };
    let candidates = |revision: i64| (0..unknown.len()).filter(|call| explains(unknown[*call], revision)).collect();
    let candidates: BTreeMap<i64, Vec<usize>> = unexplained.iter().map(|it| (*it, candidates(*it))).collect();
    let mut assigned = BTreeMap::new();
    for revision in unexplained {
        if !assign(revision, &candidates, &mut assigned, &mut BTreeSet::new()) {
            let events = &truth.events[revision as usize];
            return Err(format!("E1: revision {revision} repeats a request, or is of a rejected one: {events:?}"));
        }
    }
    Ok(assigned.len())
}

/// Finds a call for `revision` by an augmenting path. Deletions have no unique value, so several calls may fit.
fn assign(
    revision: i64,
    candidates: &BTreeMap<i64, Vec<usize>>,
    assigned: &mut BTreeMap<usize, i64>,
    visited: &mut BTreeSet<usize>,
) -> bool {
    for call in &candidates[&revision] {
        let other = assigned.get(call).copied();
        if visited.insert(*call) && other.is_none_or(|other| assign(other, candidates, assigned, visited)) {
            assigned.insert(*call, revision);
            return true;
        }
    }
    false
}

fn check_response(truth: &Truth, call: &Call, revision: i64, response: &Response) -> Result<(), String> {
    let has_written = has_written(response);
    let evaluated_at = revision - i64::from(has_written);
    if evaluated_at < 1 || revision > truth.revision() {
        return Err(format!("E1: the log ends at revision {}, and does not have {call:?}", truth.revision()));
    }
    let is_serializable = matches!(&call.request, Request::RequestRange(range) if range.serializable);
    if evaluated_at < call.floor.revision && !is_serializable {
        return Err(format!("E2: a request has run at revision {evaluated_at}, after a later one was seen: {call:?}"));
    }
    let compact_revision = if is_serializable { 0 } else { call.floor.compact_revision };
    let expected = evaluate(&truth.states[..=evaluated_at as usize], compact_revision, &call.request);
    let events = if has_written { &truth.events[revision as usize][..] } else { &[] };
    if expected.as_ref().is_ok_and(|expected| expected.0 == *response && expected.1 == events) {
        return Ok(());
    }
    Err(format!("E2: {call:?} has the events {events:?}, but the model gives {expected:?}"))
}

fn check_error(truth: &Truth, call: &Call, at: Duration, error: &EtcdError) -> Result<(), String> {
    let head = truth.log.head_by(at);
    let is_justified = if *error == EtcdError::COMPACTED {
        let mut is_gone = false;
        visit_requests(&call.request, &mut |request| {
            is_gone |= matches!(request, Request::RequestRange(range) if range.revision > 0
                && (range.revision < head.compact_revision || truth.may_be_collected(range.revision + 1, at)));
        });
        is_gone
    } else if [EtcdError::KEY_NOT_FOUND, EtcdError::FUTURE_REVISION].contains(error) {
        let fails_at = |revision: i64| evaluate(&truth.states[..=revision as usize], 0, &call.request).is_err();
        (call.floor.revision.max(1)..=head.revision).any(fails_at)
    } else {
        // E6 covers the missing leases.
        let harmless = [EtcdError::NO_SPACE, EtcdError::DUPLICATE_KEY, EtcdError::LEASE_NOT_FOUND];
        matches!(error, EtcdError::Unavailable(_)) || harmless.contains(error)
    };
    if is_justified { Ok(()) } else { Err(format!("E2: nothing explains the error of {call:?} before {head:?}")) }
}

/// Returns whether the revision deletes exactly the keys of a lease that its append has removed.
fn ends_lease(truth: &Truth, revision: i64) -> bool {
    let (index, events) = (revision as usize, &truth.events[revision as usize]);
    let lease = events.first().and_then(|event| event.prev_kv.as_ref()).map_or(0, |kv| kv.lease);
    let end = truth.log.lease_ends.get(&lease).copied().flatten();
    let mut draft = Draft::after(&truth.states[index - 1], revision - 1);
    draft.delete(|kv| kv.lease == lease);
    end.is_some_and(|(timestamp, _)| timestamp == truth.log.revisions[index].timestamp) && draft.events == *events
}

/// Returns whether the revision is a step of the Lock or the Election service, whose requests no client sees.
fn changes_lock(truth: &Truth, revision: i64) -> bool {
    let events = &truth.events[revision as usize][..];
    matches!(events, [event] if event.kv.as_ref().is_some_and(|kv| kv.key.starts_with(LOCK_PREFIX)))
}
