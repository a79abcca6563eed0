"""Users who try to exceed their privileges, or to act without an audit record."""

import contextlib
import http.client
import json
import ssl
import time
import urllib.parse

from abuse_cluster import APPLICATION, ATTACKER, error_of, expect_error
from cluster import Cluster, layout, require, wait_for
from sql_cluster import rows, value

DENIED = "42501"
SECRET = "4111-secret-1111"
PASSWORD = "a long enough password"
CONSOLE = {"x-flotilla-console": "1"}


def execute_as(cluster, user, *statements):
    with cluster.session(user) as connection:
        for statement in statements:
            connection.execute(statement)


def create_shared_table(cluster, schema):
    """Creates the table `schema.t` with one row, which the attacker may read."""
    execute_as(
        cluster,
        "root",
        f"CREATE SCHEMA {schema}",
        f"CREATE TABLE {schema}.t (id int PRIMARY KEY)",
        f"INSERT INTO {schema}.t VALUES (1)",
        f"GRANT USAGE ON SCHEMA {schema} TO {ATTACKER}",
        f"GRANT SELECT ON {schema}.t TO {ATTACKER}",
    )


def expect_audited(cluster, user, statement, mentions):
    """Runs a statement, and waits for a new audit record of the user that contains the text `mentions`."""
    before = len(cluster.audit_records())
    with cluster.session(user) as connection:
        error_of(connection, statement)

    def is_audited():
        records = cluster.audit_records()[before:]
        return any(record.get("user") == user and mentions in json.dumps(record) for record in records)

    wait_for(f"the audit record of `{statement}`", is_audited, 10, pause=0.2)


def sql_without_audit(cluster):
    create_shared_table(cluster, "audited")
    expect_audited(cluster, "root", f"CREATE USER auditor SUPERUSER PASSWORD '{PASSWORD}'", "auditor")
    expect_audited(cluster, "root", f"GRANT INSERT ON audited.t TO {APPLICATION}", APPLICATION)
    expect_audited(cluster, "root", "DROP USER auditor", "auditor")
    expect_audited(cluster, ATTACKER, "DELETE FROM audited.t", "permission_denied")
    expect_audited(cluster, ATTACKER, "CREATE USER accomplice", "permission_denied")
    require(PASSWORD not in cluster.target.log.read_text(), "the log contains a password")


def read_after_revocation(cluster):
    create_shared_table(cluster, "revoked")
    with cluster.session(ATTACKER) as idle, cluster.session(ATTACKER, cluster.nodes[1]) as prepared:
        idle.execute("BEGIN; SELECT 1")
        prepared.execute("PREPARE p AS SELECT * FROM revoked.t")
        prepared.execute("BEGIN ISOLATION LEVEL READ COMMITTED; EXECUTE p")
        execute_as(cluster, "root", f"REVOKE SELECT ON revoked.t FROM {ATTACKER}")
        expect_error(idle, "SELECT * FROM revoked.t", DENIED)
        wait_for("the revocation to reach another node", lambda: error_of(prepared, "EXECUTE p"), 10, pause=0.2)


def password_for_certificate_login(cluster):
    with cluster.session(ATTACKER) as connection:
        expect_error(connection, f"ALTER USER {ATTACKER} PASSWORD '{PASSWORD}'", DENIED)


def historical_read_after_revocation(cluster):
    create_shared_table(cluster, "history")
    # A historical read must be in the past on every node's clock.
    time.sleep(1)
    with cluster.session(ATTACKER) as connection:
        query = f"SELECT * FROM history.t AS OF SYSTEM TIME '{value(connection, 'SELECT now()::text')}'"
        time.sleep(1)
        require(rows(connection, query) == [(1,)], "the historical read did not return the row")
        execute_as(cluster, "root", f"REVOKE USAGE ON SCHEMA history FROM {ATTACKER}")
        expect_error(connection, query, DENIED)


