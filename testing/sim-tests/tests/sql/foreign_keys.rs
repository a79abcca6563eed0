//! Foreign keys between concurrent transactions.

use std::time::Duration;

use super::harness::{Recorder, SqlCluster, with_stack};

const LEVELS: [&str; 3] = ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"];

/// The deletion of a parent takes its snapshot first, and then waits for a transaction that adds a child.
#[test]
fn a_deletion_does_not_miss_a_child_that_is_newer_than_its_snapshot() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let (inserter, deleter) = (sql.connect(1), sql.connect(2));
        sql.run(&inserter, "CREATE TABLE parent (id int PRIMARY KEY)");
        sql.run(&inserter, "CREATE TABLE child (parent int PRIMARY KEY REFERENCES parent ON DELETE CASCADE)");
        let pairs = LEVELS.into_iter().flat_map(|first| LEVELS.map(|second| (first, second)));
        for (id, (insert_level, delete_level)) in pairs.enumerate() {
            sql.run(&inserter, &format!("INSERT INTO parent VALUES ({id})"));
            sql.run(&deleter, &format!("BEGIN ISOLATION LEVEL {delete_level}; SELECT * FROM parent WHERE id = {id}"));
            // Leave the deleter's uncertainty interval, which would reveal the child by itself.
            sql.cluster.run_for(Duration::from_secs(1));
            sql.run(&inserter, &format!("BEGIN ISOLATION LEVEL {insert_level}; INSERT INTO child VALUES ({id})"));
            let delete = format!("DELETE FROM parent WHERE id = {id}; COMMIT");
            let deletion = sql.start(&deleter, &delete, Recorder::default());
            sql.cluster.run_for(Duration::from_secs(1));
            sql.run(&inserter, "COMMIT");
            if let Err(error) = sql.wait(&deletion) {
                assert!(error.is_retryable() && delete_level != "READ COMMITTED", "{delete_level}: {error}");
                sql.run(&deleter, "ROLLBACK");
            }
            let orphans = sql.run(&deleter, "SELECT * FROM child WHERE parent NOT IN (SELECT id FROM parent)");
            assert!(orphans.is_empty(), "insertion at {insert_level}, deletion at {delete_level}");
        }
    });
}

/// The key is `NOT VALID` when the change of type begins, and the open transaction has only used its other table.
#[test]
fn a_change_of_type_waits_for_the_other_table_of_a_key() {
    // The open transaction, the concurrent change, and whether each may commit.
    let cases = [
        ("ALTER TABLE c VALIDATE CONSTRAINT k", "ALTER TABLE p ALTER id TYPE numeric USING id + 1", [true, false]),
        ("ALTER TABLE c ALTER p TYPE numeric", "ALTER TABLE p ALTER id TYPE int", [true, false]),
        ("INSERT INTO c VALUES (7)", "ALTER TABLE p ALTER id TYPE float8", [false, true]),
    ];
    with_stack(move || {
        let mut sql = SqlCluster::new(1);
        let [first, second] = [1, 2].map(|node| sql.connect(node));
        for (level, (open, change, expected)) in LEVELS.into_iter().flat_map(|level| cases.map(|case| (level, case))) {
            sql.run(&first, "CREATE TABLE p (id numeric PRIMARY KEY); CREATE TABLE c (p int)");
            sql.run(&first, "INSERT INTO p VALUES (1); INSERT INTO c VALUES (1)");
            sql.run(&first, "ALTER TABLE c ADD CONSTRAINT k FOREIGN KEY (p) REFERENCES p INITIALLY DEFERRED NOT VALID");
            sql.run(&first, &format!("BEGIN ISOLATION LEVEL {level}; {open}"));
            let change = sql.start_and_pause(&second, change);
            let commits = [sql.try_run(&first, "COMMIT").is_ok(), sql.wait(&change).is_ok()];
            assert!(commits.iter().zip(expected).all(|(has, may)| may || !has), "{level}, {open}: {commits:?}");
            sql.run(&first, "DROP TABLE c, p");
        }
    });
}

#[test]
fn check_table_skips_a_key_whose_parent_was_dropped_after_the_snapshot() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let [owner, checker] = [1, 2].map(|node| sql.connect(node));
        sql.run(&owner, "CREATE TABLE p (id int PRIMARY KEY); CREATE TABLE c (p int REFERENCES p); CREATE TABLE o ()");
        sql.run(&checker, "BEGIN; TABLE o");
        sql.cluster.run_for(Duration::from_secs(1));
        sql.run(&owner, "DROP TABLE p CASCADE; TRUNCATE c");
        sql.run(&checker, "CHECK TABLE c");
    });
}
