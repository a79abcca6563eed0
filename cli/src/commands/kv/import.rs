//! `flotilla kv import`: writes the rows of a file concurrently.
//!
//! ```text
//!  parser thread ─► bounded queue of lines ─► up to --in-flight concurrent puts
//! ```
//!
//! Writes to the same key are applied in file order. A failed import reports the line to resume from: all earlier lines
//! have been written. Some later lines may have been written too, and rewriting them is harmless.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use bytes::Bytes;
use flotilla_client::{Client, Error, STREAM_OPERATION_BYTES_MAX};
use indicatif::ProgressBar;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::{Id, JoinSet, spawn_blocking};

use super::rows::{self, Line};
use crate::args::{Encoding, Import};
use crate::failure::{Failure, Outcome};
use crate::output::{Output, counted, print_stderr};
use crate::progress;

/// Number of parsed lines to buffer: enough to keep the writes busy, but few enough that large rows fit in memory.
const LINES_AHEAD: usize = 64;
/// Maximum number of writes in flight when a large row is added. Each such row is an RPC of its own, and these share
/// the connection's bandwidth. On a slow link, too many would all time out.
const LARGE_IN_FLIGHT_MAX: usize = 8;

pub(crate) async fn run(
    client: &Client,
    encoding: Encoding,
    args: &Import,
    output: &mut Output<'_>,
) -> Result<Outcome, Failure> {
    let (reader, bytes) = open(&args.file)?;
    let format = rows::format_of(args.format, &args.file);
    let (sender, mut lines) = mpsc::channel(LINES_AHEAD);
    let reading =
        spawn_blocking(move || rows::read(reader, encoding, format, |line| sender.blocking_send(line).is_ok()));
    let bar = progress::bar(bytes, output.json);
    let mut writes = Writes::new(usize::from(args.in_flight), bar.clone());
    let mut bad = 0_u64;
    let mut stop = None;
    while let Some(line) = lines.recv().await {
        let Line { number, end, row } = line;
        if number < args.from_line {
            continue;
        }
        bar.set_position(end);
        let stopped = match row {
            Ok((key, value)) => {
                let (client, written_key) = (client.clone(), key.clone());
                writes
                    .add(number, key, value.len(), async move { client.put(written_key, value).await.map(drop) })
                    .await
                    .err()
            }
            Err(message) => {
                bad += 1;
                bar.suspend(|| print_stderr(&format!("line {number}: {message}")));
                (!args.skip_bad_lines).then(|| (number, format!("line {number} is invalid: {message}")))
            }
        };
        if stopped.is_some() {
            stop = stopped;
            break;
        }
    }
    // Closing the channel stops the parser thread at its next line.
    drop(lines);
    let stop = writes.finish().await.or(stop);
    bar.finish_and_clear();
    let (rows, written) = (writes.rows, counted(writes.rows, "row"));
    // Report the error without joining the parser thread, which may be blocked on standard input indefinitely.
    if let Some((line, message)) = stop {
        let line = writes.failed.first().copied().unwrap_or(line).min(line);
        return Err(Failure::Stopped(format!("{message}\n{written} written; resume with --from-line {line}")));
    }
    let read = reading.await.map_err(|error| Failure::Stopped(error.to_string()))?;
    read.map_err(Failure::file(format!("read {}", args.file.display())))?;
    output.result(&json!({ "rows": rows, "bad_lines": bad }), || match bad {
        0 => format!("{written} written"),
        _ => format!("{written} written, {} skipped", counted(bad, "invalid line")),
    })?;
    Ok(if bad == 0 { Outcome::Done } else { Outcome::Negative })
}

/// Opens the input. Also returns its size in bytes, if it is a regular file.
fn open(file: &Path) -> Result<(Box<dyn BufRead + Send>, Option<u64>), Failure> {
    if file == Path::new("-") {
        return Ok((Box::new(BufReader::new(std::io::stdin())), None));
    }
    let failed = || Failure::file(format!("open {}", file.display()));
    let opened = File::open(file).map_err(failed())?;
    let metadata = opened.metadata().map_err(failed())?;
    Ok((Box::new(BufReader::with_capacity(1 << 20, opened)), metadata.is_file().then_some(metadata.len())))
}

/// The writes in flight.
struct Writes {
    in_flight_max: usize,
    tasks: JoinSet<Result<(), Error>>,
    /// The line number and the key of each task.
    lines: HashMap<Id, (u64, Bytes)>,
    /// The keys of the writes in flight.
    keys: HashSet<Bytes>,
    /// The lines whose writes failed or were ambiguous.
    failed: BTreeSet<u64>,
    /// The message of the first failure.
    error: Option<String>,
    /// Number of rows written successfully.
    rows: u64,
    bar: ProgressBar,
}

impl Writes {
    fn new(in_flight_max: usize, bar: ProgressBar) -> Self {
        Self {
            in_flight_max,
            tasks: JoinSet::new(),
            lines: HashMap::new(),
            keys: HashSet::new(),
            failed: BTreeSet::new(),
            error: None,
            rows: 0,
            bar,
        }
    }

    /// Starts a write once a slot is free and no write to the same key is in flight. If an earlier write has failed,
    /// returns `line` and that write's error message instead.
    async fn add(
        &mut self,
        line: u64,
        key: Bytes,
        value_bytes: usize,
        write: impl Future<Output = Result<(), Error>> + Send + 'static,
    ) -> Result<(), (u64, String)> {
        let is_large = key.len() + value_bytes > STREAM_OPERATION_BYTES_MAX;
        let in_flight_max = if is_large { self.in_flight_max.min(LARGE_IN_FLIGHT_MAX) } else { self.in_flight_max };
        while self.tasks.len() >= in_flight_max || self.keys.contains(&key) {
            self.join_one().await;
        }
        if let Some(message) = &self.error {
            return Err((line, message.clone()));
        }
        self.keys.insert(key.clone());
        self.lines.insert(self.tasks.spawn(write).id(), (line, key));
        Ok(())
    }

    /// Waits for all writes. If any failed, returns the first failed line and an error message.
    async fn finish(&mut self) -> Option<(u64, String)> {
        while !self.tasks.is_empty() {
            self.join_one().await;
        }
        self.failed.first().copied().zip(self.error.clone())
    }

    async fn join_one(&mut self) {
        let (id, result) = match self.tasks.join_next_with_id().await {
            Some(Ok((id, result))) => (id, result.map_err(|error| error.to_string())),
            Some(Err(panic)) => (panic.id(), Err(panic.to_string())),
            None => return,
        };
        let (line, key) = self.lines.remove(&id).expect("every task has a line");
        self.keys.remove(&key);
        match result {
            Ok(()) => {
                self.rows += 1;
                self.bar.set_message(format!("{} rows", self.rows));
            }
            Err(error) => {
                self.failed.insert(line);
                self.error.get_or_insert_with(|| format!("failed to write line {line}: {error}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn write_that_panics_fails_its_line() {
        let mut writes = Writes::new(8, ProgressBar::hidden());
        writes.add(1, "a".into(), 0, async { Ok(()) }).await.unwrap();
        writes.add(2, "b".into(), 0, async { panic!("injected bug") }).await.unwrap();
        let (line, message) = writes.finish().await.unwrap();
        assert!(line == 2 && message.contains("injected bug") && writes.rows == 1, "line {line}: {message}");
    }
}