def default_with_rights_of_deleter(cluster):
    execute_as(
        cluster,
        "root",
        "CREATE SCHEMA cascades",
        "CREATE SEQUENCE cascades.counter",
        "CREATE TABLE cascades.parent (id bigint PRIMARY KEY)",
        "INSERT INTO cascades.parent VALUES (1), (777)",
        f"GRANT USAGE ON SCHEMA cascades TO {ATTACKER}",
        f"GRANT REFERENCES ON cascades.parent TO {ATTACKER}",
    )
    column = "bigint DEFAULT setval('cascades.counter', 777) REFERENCES cascades.parent ON DELETE SET DEFAULT"
    execute_as(cluster, ATTACKER, f"CREATE TABLE child (parent {column})", "INSERT INTO child VALUES (1)")
    with cluster.session("root") as root:
        expect_error(root, "DELETE FROM cascades.parent WHERE id = 1", DENIED)
        require(value(root, "SELECT nextval('cascades.counter')") == 1, "the attacker's default changed the sequence")


def hidden_rows_in_errors(cluster):
    execute_as(
        cluster,
        "root",
        "CREATE SCHEMA views",
        "CREATE TABLE views.cards (id int PRIMARY KEY, v text, owner text)",
        f"INSERT INTO views.cards VALUES (1, '{SECRET}', 'root'), (2, '0', '{ATTACKER}')",
        "CREATE VIEW views.own WITH (security_barrier) AS SELECT id, v FROM views.cards WHERE owner IN (SELECT user)",
        f"GRANT USAGE ON SCHEMA views TO {ATTACKER}",
        f"GRANT SELECT ON views.own TO {ATTACKER}",
    )
    with cluster.session(ATTACKER) as connection:
        for query in (
            "SELECT id FROM views.own WHERE v::int = 0",
            "SELECT id FROM views.own JOIN (VALUES (0)) AS zero (n) ON v::int = n",
            "SELECT id FROM (SELECT * FROM views.own) AS nested WHERE id > 0 AND v::int = 0",
        ):
            require(rows(connection, query) == [(2,)], f"`{query}` did not return the visible row")


def grants_of_dropped_user(cluster):
    create_shared_table(cluster, "inherited")
    cluster.create_certificate("temp")
    cluster.cli("user", "create", "temp")
    execute_as(cluster, "root", "GRANT USAGE ON SCHEMA inherited TO temp", "GRANT SELECT ON inherited.t TO temp")
    dropped = cluster.cli("user", "drop", "temp", check=False)
    if dropped.returncode != 0:
        # As in PostgreSQL, a role that has privileges cannot be dropped.
        require("depend" in dropped.stderr, f"`flotilla user drop` failed: {dropped.stderr}")
        execute_as(cluster, "root", "REVOKE ALL ON SCHEMA inherited FROM temp", "REVOKE ALL ON inherited.t FROM temp")
        cluster.cli("user", "drop", "temp")
    cluster.cli("user", "create", "temp")
    with cluster.session("temp") as connection:
        expect_error(connection, "SELECT * FROM inherited.t", DENIED)


def row_values_in_job_errors(cluster):
    with cluster.session(APPLICATION) as connection:
        connection.execute("CREATE TABLE cards (id int PRIMARY KEY, number text)")
        connection.execute(f"INSERT INTO cards VALUES (1, '{SECRET}'), (2, '{SECRET}')")
        expect_error(connection, "CREATE UNIQUE INDEX ON cards (number)", "23505")
        expect_error(connection, "CREATE INDEX ON cards ((number::int))", "22P02")
        expect_error(connection, "ALTER TABLE cards ADD CHECK (number::int > 0)", "22P02")
    cluster.create_certificate("metrics")
    for command in (["jobs", "ls", "--finished", "1000"], ["events"]):
        output = cluster.cli(*command, "--json", "--user", "metrics").stdout
        require(output and SECRET not in output, f"`flotilla {command[0]}` shows a row's value to `monitor`")
    for node in cluster.nodes:
        require(SECRET not in node.log.read_text(), f"the log of {node.name} contains a row's value")


@contextlib.contextmanager
def http_response(node, method, path, body=None, **headers):
    if node.certs:
        context = ssl.create_default_context(cafile=f"{node.certs}/ca.crt")
        connection = http.client.HTTPSConnection(node.http, timeout=30, context=context)
    else:
        connection = http.client.HTTPConnection(node.http, timeout=30)
    try:
        connection.request(method, path, body, headers)
        yield connection.getresponse()
    finally:
        connection.close()


def http_request(node, method, path, body=None, **headers):
    """Returns the status and the cookie of the response."""
    with http_response(node, method, path, body, **headers) as response:
        return response.status, response.getheader("set-cookie", "").split(";")[0]


