"""Checks stored expressions and views during an upgrade, including definitions of 0.1 that are no longer valid."""

import subprocess

import psycopg

import servers
from cluster import BINARY, Failed, require

# The cluster version of release 0.2, which rejects the definitions of `create_invalid`.
STRICT_VERSION = 16
TOO_COMPLEX, CHECK_VIOLATION, UNIQUE_VIOLATION, UNDEFINED_TABLE = "54001", "23514", "23505", "42P01"
HOSTILE = "SET search_path = hiding, pg_catalog; SET extra_float_digits = -14; SET TimeZone = 'Asia/Kathmandu'"

# Several of these constants and fields have another stored form after the finalization.
DEFINITIONS = """
    CREATE SCHEMA {0}; CREATE DOMAIN {0}.job AS varchar CHECK (VALUE IN ('user', 'guest'));
    CREATE TABLE {0}.accounts (
        email varchar, role varchar DEFAULT 'user' CHECK (role IN ('user', 'guest')), job {0}.job,
        f float8 DEFAULT 0.125, g text GENERATED ALWAYS AS (upper(role) || f::text) STORED,
        n regnamespace DEFAULT '{0}', p regproc DEFAULT 'hiding.crypt');
    CREATE UNIQUE INDEX ON {0}.accounts (lower(email), (f::text));
    CREATE VIEW {0}.whole AS SELECT a FROM {0}.accounts a;
    CREATE VIEW {0}.fields AS SELECT (a).g::text, (a).n = '{0}'::regnamespace AS is_own FROM {0}.whole"""


def expect_error(connection, statement, sqlstate):
    try:
        connection.execute(statement)
    except psycopg.Error as error:
        require(error.sqlstate == sqlstate, f"`{statement}` has failed with {error.sqlstate}, not {sqlstate}: {error}")
    else:
        raise Failed(f"`{statement}` has succeeded instead of failing with {sqlstate}")


def create_invalid(connection):
    """Creates a view that reads a dropped table, and a chain of domains that expands to 5,600 levels."""
    connection.execute("CREATE SCHEMA invalid; CREATE TABLE invalid.gone (a int)")
    # Release 0.1 stores this name without its quotes.
    window = '"w AS () UNION SELECT a FROM invalid.gone --"'
    connection.execute(f"CREATE VIEW invalid.injected AS SELECT 1 a WINDOW {window} AS ()")
    connection.execute("DROP TABLE invalid.gone")
    connection.execute("CREATE DOMAIN invalid.d0 AS int")
    for number in range(7):
        cast = f"VALUE::invalid.d{number}"
        check = f"(VALUE < 0 AND {cast} < 0) OR {'abs(' * 800}{cast}{')' * 800} > 0"
        connection.execute(f"CREATE DOMAIN invalid.d{number + 1} AS int CHECK ({check})")
    connection.execute("CREATE TABLE invalid.t (k int, d invalid.d7); CREATE INDEX deep ON invalid.t ((k::invalid.d7))")
    connection.execute("INSERT INTO invalid.t VALUES (41, 42); CREATE VIEW invalid.casts AS SELECT 1::invalid.d7")


def dump_and_drop_invalid(connection):
    expect_error(connection, "TABLE invalid.injected", UNDEFINED_TABLE)
    for statement in ("TABLE invalid.casts", "INSERT INTO invalid.t VALUES (1, 1)"):
        expect_error(connection, statement, TOO_COMPLEX)
    # The client library of pg_dump may not know all options of psycopg's.
    names = ("host", "port", "user", "dbname", "sslmode", "sslcert", "sslkey", "sslrootcert")
    dsn = psycopg.conninfo.make_conninfo(**{name: connection.info.get_parameters().get(name) for name in names})
    command = [servers.postgres_program("pg_dump"), "--dbname", dsn, "--schema=invalid", "--schema=stored*"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    require(done.returncode == 0, f"pg_dump has failed: {done.stderr[-2000:]}")
    for part in ("this view is invalid", "DOMAIN invalid.d7", "INDEX deep", "SELECT (1)::invalid.d7", "41\t42"):
        require(part in done.stdout, f"the dump lacks `{part}`")
    connection.execute("DROP VIEW invalid.injected, invalid.casts")
    connection.execute("DROP INDEX invalid.deep")
    connection.execute("ALTER TABLE invalid.t DROP d")
    connection.execute("INSERT INTO invalid.t VALUES (1)")
    connection.execute("DROP DOMAIN invalid.d7")
    connection.execute("DROP SCHEMA invalid CASCADE")


class StoredSql:
    """The schemas that each step of an upgrade has created. Construct it while all nodes run the older build."""

    def __init__(self, cluster, version):
        self.cluster, self.schemas, self.has_invalid = cluster, [], version < STRICT_VERSION
        with cluster.connect(cluster.nodes[0]) as connection:
            connection.execute("CREATE SCHEMA hiding; CREATE DOMAIN hiding.text AS varchar(1)")
            connection.execute("CREATE EXTENSION pgcrypto SCHEMA hiding")
            if self.has_invalid:
                create_invalid(connection)
        self.check()

    def check(self):
        """Creates the definitions again on the first node, and uses all of them on the first two nodes."""
        self.schemas.append(f"stored{len(self.schemas)}")
        with self.cluster.connect(self.cluster.nodes[0]) as connection:
            connection.execute(DEFINITIONS.format(self.schemas[-1]))
        for number, node in enumerate(self.cluster.nodes[:2]):
            with self.cluster.connect(node) as connection:
                # Release 0.1 would write wrong index entries with these settings.
                if node.binary == BINARY:
                    connection.execute(HOSTILE)
                for schema in self.schemas:
                    self._use(connection, schema, f"ann{len(self.schemas)}@{number}")

    @staticmethod
    def _use(connection, schema, email):
        insert = f"INSERT INTO {schema}.accounts"
        connection.execute(f"{insert} VALUES ('{email}')")
        expect_error(connection, f"{insert} SELECT upper(min(email)) FROM {schema}.accounts", UNIQUE_VIOLATION)
        for column in ("role", "job"):
            expect_error(connection, f"{insert} ({column}) VALUES ('usurper')", CHECK_VIOLATION)
        rows = connection.execute(f"SELECT DISTINCT * FROM {schema}.fields").fetchall()
        require(rows == [("USER0.125", True)], f"{schema}.fields has the rows {rows}")
        indexes = connection.execute(f"CHECK TABLE {schema}.accounts").fetchall()
        require(all(index[2:] == (0, 0) for index in indexes), f"CHECK TABLE {schema}.accounts returns {indexes}")

    def check_finalized(self):
        """Like `check`, and the newest definitions must also survive renames."""
        self.check()
        with self.cluster.connect(self.cluster.nodes[0]) as connection:
            if self.has_invalid:
                dump_and_drop_invalid(connection)
            connection.execute(f"ALTER SCHEMA {self.schemas[-1]} RENAME TO renamed")
            connection.execute("ALTER TABLE renamed.accounts RENAME g TO h")
            self._use(connection, "renamed", "bob")
