//! Constraints and row locks, when the lease that has granted unreplicated locks ends.

use std::time::Duration;

use flotilla_sql_lite::data_span;
use flotilla_types::Key;

use super::harness::{Connection, SqlCluster, with_stack};

/// The columns of `child`, each with the action of its foreign key.
const REFERENCES: [(&str, &str); 5] = [
    ("unchanged", "NO ACTION"),
    ("restricted", "RESTRICT"),
    ("cascaded", "CASCADE"),
    ("nulled", "SET NULL"),
    ("defaulted", "SET DEFAULT"),
];
const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// How the lease ends. Only a restart loses the locks.
#[derive(Debug, Clone, Copy)]
enum Loss {
    Split,
    Transfer,
    Restart,
}

/// The tables `parent` and `child`, a session that loses its locks on `parent`, and another session.
struct Case {
    sql: SqlCluster,
    loss: Loss,
    loser: Connection,
    other: Connection,
    /// The first key of `parent`.
    start: Key,
    /// The id of the newest parent.
    id: u64,
}

impl Case {
    /// If the tables share a range, commits take the one-phase path.
    fn new(loss: Loss, shares_range: bool) -> Self {
        let mut sql = SqlCluster::new(1);
        let (loser, other) = (sql.connect(1), sql.connect(2));
        let columns = REFERENCES
            .map(|(name, action)| format!("{name} int REFERENCES parent ON DELETE {action} ON UPDATE {action}"));
        let child = format!("CREATE TABLE child (id int PRIMARY KEY, tag int, {})", columns.join(", "));
        sql.run(&other, &format!("CREATE TABLE parent (id int PRIMARY KEY); {child}"));
        let mut start_of = |table: &str| {
            let oid = sql.run(&other, &format!("SELECT '{table}'::regclass::oid"));
            data_span(&[oid[0].parse().unwrap()]).start
        };
        let (start, child_start) = (start_of("parent"), start_of("child"));
        assert!(sql.cluster.split(&start));
        assert!(shares_range || sql.cluster.split(&child_start));
        // The schema change window closes, so that no transaction has to check the catalog.
        sql.cluster.run_for(Duration::from_secs(8));
        Self { sql, loss, loser, other, start, id: 0 }
    }

    /// Inserts a parent, and returns its id.
    fn add_parent(&mut self) -> u64 {
        self.id += 1;
        self.sql.run(&self.other, &format!("INSERT INTO parent VALUES ({})", self.id));
        // Node 3 has no session, so it can be restarted. No other case depends on where the leader starts.
        if self.sql.cluster.leader(&self.start) != Some(3) {
            assert!(self.sql.cluster.transfer(&self.start, 3));
        }
        self.sql.cluster.run_for(Duration::from_secs(1));
        self.id
    }

    /// Runs `statements` in a SERIALIZABLE transaction, which stays open, and ends the lease of the newest parent.
    fn lose_locks_of(&mut self, statements: &str) {
        self.lose_locks_at(LEVELS[2], statements);
    }

    fn lose_locks_at(&mut self, level: &str, statements: &str) {
        self.sql.run(&self.loser, &format!("BEGIN ISOLATION LEVEL {level}; {statements}"));
        match self.loss {
            Loss::Split => {
                drop(self.sql.run(&self.other, &format!("ALTER TABLE parent SPLIT AT VALUES ({})", self.id)))
            }
            Loss::Transfer => assert!(self.sql.cluster.transfer(&self.start, 2)),
            Loss::Restart => {
                self.sql.cluster.crash(3, Duration::from_secs(1));
                self.sql.cluster.run_for(Duration::from_secs(10));
            }
        }
    }

    /// Runs `statements` in the other session. Commits both transactions, and checks that only the loser's fails.
    fn conflict(&mut self, level: &str, statements: &str, loser_commits_first: bool) {
        self.sql.run(&self.other, &format!("BEGIN ISOLATION LEVEL {level}; {statements}"));
        if !loser_commits_first {
            self.sql.run(&self.other, "COMMIT");
        }
        let error = self.sql.try_run(&self.loser, "COMMIT").err();
        let case = format!("{:?}, then {statements} at {level}; loser commits first: {loser_commits_first}", self.loss);
        assert_eq!(error.as_ref().map(|error| error.state.code()), Some("40001"), "{case}: {error:?}");
        if loser_commits_first {
            // The loser's intents are removed in the background, and would fail a refresh.
            self.sql.cluster.run_for(Duration::from_secs(1));
            self.sql.run(&self.other, "COMMIT");
        }
        assert!(self.sql.cluster.failures().is_empty(), "{case}: {:?}", self.sql.cluster.failures());
    }

