//! `flotilla sql`, a SQL client in the style of psql (docs/reference/cli.md).
//!
//! ```text
//!  input ─► Splitter ─► statement ─► session ─► connection ─► the SQL port
//!    └────► command ──► catalog ───────┘ └────► output
//! ```
//!
//! The shell does one thing at a time, on the main thread, and blocks on its input and output. A slow reader of the
//! output therefore slows down the server instead of making rows collect in memory.
//!
//! After an error, nothing more of the same input runs: a script ends, and a terminal drops the rest of what was
//! entered. Otherwise the rest of a transaction could run outside of it, after the connection was lost.

mod args;
mod catalog;
mod check;
mod command;
mod connection;
mod error;
mod input;
pub mod migrate;
mod output;
mod session;

use std::io::{self, BufWriter, IsTerminal, Stdout};
use std::ops::ControlFlow::{self, Break, Continue};
use std::path::Path;
use std::process::ExitCode;
use std::time::Instant;

use flotilla_sql_functions::parse::Splitter;

pub use self::args::SqlArgs;
use self::args::{DEFAULT_DATABASE, SqlCommand};
use self::command::{Command, HELP};
use self::connection::{Event, Request, Status};
use self::error::Error;
use self::input::{Script, Terminal};
use self::output::{Format, Printer, escape, print_stderr};
use self::session::Session;

/// Maximum nesting of scripts, which ends a script that includes itself.
const SCRIPT_DEPTH_MAX: usize = 16;
/// Size of the messages with the data of `COPY FROM STDIN`.
const COPY_CHUNK_BYTES: usize = 64 << 10;

/// `Break` means that the user has quit.
type Outcome = Result<ControlFlow<()>, Error>;

/// Runs the shell, and returns an exit status as [`crate::run`] does. Blocks the calling thread.
pub async fn run(args: SqlArgs) -> ExitCode {
    let result = match &args.command {
        Some(SqlCommand::Check(args)) => check::run(args).await,
        None => connect_and_run(&args).await.map(|()| ExitCode::SUCCESS),
    };
    let error = match result {
        Ok(status) => return status,
        Err(error) => error,
    };
    if !matches!(&error, Error::Output(error) if error.kind() == io::ErrorKind::BrokenPipe) {
        print_stderr(&error.to_string());
    }
    ExitCode::from(error.status())
}

async fn connect_and_run(args: &SqlArgs) -> Result<(), Error> {
    let (target, database) = args.connection.target(DEFAULT_DATABASE, "flotilla sql")?;
    let mut shell = Shell {
        session: Session::open(target, database).await?,
        printer: Printer::new(BufWriter::new(io::stdout()), io::stdout().is_terminal(), args.format()),
        plain_format: Some(args.format()).filter(|format| *format != Format::Expanded).unwrap_or(Format::Table),
        terminal: None,
        shows_timing: args.timing,
        script_depth: 0,
        restriction: None,
    };
    shell.run(args).await?;
    shell.session.close().await;
    Ok(())
}

struct Shell {
    session: Session,
    printer: Printer<BufWriter<Stdout>>,
    /// The format to which `\x off` returns.
    plain_format: Format,
    terminal: Option<Terminal>,
    shows_timing: bool,
    script_depth: usize,
    /// The key of `\restrict`, while that is in effect.
    restriction: Option<String>,
}

impl Shell {
    async fn run(&mut self, args: &SqlArgs) -> Result<(), Error> {
        if args.execute.is_empty() && args.file.is_empty() {
            if !io::stdin().is_terminal() {
                return self.run_file(Path::new("-")).await.map(drop);
            }
            self.terminal = Some(Terminal::open(args.history_file())?);
            return self.interact().await;
        }
        for text in &args.execute {
            if !is_command(text) {
                self.execute(text, &mut Script::stdin()).await?;
            } else if self.run_command(Command::parse(text)?).await?.is_break() {
                return Ok(());
            }
        }
        for path in &args.file {
            if self.run_file(path).await?.is_break() {
                break;
            }
        }
        Ok(())
    }

