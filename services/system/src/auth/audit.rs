//! The records of the audit log, which gRPC, SQL and the console have in common.
//!
//! An [`Auditor`] belongs to one authenticated client. This module does no I/O: the node implements [`AuditLog`], which
//! adds the client's user and address, and limits the rate of denials. A record must never contain a password, a token
//! or the value of a row.

use std::fmt::{self, Debug, Display, Formatter};
use std::sync::Arc;

use parking_lot::Mutex;

/// The action of a denial on the SQL port, which has no paths.
pub const SQL_ACTION: &str = "sql";
/// Text that a client has chosen is truncated to this many characters.
const TEXT_CHARS_MAX: usize = 512;

/// One line of the audit log.
#[derive(Debug, Clone, Copy)]
pub struct Record<'a> {
    /// The path of the RPC or page, or the kind of SQL statement.
    pub action: &'a str,
    /// How the request ended.
    pub outcome: Outcome<'a>,
    /// The arguments of an action, or the message of a denial.
    pub details: Option<&'a str>,
    /// The text of the SQL statement, without its constants.
    pub statement: Option<&'a str>,
}

/// How an audited request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome<'a> {
    /// The user lacks a privilege.
    Denied,
    /// The request was permitted. The text is `ok`, `cancelled`, or the code of the error that the client received.
    Permitted(&'a str),
}

/// The destination of one client's records.
pub trait AuditLog: Send + Sync {
    /// Writes `record` without blocking.
    fn write(&self, record: Record<'_>);
}

/// Writes the records of one client. The default discards them. Cloning is cheap.
#[derive(Clone, Default)]
pub struct Auditor(Option<Arc<dyn AuditLog>>);

impl Debug for Auditor {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.debug_struct("Auditor").finish_non_exhaustive()
    }
}

impl Auditor {
    /// Returns an auditor that writes to `log`.
    #[must_use]
    pub fn new(log: Arc<dyn AuditLog>) -> Self {
        Self(Some(log))
    }

    /// Records that `action` was rejected with `message`, because the user lacks a privilege.
    pub fn deny(&self, action: &str, message: &str, statement: Option<&str>) {
        self.write(action, Outcome::Denied, Some(&truncated(message)), statement);
    }

    /// Starts the record of a permitted request.
    pub fn begin(&self, action: &'static str, statement: Option<Arc<str>>) -> Action {
        let (details, result) = (Details::default(), Some("cancelled".to_owned()));
        Action { auditor: self.clone(), action, statement, details, result }
    }

    fn write(&self, action: &str, outcome: Outcome<'_>, details: Option<&str>, statement: Option<&str>) {
        if let Some(log) = &self.0 {
            log.write(Record { action, outcome, details, statement: statement.map(truncated).as_deref() });
        }
    }
}

/// Shortens text that a client has chosen, so that it fits into a record.
#[must_use]
pub fn truncated(text: impl Display) -> String {
    text.to_string().chars().take(TEXT_CHARS_MAX).collect()
}

/// The changes that an [`Action`] makes. Clones share them.
#[derive(Clone, Default)]
pub struct Details(Arc<Mutex<Vec<String>>>);

impl Details {
    /// Describes one change. Each gets a record of its own, so that a long list cannot push one past the truncation.
    pub fn add(&self, change: impl Display) {
        self.0.lock().push(truncated(change));
    }

    /// Returns whether no change has been described.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// An audited request in progress. Its records are written when this is dropped, so that a client cannot avoid them by
/// disconnecting.
#[must_use]
pub struct Action {
    auditor: Auditor,
    action: &'static str,
    statement: Option<Arc<str>>,
    details: Details,
    /// `None` if nothing is to be written.
    result: Option<String>,
}

impl Action {
    /// Returns the handle with which the request's code describes its changes.
    #[must_use]
    pub const fn details(&self) -> &Details {
        &self.details
    }

    /// Writes the records. The error is the reason, status code or SQLSTATE that the client receives.
    pub fn finish(mut self, result: Result<(), &str>) {
        self.result = Some(result.err().unwrap_or("ok").to_owned());
    }

    /// Writes nothing, for a request that turned out not to be permitted.
    pub fn discard(mut self) {
        self.result = None;
    }
}

impl Drop for Action {
    fn drop(&mut self) {
        let Some(result) = &self.result else { return };
        let (outcome, changes) = (Outcome::Permitted(result), self.details.0.lock());
        for details in changes.iter().map(|change| Some(change.as_str())).chain(changes.is_empty().then_some(None)) {
            self.auditor.write(self.action, outcome, details, self.statement.as_deref());
        }
    }
}
