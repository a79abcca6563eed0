//! Queries on either server, and their errors.

use std::cell::RefCell;
use std::io;
use std::time::Duration;

use thiserror::Error;

use super::report;
use crate::shell::connection::{Connection, Event, Request, Target};
use crate::shell::error::{Error as ShellError, Report};
use crate::shell::output::Row;

/// The `application_name` of all sessions, by which a switch tells them from those that it ends.
pub(super) const APPLICATION: &str = "flotilla migrate";
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Makes the text of a value the same on both servers, and exact. No limit of a role or a database may end a step.
const SETTINGS: [(&str, &str); 19] = [
    ("role", "none"),
    ("DateStyle", "ISO"),
    ("IntervalStyle", "postgres"),
    ("TimeZone", "UTC"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
    ("standard_conforming_strings", "on"),
    ("search_path", "pg_catalog"),
    ("row_security", "off"),
    ("default_transaction_isolation", "read committed"),
    ("default_transaction_read_only", "off"),
    ("flotilla.read_only", "off"),
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("idle_session_timeout", "0"),
    // If this machine fails, the server releases its locks within half a minute.
    ("tcp_keepalives_idle", "10"),
    ("tcp_keepalives_interval", "5"),
    ("tcp_keepalives_count", "3"),
];

pub(super) type Result<T, E = Failure> = std::result::Result<T, E>;

/// The reason why a step has failed.
#[derive(Debug, Error)]
pub(super) enum Failure {
    /// The step may succeed on new connections.
    #[error("{0}")]
    Transient(String),
    /// A server has rejected a statement or a login for good.
    #[error("{server}: {text}")]
    Rejected { server: &'static str, state: String, text: String },
    /// The operator has to act.
    #[error("{0}")]
    Other(String),
    #[error("another `flotilla migrate` has taken over, or this one has lost its lock in PostgreSQL")]
    TakenOver,
    #[error("interrupted")]
    Interrupted,
}

impl Failure {
    pub(super) fn new(message: impl Into<String>) -> Self {
        Self::Other(message.into())
    }

    /// Returns the SQLSTATE, or an empty string.
    pub(super) fn state(&self) -> &str {
        if let Self::Rejected { state, .. } = self { state } else { "" }
    }

    /// Adds a line to the error of a rejected statement.
    pub(super) fn with_context(mut self, context: &str) -> Self {
        if let Self::Rejected { text, .. } = &mut self {
            *text = format!("{text}\n{context}");
        }
        self
    }

    /// Returns the exit status, as [`crate::run`] defines it.
    pub(super) fn status(&self) -> u8 {
        if self.state().starts_with("28") || self.state() == "42501" { 3 } else { 2 }
    }

    fn of_server(server: &'static str, state: String, text: String) -> Self {
        // A lost connection, a conflict, a lack of resources, a shutdown, an outage, and a slot or a lock in use.
        let is_transient = ["08", "40", "53", "57P", "58000", "55006", "55P03"].iter().any(|it| state.starts_with(it));
        // These two say that a configured limit is reached, and that a message is malformed.
        match is_transient && !["53400", "08P01"].contains(&state.as_str()) {
            true => Self::Transient(format!("{server}: {text}")),
            false => Self::Rejected { server, state, text },
        }
    }
}

impl From<ShellError> for Failure {
    fn from(error: ShellError) -> Self {
        Self::new(error.to_string().trim_start_matches("error: "))
    }
}

/// Repeats `step` until it succeeds, or fails for a reason that is not transient.
pub(super) async fn persist<T>(mut step: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let mut reported = String::new();
    loop {
        match step().await {
            Err(Failure::Transient(reason)) => {
                let reason = reason.lines().next().unwrap_or_default();
                if reason != reported {
                    report(&format!("retrying after an error: {reason}"));
                    reason.clone_into(&mut reported);
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// Returns a string constant.
pub(super) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\'', "''"))
}

/// Returns string constants, separated by commas.
pub(super) fn literals(texts: &[String]) -> String {
    Vec::from_iter(texts.iter().map(|text| literal(text))).join(", ")
}

/// Returns a quoted name.
pub(super) fn identifier(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Returns the statement that drops the slot `name`, if it exists.
pub(super) fn drop_slot(name: &str) -> String {
    format!("SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{name}'")
}

/// A database on one of the two servers.
pub(super) struct Server {
    pub(super) name: &'static str,
    pub(super) target: Target,
    pub(super) database: String,
    /// A statement with which each session begins.
    pub(super) prelude: Option<&'static str>,
    /// A query whose result is empty if this process may no longer change the server.
    fence: RefCell<Option<String>>,
}

impl Server {
    pub(super) const fn new(name: &'static str, target: Target, database: String) -> Self {
        Self { name, target, database, prelude: None, fence: RefCell::new(None) }
    }

    pub(super) fn set_fence(&self, query: Option<String>) {
        self.fence.replace(query);
    }

    /// Like [`Self::run`], but fails if another process has taken over. The check is part of the same request and
    /// transaction, because this process may be paused at any point.
    pub(super) async fn change(&self, sql: &str) -> Result<()> {
        let check = |fence: &String| format!("SELECT 1 / count(*) FROM ({fence}) owned; ");
        let check = self.fence.borrow().as_ref().map(check).unwrap_or_default();
        match self.run(&format!("{check}{sql}")).await {
            Err(failure) if failure.state() == "22012" => Err(Failure::TakenOver),
            Err(Failure::Rejected { text, .. }) if text.contains("flotilla_migration.state") => Err(Failure::TakenOver),
            result => result.map(drop),
        }
    }

    pub(super) async fn connect(&self) -> Result<Session> {
        let mut session = self.connect_with(&self.database, &[]).await?;
        if let Some(prelude) = self.prelude {
            session.query(prelude).await?;
        }
        Ok(session)
    }

    /// Connects to `database` with further startup `parameters`.
    pub(super) async fn connect_with(&self, database: &str, parameters: &[(&str, &str)]) -> Result<Session> {
        let server = self.name;
        match self.target.connect_with(database, &[&SETTINGS[..], parameters].concat()).await {
            Ok(connection) => Ok(Session { server, connection }),
            Err(ShellError::Unreachable(why)) => {
                Err(Failure::Transient(format!("cannot connect to {server} at {why}")))
            }
            Err(ShellError::Server { state, text }) => Err(Failure::of_server(server, state, text)),
            Err(error) => Err(error.into()),
        }
    }

    /// Runs statements that can be repeated, on a new connection, until they succeed. Returns their rows.
    pub(super) async fn run(&self, sql: &str) -> Result<Vec<Vec<String>>> {
        persist(async || self.connect().await?.query(sql).await).await
    }
}

/// The response to a query string.
#[derive(Default)]
pub(super) struct Response {
    pub(super) rows: Vec<Row>,
    /// The number at the end of the tag of each statement that has succeeded, or zero.
    pub(super) counts: Vec<u64>,
    pub(super) error: Option<Failure>,
}

pub(super) struct Session {
    server: &'static str,
    connection: Connection,
}

impl Session {
    fn lost(&self, error: &io::Error) -> Failure {
        Failure::Transient(format!("the connection to {} was lost: {error}", self.server))
    }

    fn rejected(&self, report: Report) -> Failure {
        // The statement is not quoted, because it may have a password or many rows.
        let report = Report { position: None, ..report };
        let text = format!("{}\nSQLSTATE: {}", report.render(""), report.state);
        Failure::of_server(self.server, report.state, text)
    }

    pub(super) async fn send(&mut self, request: Request<'_>) -> Result<()> {
        self.connection.send(request).await.map_err(|error| self.lost(&error))
    }

    /// Returns the next event, or the error that the server has sent. Dropping the future loses nothing.
    pub(super) async fn receive(&mut self) -> Result<Event> {
        match self.connection.receive().await.map_err(|error| self.lost(&error))? {
            Event::Error(report) => Err(self.rejected(report)),
            event => Ok(event),
        }
    }

    /// Reads the rest of a response. After an error, the session must not be used again.
    pub(super) async fn response(&mut self) -> Response {
        let mut response = Response::default();
        loop {
            match self.receive().await {
                Ok(Event::Row(row)) => response.rows.push(row),
                Ok(Event::Complete(tag)) => {
                    response.counts.push(tag.rsplit(' ').next().and_then(|count| count.parse().ok()).unwrap_or(0));
                }
                Ok(Event::Ready) => return response,
                Ok(_) => {}
                Err(error) => return Response { error: Some(error), ..response },
            }
        }
    }

    /// Runs statements, and returns their rows. NULL becomes an empty string.
    pub(super) async fn query(&mut self, sql: &str) -> Result<Vec<Vec<String>>> {
        self.send(Request::Query(sql)).await?;
        let Response { rows, error, .. } = self.response().await;
        let texts = |row: Row| row.into_iter().map(Option::unwrap_or_default).collect();
        error.map_or_else(|| Ok(rows.into_iter().map(texts).collect()), Err)
    }

    /// Returns the first value of a query's result, or an empty string.
    pub(super) async fn value(&mut self, sql: &str) -> Result<String> {
        Ok(self.query(sql).await?.into_iter().flatten().next().unwrap_or_default())
    }
}
