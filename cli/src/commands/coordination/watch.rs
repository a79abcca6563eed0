//! `flotilla watch`: prints the changes of keys or of a SQL table.
//!
//! A cursor is printed after the changes that it covers. A reader that stores the last cursor that it has seen
//! therefore misses nothing when it resumes.

use std::time::Duration;

use flotilla_client::{Changes, Client, Cursor, Event, Reason, ScanOptions, Span, WatchOptions};
use serde_json::json;

use crate::args::{Encoding, Watch};
use crate::failure::{Failure, Outcome, printed};
use crate::output::Output;

/// The pause before `--initial` reads the rows again. They stay offline for as long as a restore loads them.
const RELOAD_DELAY: Duration = Duration::from_secs(1);

pub(crate) async fn run(client: &Client, args: &Watch, output: &mut Output<'_>) -> Result<Outcome, Failure> {
    let options = WatchOptions { after: args.after.clone(), previous_values: args.previous, ..WatchOptions::default() };
    match &args.table {
        Some(table) => watch_table(client, table, args, options, output).await?,
        None => watch_keys(client, args, options, output).await?,
    }
    Ok(Outcome::Done)
}

async fn watch_keys(
    client: &Client,
    args: &Watch,
    options: WatchOptions,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let span = match &args.key {
        Some(key) => Span::key(args.encoding.argument("<KEY>", key)?),
        None => args.encoding.span(&args.span)?,
    };
    let mut left = args.count.unwrap_or(usize::MAX);
    loop {
        match follow_keys(client, args, span.clone(), options.clone(), &mut left, output).await {
            // With --initial the reader keeps a copy, so it gets the rows again.
            Err(Failure::Cluster(error)) if args.initial && error.reason() == Some(Reason::HistoryReset) => {}
            Err(Failure::Cluster(error)) if args.initial && error.reason() == Some(Reason::RangeOffline) => {}
            result => return result,
        }
        output.record(&json!({ "type": "reset" }), || "reset".to_owned())?;
        printed(output.to.flush())?;
        tokio::time::sleep(RELOAD_DELAY).await;
    }
}

/// Prints the rows if requested, and then changes until `left` of them have been printed.
async fn follow_keys(
    client: &Client,
    args: &Watch,
    span: Span,
    mut options: WatchOptions,
    left: &mut usize,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    if args.initial {
        options.after = print_rows(client, span.clone(), args.encoding, output).await?;
    }
    let mut watch = client.watch(span, options).await?;
    print_cursor(args, watch.cursor(), output)?;
    while *left > 0 {
        let Changes { mut events, mut cursor } = watch.next().await?;
        if events.len() > *left {
            events.truncate(*left);
            let last = &events[*left - 1];
            (cursor.timestamp, cursor.key) = (last.timestamp, Some(last.key.clone()));
        }
        *left -= events.len();
        events.iter().try_for_each(|event| print_event(args.encoding, event, output))?;
        print_cursor(args, &cursor, output)?;
    }
    Ok(())
}

async fn watch_table(
    client: &Client,
    table: &str,
    args: &Watch,
    options: WatchOptions,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    output.json = true;
    let mut watch = client.watch_table(args.database.as_deref().unwrap_or_default(), table, options).await?;
    let mut left = args.count.unwrap_or(usize::MAX);
    print_cursor(args, watch.cursor(), output)?;
    while left > 0 {
        let Changes { events, cursor } = watch.next().await?;
        printed(events.iter().take(left).try_for_each(|change| writeln!(output.to, "{change}")))?;
        // The cursor of a table is opaque, so there is none for a position within a response.
        if events.len() <= left {
            print_cursor(args, &cursor, output)?;
        }
        left = left.saturating_sub(events.len());
    }
    Ok(())
}

/// Prints a snapshot of `span`, and returns the cursor at which its changes begin.
async fn print_rows(
    client: &Client,
    span: Span,
    encoding: Encoding,
    output: &mut Output<'_>,
) -> Result<Option<Cursor>, Failure> {
    let mut scan = client.scan(span, ScanOptions::default());
    while let Some(row) = scan.next().await? {
        let object = json!({ "type": "row", "timestamp": row.written_at.to_string() });
        let object = encoding.with_field(encoding.with_field(object, "key", &row.key), "value", &row.value);
        output.record(&object, || format!("row\t{}\t{}", encoding.show(&row.key), encoding.show(&row.value)))?;
    }
    Ok(scan.timestamp().map(Cursor::from))
}

fn print_event(encoding: Encoding, event: &Event, output: &mut Output<'_>) -> Result<(), Failure> {
    let Event { key, value, previous_value, timestamp, txn_id } = event;
    let kind = if value.is_some() { "put" } else { "delete" };
    let fields = [("key", Some(key)), ("value", value.as_ref()), ("previous_value", previous_value.as_ref())];
    let fields = fields.into_iter().filter_map(|(name, bytes)| Some((name, bytes?)));
    let object = json!({ "type": kind, "timestamp": timestamp.to_string(), "txn": Encoding::HEX.show(txn_id) });
    let object = fields.clone().fold(object, |object, (name, bytes)| encoding.with_field(object, name, bytes));
    output.record(&object, || fields.fold(kind.to_owned(), |line, (_, bytes)| line + "\t" + &encoding.show(bytes)))
}

fn print_cursor(args: &Watch, cursor: &Cursor, output: &mut Output<'_>) -> Result<(), Failure> {
    if args.no_cursors {
        return printed(output.to.flush());
    }
    let kind = if cursor.resolved().is_some() { "resolved" } else { "cursor" };
    output.record(&json!({ "type": kind, "cursor": cursor.to_string() }), || format!("{kind}\t{cursor}"))
}
