//! `flotilla range hot`, `flotilla range scatter`, and the splitting of a span into several ranges.

use std::time::Duration;

use flotilla_client::json::field::{KEY_IDS, KeyFormat, key_span, span_text, whole};
use flotilla_client::{Client, Span, json};
use flotilla_proto::v1::{self, SplitFinding};
use flotilla_types::{Key, KeySpan, keys};
use serde_json::json;

use super::split_keys::split_keys;
use crate::args::Alphabet;
use crate::commands::key_names::{sql_contents, with_key_names};
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted, print_stderr, size};
use crate::progress;

pub(crate) async fn hot(client: &Client, limit: u64, output: &mut Output<'_>) -> Result<(), Failure> {
    let ranges = client.hot_ranges(limit).await?;
    if output.json {
        let objects = |key_text: KeyFormat<'_>| Vec::from_iter(ranges.iter().map(|it| json::hot_range(it, key_text)));
        return with_key_names(client, objects).await.iter().try_for_each(|range| output.result(range, String::new));
    }
    let mut header = vec!["range", "start", "end", "leader", "requests/s", "written/s", "size", "split"];
    let mut rows =
        with_key_names(client, |key_text| Vec::from_iter(ranges.iter().map(|it| hot_row(it, key_text)))).await;
    // The bounds of a range do not show which small tables it has.
    let spans = Vec::from_iter(ranges.iter().map(|range| key_span(&range.span.clone().unwrap_or_default())));
    let contents = sql_contents(client, spans.iter().cloned()).await;
    if contents.values().any(|it| it.total > 0) {
        header.push("tables");
        rows.iter_mut().zip(&spans).for_each(|(row, span)| row.push(first_tables(contents.get(span))));
    }
    output.list(&header, &rows, Vec::clone)
}

fn first_tables(contents: Option<&v1::SpanContents>) -> String {
    match contents.filter(|it| it.total > 0) {
        Some(v1::SpanContents { objects, total }) if objects.len() > 4 => {
            format!("{} and {} more", objects[..3].join(","), total - 3)
        }
        Some(contents) => contents.objects.join(","),
        None => "-".to_owned(),
    }
}

fn hot_row(range: &v1::HotRange, key_text: KeyFormat<'_>) -> Vec<String> {
    let span = key_span(&range.span.clone().unwrap_or_default());
    let key = range.key.clone().map(|key| format!(" {}", key_text(&Key::new(key)))).unwrap_or_default();
    vec![
        range.range_id.to_string(),
        key_text(&span.start),
        key_text(&span.end),
        range.leader.map_or_else(|| "-".to_owned(), |leader| leader.to_string()),
        whole(range.requests_per_second).to_string(),
        size(whole(range.written_bytes_per_second)),
        size(range.bytes),
        finding(range.split()).map_or_else(|| "-".to_owned(), |text| format!("{text}{key}")),
    ]
}

/// Returns the text that precedes the key of a finding in the table.
const fn finding(finding: SplitFinding) -> Option<&'static str> {
    Some(match finding {
        SplitFinding::Unspecified => return None,
        SplitFinding::Size => "possible by size at",
        SplitFinding::Load => "possible by load at",
        SplitFinding::LargeKey => "would not help: most data is in the key",
        SplitFinding::HotKey => "would not help: most requests are for the key",
        SplitFinding::Sequential => "would not help: sequential access, now at",
        SplitFinding::WideRequests => "would not help: requests span the range",
    })
}

pub(crate) async fn scatter(client: &Client, span: &KeySpan, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let v1::ScatterResponse { ranges, skipped } = client.scatter(span).await?;
    output.result(
        &json!({ "span": span_text(span, KEY_IDS), "ranges": ranges, "skipped": skipped }),
        || match skipped {
            0 => format!("scattered {}", counted(ranges, "range")),
            _ => format!("scattered {} of {}", ranges.saturating_sub(skipped), counted(ranges, "range")),
        },
    )?;
    Ok(report_skipped(skipped))
}

/// Warns if a scatter skipped ranges, and returns the outcome of the command.
pub(crate) fn report_skipped(skipped: u64) -> Outcome {
    if skipped == 0 {
        return Outcome::Done;
    }
    let ranges = counted(skipped, "range");
    print_stderr(&format!("warning: {ranges} could not be scattered; see `flotilla placement status`"));
    Outcome::Negative
}

/// Splits at both ends of `span`, and at the keys that divide it into `count` parts.
pub(crate) async fn split_span(
    client: &Client,
    span: &Span,
    count: u16,
    alphabet: Alphabet,
    lifetime: Option<Duration>,
    hide_progress: bool,
) -> Result<(), Failure> {
    let inner = split_keys(span, count, alphabet).ok_or_else(|| {
        Failure::Usage(format!(
            "the span is too narrow for {count} ranges: lower --count, or choose another --alphabet"
        ))
    })?;
    let start = Some(&span.start[..]).filter(|start| !start.is_empty());
    let mut boundaries: Vec<&[u8]> =
        start.into_iter().chain(inner.iter().map(Vec::as_slice)).chain(span.end.as_deref()).collect();
    // The longest key goes first, so that nothing is split if the node finds a key too large.
    if let Some(longest) = (0..boundaries.len()).rev().max_by_key(|at| boundaries[*at].len()) {
        boundaries[..=longest].rotate_right(1);
    }
    let progress = progress::bar(None, hide_progress);
    for (done, key) in boundaries.into_iter().enumerate() {
        progress.set_message(counted(done as u64, "split"));
        client.split_for(&keys::user(key), lifetime).await.inspect_err(|_| progress.finish_and_clear())?;
    }
    progress.finish_and_clear();
    Ok(())
}
