//! Roles and privileges, as users other than `root` see them.

use std::time::Duration;

use flotilla_sql_lite::{ConnectOptions, Login, role_dependents};
use flotilla_system::auth::{self, Actor, Change};
use flotilla_system::events::EventLog;
use flotilla_types::StoreId;

use super::harness::{Connection, Recorder, SqlCluster, TIMEOUT, with_stack};

/// Returns a cluster with the table `t`, a session of `root`, and one of the user `ann`.
pub(super) fn with_user() -> (SqlCluster, Connection, Connection) {
    let mut sql = SqlCluster::new(1);
    let root = sql.connect(1);
    sql.run(&root, "CREATE USER ann");
    sql.run(&root, "CREATE TABLE t (k int PRIMARY KEY)");
    let ann = sql.connect_as(1, "ann", "flotilla").unwrap();
    (sql, root, ann)
}

#[test]
fn each_statement_needs_its_own_privilege() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "CREATE ROLE staff");
        sql.run(&root, "GRANT staff TO ann");
        sql.run(&root, "CREATE VIEW v AS TABLE t; CREATE SEQUENCE s; CREATE SCHEMA app; CREATE TABLE app.u ()");
        sql.run(&root, "GRANT SELECT ON app.u TO ann");
        for (privilege, statement) in [
            ("SELECT ON t", "TABLE t"),
            ("INSERT ON t", "INSERT INTO t VALUES (1)"),
            ("UPDATE ON t", "UPDATE t SET k = 2"),
            ("DELETE ON t", "DELETE FROM t"),
            ("TRUNCATE ON t", "TRUNCATE t"),
            ("SELECT ON v", "TABLE v"),
            ("USAGE ON ALL SEQUENCES IN SCHEMA public", "SELECT nextval('s')"),
            ("USAGE ON SCHEMA app", "TABLE app.u"),
            ("CREATE ON SCHEMA public", "CREATE TABLE own (k int)"),
            ("REFERENCES ON t", "ALTER TABLE own ADD FOREIGN KEY (k) REFERENCES t"),
            ("CREATE ON DATABASE flotilla", "CREATE SCHEMA own"),
        ] {
            assert_eq!(sql.error(&ann, statement), "42501", "{statement}");
            sql.run(&root, &format!("GRANT {privilege} TO staff"));
            sql.run(&ann, statement);
            sql.run(&root, &format!("REVOKE {privilege} FROM staff"));
            assert_eq!(sql.error(&ann, statement), "42501", "{statement}");
        }
    });
}

#[test]
fn owners_are_not_administrators() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "ALTER TABLE t OWNER TO ann");
        assert_eq!(sql.error(&ann, "ALTER TABLE t SPLIT AT VALUES (1)"), "42501");
        assert_eq!(sql.error(&ann, "ALTER TABLE t RESET PLACEMENT POLICY"), "42501");
        assert_eq!(sql.run(&ann, "SHOW RANGES FROM TABLE t").len(), 1);
    });
}

/// Hashing is expensive. The password is one that would be rejected with 22023 right before it.
#[test]
fn a_password_is_not_hashed_before_the_privilege_is_checked() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        for statement in ["CREATE USER bob", "ALTER USER root", "ALTER USER ann SUPERUSER"] {
            assert_eq!(sql.error(&ann, &format!("{statement} PASSWORD 'SCRAM-SHA-256$'")), "42501", "{statement}");
        }
        assert_eq!(sql.error(&ann, "ALTER USER ann PASSWORD NULL"), "42501");
        assert_eq!(sql.error(&ann, "ALTER USER ann PASSWORD 'SCRAM-SHA-256$'"), "42501", "ann gave no password");
        assert_eq!(sql.error(&root, "ALTER USER ann PASSWORD 'SCRAM-SHA-256$'"), "22023");
    });
}

#[test]
fn an_oid_does_not_reach_into_another_database() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        sql.run(&root, "CREATE DATABASE other");
        let ids = sql.run(&root, "CREATE SEQUENCE s; CREATE VIEW v AS SELECT 1; SELECT 's'::regclass::oid");
        let (sequence, view) = (&ids[0], sql.run(&root, "SELECT 'v'::regclass::oid").remove(0));
        let other = sql.connect_as(1, "root", "other").unwrap();
        assert_eq!(sql.error(&other, &format!("SELECT nextval({sequence})")), "42P01");
        assert_eq!(sql.run(&other, &format!("SELECT pg_get_viewdef({view}), pg_table_size({view})")), ["NULL NULL"]);
    });
}

