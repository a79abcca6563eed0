//! The audit records of SQL sessions.

use std::sync::Arc;

use flotilla_sql_lite::{ConnectOptions, Login, SqlError};
use flotilla_system::auth::audit::{AuditLog, Auditor, Outcome, Record};
use parking_lot::Mutex;

use super::harness::{Connection, SqlCluster, with_stack};
use super::privileges::with_user;

#[derive(Default)]
struct Lines(Mutex<Vec<String>>);

impl AuditLog for Lines {
    fn write(&self, Record { action, outcome, details, statement }: Record<'_>) {
        let result = if let Outcome::Permitted(result) = outcome { result } else { "denied" };
        let fields = [Some(action), Some(result), details, statement];
        self.0.lock().push(fields.into_iter().flatten().collect::<Vec<_>>().join(" | "));
    }
}

fn connect(sql: &mut SqlCluster, user: &str, lines: &Arc<Lines>) -> Result<Connection, SqlError> {
    let login = Login { auditor: Auditor::new(Arc::<Lines>::clone(lines)), ..Login::default() };
    let (user, database) = (user.to_owned(), "flotilla".to_owned());
    sql.connect_with(1, ConnectOptions { user, login, database, ..ConnectOptions::default() })
}

/// Runs each statement, and compares the lines that it causes.
fn assert_audited(sql: &mut SqlCluster, user: &str, script: &[(&str, &[&str])]) {
    let lines = Arc::new(Lines::default());
    let connection = connect(sql, user, &lines).unwrap();
    for (statement, expected) in script {
        let error = sql.try_run(&connection, statement).err();
        assert_eq!(std::mem::take(&mut *lines.0.lock()), *expected, "{statement}: {error:?}");
    }
}

const ADMINISTRATION: &[(&str, &[&str])] = &[
    (
        "CREATE USER eve SUPERUSER PASSWORD 'secret'",
        &["CREATE ROLE | ok | name=eve login=true member_of=admin | CREATE USER eve SUPERUSER PASSWORD $1"],
    ),
    (
        "ALTER USER eve NOSUPERUSER",
        &["ALTER ROLE | ok | role=admin member=eve granted=false | ALTER USER eve NOSUPERUSER"],
    ),
    (
        "GRANT monitor TO ann, eve",
        &[
            "GRANT ROLE | ok | role=monitor member=ann granted=true | GRANT monitor TO ann, eve",
            "GRANT ROLE | ok | role=monitor member=eve granted=true | GRANT monitor TO ann, eve",
        ],
    ),
    ("BEGIN; GRANT ALL ON t TO ann; ROLLBACK", &[]),
    ("BEGIN; ALTER USER ann CREATEDB; SAVEPOINT s; ALTER USER ann CREATEROLE", &[]),
    ("ROLLBACK TO s", &["ALTER ROLE | rolled_back | name=ann createrole=true | ALTER USER ann CREATEROLE"]),
    ("COMMIT", &["ALTER ROLE | ok | name=ann createdb=true | ALTER USER ann CREATEDB"]),
    (
        "BEGIN; GRANT SELECT, UPDATE ON t TO eve; SAVEPOINT s; GRANT ALL ON t TO ann; ROLLBACK TO s; COMMIT",
        &["GRANT | ok | object=table flotilla.public.t role=eve privileges=SELECT,UPDATE"],
    ),
    ("DROP USER eve", &["DROP ROLE | 2BP01 | name=eve | DROP USER eve"]),
    ("DROP OWNED BY eve", &["REVOKE | ok | object=table flotilla.public.t role=eve privileges=SELECT,UPDATE"]),
    ("ALTER TABLE t OWNER TO eve", &["ALTER OWNER | ok | object=table flotilla.public.t owner=eve"]),
    ("ALTER TABLE t SPLIT AT VALUES (5)", &["SPLIT | ok | ALTER TABLE t SPLIT AT VALUES ($1)"]),
    ("ALTER DATABASE other RENAME TO third", &["RENAME DATABASE | ok | object=database third old_name=other"]),
    ("ALTER ROLE eve SET app.key = 'secret'", &["ALTER SETTINGS | ok | object=settings of role eve names=app.key"]),
    ("SET ROLE eve; SET SESSION AUTHORIZATION eve", &["SET SESSION AUTHORIZATION | ok | role=eve"]),
    ("RESET SESSION AUTHORIZATION", &[]),
    ("SELECT pg_cancel_backend(999)", &["SIGNAL | ok | pid=999 terminate=false"]),
    ("INSERT INTO t VALUES (1); TABLE t; CREATE TABLE u ()", &[]),
];

#[test]
fn changes_of_users_and_privileges_are_audited() {
    with_stack(|| {
        let (mut sql, root, _ann) = with_user();
        sql.run(&root, "CREATE DATABASE other");
        assert_audited(&mut sql, "root", ADMINISTRATION);
    });
}

const DENIALS: &[(&str, &[&str])] = &[
    ("DELETE FROM t WHERE k = 5", &["sql | denied | permission denied for table t | DELETE FROM t WHERE k = $1"]),
    ("DROP TABLE t", &["sql | denied | must be owner of table t | DROP TABLE t"]),
    ("CREATE USER eve", &["sql | denied | permission denied to create role | CREATE USER eve"]),
    ("ALTER USER nobody SUPERUSER", &[]),
    ("SET ROLE root", &["sql | denied | permission denied to set role \"root\" | SET ROLE root"]),
];

#[test]
fn denials_are_audited() {
    with_stack(|| {
        let (mut sql, root, _ann) = with_user();
        assert_audited(&mut sql, "ann", DENIALS);
        sql.run(&root, "REVOKE CONNECT ON DATABASE flotilla FROM PUBLIC");
        let lines = Arc::new(Lines::default());
        assert!(connect(&mut sql, "ann", &lines).is_err());
        assert_eq!(*lines.0.lock(), ["sql | denied | permission denied for database \"flotilla\""]);
    });
}
