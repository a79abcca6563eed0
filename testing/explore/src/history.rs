//! What the sessions of a schedule sent and received, and what the tables held before and afterwards.

use std::fmt;
use std::time::Duration;

use flotilla_sql_lite::SqlError;

/// The result of a query, as text.
pub(crate) type Rows = Vec<Vec<String>>;

/// The names of the sessions.
pub(crate) const NAMES: [char; 3] = ['A', 'B', 'C'];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Table {
    Parent,
    Child,
}

impl Table {
    pub(crate) const ALL: [Self; 2] = [Self::Parent, Self::Child];

    /// Returns the columns of a [`RowVersion`].
    pub(crate) const fn columns(self) -> &'static str {
        match self {
            Self::Parent => "tag, version, id",
            Self::Child => "tag, version, parent_id",
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Parent { "parent" } else { "child" })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RowVersion {
    pub(crate) tag: i64,
    pub(crate) version: i64,
    /// The id of a parent, or the id to which a child refers.
    pub(crate) key: Option<i64>,
}

impl RowVersion {
    /// Parses rows that have the [`Table::columns`].
    pub(crate) fn parse(rows: &[Vec<String>]) -> Vec<Self> {
        let number = |text: &String| text.parse().expect("a number");
        rows.iter()
            .map(|row| Self { tag: number(&row[0]), version: number(&row[1]), key: row[2].parse().ok() })
            .collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Constraint {
    ParentKey,
    ForeignKey,
    OneChildPerParent,
    NoThirdParent,
}

/// What a successful step means. The first column of every result identifies its row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Effect {
    None,
    Read,
    /// Returns each child's tag, its reference, and the id of the parent that it has found.
    Join,
    ReadLedger,
    /// Returns the versions that it has created.
    Write(Table),
    /// Creates these rows.
    Load(Table, Vec<RowVersion>),
    /// Returns the versions that it has deleted.
    Delete(Table),
    Truncate,
    Constrain(Constraint),
    Savepoint,
    RollbackTo,
    Commit,
}

/// One query of a session.
#[derive(Debug, Clone)]
pub(crate) struct Step {
    pub(crate) sql: String,
    pub(crate) copy_data: Option<String>,
    pub(crate) effect: Effect,
    /// Whether the step takes the lock of its script.
    pub(crate) takes_lock: bool,
}

impl Step {
    pub(crate) fn new(sql: impl Into<String>, effect: Effect) -> Self {
        Self { sql: sql.into(), copy_data: None, effect, takes_lock: false }
    }
}

#[derive(Debug, Clone)]
pub(crate) enum Response {
    Complete {
        tag: String,
        rows: Rows,
    },
    Error(SqlError),
    /// The session's node crashed during the step.
    Lost,
}

/// A step that has ended. The times are virtual.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    pub(crate) step: Step,
    pub(crate) started: Duration,
    pub(crate) ended: Duration,
    pub(crate) response: Response,
}

impl Call {
    /// Returns the result, or `None` if the step has failed.
    pub(crate) fn rows(&self) -> Option<&Rows> {
        match &self.response {
            Response::Complete { rows, .. } => Some(rows),
            Response::Error(_) | Response::Lost => None,
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct History {
    /// The rows of each [`Table`] before the schedule.
    pub(crate) before: [Vec<RowVersion>; 2],
    /// The calls of each session, in order.
    pub(crate) calls: Vec<Vec<Call>>,
    pub(crate) after: [Vec<RowVersion>; 2],
    /// The sessions that have a row in `commits`.
    pub(crate) commits: Vec<usize>,
    /// The final sum of `ledger`.
    pub(crate) sum: i64,
    /// The output of `CHECK TABLE`.
    pub(crate) indexes: Rows,
}

/// Formats rows as `(1, 2) (3, 4)`.
pub(crate) fn show(rows: &[Vec<String>]) -> String {
    rows.iter().map(|row| format!("({})", row.join(", "))).collect::<Vec<_>>().join(" ")
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Complete { tag, rows } if rows.is_empty() => f.write_str(tag),
            Self::Complete { rows, .. } => f.write_str(&show(rows)),
            Self::Error(error) => write!(f, "{error} {}", error.detail.as_deref().unwrap_or_default()),
            Self::Lost => f.write_str("the connection is lost"),
        }
    }
}
