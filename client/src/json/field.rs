//! Single values as the documents show them, so that text output can show them in the same way.

use std::time::{Duration, UNIX_EPOCH};

use flotilla_proto::v1;
use flotilla_types::{Key, KeySpan, Keyspace, keys};

/// Formats nanoseconds since the Unix epoch as RFC 3339 in UTC, with milliseconds.
#[must_use]
pub fn time(nanoseconds: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_nanos(nanoseconds)).to_string()
}

/// Rounds a rate for output.
#[must_use]
pub fn whole(rate: f64) -> u64 {
    rate.round() as u64
}

/// Converts a span to a type that can be displayed. An absent end is the end of the key space.
#[must_use]
pub fn key_span(span: &v1::KeySpan) -> KeySpan {
    KeySpan { start: Key::new(span.start.clone()), end: span.end.clone().map_or(Key::MAX, Key::new) }
}

/// Formats a key, including the values of a SQL row.
pub type KeyFormat<'a> = &'a dyn Fn(&Key) -> String;

/// The [`KeyFormat`] that needs no catalog, and shows SQL tables and indexes by their ids.
pub const KEY_IDS: KeyFormat<'static> = &|key| format!("{key:#}");

/// Formats the span of a grant or a policy. An etcd keyspace is shown as `etcd:NAME`, and some of its keys as
/// `etcd:NAME[START, END)`. A SQL table or index is shown by its first key.
#[must_use]
pub fn span_text(span: &KeySpan, key_text: KeyFormat<'_>) -> String {
    let bounds = || format!("[{}, {})", key_text(&span.start), key_text(&span.end));
    if span.start.keyspace() == Keyspace::Sql && *span == KeySpan::prefix(span.start.clone()) {
        return key_text(&span.start);
    }
    let Some((name, _)) = keys::etcd_parts(&span.start) else { return bounds() };
    let all = KeySpan::prefix(keys::etcd(name, &[keys::ETCD_KEYS]));
    if *span == all || *span == keys::etcd_span(name) {
        return format!("etcd:{name}");
    }
    if !all.covers(span) {
        return bounds();
    }
    let bound = |key: &Key| match key.as_bytes().strip_prefix(all.start.as_bytes()) {
        Some(etcd_key) => etcd_key.escape_ascii().to_string(),
        None => "Max".to_owned(),
    };
    format!("etcd:{name}[{}, {})", bound(&span.start), bound(&span.end))
}

/// Formats the span of a policy. The default policy has none.
#[must_use]
pub fn policy_span(span: Option<&v1::KeySpan>, key_text: KeyFormat<'_>) -> String {
    span.map_or_else(|| "default".to_owned(), |span| span_text(&key_span(span), key_text))
}

/// Returns whether the placement driver has finished starting and has settled.
#[must_use]
pub const fn is_settled(status: &v1::PlacementStatusResponse) -> bool {
    status.ready && status.settled
}

/// Returns the name of a membership state.
#[must_use]
pub const fn membership(membership: v1::Membership) -> &'static str {
    match membership {
        v1::Membership::Unspecified => "unknown",
        v1::Membership::Active => "active",
        v1::Membership::Draining => "draining",
        v1::Membership::Decommissioning => "decommissioning",
        v1::Membership::Removed => "removed",
    }
}

/// Returns the name of a job's state.
#[must_use]
pub fn job_state(job: &v1::Job) -> String {
    job.state().as_str_name().trim_start_matches("JOB_STATE_").to_lowercase()
}

/// Returns the progress of a job in percent. Rounds down, so that 100 means complete.
#[must_use]
pub fn job_percent(job: &v1::Job) -> u64 {
    (job.fraction * 100.0) as u64
}
