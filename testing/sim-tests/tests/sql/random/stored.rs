//! Stored expressions and views mean the same under hostile names and settings, after renames, and in a dump.

use super::generator::TYPES;
use super::{Generator, number};
use crate::sql::harness::{Connection, SqlCluster, with_stack};

/// Names that change the meaning of a text if they are not quoted, or that are also those of built-in objects.
#[rustfmt::skip]
const NAMES: &[&str] = &[
    "w AS () UNION SELECT 2 --", "a\"b", "it's", "back\\slash", "x; SELECT 1", "/*", "*/", "--", "a.b", "a,b", "{}",
    ")", " ", "line \n", "$1", "$$", "16400", "Mixed", "é", "NULL", "select", "as", "user", "value", "row", "between",
    "double", "precision", "json", "json_table", "merge_action", "system_user", "text", "int4", "date", "bpchar",
    "lower", "?column?", "*", "old", "new", "range", "partition", "rows", "rollup", "operator", "a=b", "U&", "f(",
];

/// Each `@` and letter stands for one of [`NAMES`]. With `#` instead, the name is within a string.
const SCHEMA: &str = "
    CREATE SCHEMA @s; CREATE SEQUENCE @s.@q; CREATE TYPE @s.@e AS ENUM ('ab', 'cd');
    CREATE DOMAIN @s.@d AS varchar CHECK (VALUE IN ('ab', 'cd')); CREATE EXTENSION pgcrypto SCHEMA @s;
    CREATE TABLE @s.@t (
        k int PRIMARY KEY, @a varchar CHECK (@a IN ('ab', 'cd')), @b @s.@d DEFAULT 'ab', f float8 DEFAULT 1 / 3.0,
        day date DEFAULT '1/2/2003', m @s.@e DEFAULT 'cd', names oid[] DEFAULT ARRAY['#s'::regnamespace::oid,
        '#s.#q'::regclass::oid, '#s.#e'::regtype::oid, 'text'::regtype::oid],
        g text GENERATED ALWAYS AS (upper(@a::@s.@d) || f || @a::bytea::text) STORED,
        CHECK (to_jsonb(@t.*) ? 'k'), CHECK ('#s.crypt'::regproc <> 0));
    CREATE INDEX ON @s.@t (lower(@a), (f::text)) WHERE m <> 'ab' AND @a <> 'ax';
    INSERT INTO @s.@t (k, @a) VALUES (0, 'ab');
    CREATE VIEW public.whole AS SELECT r FROM @s.@t r WHERE k = 0;
    CREATE VIEW public.v AS WITH @c (@x) AS (SELECT '-1 2:03:04'::interval)
        SELECT @s.@t.@a::text AS @y, (@t).@b::@s.@d AS b, @j.@x, rank() OVER @w, count(*) OVER (@w) AS n,
            (SELECT 'cd'::@s.@e) AS m, '#s.#t'::regtype::oid AS t, '#s'::regnamespace::oid AS s,
            '{pg_class}'::regclass[]::oid[] AS r, 'date'::regtype::oid AS d, '1/2/2003 4:05'::timestamptz AS z,
            (SELECT (r).@a FROM public.whole) AS field, '#s.crypt(text,text)'::regprocedure::oid AS p
        FROM @s.@t, @c AS @j WHERE k = 0 WINDOW @w AS (ORDER BY @a) ORDER BY 6";
const LETTERS: &str = "sqedtabcxyjwn";

/// Statements that give the object of a letter the unused name `@n`.
const RENAMES: [(char, &str); 7] = [
    ('s', "ALTER SCHEMA @s RENAME TO @n"),
    ('q', "ALTER SEQUENCE @s.@q RENAME TO @n"),
    ('e', "ALTER TYPE @s.@e RENAME TO @n"),
    ('d', "ALTER DOMAIN @s.@d RENAME TO @n"),
    ('t', "ALTER TABLE @s.@t RENAME TO @n"),
    ('a', "ALTER TABLE @s.@t RENAME @a TO @n"),
    ('b', "ALTER TABLE @s.@t RENAME @b TO @n"),
];

