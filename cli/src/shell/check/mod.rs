//! `flotilla sql check`, which lists the statements of a dump that Flotilla would reject (docs/reference/cli.md).
//!
//! ```text
//!  file ─► dump ─► trial ─► a temporary node
//!                    └────► findings ─► standard output
//! ```
//!
//! The verdicts come from a real node, so there is no list of features here. After a statement has been rejected, its
//! object is created from those of its parts that the node accepts. That finds the other unsupported parts, and lets
//! the later statements about the object get verdicts of their own.

pub(super) mod dump;
mod findings;
mod trial;

use std::io::{self, BufRead, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use flotilla_sql_functions::parse::{STACK_BYTES, created_names, stand_in};
use tokio::sync::mpsc;
use tokio_postgres::Config;

use self::dump::{Item, SAMPLE_ROWS, Statement, words};
use self::findings::Findings;
use self::trial::Trials;
pub(super) use self::trial::missing_role;
use super::connection::Target;
use super::error::{Error, Report};
use crate::demo::{DemoError, with_temporary_node};

/// The number of items by which the reading of the file may be ahead.
const QUEUED_ITEMS: usize = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// The arguments of `flotilla sql check`.
#[derive(Debug, Clone, Args)]
pub(super) struct CheckArgs {
    /// The output of pg_dump or pg_dumpall in the plain format, or `-` for standard input.
    file: PathBuf,
}

/// Checks the file. The status is 1 if a statement was rejected.
pub(super) async fn run(args: &CheckArgs) -> Result<ExitCode, Error> {
    let name = if args.file == Path::new("-") { "<stdin>".to_owned() } else { args.file.display().to_string() };
    let input = dump::open(&args.file).map_err(|error| Error::usage(format!("cannot check {name}: {error}")))?;
    check(&name, input).await
}

/// Checks the dump in `input`, whose name in the output is `name`. Returns the exit status.
pub(super) async fn check(name: &str, mut input: Box<dyn BufRead + Send>) -> Result<ExitCode, Error> {
    let unreadable = |error: io::Error| Error::usage(format!("cannot check {name}: {error}"));
    // A blocked read must not delay the removal of the node after a signal. The thread ends with the process.
    let (sender, mut items) = mpsc::channel(QUEUED_ITEMS);
    std::thread::spawn(move || {
        if let Err(error) = dump::read(&mut input, &mut |item| sender.blocking_send(Ok(item)).is_ok()) {
            let _ = sender.blocking_send(Err(error));
        }
    });
    let check = async |address: String| -> Result<bool, Error> {
        let mut config = Config::new();
        config.user("root");
        let trials = Trials::connect(Target {
            addresses: vec![address],
            config,
            tls: None,
            is_tls_optional: false,
            timeout: CONNECT_TIMEOUT,
        });
        let findings = Findings::new(BufWriter::new(io::stdout()), name.to_owned());
        let mut check = Check { trials: trials.await?, findings, inserts: (String::new(), 0) };
        while let Some(item) = items.recv().await {
            check.item(item.map_err(unreadable)?).await?;
        }
        Ok(check.findings.finish()?)
    };
    match with_temporary_node(check).await {
        Ok(is_accepted) => Ok(if is_accepted? { ExitCode::SUCCESS } else { ExitCode::FAILURE }),
        Err(DemoError::Interrupted(signal)) => Ok(ExitCode::from(128 + signal)),
        Err(error) => Err(Error::usage(format!("cannot run a temporary node: {error}"))),
    }
}

struct Check<W> {
    trials: Trials,
    findings: Findings<W>,
    /// The start of the last `INSERT`, which names its table, and the number of such statements in a row.
    inserts: (String, usize),
}

impl<W: Write> Check<W> {
    async fn item(&mut self, item: Item) -> Result<(), Error> {
        match item {
            Item::Statement(statement) => self.statement(&statement).await,
            Item::Connect(database) => {
                self.findings.switch_database();
                self.trials.switch_to(&database).await
            }
            Item::Unchecked { line, command } => {
                Ok(self.findings.note(line, &format!("note: the statements that {command} runs are not checked"))?)
            }
        }
    }

    async fn statement(&mut self, statement: &Statement) -> Result<(), Error> {
        let is_insert = statement.starts_with(&["INSERT"]);
        if is_insert && self.is_beyond_sample(statement) {
            return Ok(());
        }
        // Rows are not kept, because a sample of them would violate the foreign keys that are added later.
        let is_data = is_insert || statement.data.is_some();
        self.findings.count_statement(is_data);
        let error = match self.trials.statement(statement, !is_data).await? {
            Ok(None) => return Ok(()),
            Ok(Some(warning)) => {
                return Ok(self.findings.note(statement.line, &format!("warning: {}", warning.message))?);
            }
            Err(error) => error,
        };
        // The temporary node has no TLS, unlike a cluster that has passwords.
        if (is_data && error.state == "23503") || error.message.starts_with("passwords require TLS") {
            return Ok(());
        }
        // A statement that is too large or too deep for the server is not parsed here either.
        if is_data || error.state.starts_with("53") || matches!(error.state.as_str(), "54000" | "54001") {
            return Ok(self.findings.add(statement, &error, &[])?);
        }
        let further = self.create_stand_in(&statement.sql).await?;
        self.findings.add(statement, &error, further.as_deref().unwrap_or_default())?;
        let names = with_large_stack(|| created_names(&statement.sql))?;
        self.findings.add_missing(statement, &names, further.is_some() && statement.starts_with(&["CREATE"]));
        Ok(())
    }

    fn is_beyond_sample(&mut self, insert: &Statement) -> bool {
        let start = words(&insert.sql).take_while(|word| !word.eq_ignore_ascii_case("VALUES")).take(8).collect();
        let count = if self.inserts.0 == start { self.inserts.1 + 1 } else { 1 };
        self.inserts = (start, count);
        count > SAMPLE_ROWS
    }

    /// Runs the rejected statement `sql` with as many of its parts as possible. Returns the errors of the other parts,
    /// or `None` if no form of the statement succeeds.
    async fn create_stand_in(&mut self, sql: &str) -> Result<Option<Vec<Report>>, Error> {
        let Some((bare, count)) = with_large_stack(|| stand_in(sql, &|_| false))? else { return Ok(None) };
        if self.trials.attempt(&bare, None, false).await?.is_err() {
            return Ok(None);
        }
        // Few parts fail, so they are added in large groups, and a group that fails is halved.
        let (mut kept, mut best, mut errors) = (vec![false; count], bare, Vec::new());
        let mut groups = vec![count / 2..count, 0..count / 2];
        while let Some(group) = groups.pop() {
            let keeps = |part: usize| kept[part] || group.contains(&part);
            let Some((candidate, _)) = with_large_stack(|| stand_in(sql, &keeps))?.filter(|_| !group.is_empty()) else {
                continue;
            };
            match self.trials.attempt(&candidate, None, false).await? {
                Ok(_) => {
                    kept[group].fill(true);
                    best = candidate;
                }
                Err(error) if group.len() == 1 => errors.push(error),
                Err(_) => {
                    let middle = group.start + group.len() / 2;
                    groups.extend([middle..group.end, group.start..middle]);
                }
            }
        }
        Ok(self.trials.attempt(&best, None, true).await?.ok().map(|_| errors))
    }
}

/// Runs `work` on a thread whose stack is large enough for any syntax tree.
fn with_large_stack<T: Send>(work: impl FnOnce() -> T + Send) -> Result<T, Error> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, work);
        let thread = thread.map_err(|error| Error::usage(format!("cannot start a thread: {error}")))?;
        Ok(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
