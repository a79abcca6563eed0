//! Turns the values of a schedule into the steps of each session.
//!
//! A script has four parts, between which the other sessions get their turns:
//!
//! 1. *Begin* opens the transaction, takes the lock, and reads, which fixes a snapshot.
//! 2. *Statement* runs the main statement.
//! 3. *Finish* ends the savepoint, does the work under the lock, and inserts a row into `commits`.
//! 4. *Commit* commits, and releases the session's locks.

use crate::history::{Effect, Step};
use crate::schedule::{Level, Lock, Savepoint, Schedule, Statement, ThirdSession, Work};

/// Stands in a step's SQL for the sum that the session has read from `ledger`.
pub(crate) const SUM: &str = "$sum";
/// The last step of a session that holds an advisory lock beyond its transaction.
pub(crate) const UNLOCK_ALL: &str = "SELECT pg_advisory_unlock_all()";

/// The values of a schedule that belong to one session.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Script {
    /// 0 for A, 1 for B and 2 for C.
    pub(crate) session: usize,
    pub(crate) statement: Statement,
    pub(crate) lock: Lock,
    pub(crate) level: Level,
    savepoint: Savepoint,
    pub(crate) is_read_only: bool,
}

impl Script {
    pub(crate) fn all(schedule: &Schedule) -> Vec<Self> {
        let third = match schedule.c {
            ThirdSession::DeleteUnusedParent => Some(Statement::DeleteUnusedParent),
            ThirdSession::InsertChild => Some(Statement::InsertChild),
            ThirdSession::ReadOnly => Some(Statement::Read),
            ThirdSession::None => None,
        };
        let script = |session, statement, lock, level, savepoint| {
            let is_read_only = session == 2 && schedule.c == ThirdSession::ReadOnly;
            Self { session, statement, lock, level, savepoint, is_read_only }
        };
        let mut scripts = vec![
            script(0, schedule.a, schedule.a_lock, schedule.a_level, schedule.a_savepoint),
            script(1, schedule.b, schedule.b_lock, schedule.b_level, schedule.b_savepoint),
        ];
        scripts.extend(third.map(|statement| script(2, statement, Lock::None, schedule.c_level, Savepoint::None)));
        scripts
    }

    /// Returns whether the transaction inserts a row into `commits`.
    pub(crate) fn records_commit(&self) -> bool {
        !self.is_read_only && self.statement != Statement::IndexConcurrently
    }

    /// Returns whether the session may take stronger table locks than reads and writes do.
    pub(crate) fn locks_tables(&self) -> bool {
        self.statement.changes_schema() || self.lock.is_lock_table()
    }

    /// Returns whether the session reads `ledger` in a snapshot that it takes after it was granted its lock. Above READ
    /// COMMITTED, the first statement other than `LOCK TABLE` takes the snapshot before it waits.
    pub(crate) fn has_snapshot_after_grant(&self) -> bool {
        self.level == Level::ReadCommitted
            || self.lock.is_held_by_session()
            || (self.lock.is_lock_table() && self.savepoint != Savepoint::Retried)
    }

    pub(crate) fn parts(&self, schedule: &Schedule) -> [Vec<Step>; 4] {
        let (session, step) = (self.session, |sql: &str, effect| vec![Step::new(sql, effect)]);
        let tag = |attempt: i64| 100 * (session as i64 + 1) + 10 * attempt;
        let statement = |attempt| self.statement.steps(tag(attempt), schedule.parent);
        if self.statement == Statement::IndexConcurrently {
            return [Vec::new(), statement(0), Vec::new(), Vec::new()];
        }
        let lock = |attempt| Vec::from_iter(self.lock.step(tag(attempt)));
        let read = || match self.lock {
            Lock::None => step(&format!("SELECT session FROM commits WHERE session = {session}"), Effect::Read),
            _ => step("SELECT sum(amount) FROM ledger", Effect::ReadLedger),
        };
        let (save, undo) = (step("SAVEPOINT s", Effect::Savepoint), step("ROLLBACK TO s", Effect::RollbackTo));
        let [mut begin, main, mut finish] = match self.savepoint {
            Savepoint::None => [vec![lock(0), read()], vec![statement(0)], vec![]],
            Savepoint::Released => {
                [vec![save, lock(0), read()], vec![statement(0)], vec![step("RELEASE s", Effect::None)]]
            }
            Savepoint::RolledBack => [vec![lock(0), read()], vec![save, statement(0)], vec![undo]],
            Savepoint::Retried => {
                [vec![save, lock(0), read()], vec![statement(0), undo], vec![lock(1), read(), statement(1)]]
            }
            Savepoint::Repeated => {
                [vec![lock(0), read()], vec![statement(0), save, lock(1), statement(1), undo], vec![]]
            }
        };
        begin.insert(0, step(&self.begin(), Effect::None));
        let mut commit = vec![step("COMMIT", Effect::Commit)];
        if self.lock.is_held_by_session() {
            begin.insert(0, lock(0));
            commit.push(step(UNLOCK_ALL, Effect::None));
        }
        if self.lock != Lock::None {
            let work = match schedule.work {
                Work::Insert => format!("INSERT INTO ledger VALUES ({}, 100)", tag(0)),
                Work::Update => format!("UPDATE ledger SET amount = {SUM} + 100 WHERE id = 0"),
            };
            finish.push(step(&work, Effect::None));
        }
        finish.push(match self.is_read_only {
            true => statement(1),
            false => step(&format!("INSERT INTO commits VALUES ({session})"), Effect::None),
        });
        [begin, main, finish, commit].map(|part| part.concat())
    }

    fn begin(&self) -> String {
        let level = match self.level {
            Level::ReadCommitted => "READ COMMITTED",
            Level::RepeatableRead => "REPEATABLE READ",
            Level::Serializable => "SERIALIZABLE",
        };
        format!("BEGIN ISOLATION LEVEL {level}{}", if self.is_read_only { " READ ONLY" } else { "" })
    }
}