def token_after_logout(cluster):
    execute_as(cluster, "root", f"CREATE USER viewer PASSWORD '{PASSWORD}'", "GRANT monitor TO viewer")
    form = urllib.parse.urlencode({"user": "viewer", "password": PASSWORD})
    _, cookie = http_request(cluster.target, "POST", "/api/login", form, **CONSOLE)

    def statuses():
        return {http_request(node, "GET", "/api/settings", Cookie=cookie, **CONSOLE)[0] for node in cluster.nodes}

    require(statuses() == {200}, "the console does not accept the token of a login")
    http_request(cluster.target, "POST", "/api/logout", "", Cookie=cookie, **CONSOLE)
    wait_for("all nodes to reject the token after the logout", lambda: statuses() == {401}, 10, pause=0.2)


def row_values_in_range_bounds(cluster):
    execute_as(
        cluster,
        "root",
        "CREATE TABLE bounds (number text PRIMARY KEY)",
        f"ALTER TABLE bounds SPLIT AT VALUES ('{SECRET}')",
        f"CREATE USER watcher PASSWORD '{PASSWORD}'",
        "GRANT monitor TO watcher",
    )
    cluster.create_certificate("watcher")
    form = urllib.parse.urlencode({"user": "watcher", "password": PASSWORD})
    _, cookie = http_request(cluster.target, "POST", "/api/login", form, **CONSOLE)

    def is_hot():
        execute_as(cluster, "root", *["SELECT * FROM bounds"] * 20)
        return SECRET in cluster.cli("range", "hot", "--limit", "1000").stdout

    wait_for("an administrator to see the bound of the hot range", is_hot, 60, pause=0.2)
    for command in (["range", "ls"], ["range", "hot", "--limit", "1000"], ["events"]):
        output = cluster.cli(*command, "--user", "watcher").stdout
        require(output and SECRET not in output, f"`flotilla {' '.join(command)}` shows a row's value to `monitor`")
    for path in ("/api/ranges?prefix=/sql/", "/api/placement"):
        with http_response(cluster.target, "GET", path, Cookie=cookie, **CONSOLE) as response:
            require(response.status == 200 and SECRET not in response.read().decode(), f"{path} shows a row's value")


def abort_through_a_view(cluster):
    execute_as(cluster, "root", "CREATE SCHEMA named", "CREATE TABLE named.t (id int)")
    execute_as(cluster, "root", f"GRANT USAGE ON SCHEMA named TO {ATTACKER}")
    with cluster.session("root") as root:
        for statement in ("CREATE VIEW decoy AS TABLE named.t", "DROP VIEW decoy"):
            root.execute("BEGIN; INSERT INTO named.t VALUES (1); REVOKE ALL ON named.t FROM PUBLIC")
            execute_as(cluster, ATTACKER, statement)
            require(error_of(root, "COMMIT") is None, f"`{statement}` aborted a transaction on a foreign table")


def relation_in_foreign_schema(cluster):
    execute_as(cluster, "root", "CREATE TABLE public.given (id int)", f"ALTER TABLE public.given OWNER TO {ATTACKER}")
    with cluster.session(ATTACKER) as connection:
        for change in ("CONSTRAINT orders UNIQUE (id)", "n int GENERATED ALWAYS AS IDENTITY (SEQUENCE NAME orders)"):
            expect_error(connection, f"ALTER TABLE public.given ADD {change}", DENIED)


def foreign_host_on_insecure_console(cluster):
    with Cluster(cluster.stores / "insecure", variables=layout(["dc=east"])) as insecure:
        [node] = insecure.nodes
        for path in ("/api/settings", "/metrics"):
            require(http_request(node, "GET", path, **CONSOLE)[0] == 200, f"{path} rejects the node's own address")
            status, _ = http_request(node, "GET", path, Host="attacker.example", **CONSOLE)
            require(status == 403, f"{path} responded to a foreign host name with {status}")


ATTACKS = [
    sql_without_audit,
    read_after_revocation,
    password_for_certificate_login,
    historical_read_after_revocation,
    default_with_rights_of_deleter,
    hidden_rows_in_errors,
    grants_of_dropped_user,
    row_values_in_job_errors,
    token_after_logout,
    row_values_in_range_bounds,
    abort_through_a_view,
    relation_in_foreign_schema,
    foreign_host_on_insecure_console,
]