    async fn interact(&mut self) -> Result<(), Error> {
        print_stderr(&format!("{} Enter \\? for help.", self.session.describe()));
        // `entry` collects the lines of a statement, so that the history recalls them together.
        let (mut splitter, mut entry) = (Splitter::default(), String::new());
        loop {
            let prompt = prompt(self.session.database(), self.session.status(), &splitter);
            let text = match self.terminal().read(&prompt) {
                Ok(Some(text)) => text,
                Ok(None) => return Ok(()),
                Err(Error::Interrupted) => {
                    (splitter, entry) = Default::default();
                    continue;
                }
                Err(error) => return Err(error),
            };
            let text = match text.trim().trim_end_matches(';') {
                "exit" | "quit" if splitter.is_empty() => r"\q",
                "help" if splitter.is_empty() => r"\?",
                _ => &text,
            };
            entry.extend([text, "\n"]);
            self.session.watch_interrupts().await?;
            match self.run_lines(&mut Script::typed(text), &mut splitter).await {
                Ok(Continue(())) => {}
                Ok(Break(())) => return Ok(()),
                Err(error @ Error::Output(_)) => return Err(error),
                Err(error) => {
                    print_stderr(&error.to_string());
                    splitter = Splitter::default();
                }
            }
            if splitter.is_empty() {
                self.terminal().remember(&std::mem::take(&mut entry));
            }
        }
    }

    fn terminal(&mut self) -> &mut Terminal {
        self.terminal.as_mut().expect("the session is interactive")
    }

    async fn run_file(&mut self, path: &Path) -> Outcome {
        if self.script_depth == SCRIPT_DEPTH_MAX {
            return Err(Error::usage(format!("scripts are nested more than {SCRIPT_DEPTH_MAX} deep")));
        }
        let mut script = Script::open(path)?;
        self.script_depth += 1;
        let outcome = Box::pin(self.run_script(&mut script)).await;
        self.script_depth -= 1;
        // A script that has failed does not reach its `\unrestrict`. Nothing more of the same input runs.
        self.restriction.take_if(|_| outcome.is_err());
        outcome.map_err(|error| script.locate(error))
    }

    async fn run_script(&mut self, script: &mut Script) -> Outcome {
        let mut splitter = Splitter::default();
        let flow = self.run_lines(script, &mut splitter).await?;
        if let Some(statement) = splitter.finish().filter(|_| flow.is_continue()) {
            self.execute(&statement, script).await?;
        }
        Ok(flow)
    }

    /// Runs the commands and the complete statements of `script`. An unfinished statement stays in `splitter`.
    async fn run_lines(&mut self, script: &mut Script, splitter: &mut Splitter) -> Outcome {
        while let Some(line) = script.read_line()? {
            if splitter.open_quote().is_some() || !is_command(&line) {
                for statement in splitter.push_line(&line) {
                    self.execute(&statement, script).await?;
                }
            } else if self.run_command(Command::parse(&line)?).await?.is_break() {
                return Ok(Break(()));
            }
        }
        Ok(Continue(()))
    }

    async fn run_command(&mut self, command: Command) -> Outcome {
        let state = |is_on| if is_on { "on" } else { "off" };
        if self.restriction.is_some() && !matches!(command, Command::Unrestrict(_)) {
            return Err(Error::usage(r"backslash commands are restricted; only \unrestrict is allowed"));
        }
        match command {
            Command::Restrict(key) => self.restriction = Some(key),
            Command::Unrestrict(key) => {
                if self.restriction.take_if(|expected| *expected == key).is_none() {
                    return Err(Error::usage(r"\unrestrict needs the key of the preceding \restrict"));
                }
            }
            Command::Encoding => {}
            Command::Quit => return Ok(Break(())),
            Command::Include(path) => return self.run_file(&path).await,
            Command::Help => self.printer.message(HELP)?,
            Command::Connect(database) => {
                self.session.connect(database.unwrap_or_else(|| self.session.database().to_owned())).await?;
                self.printer.message(&self.session.describe())?;
            }
            Command::Expanded(is_on) => {
                let is_on = is_on.unwrap_or(self.printer.format != Format::Expanded);
                self.printer.format = if is_on { Format::Expanded } else { self.plain_format };
                self.printer.message(&format!("Expanded display is {}.", state(is_on)))?;
            }
            Command::Timing(is_on) => {
                self.shows_timing = is_on.unwrap_or(!self.shows_timing);
                self.printer.message(&format!("Timing is {}.", state(self.shows_timing)))?;
            }
            Command::List(query) => self.print_response(&query, None).await?,
            Command::Describe(name) => self.describe(&name).await?,
        }
        Ok(Continue(()))
    }

