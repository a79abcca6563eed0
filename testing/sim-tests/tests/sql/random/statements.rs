//! The schema, and the rules for whole statements.

use flotilla_sql_lite::SignatureKind;

use super::generator::{Generator, TYPES};

const QUERIES: &[&str] = &[
    "<query>",
    "<query>",
    "<query $T>",
    "{EXPLAIN|EXPLAIN ANALYZE|EXPLAIN (VERBOSE, FORMAT JSON)} <query>",
    "COPY <query> TO STDOUT {|CSV HEADER|BINARY}",
    "SELECT * FROM {t|u} WHERE c_$T {=|<|>=} <constant $T> {|AND k > <constant int8>} ORDER BY {k|c_$T DESC}",
];

/// Statements in which the columns of the table with the alias `x` are in scope.
const CHANGES: &[&str] = &[
    "UPDATE {t|u} x SET c_$T = {<$T>|<$T>|DEFAULT} {|WHERE <bool>} {|RETURNING <any>, *}",
    "UPDATE {t|u} x SET (k, c_$T) = (x.k + <small>, <$T>) {|FROM u y} WHERE <bool>",
    "DELETE FROM {t|u} x {|USING t y} WHERE x.k = <small> AND <bool> {|RETURNING x}",
    "INSERT INTO {t|u} AS x (k) VALUES (<small>) ON CONFLICT (k) DO UPDATE SET c_$T = {<$T>|excluded.c_$T}",
    "WITH w AS (UPDATE u x SET c_$T = <$T> RETURNING k) SELECT * FROM w JOIN t USING (k)",
];

const INSERTS: &[&str] = &[
    "INSERT INTO {t|u} (k, c_$T) VALUES (<small>, <$T>), (<int4>, DEFAULT) {|ON CONFLICT DO NOTHING} {|RETURNING *}",
    "INSERT INTO {u|w} (c_$T) <query $T>",
    "COPY {t|u|w} (k, c_text) FROM STDIN {|CSV|BINARY}",
];

/// Statements in which the columns of `w` are in scope. They leave `t` and `u` usable for the other rules.
const SCHEMA_CHANGES: &[&str] = &[
    "DROP TABLE IF EXISTS w CASCADE; CREATE TABLE w AS TABLE {t|u}",
    "CREATE {|UNIQUE} INDEX ON {t|w} ({c_$T|c_$T DESC|(<$T>)}, k) {|INCLUDE (<column>)} {|WHERE <bool>}",
    "ALTER TABLE w ADD n<small> \"$T\" {|DEFAULT <constant $T>|GENERATED ALWAYS AS (<$T>) STORED|UNIQUE|NOT NULL}",
    "ALTER TABLE w ALTER c_$T {TYPE <type>|TYPE \"$T\" USING <$T>|SET NOT NULL|SET DEFAULT <constant $T>}",
    "ALTER TABLE w ADD {CHECK (<bool>)|CHECK (<bool>) NOT VALID|PRIMARY KEY (<column>)|UNIQUE (k, <column>)}",
    "ALTER TABLE w ADD FOREIGN KEY (k) REFERENCES t {|ON DELETE CASCADE|ON UPDATE SET NULL|INITIALLY DEFERRED}",
    "ALTER TABLE w {DROP <column> CASCADE|RENAME <column> TO n<small>|ADD n<small> serial}",
    "{CREATE OR REPLACE VIEW v<small> AS <query>|DROP VIEW v<small>|CREATE TABLE n<small> AS <query>}",
    "ALTER SEQUENCE s {INCREMENT|MAXVALUE|MINVALUE|RESTART|CACHE} {1|-1|9223372036854775807} {|CYCLE}",
    "{TRUNCATE w|COMMENT ON TABLE w IS 'w'|GRANT ALL ON w TO public|ALTER TABLE t SPLIT AT VALUES (<constant int4>)}",
];

const SESSION_COMMANDS: &[&str] = &[
    "BEGIN {||READ ONLY|ISOLATION LEVEL READ COMMITTED|ISOLATION LEVEL REPEATABLE READ|AS OF SYSTEM TIME '-1ms'}",
    "{COMMIT|COMMIT|ROLLBACK} {||AND CHAIN}",
    "{BEGIN; SAVEPOINT|SAVEPOINT|ROLLBACK TO|RELEASE} {p|q}",
    "{BEGIN;|} DECLARE {c|d} {|BINARY} CURSOR {|WITH HOLD} FOR <query>",
    "{FETCH|FETCH|MOVE} {|ALL|<small>|ABSOLUTE <small>|RELATIVE -1|FORWARD 2147483647} {c|d}",
    "{CLOSE c|CLOSE ALL|DEALLOCATE ALL|DISCARD ALL|RESET ALL|SET CONSTRAINTS ALL IMMEDIATE}",
    "PREPARE {p|q} (int4) AS SELECT $1, * FROM <query> z",
    "{|EXPLAIN} EXECUTE {p|q} (<int4>)",
    "SET {TimeZone = 'Pacific/Apia'|TimeZone = -15|extra_float_digits = -15|enable_optimizer = off}",
    "SET {statement_memory = '1MB'|lock_timeout = 1|statement_timeout = 1000}",
    "SELECT nextval('s'), {currval('s')|setval('s', <int8>)}",
    "{CHECK TABLE|SHOW RANGES FROM TABLE} {t|u|w}",
    "TABLE {pg_attribute|pg_constraint|pg_indexes|pg_cursors|pg_stat_activity|information_schema.columns}",
];