    /// A child is inserted, its lock on the parent is lost, and the parent is removed.
    fn race_for_parent(&mut self, column: &str, [loser_level, level]: [&str; 2], loser_commits_first: bool) {
        let id = self.add_parent();
        self.lose_locks_at(loser_level, &format!("INSERT INTO child (id, {column}) VALUES ({id}, {id})"));
        let removal = match id % 3 {
            0 => format!("UPDATE parent SET id = -id WHERE id = {id}"),
            _ => format!("DELETE FROM parent WHERE id = {id}"),
        };
        self.conflict(level, &removal, loser_commits_first);
        assert_eq!(self.sql.run(&self.other, "SELECT count(*) FROM child"), ["0"], "{column}");
    }
}

#[test]
fn a_restart_leaves_no_orphan() {
    with_stack(|| {
        for shares_range in [true, false] {
            let mut case = Case::new(Loss::Restart, shares_range);
            for loser_commits_first in [false, true] {
                for (column, _) in REFERENCES {
                    case.race_for_parent(column, [LEVELS[2], LEVELS[0]], loser_commits_first);
                }
                for level in &LEVELS[1..] {
                    case.race_for_parent("cascaded", [LEVELS[2], *level], loser_commits_first);
                }
                for level in &LEVELS[..2] {
                    case.race_for_parent("cascaded", [*level, LEVELS[0]], loser_commits_first);
                }
            }
        }
    });
}

#[test]
fn a_split_or_a_transfer_keeps_the_lock_on_the_parent() {
    with_stack(|| {
        for loss in [Loss::Split, Loss::Transfer] {
            let mut case = Case::new(loss, false);
            for level in LEVELS {
                let id = case.add_parent();
                case.lose_locks_at(level, &format!("INSERT INTO child (id, cascaded) VALUES ({id}, {id})"));
                let lock = format!("SELECT FROM parent WHERE id = {id} FOR UPDATE NOWAIT");
                assert_eq!(case.sql.error(&case.other, &lock), "55P03", "{loss:?}, {level}");
                case.sql.run(&case.loser, "COMMIT");
            }
        }
    });
}

/// Each transaction locks a parent, and adds a child if there is none. Neither writes the locked row.
#[test]
fn a_row_lock_still_excludes_a_read_committed_transaction() {
    with_stack(|| {
        for shares_range in [false, true] {
            let mut case = Case::new(Loss::Restart, shares_range);
            for (strength, loser_commits_first) in [("UPDATE", false), ("UPDATE", true), ("SHARE", false)] {
                let id = case.add_parent();
                let add_only_child = |strength: &str, child: u64| {
                    format!(
                        "SELECT FROM parent WHERE id = {id} FOR {strength}; \
                         SELECT count(*) FROM child WHERE tag = {id}; \
                         INSERT INTO child (id, tag) VALUES ({child}, {id})"
                    )
                };
                case.lose_locks_of(&add_only_child(strength, 2 * id));
                case.conflict(LEVELS[0], &add_only_child("UPDATE", 2 * id + 1), loser_commits_first);
            }
        }
    });
}

#[test]
fn a_key_is_not_inserted_twice() {
    with_stack(|| {
        let mut case = Case::new(Loss::Restart, true);
        for level in LEVELS {
            let insert = format!("INSERT INTO parent VALUES (-{})", case.add_parent());
            case.lose_locks_of(&insert);
            case.conflict(level, &insert, false);
        }
    });
}

#[test]
fn a_lost_lock_that_no_conflicting_transaction_has_taken_causes_no_restart() {
    with_stack(|| {
        for (loss, shares_range) in [(Loss::Split, false), (Loss::Transfer, true), (Loss::Restart, false)] {
            let mut case = Case::new(loss, shares_range);
            let id = case.add_parent();
            case.lose_locks_of(&format!("INSERT INTO child (id, cascaded) VALUES (1, {id})"));
            // This takes a compatible lock, and its scan forces the loser to refresh.
            let sibling = format!("INSERT INTO child (id, cascaded) VALUES (2, {id}); SELECT * FROM child");
            case.sql.run(&case.other, &format!("BEGIN ISOLATION LEVEL READ COMMITTED; {sibling}"));
            case.sql.run(&case.loser, "COMMIT");
            assert_eq!(case.sql.run(&case.other, "COMMIT; SELECT count(*) FROM child"), ["2"], "{loss:?}");
        }
    });
}
