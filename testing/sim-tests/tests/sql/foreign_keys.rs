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
