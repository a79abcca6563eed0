//! `flotilla kv export`: writes a consistent snapshot of a span.

use std::io::{BufWriter, Write};

use flotilla_client::{Client, ScanOptions, Span};
use serde_json::json;

use super::destination::Destination;
use super::rows::{self, RowWriter};
use crate::args::{Encoding, Export};
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted};
use crate::progress;

/// The capacity of a pipe.
const BUFFER_BYTES: usize = 64 << 10;

pub(crate) async fn run(
    client: &Client,
    encoding: Encoding,
    args: &Export,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let span = encoding.span(&args.span)?;
    let failed = |action: &str| Failure::file(format!("{action} {}", args.file.display()));
    let Some(destination) = Destination::open(&args.file).map_err(failed("create"))? else {
        export(client, encoding, args, span, &mut *output.to, true).await?;
        return Ok(Outcome::Done);
    };
    let mut file = destination.file();
    let rows = export(client, encoding, args, span, &mut file, output.json).await?;
    destination.finish().map_err(failed("write"))?;
    output
        .result(&json!({ "rows": rows }), || format!("{} written to {}", counted(rows, "row"), args.file.display()))?;
    Ok(Outcome::Done)
}

/// Writes the rows of `span` to `to` and returns their number.
async fn export(
    client: &Client,
    encoding: Encoding,
    args: &Export,
    span: Span,
    to: &mut (dyn Write + Send),
    hide_progress: bool,
) -> Result<u64, Failure> {
    let failed = || Failure::file(format!("write {}", args.file.display()));
    let to = BufWriter::with_capacity(BUFFER_BYTES, to);
    let mut writer = RowWriter::new(to, encoding, rows::format_of(args.format, &args.file)).map_err(failed())?;
    let bar = progress::bar(None, hide_progress);
    let mut scan = client.scan(span, ScanOptions { at: args.at, ..ScanOptions::default() });
    let mut count = 0_u64;
    while let Some(row) = scan.next().await? {
        writer.row(&row.key, &row.value).map_err(failed())?;
        count += 1;
        if count.is_multiple_of(1_000) {
            bar.set_message(format!("{count} rows"));
        }
    }
    writer.finish().map_err(failed())?;
    bar.finish_and_clear();
    Ok(count)
}