#[test]
fn databases_have_their_own_tables_and_their_own_privilege_to_connect() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        sql.run(&root, "CREATE DATABASE other");
        let other = sql.connect_as(1, "root", "other").unwrap();
        assert_eq!(sql.error(&other, "TABLE t"), "42P01");
        sql.run(&other, "CREATE TABLE t (v text)");
        let connect = |sql: &mut SqlCluster, name| sql.connect_as(1, "ann", name).err().map(|error| error.state.code());
        assert_eq!(connect(&mut sql, "other"), None);
        sql.run(&root, "REVOKE CONNECT ON DATABASE other FROM PUBLIC; ALTER DATABASE other RENAME TO renamed");
        assert_eq!(connect(&mut sql, "renamed"), Some("42501"));
        sql.run(&root, "DROP DATABASE renamed");
        assert_eq!(connect(&mut sql, "renamed"), Some("3D000"));
    });
}

/// Drops a role as the command line does, which takes no SQL locks. Returns whether that succeeded.
pub(super) fn drop_outside_sql(sql: &mut SqlCluster, name: &str, login: bool) -> bool {
    let change = Change::Drop { name: name.to_owned(), login, if_exists: false, dependents: role_dependents };
    let dropped = sql.cluster.call(2, TIMEOUT, move |router, deadline| async move {
        let (events, _) = EventLog::new(router.clone(), StoreId(2).into());
        let (actor, request) = (Actor { user: "root", generation: None }, router.request_id()?);
        Ok(auth::change(&router, &events, actor, request, &change, deadline).await.is_ok())
    });
    dropped.unwrap().result.unwrap()
}

#[test]
fn a_role_is_either_dropped_or_granted_a_privilege() {
    with_stack(|| {
        let (mut sql, root, _) = with_user();
        let other = sql.connect(2);
        sql.run(&root, "BEGIN; GRANT SELECT ON t TO ann");
        let removal = sql.start(&other, "DROP USER ann", Recorder::default());
        sql.cluster.run_for(Duration::from_secs(1));
        sql.run(&root, "COMMIT");
        assert_eq!(sql.wait(&removal).unwrap_err().state.code(), "2BP01");

        for delay in 0..12 {
            sql.run(&root, &format!("CREATE ROLE r{delay}"));
            sql.run(&root, &format!("BEGIN; GRANT SELECT ON t TO r{delay}"));
            let commit = sql.start(&root, "COMMIT", Recorder::default());
            sql.cluster.run_for(Duration::from_micros(400 * delay));
            let is_dropped = drop_outside_sql(&mut sql, &format!("r{delay}"), false);
            assert_ne!(sql.wait(&commit).is_ok(), is_dropped, "delay {delay}");
        }
    });
}

#[test]
fn a_referential_action_runs_as_the_owner_of_the_child() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "GRANT CREATE ON SCHEMA public TO ann; GRANT REFERENCES ON t TO ann; CREATE SEQUENCE guarded");
        sql.run(&root, "INSERT INTO t VALUES (1), (2), (3)");
        sql.run(&ann, "CREATE TABLE c (k int REFERENCES t ON DELETE SET DEFAULT); INSERT INTO c VALUES (1)");
        let root_pid = sql.run(&root, "SELECT pg_backend_pid()").remove(0);
        for default in [
            "setval('guarded', 2)".to_owned(),
            format!("pg_terminate_backend({root_pid})::int + 1"),
            "length(set_config('search_path', 'xx', false))".to_owned(),
        ] {
            sql.run(&ann, &format!("ALTER TABLE c ALTER k SET DEFAULT {default}"));
            assert_eq!(sql.error(&root, "DELETE FROM t WHERE k = 1"), "42501", "{default}");
        }
        // A restore makes `admin` the owner of a table whose owner is missing.
        sql.run(&root, "ALTER TABLE c OWNER TO admin; GRANT SELECT, DELETE ON t TO ann");
        for default in ["setval('guarded', 2)".to_owned(), format!("pg_terminate_backend({root_pid})::int + 1")] {
            sql.run(&root, &format!("ALTER TABLE c ALTER k SET DEFAULT {default}"));
            assert_eq!(sql.error(&ann, "DELETE FROM t WHERE k = 1"), "42501", "{default}");
        }
        sql.run(&root, "ALTER TABLE c OWNER TO ann");
        let users = "CASE WHEN current_user = 'ann' AND session_user = 'root' THEN 3 ELSE 2 END";
        sql.run(&ann, &format!("ALTER TABLE c ALTER k SET DEFAULT {users}"));
        assert_eq!(sql.run(&root, "DELETE FROM t WHERE k = 1; TABLE c"), ["3"]);
    });
}

