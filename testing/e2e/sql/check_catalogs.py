"""Compares the system catalogs with those of a real PostgreSQL 15, and runs every psql command that reads them.

The arguments are the connection string of the server under test, and optionally that of a PostgreSQL server.
"""

import subprocess
import sys

import psycopg

import servers
from steps import expect, output_of, run_steps

SCHEMA = """
CREATE SCHEMA shop;
CREATE TABLE public.in_public (a integer);
CREATE TYPE shop.state AS ENUM ('new', 'paid');
CREATE DOMAIN shop.amount AS numeric(8, 2) NOT NULL CHECK (VALUE >= 0);
CREATE TABLE shop.customers (id serial PRIMARY KEY, name varchar(40) NOT NULL UNIQUE, tags text[], address inet);
CREATE TABLE shop.orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    customer integer NOT NULL REFERENCES shop.customers ON DELETE CASCADE,
    state shop.state DEFAULT 'new',
    total shop.amount,
    items smallint CHECK (items > 0),
    doubled integer GENERATED ALWAYS AS (items * 2) STORED,
    delay interval day to second(3)
);
CREATE INDEX orders_by_customer ON shop.orders (customer, id DESC) INCLUDE (total) WHERE items > 1;
CREATE VIEW shop.totals AS SELECT name, total FROM shop.customers JOIN shop.orders ON customer = customers.id;
CREATE SEQUENCE shop.invoices INCREMENT 5;
COMMENT ON TABLE shop.orders IS 'what was bought';
GRANT SELECT ON shop.totals TO PUBLIC;
GRANT UPDATE (name) ON shop.customers TO PUBLIC;
GRANT USAGE ON SEQUENCE shop.invoices TO PUBLIC;
"""

SYSTEM_SCHEMAS = "('pg_catalog', 'information_schema')"

COLUMNS = f"""
SELECT nspname, relname, c.oid, relkind, relisshared, attnum, attname, format_type(atttypid, NULL), attlen
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_attribute ON attrelid = c.oid
WHERE nspname IN {SYSTEM_SCHEMAS} AND relkind IN ('r', 'v')
    -- Its type is an array of a row type, which Flotilla does not have.
    AND attname <> 'stxdexpr'
"""

# The views that only Flotilla has. PostgreSQL has the last in an extension.
OWN_VIEWS = {"flotilla_localities", "flotilla_regions", "pg_stat_progress_bulk", "pg_stat_statements"}

TYPES = f"""
SELECT t.oid, typname, format_type(t.oid, NULL), to_regtype(format_type(t.oid, NULL))::oid, typlen, typbyval, typtype,
    typcategory, typispreferred, typdelim, typelem, typarray, typinput::text, typoutput::text, typreceive::text,
    typsend::text, typalign, typstorage, typbasetype, typcollation, pg_type_is_visible(t.oid)
FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace
WHERE nspname IN {SYSTEM_SCHEMAS} AND typrelid = 0 AND typelem NOT IN (SELECT oid FROM pg_type WHERE typrelid <> 0)
"""

FUNCTIONS = """
SELECT proname, oidvectortypes(proargtypes), pg_get_function_result(oid), proargnames[pronargs + 1:],
    proallargtypes[pronargs + 1:]
FROM pg_proc WHERE proname ~ '^(pg|txid)_' AND pronamespace = 'pg_catalog'::regnamespace
"""

# Views whose rows about SCHEMA must be the same, each with the column that has the name of the schema.
SAME_ROWS = {
    "table_schema": """tables columns key_column_usage constraint_column_usage constraint_table_usage column_udt_usage
        column_column_usage column_domain_usage view_table_usage view_column_usage table_privileges role_table_grants
        column_privileges role_column_grants""",
    "constraint_schema": "referential_constraints domain_constraints",
    "sequence_schema": "sequences",
    "domain_schema": "domains domain_udt_usage",
    "object_schema": "element_types usage_privileges role_usage_grants",
    "udt_schema": "udt_privileges",
}

SAME_RESULTS = [
    "SELECT check_clause FROM information_schema.check_constraints WHERE constraint_schema = 'shop'",
    "SELECT typname, typtype, typcategory, typrelid::regclass::text FROM pg_type"
    " WHERE typnamespace = 'shop'::regnamespace AND typelem = 0",
    "SELECT attname, attnum, atttypid, attnotnull FROM pg_attribute"
    " WHERE attrelid = 'shop.orders'::regclass AND attnum < 0",
    "SELECT relname, indexrelname FROM pg_stat_user_indexes",
    "SELECT relname FROM pg_statio_user_tables UNION ALL SELECT relname FROM pg_statio_user_sequences",
    "SELECT relname FROM pg_class WHERE relnamespace = 2200 AND relname = 'in_public'",
    "SELECT oid, obj_description(oid, 'pg_namespace') FROM pg_namespace WHERE nspname = 'public'",
    "SELECT system_identifier > 0 FROM pg_control_system()",
    "SELECT rngtypid, rngsubtype, rngmultitypid, rngsubopc FROM pg_range",
    "SELECT * FROM pg_timezone_names WHERE name IN ('Europe/Berlin', 'America/Sao_Paulo', 'Australia/Sydney', 'UTC')",
]

