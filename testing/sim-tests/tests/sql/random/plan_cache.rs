//! Compares random statements that may use a shared plan with the same statements when they are planned on their own.

use std::sync::Arc;

use flotilla_sql_lite::{Output, SqlError};

use super::generator::Generator;
use super::{connect, number};
use crate::sql::harness::{Connection, Recorder, SqlCluster, with_stack};
use crate::sql::limits::cancel_after;

/// The number of statements of one seed, and of the variants of each that differ only in their literals.
const STATEMENTS: usize = 60;
const VARIANTS: u64 = 3;
/// Parts of the names of the functions whose results differ between two calls, or that affect the session.
const UNREPEATABLE: &str = "random uuid_generate _timestamp\" timeofday pg_ tval\" currval set_config setting txid";

#[test]
fn a_shared_plan_gives_the_output_and_the_errors_of_a_new_one() {
    let first = number("SQL_FIRST_SEED", 0);
    with_stack(|| (first..first + number("SQL_SEEDS", 1)).for_each(run_seed));
}

fn run_seed(seed: u64) {
    let (mut sql, mut generator) = (SqlCluster::new(seed), Generator::new(seed));
    let session = connect(&mut sql);
    sql.run(&session, &generator.schema());
    let mut shared = 0;
    for _ in 0..STATEMENTS {
        let variants = generator.variants(VARIANTS, Generator::planned_statement);
        for text in variants.iter().filter(|text| !UNREPEATABLE.split(' ').any(|name| text.contains(name))) {
            // Within one transaction, both see the same rows and the same `now()`.
            sql.run(&session, "BEGIN; SAVEPOINT s");
            let plans = sql.engine(1).plan_cache_totals().plans;
            if let Some(cached) = run(&mut sql, &session, text) {
                shared += usize::from(sql.engine(1).plan_cache_totals().plans == plans);
                sql.run(&session, "ROLLBACK TO s; SET LOCAL enable_plan_cache = off");
                if let Some(uncached) = run(&mut sql, &session, text) {
                    assert_eq!(cached, uncached, "seed {seed}: {text}");
                }
            }
            sql.run(&session, "ROLLBACK");
        }
    }
    assert!(shared >= STATEMENTS / 2, "seed {seed}: only {shared} statements used a shared plan");
}

/// Returns the outcome of a statement, or `None` if it takes long or runs out of memory.
fn run(sql: &mut SqlCluster, connection: &Connection, text: &str) -> Option<Result<Vec<Output>, SqlError>> {
    let (session, text) = (Arc::clone(&connection.session), text.to_owned());
    let result = sql.call(connection.node, async move {
        let (mut session, mut client) = (session.lock().await, Recorder::default());
        let cancel = session.cancel_handle();
        let (result, _) = cancel_after(60, &cancel, session.simple_query(&text, &mut client)).await;
        result.map(|()| client.output)
    });
    let is_incomplete = result.as_ref().is_err_and(|error| ["57014", "53200", "53400"].contains(&error.state.code()));
    (!is_incomplete).then_some(result)
}
