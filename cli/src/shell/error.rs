//! The errors of the shell, and the server's errors and notices.

use std::fmt::{Display, Write};
use std::io;

use thiserror::Error;

/// Number of characters of the statement that are shown on each side of the position of an error.
const EXCERPT_CHARS: usize = 50;

/// Ends a script. In an interactive session, only [`Error::Output`] ends the shell.
#[derive(Debug, Error)]
pub(super) enum Error {
    /// An option, a backslash command or an input file is unusable.
    #[error("error: {0}")]
    Usage(String),
    /// The server rejected a statement or a login. `state` is the SQLSTATE.
    #[error("{text}")]
    Server { state: String, text: String },
    #[error("error: cannot connect to {0}\nhint: check that --host is the --sql-listen address of a running node")]
    Unreachable(String),
    #[error(
        "error: the node rejected the client certificate: {0}\n\
         hint: an administrator can issue a new one with `flotilla cert create-client --overwrite`"
    )]
    CertificateRejected(String),
    #[error(
        "error: the connection was lost: {0}\n\
         hint: the last statement may or may not have taken effect; a transaction that it did not commit is rolled back"
    )]
    ConnectionLost(String),
    #[error("error: interrupted")]
    Interrupted,
    #[error("error: cannot write the output: {0}")]
    Output(#[from] io::Error),
    /// The error occurred at this line of a script.
    #[error("{file}:{line}: {error}")]
    InScript { file: String, line: u64, error: Box<Self> },
}

impl Error {
    pub(super) fn usage(message: impl Display) -> Self {
        Self::Usage(message.to_string())
    }

    /// Returns the exit status, as [`crate::run`] defines it.
    pub(super) fn status(&self) -> u8 {
        match self {
            Self::InScript { error, .. } => error.status(),
            Self::Server { state, .. } if state.starts_with("28") || state == "42501" => 3,
            Self::CertificateRejected(_) => 3,
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => 141,
            _ => 2,
        }
    }
}

/// Formats an error together with its sources, which tokio-postgres leaves out of its messages.
pub(super) fn with_causes(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {}", with_causes(cause)))
}

/// The fields of an `ErrorResponse` or a `NoticeResponse`. Those that were not sent are empty.
#[derive(Debug, Default)]
pub(super) struct Report {
    pub(super) severity: String,
    pub(super) state: String,
    pub(super) message: String,
    pub(super) detail: String,
    pub(super) hint: String,
    pub(super) context: String,
    /// The number of the character in the query at which the error is, counted from 1.
    pub(super) position: Option<usize>,
}

impl Report {
    /// Returns whether the server closes the connection after this message.
    pub(super) fn is_fatal(&self) -> bool {
        matches!(self.severity.as_str(), "FATAL" | "PANIC")
    }

    /// Converts an error that the query `sql` has caused.
    pub(super) fn into_error(self, sql: &str) -> Error {
        Error::Server { text: format!("{}\nSQLSTATE: {}", self.render(sql), self.state), state: self.state }
    }

    /// Formats the report as psql does.
    pub(super) fn render(&self, sql: &str) -> String {
        let mut text = format!("{}:  {}", self.severity, self.message);
        text.extend(self.position.map(|position| excerpt(sql, position)));
        for (label, value) in [("DETAIL", &self.detail), ("HINT", &self.hint), ("CONTEXT", &self.context)] {
            if !value.is_empty() {
                let _ = write!(text, "\n{label}:  {value}");
            }
        }
        text
    }
}

/// Shows the line of `sql` that contains `position`, and a caret below that character.
fn excerpt(sql: &str, position: usize) -> String {
    let offset = sql.char_indices().nth(position.saturating_sub(1)).map_or(sql.len(), |(offset, _)| offset);
    let (before, after) = sql.split_at(offset);
    let label = format!("LINE {}: ", before.split('\n').count());
    let (before, after) = (before.rsplit('\n').next().unwrap_or(""), after.lines().next().unwrap_or(""));
    let skipped = before.chars().count().saturating_sub(EXCERPT_CHARS);
    let ellipsis = |is_truncated| if is_truncated { "..." } else { "" };
    let left: String = label.chars().chain(ellipsis(skipped > 0).chars()).chain(before.chars().skip(skipped)).collect();
    let right: String = after.chars().take(EXCERPT_CHARS).collect();
    let line = format!("{left}{right}{}", ellipsis(right.len() < after.len())).replace('\t', " ");
    format!("\n{line}\n{}^", " ".repeat(left.chars().count()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_caret_points_at_the_position() {
        assert_eq!(excerpt("SELECT 'ä',\n\tnope\nFROM t", 14), "\nLINE 2:  nope\n         ^");
        assert_eq!(excerpt("SELECT", 7), "\nLINE 1: SELECT\n              ^");
        let (long, shown) = ("x".repeat(200), "x".repeat(100));
        assert_eq!(excerpt(&long, 100), format!("\nLINE 1: ...{shown}...\n{}^", " ".repeat(61)));
    }
}