/// Statements and the item that replaces `$LIST` in them, [`COPIES`] times. `$BIG` is a value of two megabytes.
const REPETITIONS: &[(&str, &str)] = &[
    ("SELECT $LIST", "{ARRAY(SELECT $BIG) IS NULL|(SELECT $BIG) = ''|$BIG|EXISTS (SELECT $BIG ORDER BY 1)}"),
    ("SELECT {greatest|concat|num_nulls|ROW}($LIST) IS NULL", "{$BIG|(SELECT $BIG)|$BIG::bytea}"),
    ("SELECT $LIST FROM t {|GROUP BY k}", "{max|array_agg|min}($BIG) {|OVER ()} IS NULL"),
    ("SELECT count(*) FROM ROWS FROM ($LIST)", "{unnest(ARRAY[$BIG])|concat($BIG)}"),
    ("{|EXPLAIN ANALYZE|DECLARE c CURSOR WITH HOLD FOR} VALUES $LIST ORDER BY 1", "($BIG)"),
    ("INSERT INTO w (c_text) VALUES $LIST {|ON CONFLICT DO NOTHING}", "($BIG)"),
];
const COPIES: usize = 100;

impl Generator {
    /// Returns the statements that create and fill the tables.
    pub(super) fn schema(&mut self) -> String {
        let columns = TYPES.map(|ty| format!("c_{ty} \"{ty}\"")).join(", ");
        let mut rows = || {
            let row = |k| format!("({k}, {})", TYPES.map(|ty| self.constant(ty)).join(", "));
            (0..6).map(row).collect::<Vec<_>>().join(", ")
        };
        format!(
            "CREATE TABLE t (k int PRIMARY KEY, {columns});
             CREATE TABLE u (k int UNIQUE REFERENCES t ON DELETE CASCADE ON UPDATE CASCADE, {columns});
             CREATE INDEX ON t (c_int4, c_text DESC); CREATE INDEX ON t (c_numeric); CREATE INDEX ON u (c_timestamptz);
             INSERT INTO t VALUES {}; INSERT INTO u VALUES {};
             CREATE VIEW v AS SELECT * FROM t WHERE k > 1; CREATE TABLE w AS TABLE t; CREATE SEQUENCE s",
            rows(),
            rows()
        )
    }

    pub(super) fn statement(&mut self) -> String {
        self.scope.clear();
        self.depth_left = 1 + self.below(3) as u32;
        let ty = self.pick(&TYPES);
        let statement = match self.below(100) {
            0..2 => {
                let (statement, item) = self.pick(REPETITIONS);
                let item = self.expand(item).replace("$BIG", "repeat('x', 2000000)");
                self.expand(statement).replace("$LIST", &vec![item; COPIES].join(", "))
            }
            2..45 => self.expand_one(QUERIES, ty),
            45..60 => {
                self.add_table("t");
                let function = self.function(&[SignatureKind::Scalar, SignatureKind::Operator], None).unwrap();
                format!("SELECT {} FROM t", self.call(&function))
            }
            60..70 => {
                self.add_table("x");
                self.expand_one(CHANGES, ty)
            }
            70..76 => self.expand_one(INSERTS, ty),
            76..83 => {
                self.scope.extend(TYPES.map(|ty| (format!("c_{ty}"), ty.to_owned())));
                self.expand_one(SCHEMA_CHANGES, ty)
            }
            _ => self.expand_one(SESSION_COMMANDS, ty),
        };
        if self.chance(12) { self.mutate(&statement) } else { statement }
    }

    /// Returns a query or a data change.
    pub(super) fn planned_statement(&mut self) -> String {
        self.scope.clear();
        self.depth_left = 1 + self.below(2) as u32;
        let ty = self.pick(&TYPES);
        match self.below(10) {
            0..5 => self.expand("<query>"),
            5..7 => self.expand_one(&QUERIES[QUERIES.len() - 1..], ty),
            7 => self.expand_one(&INSERTS[..1], ty),
            _ => {
                self.add_table("x");
                self.expand_one(CHANGES, ty)
            }
        }
    }

    /// Returns data for the `COPY` in [`INSERTS`].
    pub(super) fn copy_data(&mut self) -> String {
        self.expand("<small>{\t|,}{a|\\N|\"}\n{|\\.\n|x}")
    }
}
