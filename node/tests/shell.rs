//! `flotilla sql` against a node with TLS.

use std::process::Stdio;

use tokio::process::Command;

use crate::test_node::secure::Certs;
use crate::test_node::{BINARY, enable_sql, soon};

const PRELUDE: &str = r#"sql() { "$F" sql "$@"; }; "#;

/// Scripts for bash, each with its standard output. They run in order, in one directory.
const SCRIPTS: &[(&str, &str)] = &[
    (
        "sql --format table -e 'CREATE TABLE t (id int PRIMARY KEY, s text); CREATE VIEW v AS TABLE t' -e 'TABLE t'",
        "CREATE TABLE\nCREATE VIEW\n id | s\n----+---\n(0 rows)",
    ),
    // A script with a command inside a string, the data of COPY, and no final semicolon.
    (
        r"printf '%s\n' 'INSERT INTO t VALUES (1, $$;' '\q$$); COPY t FROM STDIN;' $'2\t\\N' '\.' 'TABLE t' |
          sql --json",
        "{\"id\":1,\"s\":\";\\n\\\\q\"}\n{\"id\":2,\"s\":null}",
    ),
    (
        "sql -e 'COPY t TO STDOUT (FORMAT binary)' >dump
         sql -e 'DELETE FROM t' -e 'COPY t FROM STDIN (FORMAT binary)' <dump 2>&1",
        "DELETE 2\nCOPY 2",
    ),
    // The first error ends a script, and the script that includes it.
    (
        r"echo $'\nINSERT INTO t VALUES (1);' >a; echo $'\\i a\nDELETE FROM t;' >b
          sql -f b 2>&1; echo $?; sql -e 'SELECT count(*) FROM t'",
        "a:2: ERROR:  duplicate key value violates unique constraint \"t_pkey\"\n\
         DETAIL:  Key (id)=(1) already exists.\nSQLSTATE: 23505\n2\ncount\n2",
    ),
    (
        r#"sql -e 'LISTEN c' -e "NOTIFY c, 'hi'; NOTIFY c" 2>&1 | sed 's/PID [0-9]*/PID n/' | tail -n 2"#,
        "Asynchronous notification \"c\" with payload \"hi\" received from server process with PID n.\n\
         Asynchronous notification \"c\" received from server process with PID n.",
    ),
    // The commands of `pg_dump --create`, which forbid all others.
    (
        r#"printf '%s\n' '\restrict k' "CREATE DATABASE \"a b\" LOCALE 'en_US.UTF-8';" '\unrestrict k' \
             '\encoding SQL_ASCII' "\\connect -reuse-previous=on \"dbname='a b'\"" '\restrict k' \
             'SELECT current_database();' '\i other' | sql 2>&1 | grep -e ^WARNING -e '^a b' -e error"#,
        "WARNING:  text will be ordered by code points, and not as in the locale \"en_US.UTF-8\"\na b\n\
         <stdin>:8: error: backslash commands are restricted; only \\unrestrict is allowed",
    ),
    (r"echo '\i c' >c; sql -f c 2>&1", "c:1: error: scripts are nested more than 16 deep"),
    (
        "sql -e 'DROP TABLE IF EXISTS u' -e BEGIN 2>&1",
        "NOTICE:  table \"u\" does not exist, skipping\nDROP TABLE\nBEGIN\n\
         warning: the open transaction is rolled back",
    ),
    (
        r"sql --format csv -e '\l f*' -e '\dn' -e '\d' -e '\di public.*' -e '\du root' -e '\d t' 2>&1 | grep -v ^Name",
        "flotilla,admin\npublic,pg_database_owner\n\
         Schema,Name,Type,Owner\npublic,t,table,root\npublic,v,view,root\n\
         Schema,Name,Type,Owner,Table\npublic,t_pkey,index,root,t\nroot,t,t,{admin}\n\
         public.t (table)\nColumn,Type,Nullable,Default\nid,integer,not null,\"\"\ns,text,\"\",\"\"\n\
         Constraints:\n    t_pkey PRIMARY KEY (id)",
    ),
    (
        r#"sql -e "CREATE USER ann PASSWORD 'a password'"
           sql --url "postgresql://ann:a%20password@127.0.0.1:1,$FLOTILLA_SQL_HOST" -e 'SELECT user' -e 'TRUNCATE t'
           echo $?; FLOTILLA_PASSWORD=wrong sql --user ann -e ''; echo $?"#,
        "user\nann\n3\n3",
    ),
    ("sql -e 'SELECT generate_series(1, 1000000000)' 2>&1 | head -n 1; echo ${PIPESTATUS[0]}", "generate_series\n141"),
    (
        r#"end="SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'idle'"
           { until sql -e "$end" | grep -qx t; do :; done; echo 'SELECT 1;'; } |
           sql --url application_name=idle 2>&1 | grep -c 'connection was lost'"#,
        "1",
    ),
];