# psql's commands that list objects. Each is also run with `+`, and most with `S+` and a pattern.
LISTS = """d da dA dAc dAf dAo dAp db dc dconfig dC dd dD ddp dE des det deu dew df dfa dfn dfp dft dfw dF dFd dFp dFt
    dg di dl dL dm dn do dO dp dP dPi dPt dPn drds dRp dRs ds dt dT du dv dx dX dy l""".split()

# The commands whose output must be PostgreSQL's.
SAME_OUTPUT = [
    r"\d shop.*",
    r"\dt shop.*",
    r"\dT shop.*",
    r"\dD shop.*",
    r"\dp shop.*",
    r"\dy",
    r"\dRp",
    r"\des+",
    r"\dX",
    r"\dP+",
]


def rows(dsn, query):
    with psycopg.connect(dsn) as connection:
        return sorted(connection.execute(query).fetchall(), key=repr)


def expect_same_rows(actual, expected, what):
    """Reports only the rows that differ, because a catalog has thousands."""
    missing = [row for row in expected if row not in actual]
    unexpected = [row for row in actual if row not in expected]
    expect((what, missing[:5], unexpected[:5], len(actual)), (what, [], [], len(expected)))


def psql(dsn, script):
    return output_of("psql", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", dsn, stdin=script)


def create_schema(pair):
    expect(rows(pair[1], "SELECT current_setting('server_version_num')::int / 10000"), [(15,)])
    for dsn in pair:
        psql(dsn, SCHEMA)


def tables_and_columns(pair):
    own, theirs = (rows(dsn, COLUMNS) for dsn in pair)
    expect_same_rows([row for row in own if row[1] not in OWN_VIEWS], theirs, "columns")


def types(pair):
    expect_same_rows(*(rows(dsn, TYPES) for dsn in pair), "types")


def system_functions(pair):
    """Checks that each function has PostgreSQL's result type and result columns."""
    own, theirs = ({row[:2]: (row[2], row[3] or [], row[4] or []) for row in rows(dsn, FUNCTIONS)} for dsn in pair)
    shared = sorted(own.keys() & theirs.keys())
    expect_same_rows(*([(key, results[key]) for key in shared] for results in (own, theirs)), "functions")


def shape(result):
    return [(column.name, column.type_code) for column in result.description if column.name != "stxdexpr"]


def read_every_table(pair):
    """Also checks that a result has PostgreSQL's types, and that the binary format of each can be decoded."""
    with psycopg.connect(pair[0]) as own, psycopg.connect(pair[1]) as theirs:
        for table in sorted({f"{row[0]}.{row[1]}" for row in rows(pair[1], COLUMNS)}):
            result = own.execute(f"SELECT * FROM {table}", binary=True)
            result.fetchall()
            expect((table, shape(result)), (table, shape(theirs.execute(f"SELECT * FROM {table} LIMIT 0"))))


def rows_about_a_schema(pair):
    views = [(view, column) for column, names in SAME_ROWS.items() for view in names.split()]
    queries = [f"SELECT * FROM information_schema.{view} WHERE {column} = 'shop'" for view, column in views]
    for query in queries + SAME_RESULTS:
        own, theirs = (rows(dsn, query) for dsn in pair)
        expect((query, len(theirs) > 0), (query, True))
        expect_same_rows(own, theirs, query)


def psql_lists(pair):
    commands = [f"\\{name}{suffix}" for name in LISTS for suffix in ("", "+")]
    commands += [f"\\{name}S+ l*" for name in LISTS if name not in ("dA", "dF", "dP", "l")]
    commands += [r"\z", r"\d+ shop.*", r"\dS+ pg_class", r"\d+ pg_roles", r"\sf md5(text)", r"\sv shop.totals"]
    # psql itself reports an error for some lists that are empty, so only the server's errors count.
    done = subprocess.run(["psql", "--no-psqlrc", pair[0]], input="\n".join(commands), capture_output=True, text=True)
    expect([line for line in done.stderr.splitlines() if "Did not find any" not in line], [])
    expect("CREATE OR REPLACE VIEW shop.totals" in done.stdout, True)


def psql_descriptions(pair):
    for command in SAME_OUTPUT:
        own, theirs = (psql(dsn, command).splitlines() for dsn in pair)
        expect_same_rows(own, theirs, command)


def main():
    name = psycopg.conninfo.conninfo_to_dict(sys.argv[1])["dbname"]
    # `information_schema` shows the name of the database, so both have the same.
    with servers.postgres(sys.argv[2] if len(sys.argv) > 2 else None) as server:
        servers.execute(server, f"CREATE DATABASE {name}")
        try:
            pair = sys.argv[1], psycopg.conninfo.make_conninfo(server, dbname=name)
            steps = [create_schema, tables_and_columns, types, system_functions, read_every_table, rows_about_a_schema]
            run_steps(pair, *steps, psql_lists, psql_descriptions)
        finally:
            servers.execute(server, f"DROP DATABASE {name} WITH (FORCE)")


if __name__ == "__main__":
    main()
