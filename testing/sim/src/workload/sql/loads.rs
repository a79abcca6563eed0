//! Loads into the table `loaded`, which is often empty, beside other loads and ordinary writers.
//!
//! A transaction that adds rows records their number in `receipts`, and one that deletes rows deletes their receipts.
//! In each snapshot, the two tables must therefore agree, however the loads have ended.

use flotilla_sql_lite::{SqlError, SqlState};
use rand::RngExt;

use super::audit::check_indexes;
use super::client::{Client, Form, Step};
use super::schema_changes::pause;

pub(super) const DEFINITION: &str = "CREATE TABLE loaded (id int PRIMARY KEY, tag int UNIQUE, writer int); \
    CREATE INDEX ON loaded (writer); CREATE TABLE receipts (writer int PRIMARY KEY, size int)";
/// With batches of one row, a load of this many rows does not use ordinary writes.
const ROWS_MIN: i64 = 17;
const IDS_PER_WRITER: i64 = 100;
const DELETE_ALL: &str =
    "WITH d AS (DELETE FROM receipts RETURNING writer) DELETE FROM loaded WHERE writer IN (SELECT writer FROM d)";

/// Runs one transaction that adds rows, usually after another that empties the table.
pub(super) async fn run_one(client: &mut Client) -> Result<(), SqlError> {
    // A load is a schema change too.
    pause(client).await;
    client.query("SET write_batch_size = 1; SET flotilla.bulk_batch_rows = 1", &[]).await?;
    if client.random.random_bool(0.8) {
        client.query(DELETE_ALL, &[SqlState::STATEMENT_COMPLETION_UNKNOWN]).await?;
    }
    let mut script = client.new_script(&[SqlState::UNIQUE_VIOLATION]);
    let (writer, first) = (script.id, script.id * IDS_PER_WRITER);
    let size = if client.random.random_bool(0.2) { 1 } else { client.random.random_range(ROWS_MIN..2 * ROWS_MIN) };
    // Sometimes two loads have the same tags.
    let tag = if client.random.random_bool(0.3) { 0 } else { first };
    let insert =
        format!("INSERT INTO loaded SELECT {first} + n, {tag} + n, {writer} FROM generate_series(1, {size}) n");
    // The transaction may then be older than the commit of another load.
    if client.random.random_bool(0.3) {
        script.steps.extend([Step::Run("SELECT count(*) FROM parents".to_owned()), Step::Pause { max_ms: 2000 }]);
    }
    if client.random.random_bool(0.15) {
        script.steps.push(Step::Run("TRUNCATE loaded, receipts".to_owned()));
    }
    if script.form != Form::Implicit && client.random.random_bool(0.1) {
        script.steps.push(Step::Undo(insert.clone()));
    }
    script.steps.push(Step::Run(insert));
    // Changing the table makes the transaction write its staged rows as ordinary ones. Reading it usually does not.
    if client.random.random_bool(0.1) {
        script.steps.push(Step::Run(format!("UPDATE loaded SET tag = NULL WHERE id = {first} + 1")));
    }
    let count = match client.random.random_bool(0.2) {
        true => format!("(SELECT count(*) FROM loaded WHERE writer = {writer})"),
        false => size.to_string(),
    };
    script.steps.push(Step::Run(format!("INSERT INTO receipts VALUES ({writer}, {count})")));
    if client.run(&script).await? {
        client.count("SQL loads committed");
    }
    audit(client).await
}

/// Checks that the table has exactly the rows of the receipts, and that its indexes match it.
pub(super) async fn audit(client: &mut Client) -> Result<(), SqlError> {
    client.query("BEGIN ISOLATION LEVEL REPEATABLE READ", &[]).await?;
    let rows = client.query("SELECT writer, count(*) FROM loaded GROUP BY 1 ORDER BY 1", &[]).await?.rows();
    let receipts = client.query("SELECT writer, size FROM receipts ORDER BY 1", &[]).await?.rows();
    let problem = || format!("the loads have left the rows {rows:?}, but the receipts are {receipts:?}");
    client.verify(if rows == receipts { Ok(()) } else { Err(problem()) });
    check_indexes(client, "loaded").await?;
    client.query("COMMIT", &[]).await.map(drop)
}
