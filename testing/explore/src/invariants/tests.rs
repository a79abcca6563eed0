//! Each check must reject a real history in which one result was falsified.

use flotilla_sql_lite::SqlError;

use super::*;
use crate::execution::record;
use crate::fixture::Fixture;
use crate::history::{RowVersion, Rows};

type Falsification = (fn(&mut History), &'static str);

fn response(history: &mut History, session: usize, effect: Effect) -> &mut Response {
    &mut history.calls[session].iter_mut().find(|call| call.step.effect == effect).unwrap().response
}

fn rows(history: &mut History, session: usize, effect: Effect) -> &mut Rows {
    let Response::Complete { rows, .. } = response(history, session, effect) else { panic!("the step has failed") };
    rows
}

fn error(state: SqlState) -> Response {
    Response::Error(SqlError::new(state, "injected"))
}

fn assert_rejected(values: &str, falsifications: &[Falsification]) {
    let schedule = Schedule::at(&Schedule::space().product(values).unwrap()[0]);
    let history = flotilla_sim::with_stack(|| {
        let mut fixture = Fixture::with_tables(&schedule);
        fixture.add_constraints(&schedule);
        record(&mut fixture, &schedule).0.unwrap()
    });
    assert_eq!(check(&schedule, &history), (vec![true; 3], vec![]));
    for (falsify, expected) in falsifications {
        let mut history = history.clone();
        falsify(&mut history);
        let (_, violations) = check(&schedule, &history);
        assert!(violations.iter().any(|(_, message)| message.contains(expected)), "{expected}: {violations:?}");
    }
}

#[test]
fn wrong_results_of_writes_and_locks_are_rejected() {
    const UPDATE: Effect = Effect::Write(crate::history::Table::Parent);
    assert_rejected(
        "a=update-parent b=update-parent a-lock=advisory-xact b-lock=advisory-xact c=read-only order=serial",
        &[
            (|it| it.after[0].truncate(1), "is missing, but has a child"),
            (|it| it.after[0].push(it.after[0][0]), "parent 1 exists twice"),
            (|it| it.after[0][0].version = 1, "differs from its last committed version"),
            (|it| it.after[1].clear(), "is lost"),
            (|it| it.after[1].push(RowVersion { tag: 7, version: 0, key: None }), "was never committed"),
            (|it| it.commits.clear(), "has committed, but"),
            (|it| it.indexes[0][3] = "1".into(), "CHECK TABLE"),
            (|it| it.sum = 100, "the ledger has 100"),
            (|it| rows(it, 1, UPDATE)[0][1] = "1".into(), "has lost an update"),
            (|it| rows(it, 1, Effect::ReadLedger)[0][0] = "0".into(), "both read 0"),
            (|it| rows(it, 2, Effect::Join)[0][2] = "NULL".into(), "without its parent"),
            (|it| rows(it, 2, Effect::Join).extend_from_within(..), "gets row 11 twice"),
            (|it| *response(it, 0, Effect::Commit) = error(SqlState::SERIALIZATION_FAILURE), "has failed, but"),
            (|it| *response(it, 1, UPDATE) = error(SqlState::SERIALIZATION_FAILURE), "injected"),
            (|it| *response(it, 1, Effect::Commit) = error(SqlState::STATEMENT_COMPLETION_UNKNOWN), "injected"),
        ],
    );
}

#[test]
fn a_truncation_and_a_cascade_explain_only_their_own_rows() {
    assert_rejected(
        "foreign-key=cascade a=truncate-and-load b=index order=serial",
        &[
            (|it| it.after[0].push(it.before[0][0]), "has survived a TRUNCATE"),
            (|it| it.after[1].truncate(1), "is lost"),
            (|it| it.after[1][0].key = it.after[1][1].key, "is twice in a unique index"),
        ],
    );
}
