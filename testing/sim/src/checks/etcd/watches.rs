//! E3, E4 and E5: the responses to a watcher are the events of the model, and nothing else moves its position.

use std::time::Duration;

use flotilla_etcd::protocol::watch_create_request::FilterType;
use flotilla_etcd::protocol::{Event, EventType, WatchCreateRequest, WatchResponse};

use super::model::{selects, sorted};
use super::{Truth, Watcher};

fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

pub(super) fn check(truth: &Truth, watcher: &Watcher) -> Result<(), String> {
    let Watcher { request, floor, responses } = watcher;
    let Some(((_, created), responses)) = responses.split_first() else { return Ok(()) };
    let created_at = created.header.unwrap_or_default().revision;
    if !created.created || created.canceled || created_at < floor.revision {
        return Err(format!("E2: {request:?} after {floor:?} has the response {created:?}"));
    }
    let start = if request.start_revision == 0 { created_at + 1 } else { request.start_revision };
    let mut next = start;
    for (index, (at, response)) in responses.iter().enumerate() {
        if response.canceled {
            return check_cancellation(truth, next, *at, response).map_err(|error| format!("{error}, for {request:?}"));
        }
        let last = response.header.unwrap_or_default().revision;
        if last < next - 1 || last > truth.revision() {
            return Err(format!("E3: {request:?} is before revision {next}, and receives {response:?}"));
        }
        let expected = expected_events(truth, request, next, last);
        let received = sorted(response.events.clone());
        let is_in_order = response.events.is_sorted_by_key(revision_of);
        let matches = |(expected, received): (&Event, &Event)| is_same_event(truth, *at, expected, received);
        if !is_in_order || expected.len() != received.len() || !expected.iter().zip(&received).all(matches) {
            let missing = expected.iter().find(|event| !received.iter().any(|it| it.kv == event.kv));
            let mut later = responses[index + 1..].iter().flat_map(|(_, response)| &response.events);
            let is_compact_revision = truth.log.heads.values().any(|(head, _)| head.compact_revision == start);
            let invariant = match missing {
                Some(missing) if received.is_empty() && later.any(|event| event.kv == missing.kv) => "E4",
                Some(missing) if revision_of(missing) == start && is_compact_revision => "E5",
                _ => "E3",
            };
            let (expected, received) = (summarize(&expected, missing), summarize(&received, missing));
            return Err(format!(
                "{invariant}: from revision {next} to {last}, a watcher receives {received} instead of {expected} at \
                 {at:?}, with {request:?}"
            ));
        }
        next = last + 1;
    }
    Ok(())
}

/// Shows only the revisions of the events if one of them is missing, and otherwise all of their fields.
fn summarize(events: &[Event], missing: Option<&Event>) -> String {
    match missing {
        Some(_) => format!("events of the revisions {:?}", Vec::from_iter(events.iter().map(revision_of))),
        None => format!("{events:?}"),
    }
}

fn expected_events(truth: &Truth, request: &WatchCreateRequest, first: i64, last: i64) -> Vec<Event> {
    let is_wanted = |event: &&Event| {
        let filter = if event.r#type() == EventType::Put { FilterType::Noput } else { FilterType::Nodelete };
        let is_selected = event.kv.as_ref().is_some_and(|kv| selects(&request.key, &request.range_end, &kv.key));
        is_selected && !request.filters.contains(&filter.into())
    };
    let events = truth.events[first as usize..=last as usize].iter().flatten().filter(is_wanted);
    events.map(|event| Event { prev_kv: event.prev_kv.clone().filter(|_| request.prev_kv), ..event.clone() }).collect()
}

/// As in etcd, an event lacks its previous version if the revision before it can no longer be read.
fn is_same_event(truth: &Truth, at: Duration, expected: &Event, received: &Event) -> bool {
    let revision = revision_of(expected);
    let is_previous_gone =
        || revision <= truth.log.head_by(at).compact_revision || truth.may_be_collected(revision, at);
    expected == received || (*received == Event { prev_kv: None, ..expected.clone() } && is_previous_gone())
}

fn check_cancellation(truth: &Truth, next: i64, at: Duration, response: &WatchResponse) -> Result<(), String> {
    let head = truth.log.head_by(at);
    let is_gone = next < head.compact_revision || truth.may_be_collected(next, at);
    if response.compact_revision > next && is_gone {
        return Ok(());
    }
    Err(format!("E5: a watcher before revision {next} receives {response:?} before {head:?}"))
}
