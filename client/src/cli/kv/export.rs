//! `flotilla kv export`: writes a consistent snapshot of a span.
//!
//! The rows go to a temporary `.part` file, which is renamed when it is complete. Its name is random, so that
//! concurrent exports to the same path do not interleave.

use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::Path;

use serde_json::json;

use super::rows::{self, RowWriter};
use crate::cli::args::{Encoding, Export};
use crate::cli::failure::{Failure, Outcome};
use crate::cli::output::{Output, counted};
use crate::cli::progress;
use crate::{Client, ScanOptions};

pub(crate) async fn run(
    client: &Client,
    encoding: Encoding,
    args: &Export,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let span = encoding.span(&args.span)?;
    if args.file == Path::new("-") {
        export(client, encoding, args, span, &mut *output.to, true).await?;
        return Ok(Outcome::Done);
    }
    let mut part = args.file.clone().into_os_string();
    part.push(format!(".{:016x}.part", rand::random::<u64>()));
    let failed = |action: &str| Failure::file(format!("{action} {}", args.file.display()));
    let file = File::create_new(&part).map_err(failed("create"))?;
    let written = async {
        let mut file = BufWriter::with_capacity(1 << 20, file);
        let rows = export(client, encoding, args, span, &mut file, output.json).await?;
        file.into_inner().map_err(|error| failed("write")(error.into_error()))?.sync_all().map_err(failed("sync"))?;
        fs::rename(&part, &args.file).map_err(failed("rename the temporary file to"))?;
        // Sync the directory so that the rename survives a power failure. Not every file system supports this.
        let folder = args.file.parent().filter(|folder| !folder.as_os_str().is_empty());
        let _ = File::open(folder.unwrap_or(Path::new("."))).and_then(|folder| folder.sync_all());
        Ok::<_, Failure>(rows)
    };
    let rows = written.await.inspect_err(|_| {
        // A partial export is useless and may be large.
        let _ = fs::remove_file(&part);
    })?;
    output
        .result(&json!({ "rows": rows }), || format!("{} written to {}", counted(rows, "row"), args.file.display()))?;
    Ok(Outcome::Done)
}

/// Writes the rows of `span` to `to` and returns their number.
async fn export(
    client: &Client,
    encoding: Encoding,
    args: &Export,
    span: crate::Span,
    to: &mut (dyn Write + Send),
    hide_progress: bool,
) -> Result<u64, Failure> {
    let failed = || Failure::file(format!("write {}", args.file.display()));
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