#[test]
fn a_referential_action_shows_nothing_of_a_child_that_the_user_may_not_read() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(
            &root,
            "GRANT SELECT, DELETE ON t TO ann; INSERT INTO t VALUES (1), (2), (3), (4); CREATE SEQUENCE s START 4;
             CREATE TABLE a (k int NOT NULL REFERENCES t ON DELETE SET NULL, v text);
             CREATE TABLE b (k int REFERENCES t ON DELETE SET NULL, v text, CHECK (k IS NOT NULL OR v::int > 0));
             CREATE TABLE c (k int DEFAULT nextval('s') REFERENCES t ON DELETE SET DEFAULT);
             INSERT INTO a VALUES (1, 'secret'); INSERT INTO b VALUES (2, 'secret'); INSERT INTO c VALUES (3)",
        );
        for (parent, code) in [(1, "23502"), (2, "22P02")] {
            let delete = format!("DELETE FROM t WHERE k = {parent}");
            let [shown, hidden] = [&root, &ann].map(|user| format!("{:?}", sql.try_run(user, &delete).unwrap_err()));
            assert!(shown.contains("secret") && hidden.contains(code) && !hidden.contains("secret"), "{hidden}");
        }
        sql.run(&ann, "DELETE FROM t WHERE k = 3");
        assert_eq!(sql.error(&ann, "SELECT lastval()"), "42501");
    });
}

#[test]
fn the_owner_of_a_parent_cannot_read_a_child_through_a_failing_cast() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(
            &root,
            "CREATE TABLE p (k text PRIMARY KEY); INSERT INTO p VALUES ('pg_class'); ALTER TABLE p OWNER TO ann;
             CREATE TABLE c (k text); INSERT INTO c VALUES ('secret')",
        );
        sql.run(&root, "ALTER TABLE c ADD FOREIGN KEY (k) REFERENCES p NOT VALID");
        sql.run(&ann, "ALTER TABLE p ALTER k TYPE regclass USING k::regclass");
        let [shown, hidden] = [&root, &ann].map(|user| sql.try_run(user, "DELETE FROM p").unwrap_err().to_string());
        assert!(shown.contains("secret") && !hidden.contains("secret"), "{shown}; {hidden}");
    });
}

#[test]
fn the_job_of_a_failed_index_build_shows_no_row_values() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE TABLE t (v text); INSERT INTO t VALUES ('secret'), ('secret')");
        for statement in ["CREATE INDEX ON t ((v::int))", "CREATE UNIQUE INDEX ON t (v)"] {
            let error = format!("{:?}", sql.try_run(&root, statement).unwrap_err());
            assert!(error.contains("secret"), "the creator of the index needs the value: {error}");
        }
        let errors: Vec<_> = sql.jobs(1).into_iter().filter_map(|job| job.error).collect();
        assert!(errors.iter().any(|error| error.contains("22P02")), "{errors:?}");
        assert!(errors.iter().all(|error| !error.contains("secret")), "{errors:?}");
    });
}

#[test]
fn a_role_can_be_dropped_once_its_objects_are_reassigned_or_dropped() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "CREATE USER bob");
        sql.run(&root, "GRANT CREATE ON DATABASE flotilla TO ann; GRANT SELECT ON t TO ann");
        sql.run(&ann, "CREATE SCHEMA app; CREATE TABLE app.u (k serial); CREATE VIEW app.v AS TABLE app.u");
        assert_eq!(sql.error(&ann, "REASSIGN OWNED BY ann TO bob"), "42501");
        assert_eq!(sql.error(&ann, "DROP OWNED BY bob"), "42501");
        assert_eq!(sql.error(&root, "DROP OWNED BY admin"), "2BP01");
        sql.run(&root, "REASSIGN OWNED BY ann TO bob");
        let owners = "SELECT DISTINCT pg_get_userbyid(relowner) FROM pg_class WHERE relnamespace = 'app'::regnamespace";
        assert_eq!(sql.run(&root, owners), ["bob"]);

        sql.run(&ann, "DROP OWNED BY ann");
        let in_use = sql.try_run(&root, "DROP USER ann").unwrap_err();
        let expected = "privileges for database flotilla\nprivileges for table flotilla.public.t";
        assert_eq!((in_use.state.code(), in_use.detail.as_deref()), ("2BP01", Some(expected)));
        sql.run(&root, "DROP OWNED BY ann, bob");
        sql.run(&root, "DROP USER ann, bob");
        assert_eq!(sql.run(&root, "SELECT count(*) FROM pg_namespace WHERE nspname = 'app'"), ["0"]);
    });
}

#[test]
fn a_new_user_inherits_nothing_from_an_earlier_one_of_the_same_name() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "CREATE TABLE u (); ALTER TABLE t OWNER TO ann");
        sql.run(&ann, "INSERT INTO t VALUES (1)");
        let past = format!("SELECT * FROM t AS OF SYSTEM TIME '{}'", now(&mut sql, &root));
        sql.run(&ann, "DROP TABLE t");
        assert_eq!(sql.run(&ann, &past), ["1"]);

        let granter = sql.connect(1);
        sql.run(&granter, "BEGIN; GRANT SELECT ON u TO ann");
        assert!(drop_outside_sql(&mut sql, "ann", true));
        sql.run(&root, "CREATE USER ann");
        assert_eq!(sql.error(&granter, "COMMIT"), "42704");
        let successor = sql.connect_as(1, "ann", "flotilla").unwrap();
        assert_eq!(sql.run(&successor, "SELECT count(*) FROM pg_stat_statements"), ["0"]);
        assert_eq!(sql.error(&successor, &past), "42501");
    });
}