    async fn describe(&mut self, name: &str) -> Result<(), Error> {
        let found = self.session.fetch(&catalog::find_relation(name)).await?;
        let Some([Some(oid), Some(kind), Some(name)]) = found.first().map(Vec::as_slice) else {
            return Err(Error::usage(format!("there is no relation named {name}")));
        };
        let oid = oid.parse().map_err(Error::usage)?;
        self.printer.message(&format!("{name} ({kind})"))?;
        self.print_response(&catalog::structure(oid, kind), None).await?;
        let details = self.session.fetch(&catalog::details(oid)).await?;
        for section in details.chunk_by(|a, b| a.first() == b.first()) {
            let lines = section.iter().filter_map(|row| row.last()?.as_deref()).flat_map(str::lines);
            let heading = section[0].first().cloned().flatten().unwrap_or_default();
            self.printer.message(&lines.fold(heading + ":", |text, line| text + "\n    " + line))?;
        }
        Ok(())
    }

    /// Runs a query of the user. `script` supplies the data of `COPY FROM STDIN`.
    async fn execute(&mut self, sql: &str, script: &mut Script) -> Result<(), Error> {
        let started = Instant::now();
        let result = self.print_response(sql, Some(script)).await;
        // The rows before an error must appear before its message.
        self.printer.flush()?;
        if self.shows_timing && result.is_ok() {
            self.printer.message(&format!("Time: {:.3} ms", started.elapsed().as_secs_f64() * 1e3))?;
        }
        result
    }

    async fn print_response(&mut self, sql: &str, mut script: Option<&mut Script>) -> Result<(), Error> {
        self.session.start(sql).await?;
        let (mut has_rows, mut has_copy_output) = (false, false);
        while let Some(event) = self.session.next(sql).await? {
            match event {
                Event::Columns(columns) => {
                    has_rows = true;
                    self.printer.begin(columns)?;
                }
                Event::Row(row) => self.printer.row(row)?,
                Event::Complete(_) if std::mem::take(&mut has_rows) => self.printer.end()?,
                // The tag would be mistaken for data.
                Event::Complete(_) if std::mem::take(&mut has_copy_output) => {}
                Event::Complete(tag) => self.printer.message(&tag)?,
                Event::CopyIn { is_binary } => match script.as_deref_mut() {
                    Some(script) => self.copy_in(script, is_binary).await?,
                    None => self.session.send(Request::CopyFail("the query has no input")).await?,
                },
                Event::CopyOut => has_copy_output = true,
                Event::CopyData(data) => self.printer.data(&data)?,
                Event::Notice(report) => self.printer.flush().map(|()| print_stderr(&report.render(sql)))?,
                Event::Notification(text) => self.printer.message(&text)?,
                Event::Error(_) | Event::Ready => unreachable!("the session handles these"),
            }
        }
        Ok(())
    }

    /// Sends the following lines of `script`, up to a line `\.` or the end. Binary data extends to the end.
    async fn copy_in(&mut self, script: &mut Script, is_binary: bool) -> Result<(), Error> {
        if script.is_typed() {
            print_stderr(r"Enter the rows, and then \. on a line of its own. Ctrl-C cancels.");
        }
        let mut chunk = Vec::new();
        loop {
            match self.read_copy_line(script) {
                Ok(Some(line)) if is_binary || !matches!(&line[..], b"\\." | b"\\.\n" | b"\\.\r\n") => {
                    chunk.extend(line)
                }
                Ok(_) => break,
                // The server responds with an error that quotes the reason.
                Err(Error::Usage(reason)) => return self.session.send(Request::CopyFail(&reason)).await,
                Err(_) => return self.session.send(Request::CopyFail("canceled by user")).await,
            }
            if chunk.len() >= COPY_CHUNK_BYTES {
                for part in std::mem::take(&mut chunk).chunks(COPY_CHUNK_BYTES) {
                    self.session.send(Request::CopyData(part)).await?;
                }
            }
        }
        self.session.send(Request::CopyData(&chunk)).await?;
        self.session.send(Request::CopyDone).await
    }

    fn read_copy_line(&mut self, script: &mut Script) -> Result<Option<Vec<u8>>, Error> {
        loop {
            let line = script.read_bytes()?;
            if line.is_some() || !script.is_typed() {
                return Ok(line);
            }
            let Some(text) = self.terminal().read(">> ")? else { return Ok(None) };
            *script = Script::typed(&text);
        }
    }
}

fn is_command(line: &str) -> bool {
    line.trim_start().starts_with('\\')
}

/// Returns psql's default prompt: the database, the state of the input, and the state of the transaction.
fn prompt(database: &str, status: Option<Status>, splitter: &Splitter) -> String {
    let input = splitter.open_quote().unwrap_or(if splitter.is_empty() { '=' } else { '-' });
    let transaction = match status {
        Some(Status::Idle) => "",
        Some(Status::InTransaction) => "*",
        Some(Status::Failed) => "!",
        None => "?",
    };
    format!("{}{input}{transaction}> ", escape(database, &[]))
}