/// Returns the statements that replace definitions with their text in a dump.
const DUMP: &str = "
    SELECT 'CREATE OR REPLACE VIEW public.v AS ' || pg_get_viewdef('public.v')
    UNION ALL SELECT format('DROP INDEX %s; %s', indexrelid::pg_catalog.regclass, pg_get_indexdef(indexrelid))
        FROM pg_index WHERE indrelid = to_regclass('#s.#t') AND NOT indisprimary
    UNION ALL SELECT format('ALTER TABLE #s.#t DROP CONSTRAINT %I, ADD %s', conname, pg_get_constraintdef(oid))
        FROM pg_constraint WHERE conrelid = to_regclass('#s.#t') AND contype = 'c'
    UNION ALL SELECT format('ALTER TABLE #s.#t ALTER %I SET DEFAULT %s', attname, pg_get_expr(adbin, adrelid))
        FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
        WHERE adrelid = to_regclass('#s.#t') AND attname <> 'g'";

const SETTINGS: &str = "
    SET search_path = {mine, pg_catalog, public|mine, public, pg_catalog|pg_temp, mine, pg_catalog};
    SET DateStyle = '{ISO|SQL|German|Postgres}, {DMY|YMD|MDY}'; SET TimeZone = '{UTC|Asia/Kathmandu|America/Lima}';
    SET IntervalStyle = {sql_standard|sql_standard|iso_8601|postgres_verbose};
    SET extra_float_digits = {-14|0|3}; SET bytea_output = {escape|escape|hex}";

struct Fixture {
    sql: SqlCluster,
    generator: Generator,
    plain: Connection,
    /// A session in which the names of the built-in types, and `pg_class`, mean other objects.
    hostile: Connection,
}

/// Runs `round` several times for each seed, with new settings in the hostile session.
fn run_rounds(count: u64, round: fn(&mut Fixture)) {
    let first = number("SQL_FIRST_SEED", 0);
    with_stack(|| {
        for seed in first..first + number("SQL_SEEDS", 1) {
            eprintln!("seed {seed}");
            let (mut sql, mut generator) = (SqlCluster::new(seed), Generator::new(seed));
            let (plain, hostile) = (sql.connect(1), sql.connect(1));
            let types = TYPES.iter().chain(&["regclass", "regtype"]).filter(|ty| !ty.starts_with('_'));
            let domains: Vec<_> = types.map(|ty| format!("CREATE DOMAIN mine.\"{ty}\" AS varchar(1)")).collect();
            sql.run(&plain, &format!("{}; DROP VIEW v; CREATE SCHEMA mine; {}", generator.schema(), domains.join(";")));
            sql.run(&hostile, "CREATE TEMP TABLE pg_class ()");
            let mut fixture = Fixture { sql, generator, plain, hostile };
            for _ in 0..count {
                fixture.sql.run(&fixture.hostile, &fixture.generator.expand(SETTINGS));
                round(&mut fixture);
            }
        }
    });
}

/// Puts `names`, which has an entry for each of [`LETTERS`], into a statement.
fn named(template: &str, names: &[&str]) -> String {
    LETTERS.chars().zip(names).fold(template.to_owned(), |text, (letter, name)| {
        let name = format!("\"{}\"", name.replace('"', "\"\""));
        text.replace(&format!("@{letter}"), &name).replace(&format!("#{letter}"), &name.replace('\'', "''"))
    })
}

