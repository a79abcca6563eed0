//! `flotilla kv`: get, put, delete, scan and compare-and-swap.

mod destination;
mod export;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod import;
mod rows;

use std::io::Read;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_client::{Client, ScanOptions, Span, Swap, Timestamp};
use flotilla_types::Limits;
use serde_json::json;

use crate::args::{Encoding, Kv, KvCommand};
use crate::failure::{Failure, Outcome, printed};
use crate::output::{Output, counted, print_stderr, size};
use crate::progress;

/// Number of rows that a scan prints without `--limit`.
const DEFAULT_SCAN_ROWS: u64 = 100;
/// Interval at which a deletion reports its progress if standard error is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn run(client: &Client, kv: Kv, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let (client, encoding) = (&kv.fences.apply(client), kv.encoding);
    match kv.command {
        KvCommand::Get { key, at } => get(client, encoding, &key, at, output).await,
        KvCommand::Put { key, value } => {
            let key = encoding.argument("<KEY>", &key)?;
            output.committed("written", client.put(key, read_value(encoding, "<VALUE>", &value)?).await?)?;
            Ok(Outcome::Done)
        }
        KvCommand::Del { key, to: None } => {
            output.committed("deleted", client.delete(encoding.argument("<KEY>", &key)?).await?)?;
            Ok(Outcome::Done)
        }
        KvCommand::Del { key, to: Some(to) } => {
            let (start, end) = (encoding.argument("<KEY>", &key)?, encoding.argument("--to", &to)?);
            if end <= start {
                return Err(Failure::Usage("the span is empty: --to must be greater than <KEY>".to_owned()));
            }
            let keys = delete_span(client, Span { start, end: Some(end) }, output.json).await?;
            output.result(&json!({ "keys": keys }), || format!("deleted {}", counted(keys, "key")))?;
            Ok(Outcome::Done)
        }
        KvCommand::Scan { span, reverse, limit, at } => {
            // Request one extra row to detect truncation.
            let options = ScanOptions { reverse, rows_max: limit.unwrap_or(DEFAULT_SCAN_ROWS + 1), at };
            let shown_max = if limit.is_none() { DEFAULT_SCAN_ROWS } else { u64::MAX };
            scan(client, encoding, encoding.span(&span)?, options, shown_max, output).await
        }
        KvCommand::Cas { key, expect, set } => cas(client, encoding, &key, expect, set, output).await,
        KvCommand::Import(args) => import::run(client, encoding, &args, output).await,
        KvCommand::Export(args) => export::run(client, encoding, &args, output).await,
    }
}

/// Deletes the keys of `span`, and shows on standard error how many are done: with a spinner on a terminal, and
/// otherwise with a line every few seconds.
async fn delete_span(client: &Client, span: Span, is_quiet: bool) -> Result<u64, Failure> {
    let (bar, began) = (progress::bar(None, is_quiet), Instant::now());
    let mut lines = ProgressLines::new(bar.is_hidden() && !is_quiet);
    let show = |keys: u64| {
        if let Some(line) = lines.line(keys, began.elapsed()) {
            print_stderr(&line);
        }
        bar.set_message(deleted_so_far(keys));
        bar.tick();
    };
    let result = client.delete_range_with_progress(span, show).await;
    bar.finish_and_clear();
    Ok(result?)
}

fn deleted_so_far(keys: u64) -> String {
    format!("deleted {} so far", counted(keys, "key"))
}

/// Decides when a deletion prints a line.
struct ProgressLines {
    /// The time since the start from which the next line is due, or `None` if there are no lines.
    due: Option<Duration>,
}

impl ProgressLines {
    fn new(is_enabled: bool) -> Self {
        Self { due: is_enabled.then_some(PROGRESS_LINE_INTERVAL) }
    }

    fn line(&mut self, keys: u64, elapsed: Duration) -> Option<String> {
        *self.due.as_mut().filter(|due| elapsed >= **due)? = elapsed + PROGRESS_LINE_INTERVAL;
        Some(deleted_so_far(keys))
    }
}