#[tokio::test]
async fn the_shell_runs_statements_scripts_and_commands() {
    let (certs, dir) = (Certs::create(), tempfile::tempdir().unwrap());
    let server = certs.start_initialized(enable_sql).await;
    for (script, expected) in SCRIPTS {
        let mut bash = Command::new("bash");
        bash.args(["-c", &format!("{PRELUDE}{script}")]).current_dir(&dir).stdin(Stdio::null()).kill_on_drop(true);
        bash.env("F", BINARY).env_remove("FLOTILLA_INSECURE");
        bash.env("FLOTILLA_CERTS_DIR", &certs.dir);
        bash.env("FLOTILLA_SQL_HOST", server.node.sql_address().unwrap().to_string());
        let output = soon(script, bash.output()).await.unwrap();
        let (printed, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        assert_eq!(printed.trim_end(), *expected, "{script}\n{errors}");
    }
}

/// A dump with each kind of finding. The roles `ann` and `readers` do not exist.
const DUMP: &str = r"\restrict key
CREATE DATABASE shop TABLESPACE = fast;
\connect shop
CREATE FUNCTION public.tax(integer) RETURNS integer LANGUAGE plpgsql AS $$ BEGIN
  RETURN 1; END $$;
COMMENT ON FUNCTION public.tax(integer) IS 'x';
CREATE TABLE public.film (id int NOT NULL, words tsvector, tax int DEFAULT public.tax(1)) PARTITION BY HASH (id);
ALTER TABLE public.film OWNER TO ann;
CREATE VIEW public.taxes AS SELECT public.tax(film.id) AS tax FROM public.film;
COPY public.film (id) FROM stdin;
1
\.
CREATE INDEX film_words ON public.film USING gin (words);
CREATE ROLE bob LOGIN PASSWORD 'a-long-secret';
GRANT SELECT ON TABLE public.taxes TO readers, bob;
SELECT nope FROM pg_class;
CREATE DATABASE english LOCALE = 'en_US.UTF-8';
";

#[tokio::test]
async fn check_lists_what_a_node_would_reject_and_leaves_no_files() {
    let (dir, temporary) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let check = async |input: &str| {
        std::fs::write(dir.path().join("d"), input).unwrap();
        let mut command = Command::new(BINARY);
        command.args(["sql", "check", "d"]).current_dir(&dir).env("TMPDIR", temporary.path()).kill_on_drop(true);
        let output = soon("the check", command.output()).await.unwrap();
        assert_eq!(temporary.path().read_dir().unwrap().count(), 0);
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };
    let (status, printed) = check(DUMP).await;
    let findings: Vec<_> = printed.lines().filter(|line| line.starts_with("d:")).collect();
    let expected = [
        "d:2: CREATE DATABASE with tablespace = fast is not supported",
        "d:4: CREATE FUNCTION is not supported",
        "d:6: depends on line 4: COMMENT ON FUNCTION is not supported",
        "d:7: table partitioning is not supported",
        "d:7: the type tsvector is not supported",
        "d:9: depends on line 4: function tax(integer) does not exist",
        "d:13: index access method \"gin\" is not supported",
        "d:16: column \"nope\" does not exist (SQLSTATE 42703)",
        "d:17: warning: text will be ordered by code points, and not as in the locale \"en_US.UTF-8\"",
    ];
    assert_eq!((status, &findings[..]), (1, &expected[..]), "{printed}");
    assert!(printed.contains("12 statements: 5 accepted, 5 rejected, 2 dependent"), "{printed}");
    let (status, printed) = check("PGDMP").await;
    assert!(status == 2 && printed.contains("pg_restore"), "{printed}");
}
