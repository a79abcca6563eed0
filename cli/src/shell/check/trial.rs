//! Tries statements on the temporary node.
//!
//! The commit of a schema change can take a second, so the statements share a transaction, and a savepoint undoes one
//! that fails. Only a statement that needs a commit before it gets one.

use std::io;

use super::dump::Statement;
use crate::shell::args::DEFAULT_DATABASE;
use crate::shell::connection::{Connection, Event, Request, Status, Target};
use crate::shell::error::{Error, Report};

/// The errors that a commit may remove: the statement cannot run in a transaction block, uses an uncommitted label of
/// an enum, or finds the session's memory full of uncommitted descriptors.
const NEEDS_COMMIT: [&str; 3] = ["25001", "55P04", "53200"];
const CONTROL_KEYWORDS: [&str; 8] = ["BEGIN", "START", "COMMIT", "END", "ROLLBACK", "ABORT", "SAVEPOINT", "RELEASE"];
/// The SQLSTATE of a warning without a more specific one.
const WARNING: &str = "01000";

/// The server's response to a statement: `Err` if it has rejected it, and otherwise its last warning, if any.
pub(super) type Verdict = Result<Option<Report>, Report>;

pub(super) struct Trials {
    target: Target,
    connection: Connection,
    /// A session of the administrator, which creates the roles and the databases that the dump expects.
    admin: Connection,
    /// Whether the open transaction was begun here, and not by the dump.
    is_own_transaction: bool,
    /// Whether the savepoint exists, and nothing has been done since.
    has_savepoint: bool,
}

impl Trials {
    pub(super) async fn connect(target: Target) -> Result<Self, Error> {
        let (connection, admin) = (target.connect(DEFAULT_DATABASE).await?, target.connect(DEFAULT_DATABASE).await?);
        Ok(Self { target, connection, admin, is_own_transaction: false, has_savepoint: false })
    }

    /// Continues in a new session in `database`, which is created if the dump has not done so.
    pub(super) async fn switch_to(&mut self, database: &str) -> Result<(), Error> {
        self.commit().await?;
        // If the database exists, this fails. If it cannot be created, connecting does.
        let _ = run(&mut self.admin, &format!("CREATE DATABASE {}", quoted(database)), None).await?;
        (self.connection, self.has_savepoint) = (self.target.connect(database).await?, false);
        Ok(())
    }

    /// Runs a statement of the dump. Its effects stay if it succeeds and `keeps` is set.
    pub(super) async fn statement(&mut self, statement: &Statement, keeps: bool) -> Result<Verdict, Error> {
        if !statement.starts_with(&CONTROL_KEYWORDS) {
            return self.attempt(&statement.sql, statement.data.as_deref(), keeps).await;
        }
        self.commit().await?;
        self.has_savepoint = false;
        let verdict = run(&mut self.connection, &statement.sql, None).await?;
        if self.connection.status == Status::Failed {
            self.execute("ROLLBACK").await?;
        }
        Ok(verdict)
    }

    /// Runs `sql`, after creating the roles that it needs.
    pub(super) async fn attempt(&mut self, sql: &str, data: Option<&[u8]>, keeps: bool) -> Result<Verdict, Error> {
        let mut is_alone = false;
        loop {
            let result = if is_alone {
                run(&mut self.connection, sql, data).await
            } else {
                self.in_savepoint(sql, data, keeps).await
            };
            let report = match result? {
                Ok(warning) => return Ok(Ok(warning)),
                Err(report) => report,
            };
            if NEEDS_COMMIT.contains(&report.state.as_str()) && self.is_own_transaction {
                self.commit().await?;
                if !keeps {
                    return self.in_savepoint(sql, data, keeps).await;
                }
                is_alone = true;
            } else if let Some(role) = missing_role(&report.message) {
                // A role that exists now cannot be created again, so the loop ends.
                if let Err(cause) = run(&mut self.admin, &format!("CREATE ROLE {}", quoted(role)), None).await? {
                    return Ok(Err(if cause.state == "42710" { report } else { cause }));
                }
            } else {
                return Ok(Err(report));
            }
        }
    }

    async fn in_savepoint(&mut self, sql: &str, data: Option<&[u8]>, keeps: bool) -> Result<Verdict, Error> {
        if self.connection.status == Status::Idle {
            self.execute("BEGIN READ WRITE").await?;
            (self.is_own_transaction, self.has_savepoint) = (true, false);
        }
        if !std::mem::replace(&mut self.has_savepoint, true) {
            self.execute("SAVEPOINT flotilla_check").await?;
        }
        let verdict = run(&mut self.connection, sql, data).await?;
        if verdict.is_ok() && keeps {
            self.execute("RELEASE flotilla_check; SAVEPOINT flotilla_check").await?;
        } else {
            self.execute("ROLLBACK TO flotilla_check").await?;
        }
        Ok(verdict)
    }

    /// Commits the statements so far, unless the dump has begun the transaction.
    async fn commit(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.is_own_transaction) { self.execute("COMMIT").await } else { Ok(()) }
    }

    /// Runs a statement that is not from the dump. The check cannot continue if it fails.
    async fn execute(&mut self, sql: &str) -> Result<(), Error> {
        run(&mut self.connection, sql, None).await?.map(drop).map_err(|report| report.into_error(sql))
    }
}

/// Returns the name of the role whose absence is the error. A dump of one database has no `CREATE ROLE`.
pub(in crate::shell) fn missing_role(message: &str) -> Option<&str> {
    message.strip_prefix("role \"")?.strip_suffix("\" does not exist")
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Runs a query and discards its output. `data` is the input of `COPY FROM STDIN`.
async fn run(connection: &mut Connection, sql: &str, data: Option<&[u8]>) -> Result<Verdict, Error> {
    let lost = |error: io::Error| Error::usage(format!("the connection to the temporary node was lost: {error}"));
    connection.send(Request::Query(sql)).await.map_err(lost)?;
    let mut verdict = Ok(None);
    loop {
        match connection.receive().await.map_err(lost)? {
            Event::CopyIn { .. } => {
                connection.send(Request::CopyData(data.unwrap_or_default())).await.map_err(lost)?;
                connection.send(Request::CopyDone).await.map_err(lost)?;
            }
            Event::Error(report) if report.is_fatal() => return Err(report.into_error(sql)),
            Event::Error(report) => verdict = Err(report),
            Event::Notice(report) if report.state == WARNING => verdict = verdict.map(|_| Some(report)),
            Event::Ready => return Ok(verdict),
            _ => {}
        }
    }
}