/// Returns a time for `AS OF SYSTEM TIME` that is after all earlier statements and before all later ones.
pub(super) fn now(sql: &mut SqlCluster, connection: &Connection) -> String {
    sql.cluster.run_for(Duration::from_secs(1));
    let time = sql.run(connection, "SELECT now()").remove(0);
    sql.cluster.run_for(Duration::from_secs(1));
    time
}

#[test]
fn only_an_identity_column_uses_its_sequence_without_a_privilege() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "CREATE TABLE u (k int GENERATED ALWAYS AS IDENTITY); GRANT SELECT, INSERT ON u TO ann");
        assert_eq!(sql.run(&ann, "INSERT INTO u DEFAULT VALUES RETURNING k"), ["1"]);
        for call in ["nextval('u_k_seq')", "currval('u_k_seq')", "lastval()"] {
            assert_eq!(sql.error(&ann, &format!("SELECT {call}")), "42501", "{call}");
        }
    });
}

#[test]
fn a_denial_precedes_errors_that_describe_the_schema() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "CREATE TABLE child (k int REFERENCES t)");
        sql.run(&root, "CREATE SCHEMA hidden; CREATE TABLE hidden.u (k int PRIMARY KEY)");
        for statement in
            ["TRUNCATE t", "SET CONSTRAINTS hidden.u_pkey IMMEDIATE", "SET CONSTRAINTS hidden.missing IMMEDIATE"]
        {
            assert_eq!(sql.error(&ann, statement), "42501", "{statement}");
        }
    });
}

#[test]
fn an_insecure_node_accepts_no_password() {
    with_stack(|| {
        let (mut sql, _root, _ann) = with_user();
        let login = Login { is_insecure: true, ..Login::default() };
        let (user, database) = ("root".to_owned(), "flotilla".to_owned());
        let root = sql.connect_with(1, ConnectOptions { user, login, database, ..ConnectOptions::default() }).unwrap();
        for statement in ["CREATE USER bob PASSWORD 'secret'", "ALTER USER ann PASSWORD 'secret'"] {
            assert_eq!(sql.error(&root, statement), "55000", "{statement}");
        }
        sql.run(&root, "ALTER USER ann PASSWORD NULL");
    });
}

#[test]
fn an_owner_adds_no_relation_to_a_schema_without_the_privilege_to_create() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "ALTER TABLE t OWNER TO ann");
        let changes = ["CONSTRAINT a UNIQUE (k)", "b serial", "c int GENERATED ALWAYS AS IDENTITY (SEQUENCE NAME c)"];
        for change in changes {
            assert_eq!(sql.error(&ann, &format!("ALTER TABLE t ADD {change}")), "42501", "{change}");
        }
        sql.run(&root, "GRANT CREATE ON SCHEMA public TO ann");
        sql.run(&ann, &format!("ALTER TABLE t ADD {}", changes.join(", ADD ")));
    });
}

#[test]
fn naming_a_table_does_not_abort_the_transactions_that_use_it() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        sql.run(&root, "GRANT CREATE ON SCHEMA public TO ann");
        let statements = ["CREATE VIEW v AS TABLE t", "DROP VIEW v", "CREATE TABLE u (r regclass DEFAULT 't')"];
        for (key, statement) in statements.into_iter().enumerate() {
            sql.run(&root, &format!("BEGIN; INSERT INTO t VALUES ({key}); REVOKE ALL ON t FROM PUBLIC"));
            sql.run(&ann, statement);
            sql.run(&root, "COMMIT");
        }
    });
}

#[test]
fn assuming_a_foreign_role_is_denied() {
    with_stack(|| {
        let (mut sql, root, ann) = with_user();
        for statement in ["SET ROLE root", "SET SESSION AUTHORIZATION root", "SELECT set_config('role', 'admin', true)"]
        {
            assert_eq!(sql.error(&ann, statement), "42501", "{statement}");
        }
        sql.run(&ann, "SET ROLE NONE; SET SESSION AUTHORIZATION ann");
        sql.run(&root, "SET ROLE ann");
    });
}

#[test]
fn an_empty_password_causes_a_notice() {
    with_stack(|| {
        let (mut sql, root, _ann) = with_user();
        let output = format!("{:?}", sql.try_run(&root, "CREATE USER bob PASSWORD ''").unwrap());
        assert!(output.contains("empty string is not a valid password"), "{output}");
    });
}
