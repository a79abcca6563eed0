//! `flotilla debug zip`: collects diagnostics into an archive. docs/guides/diagnostics.md describes its contents.
//!
//! The command is needed most while the cluster is unhealthy. Requests therefore run concurrently with a short timeout,
//! and a failed request is recorded instead of ending the command.
//!
//! Redaction works by allow-list. cluster.rs and process.rs name every field that reaches the archive, and pass keys
//! and free text through a [`Redactor`]. They deliberately do not share the `--json` output of other commands, to which
//! a field could be added without a thought for redaction.

mod archive;
mod cluster;
mod process;
mod redact;

use std::time::{Duration, SystemTime};

use flotilla_client::{Client, Discovery, Error, Options};
use serde_json::{Value, json};

use self::archive::Archive;
use self::redact::Redactor;
use crate::args::{Common, DebugZip};
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted, print_stderr};

/// Timeout of each request, unless `--timeout` is given.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

pub(crate) async fn run(
    args: &DebugZip,
    common: &Common,
    options: &Options,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let path = args.file.display();
    if args.file.symlink_metadata().is_ok() {
        return Err(Failure::Usage(format!("{path} already exists; remove it or choose another name")));
    }
    let timeout = common.timeout.unwrap_or(TIMEOUT_DEFAULT);
    let mut options = options.clone();
    (options.timeout, options.hard_timeout) = (timeout, true);
    // Requests to a particular node get only one attempt, so a longer --timeout must extend the attempts too.
    (options.attempt_timeout, options.connect_timeout) = (timeout / 2, timeout / 2);
    let client = Client::connect(&common.host, options).await?;
    let redactor = if args.unredacted { Redactor::disabled() } else { Redactor::new() };
    let (mut archive, processes) = tokio::try_join!(
        async { Ok(cluster::collect(&client, &redactor).await) },
        process::collect(&client, &redactor, common.discovery != Discovery::Never)
    )?;
    archive.append(processes);
    let summary = summary(&archive, &redactor);
    archive.add("summary.json", Ok(summary.clone()));
    for (name, error) in archive.failures() {
        print_stderr(&format!("warning: cannot collect {name}: {error}"));
    }
    let (files, failures) = (archive.file_count() as u64, archive.failures().len() as u64);
    archive.write(&args.file).await.map_err(Failure::file(format!("write {path}")))?;
    output.result(&summary, || {
        let kind = if args.unredacted { "NOT redacted" } else { "redacted" };
        format!("wrote {} to {path} ({kind}); {} failed", counted(files, "file"), counted(failures, "request"))
    })?;
    Ok(Outcome::of(failures == 0))
}

fn summary(archive: &Archive, redactor: &Redactor) -> Value {
    let failures = archive.failures().iter().map(
        |(name, error)| json!({ "name": name, "reason": reason(error), "message": redactor.text(&error.to_string()) }),
    );
    json!({
        "time": humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
        "client_version": env!("CARGO_PKG_VERSION"),
        "redacted": redactor.is_enabled(),
        "failures": failures.collect::<Value>(),
    })
}

/// Classifies an error without its message, which may quote a key.
fn reason(error: &Error) -> String {
    match error {
        Error::Rejected { reason, .. } => reason.to_string(),
        Error::Failed { code, .. } => format!("gRPC status {code:?}"),
        Error::Unreachable { .. } => "no response".to_owned(),
        Error::Tls { .. } | Error::CertificateRejected { .. } => "TLS error".to_owned(),
        _ => "other".to_owned(),
    }
}

/// Converts each item to JSON, and returns an array.
fn array<T>(items: &[T], object: impl Fn(&T) -> Value) -> Value {
    items.iter().map(object).collect()
}

/// Formats the id of a cluster, a transaction or a protection.
fn hex(id: &[u8]) -> String {
    id.iter().map(|byte| format!("{byte:02x}")).collect()
}
