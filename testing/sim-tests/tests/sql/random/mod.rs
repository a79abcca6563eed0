//! Random statements on the simulated cluster (docs/design/testing.md, "Random SQL").
//!
//! `SQL_FIRST_SEED` and `SQL_SEEDS` select the seeds, and `SQL_STATEMENTS` the number of statements for each.

mod depth;
mod equal_values;
mod expressions;
mod generator;
mod multipliers;
mod optimizer;
mod plan_cache;
mod queries;
mod statements;
mod stored;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_sim::SMALL_THRESHOLDS;
use flotilla_sql_lite::{Format, Session, SqlError, SqlState};

pub(super) use self::generator::Generator;
use super::harness::{Connection, Recorder, SqlCluster, with_stack};
use super::limits::{cancel_after, memory_bytes};
use crate::allocator::peak_growth;

/// Virtual time after which a statement that waits, for example for the other session's lock, is cancelled.
const WAIT_MAX: Duration = Duration::from_secs(3);
/// The memory budget of a statement.
const STATEMENT_MEMORY: &str = "4MB";
/// The most that a session may spill. The simulated disk is in memory.
const TEMP_FILE_LIMIT: &str = "16MB";
/// The most that the process may really allocate during a statement, in bytes. Besides the budget, this allows for one
/// function call with a few copies of the largest value, and for the three simulated stores.
const PEAK_BYTES_MAX: usize = 96 << 20;
/// The size of the generator's large values, in bytes.
const LARGE_VALUE_BYTES: usize = 2_000_000;

/// Returns the most that a statement may allocate if the stores together have appended `logged` bytes to their logs.
fn peak_bytes_max(logged: usize) -> usize {
    if logged < LARGE_VALUE_BYTES {
        return PEAK_BYTES_MAX;
    }
    // A statement that writes large rows may exceed its budget by 16 of them. The simulated stores are in memory, and
    // have each row in a message, the log, the entry cache and the engine.
    PEAK_BYTES_MAX + 16 * LARGE_VALUE_BYTES + 4 * logged
}

/// Returns the value of an environment variable.
pub(super) fn number(name: &str, default: u64) -> u64 {
    std::env::var(name).map_or(default, |text| text.parse().expect(name))
}

#[test]
fn random_statements_cause_no_internal_error_and_leave_their_session_usable() {
    let (first, statements) = (number("SQL_FIRST_SEED", 0), number("SQL_STATEMENTS", 400));
    with_stack(|| {
        let (mut outcomes, mut failures) = (BTreeMap::new(), Vec::new());
        for seed in first..first + number("SQL_SEEDS", 1) {
            failures.extend(run_seed(seed, statements, &mut outcomes));
        }
        eprintln!("statements by SQLSTATE: {outcomes:?}");
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        assert!(outcomes["00000"] * 4 > outcomes.values().sum(), "too few statements succeed to test the executor");
    });
}

/// Runs statements in two sessions, counts their outcomes, and returns the descriptions of the internal errors
/// and of the statements that allocated too much.
fn run_seed(seed: u64, statements: u64, outcomes: &mut BTreeMap<&'static str, u64>) -> Vec<String> {
    let (mut sql, mut generator, mut failures) = (SqlCluster::new(seed), Generator::new(seed), Vec::new());
    let observer = sql.connect(1);
    let mut sessions = [connect(&mut sql), connect(&mut sql)];
    sql.run(&sessions[0], &generator.schema());
    for _ in 0..statements {
        let session = &mut sessions[usize::from(generator.chance(10))];
        let text = generator.statement();
        let context = format!("seed {seed}: {text}");
        let logged_before = sql.cluster.count("bytes appended to Raft logs");
        let (result, peak) = peak_growth(|| run(&mut sql, session, &mut generator, text));
        let logged = (sql.cluster.count("bytes appended to Raft logs") - logged_before) as usize;
        let result = result.unwrap_or_else(|| panic!("no end: {context}"));
        if peak > peak_bytes_max(logged) {
            failures.push(format!("allocated {peak} bytes and logged {logged}: {context}"));
        }
        let state = result.as_ref().map_or_else(|error| error.state, |()| SqlState::SUCCESSFUL_COMPLETION);
        *outcomes.entry(state.code()).or_default() += 1;
        match result {
            Err(error) if state.code().starts_with("XX") => failures.push(format!("{error}: {context}")),
            // A statement has called `pg_terminate_backend`.
            Err(_) if state == SqlState::ADMIN_SHUTDOWN => *session = connect(&mut sql),
            Err(_) if generator.chance(85) => match sql.try_run(session, "ROLLBACK; SELECT 1") {
                Err(error) if error.state == SqlState::ADMIN_SHUTDOWN => *session = connect(&mut sql),
                result => assert_eq!(result.map(|client| client.rows().concat()), Ok(vec!["1".into()]), "{context}"),
            },
            _ => {}
        }
    }
    sql.call(1, async move { drop(sessions) });
    assert_eq!(memory_bytes(&observer), 0, "seed {seed}: the closed sessions still hold memory");
    assert_eq!(sql.engine(1).spilled_bytes(), 0, "seed {seed}: the closed sessions still hold disk space");
    failures
}

/// Connects with the small budget and thresholds as the values that `RESET` restores.
fn connect(sql: &mut SqlCluster) -> Connection {
    let limits = [("statement_memory", STATEMENT_MEMORY), ("temp_file_limit", TEMP_FILE_LIMIT)];
    sql.connect_with_settings(1, &[&limits[..], &SMALL_THRESHOLDS[..]].concat())
}

/// Runs a statement, and cancels it if it computes or waits for long. Returns `None` if even that does not end it.
fn run(
    sql: &mut SqlCluster,
    connection: &Connection,
    generator: &mut Generator,
    text: String,
) -> Option<Result<(), SqlError>> {
    let session = Arc::clone(&connection.session);
    let cancel = session.try_lock().unwrap().cancel_handle();
    let polls = if generator.chance(5) { generator.below(6) } else { 60 };
    let (is_extended, handle) = (generator.chance(25), cancel.clone());
    let mut client = Recorder { copy_data: [generator.copy_data().into()].into(), ..Recorder::default() };
    let work = async move {
        let mut session = session.lock().await;
        if is_extended {
            run_extended(&mut session, &text, &mut client).await
        } else {
            session.simple_query(&text, &mut client).await
        }
    };
    let pending = sql.spawn(connection.node, async move { cancel_after(polls, &handle, work).await.0 });
    let completion = sql.cluster.wait(&pending, WAIT_MAX).or_else(|| {
        cancel.cancel();
        sql.cluster.wait(&pending, WAIT_MAX)
    });
    completion.map(|completion| completion.result.unwrap())
}

/// Runs a statement through the extended protocol, with results in the binary format.
async fn run_extended(session: &mut Session, text: &str, client: &mut Recorder) -> Result<(), SqlError> {
    session.parse("", text, &[]).await?;
    let parameters = vec![None; session.describe_statement("").await?.parameters.len()];
    session.bind("", "", &[], &parameters, &[Format::Binary]).await?;
    session.execute("", 0, false, client).await?;
    session.sync().await
}