#[test]
fn definitions_keep_their_objects_under_any_name() {
    run_rounds(4, |Fixture { sql, generator, plain, hostile }| {
        let mut unused = NAMES.to_vec();
        let mut names: Vec<_> = LETTERS.chars().map(|_| unused.swap_remove(generator.below(unused.len()))).collect();
        sql.run(plain, &named(SCHEMA, &names));
        let expected = sql.run(plain, "TABLE v");
        assert_eq!(expected.len(), 1, "{names:?}");
        for key in 1..4 {
            // The old name becomes the unused one, so the next rename gives it to another object.
            for _ in 0..3 {
                let (letter, rename) = generator.pick(&RENAMES);
                sql.run(plain, &named(rename, &names));
                names.swap(LETTERS.find(letter).unwrap(), LETTERS.len() - 1);
            }
            if key == 2 {
                let path = generator.pick(&["''", "mine, pg_catalog"]);
                let dump = sql.run(plain, &format!("SET search_path = {path}; {}", named(DUMP, &names)));
                sql.run(plain, &format!("{}; RESET search_path", dump.join(";")));
            }
            let insert = |value: &str| named(&format!("INSERT INTO @s.@t (k, @a) VALUES ({key}, '{value}')"), &names);
            assert_eq!(sql.error(hostile, &insert("ax")), "23514", "{names:?}");
            sql.run(hostile, &format!("{}; CREATE TABLE public.seen AS TABLE public.v", insert("ab")));
            assert_eq!(sql.run(plain, "TABLE seen; DROP TABLE seen"), expected, "{names:?}");
            let rows = sql.run(plain, &named("SELECT DISTINCT @a, @b, f, day, m, names, g FROM @s.@t", &names));
            assert_eq!(rows.len(), 1, "{names:?}: {rows:?}");
            assert_consistent(sql, plain, &named("@s.@t", &names));
        }
        sql.run(plain, &named("DROP SCHEMA @s CASCADE", &names));
    });
}

#[track_caller]
fn assert_consistent(sql: &mut SqlCluster, connection: &Connection, table: &str) {
    let indexes = sql.run(connection, &format!("CHECK TABLE {table}"));
    assert!(indexes.iter().all(|index| index.ends_with(" 0 0")), "{table}: {indexes:?}");
}

/// Runs a definition, which may be invalid, but must not fail because its text is read back differently.
fn define(sql: &mut SqlCluster, connection: &Connection, statement: &str) -> bool {
    let Err(error) = sql.try_run(connection, statement) else { return true };
    let is_bug = error.message.contains("written back") || error.state.code().starts_with("XX");
    assert!(!is_bug, "{error:?}: {statement}");
    false
}

/// PostgreSQL's form loses the cast, so a definition that contains this has its original form throughout.
const RECORD_TEST: &str = "ROW(1)::record = ROW(1)";

#[test]
fn random_definitions_are_read_back_and_ignore_the_writers_settings() {
    run_rounds(40, |Fixture { sql, generator, plain, hostile }| {
        generator.scope.clear();
        generator.depth_left = 2;
        let query = generator.expand("<query>");
        define(sql, plain, &format!("CREATE VIEW v (a, b) AS {query}; DROP VIEW v"));
        define(sql, plain, &format!("CREATE VIEW v AS SELECT *, {RECORD_TEST} FROM ({query}) q (a, b); DROP VIEW v"));

        generator.scope = TYPES.map(|ty| (format!("c_{ty}"), ty.to_owned())).into();
        let ty = if generator.chance(50) { generator.pick(&["bool", "text"]) } else { generator.pick(&TYPES) };
        let expr = generator.expr(ty);
        define(sql, plain, &format!("CREATE VIEW v AS SELECT {expr} AS x FROM t; DROP VIEW v"));
        let key = format!("ARRAY[{expr}]::varchar[]");
        let grouped = format!("SELECT c_text = ANY ({key}) FROM t GROUP BY c_text, {key}");
        define(sql, plain, &format!("CREATE VIEW v AS {grouped}; DROP VIEW v"));
        if !define(sql, plain, &format!("CREATE TABLE g (LIKE t, x \"{ty}\" GENERATED ALWAYS AS ({expr}) STORED)")) {
            define(sql, plain, &format!("CREATE TABLE g (LIKE t, CHECK (({expr}) IS NULL)); DROP TABLE g"));
            return;
        }
        define(sql, plain, &format!("CREATE INDEX ON g (({expr}))"));
        let [usual, other] = [&*plain, &*hostile].map(|writer| {
            let written = sql.try_run(writer, "INSERT INTO public.g TABLE public.t");
            assert_consistent(sql, plain, "g");
            let rows = sql.run(plain, "SELECT x FROM g ORDER BY k; DELETE FROM g");
            written.map(|_| rows).map_err(|error| error.state)
        });
        assert_eq!(usual, other, "{expr}");
        if let Ok(rows) = usual {
            assert_eq!(rows, sql.run(plain, &format!("SELECT ({expr})::\"{ty}\" FROM t ORDER BY k")), "{expr}");
        }
        sql.run(plain, "DROP TABLE g");
    });
}