async fn get(
    client: &Client,
    encoding: Encoding,
    key: &str,
    at: Option<Timestamp>,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let key = encoding.argument("<KEY>", key)?;
    let found = match at {
        None => client.get(key.clone()).await?,
        Some(at) => client.get_at(key.clone(), at).await?,
    };
    let Some(found) = found else {
        if output.json {
            output.object(&serde_json::Value::Null)?;
        }
        return Ok(Outcome::Negative);
    };
    if output.json {
        output.object(&rows::object(encoding, &key, &found.value, found.written_at))?;
    } else if let (false, false) = (encoding.hex, encoding.base64) {
        // Print the raw bytes, because the value need not be text.
        printed(output.to.write_all(&found.value).and_then(|()| output.to.write_all(b"\n")))?;
    } else {
        printed(writeln!(output.to, "{}", encoding.show(&found.value)))?;
    }
    Ok(Outcome::Done)
}

async fn scan(
    client: &Client,
    encoding: Encoding,
    span: Span,
    options: ScanOptions,
    shown_max: u64,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let (mut scan, mut shown) = (client.scan(span, options), 0);
    while let Some(row) = scan.next().await? {
        if shown == shown_max {
            return Err(Failure::Data(format!("output truncated after {shown} rows; use --limit 0 to print all")));
        }
        shown += 1;
        if output.json {
            output.object(&rows::object(encoding, &row.key, &row.value, row.written_at))?;
        } else {
            printed(writeln!(output.to, "{}\t{}", encoding.show(&row.key), encoding.show(&row.value)))?;
        }
    }
    Ok(Outcome::Done)
}

async fn cas(
    client: &Client,
    encoding: Encoding,
    key: &str,
    expect: Option<String>,
    set: Option<String>,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let key = encoding.argument("<KEY>", key)?;
    let expected = expect.map(|value| encoding.argument("--expect", &value)).transpose()?;
    let new = set.map(|value| encoding.argument("--set", &value)).transpose()?;
    match client.compare_and_swap(key, expected, new).await? {
        Swap::Swapped(timestamp) => {
            let result = json!({ "swapped": true, "written_at": timestamp.to_string() });
            output.result(&result, || format!("swapped at {timestamp}"))?;
            Ok(Outcome::Done)
        }
        Swap::Mismatch(actual) => {
            let shown = actual.as_ref().map(|value| encoding.show(value));
            output.result(&json!({ "swapped": false, "actual": shown }), || match shown {
                Some(value) => format!("not swapped: the value is {value}"),
                None => "not swapped: the key does not exist".to_owned(),
            })?;
            Ok(Outcome::Negative)
        }
    }
}

/// Decodes the argument called `name`, or reads all of standard input if it is `-`.
pub(super) fn read_value(encoding: Encoding, name: &str, argument: &str) -> Result<Bytes, Failure> {
    if argument != "-" {
        return encoding.argument(name, argument);
    }
    // No node accepts more, whatever its options, and the input may be endless.
    let (mut value, bytes_max) = (Vec::new(), Limits::default().request_bytes as u64);
    std::io::stdin().take(bytes_max + 1).read_to_end(&mut value).map_err(Failure::file("read standard input"))?;
    if value.len() as u64 > bytes_max {
        return Err(Failure::Usage(format!(
            "standard input is larger than {}, the limit of a request",
            size(bytes_max)
        )));
    }
    Ok(value.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_deletion_prints_its_count_every_two_seconds_and_a_short_one_nothing() {
        let printed = |is_enabled: bool| -> Vec<String> {
            let mut lines = ProgressLines::new(is_enabled);
            (0..6).filter_map(|second| lines.line(second * 100, Duration::from_secs(second))).collect()
        };
        assert_eq!(printed(true), ["deleted 200 keys so far", "deleted 400 keys so far"]);
        assert!(printed(false).is_empty());
    }
}
