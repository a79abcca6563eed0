//! Checks a history. No check predicts the result of a statement or knows a particular schedule: each compares what
//! the sessions were told with each other, and with the final tables.

mod rows;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use flotilla_sql_lite::SqlState;
use serde::{Deserialize, Serialize};

use crate::history::{Call, Constraint, Effect, History, NAMES, Response, show};
use crate::schedule::{ForeignKey, Layout, Level, Lock, Schedule, Statement, Work};
use crate::script::Script;

/// A property of every schedule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Invariant {
    /// The final tables satisfy all committed constraints, and no query sees a child without its parent.
    ConstraintsHold,
    /// `CHECK TABLE` finds no missing and no dangling entry.
    IndexesEqualTables,
    /// The tables have the writes of the committed transactions, and no others. 40003 permits either outcome.
    AcknowledgedRowsExist,
    /// No query returns a row twice, and no statement changes one twice.
    NoRowTwice,
    /// Of two transactions that commit with conflicting locks, the second sees the work of the first, provided that its
    /// snapshot follows the grant.
    LocksExclude,
    /// A statement fails only because of a constraint, a conflict or a fault.
    ErrorsHaveCauses,
    /// Every statement ends, and the tables are readable afterwards.
    StatementsEnd,
    /// Nothing panics, and the simulator's own invariants hold.
    NodesAreSound,
}

impl fmt::Display for Invariant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ConstraintsHold => "constraints hold",
            Self::IndexesEqualTables => "indexes equal their tables",
            Self::AcknowledgedRowsExist => "exactly the acknowledged rows exist",
            Self::NoRowTwice => "no query returns a row twice",
            Self::LocksExclude => "work under a lock is neither lost nor doubled",
            Self::ErrorsHaveCauses => "transactions without faults or conflicts commit",
            Self::StatementsEnd => "every statement ends",
            Self::NodesAreSound => "no node panics or diverges",
        })
    }
}

/// The part of a history that belongs to one session.
struct Transaction<'a> {
    name: char,
    script: Script,
    calls: &'a [Call],
    /// Whether the client was told that the transaction has committed, or `None` if the outcome is unknown to it.
    acknowledged: Option<bool>,
    is_committed: bool,
    /// The successful calls that have been committed, without those that were rolled back to a savepoint.
    effective: Vec<&'a Call>,
}

impl<'a> Transaction<'a> {
    fn new(script: Script, history: &'a History) -> Self {
        let calls = &history.calls[script.session];
        let commits =
            |call: &&Call| call.step.effect == Effect::Commit || script.statement == Statement::IndexConcurrently;
        let acknowledged = match calls.iter().find(commits).map(|call| &call.response) {
            Some(Response::Complete { tag, .. }) => Some(tag != "ROLLBACK"),
            Some(Response::Error(error)) if error.state == SqlState::STATEMENT_COMPLETION_UNKNOWN => None,
            Some(Response::Lost) => None,
            Some(Response::Error(_)) | None => Some(false),
        };
        let is_committed = if script.records_commit() {
            history.commits.contains(&script.session)
        } else {
            acknowledged == Some(true)
        };
        let (mut effective, mut savepoint) = (Vec::new(), 0);
        for call in calls.iter().filter(|call| is_committed && call.rows().is_some()) {
            match call.step.effect {
                Effect::Savepoint => savepoint = effective.len(),
                Effect::RollbackTo => effective.truncate(savepoint),
                _ => effective.push(call),
            }
        }
        Self { name: NAMES[script.session], script, calls, acknowledged, is_committed, effective }
    }

    /// Returns when the transaction got the lock with which it has committed. A row lock must have found its row.
    fn granted(&self) -> Option<Duration> {
        let call = self.effective.iter().find(|call| call.step.takes_lock)?;
        (call.step.effect != Effect::Read || !call.rows()?.is_empty()).then_some(call.ended)
    }

    /// Returns the sum to which the transaction has added, if it has committed.
    fn sum_read(&self) -> Option<i64> {
        self.effective.iter().find(|call| call.step.effect == Effect::ReadLedger)?.rows()?[0][0].parse().ok()
    }

    fn begins_before_end_of(&self, other: &Self) -> bool {
        self.calls.first().zip(other.calls.last()).is_some_and(|(first, last)| first.started < last.ended)
    }

    /// Returns whether `other` can be the cause of a serialization failure or a deadlock of this transaction.
    fn conflicts_with(&self, other: &Self, layout: Layout) -> bool {
        let is_concurrent =
            self.name != other.name && self.begins_before_end_of(other) && other.begins_before_end_of(self);
        let is_writer = other.script.statement != Statement::Read || other.script.lock != Lock::None;
        let is_safe_from_writers = self.script.is_read_only && layout != Layout::Wan;
        is_concurrent
            && (self.script.locks_tables() || other.script.locks_tables() || (is_writer && !is_safe_from_writers))
    }
}

struct Checker<'a> {
    schedule: &'a Schedule,
    history: &'a History,
    transactions: Vec<Transaction<'a>>,
}

/// Returns whether each session has committed, and the first violation of each invariant.
pub(crate) fn check(schedule: &Schedule, history: &History) -> (Vec<bool>, Vec<(Invariant, String)>) {
    let transactions = Script::all(schedule).into_iter().map(|script| Transaction::new(script, history)).collect();
    let checker = Checker { schedule, history, transactions };
    let results = [
        (Invariant::ConstraintsHold, checker.violated_constraint().or_else(|| checker.visible_orphan())),
        (Invariant::IndexesEqualTables, checker.inconsistent_index()),
        (Invariant::AcknowledgedRowsExist, checker.wrong_outcome().or_else(|| checker.wrong_rows())),
        (Invariant::NoRowTwice, checker.repeated_row()),
        (Invariant::LocksExclude, checker.overlapping_work()),
        (Invariant::ErrorsHaveCauses, checker.unexplained_error()),
    ];
    let violations = results.into_iter().filter_map(|(invariant, violation)| Some((invariant, violation?)));
    (checker.transactions.iter().map(|it| it.is_committed).collect(), violations.collect())
}

fn first_duplicate<T: Ord + Copy>(mut values: impl Iterator<Item = T>) -> Option<T> {
    let mut seen = BTreeSet::new();
    values.find(|value| !seen.insert(*value))
}

impl Checker<'_> {
    fn calls(&self) -> impl Iterator<Item = (&Transaction<'_>, &Call)> {
        self.transactions.iter().flat_map(|txn| txn.calls.iter().map(move |call| (txn, call)))
    }

    fn effective_calls(&self) -> impl Iterator<Item = &Call> {
        self.transactions.iter().flat_map(|txn| txn.effective.iter().copied())
    }

    fn violated_constraint(&self) -> Option<String> {
        let mut constraints = vec![Constraint::ParentKey];
        constraints.extend((self.schedule.foreign_key != ForeignKey::None).then_some(Constraint::ForeignKey));
        constraints.extend(self.effective_calls().filter_map(|call| match call.step.effect {
            Effect::Constrain(constraint) => Some(constraint),
            _ => None,
        }));
        let [ids, references] =
            self.history.after.each_ref().map(|rows| Vec::from_iter(rows.iter().filter_map(|it| it.key)));
        constraints.into_iter().find_map(|constraint| {
            let (id, problem) = match constraint {
                Constraint::ParentKey => (first_duplicate(ids.iter())?, "exists twice"),
                Constraint::ForeignKey => {
                    (references.iter().find(|id| !ids.contains(id))?, "is missing, but has a child")
                }
                Constraint::OneChildPerParent => (first_duplicate(references.iter())?, "is twice in a unique index"),
                Constraint::NoThirdParent => (ids.iter().find(|id| **id == 3)?, "violates a check constraint"),
            };
            Some(format!("parent {id} {problem}"))
        })
    }

    fn visible_orphan(&self) -> Option<String> {
        let has_foreign_key = self.schedule.foreign_key != ForeignKey::None;
        self.calls().filter(|(_, call)| has_foreign_key && call.step.effect == Effect::Join).find_map(|(txn, call)| {
            let orphan = call.rows()?.iter().find(|row| row[1] != row[2])?;
            Some(format!("{} sees a child without its parent {}", txn.name, orphan[1]))
        })
    }

    fn inconsistent_index(&self) -> Option<String> {
        let indexes = &self.history.indexes;
        indexes.iter().any(|index| index[2..] != ["0", "0"]).then(|| format!("CHECK TABLE returns {}", show(indexes)))
    }

    fn wrong_outcome(&self) -> Option<String> {
        let txn = self.transactions.iter().find(|txn| txn.acknowledged == Some(!txn.is_committed))?;
        let problem =
            if txn.is_committed { "has failed, but its row exists" } else { "has committed, but its row is lost" };
        Some(format!("{} {problem}", txn.name))
    }

    fn wrong_rows(&self) -> Option<String> {
        let sums = self.transactions.iter().filter_map(Transaction::sum_read);
        let expected = match self.schedule.work {
            Work::Insert => 100 * sums.count() as i64,
            Work::Update => sums.max().map_or(0, |sum| sum + 100),
        };
        if self.history.sum != expected {
            return Some(format!("the ledger has {} instead of {expected}", self.history.sum));
        }
        rows::mismatch(self.history, self.effective_calls(), self.schedule.foreign_key)
    }

    fn repeated_row(&self) -> Option<String> {
        self.calls().find_map(|(txn, call)| {
            let row = first_duplicate(call.rows()?.iter().map(|row| &row[0]))?;
            Some(format!("{} gets row {row} twice", txn.name))
        })
    }

    fn overlapping_work(&self) -> Option<String> {
        let (a, b) = (&self.transactions[0], &self.transactions[1]);
        let second = if a.granted()? < b.granted()? { b } else { a };
        let is_ordered = (a.script.lock.conflicts_with(b.script.lock) && second.script.has_snapshot_after_grant())
            || [a, b].iter().all(|txn| txn.script.level == Level::Serializable);
        let sum = a.sum_read()?;
        (is_ordered && sum == b.sum_read()?)
            .then(|| format!("A and B both read {sum} under {:?}, and commit", a.script.lock))
    }

    fn unexplained_error(&self) -> Option<String> {
        let has_fault = self.schedule.event.is_fault();
        self.calls().find_map(|(txn, call)| {
            let Response::Error(error) = &call.response else { return None };
            let has_cause = match error.state {
                SqlState::FOREIGN_KEY_VIOLATION | SqlState::UNIQUE_VIOLATION | SqlState::CHECK_VIOLATION => {
                    txn.script.statement != Statement::Read
                }
                SqlState::SERIALIZATION_FAILURE | SqlState::DEADLOCK_DETECTED => {
                    has_fault || self.transactions.iter().any(|other| txn.conflicts_with(other, self.schedule.layout))
                }
                SqlState::STATEMENT_COMPLETION_UNKNOWN | SqlState::SYSTEM_ERROR | SqlState::ADMIN_SHUTDOWN => has_fault,
                _ => false,
            };
            (!has_cause).then(|| format!("{} gets {error}", txn.name))
        })
    }
}
