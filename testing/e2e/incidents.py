"""Stages the incidents of docs/guides/runbook.md on three TLS nodes, and requires that its commands name each cause.

The commands are taken from the runbook, and run on another node than the culprit's. A writer runs throughout, and every
write that was acknowledged must exist at the end.
"""

import argparse
import itertools
import re
import shlex
import sys
import threading
import time

import psycopg

from cluster import ROOT, THREE_DATACENTERS, Cluster, in_background, layout, require, run_script, wait_for
from gray_faults import allow_hangs, hang

RUNBOOK = (ROOT / "docs" / "guides" / "runbook.md").read_text()
TIMEOUT_SECONDS = 180
ORDERS = 50_000


class Site(Cluster):
    def __init__(self, stores):
        super().__init__(stores, variables=layout(THREE_DATACENTERS, sql=True), tls_users=["root", "shop"])
        allow_hangs(self.stores, self.nodes)

    def connect(self, node, application="", user="shop"):
        files = {"sslrootcert": "ca.crt", "sslcert": f"client.{user}.crt", "sslkey": f"client.{user}.key"}
        options = {option: self.certs / name for option, name in files.items()}
        url = f"postgresql://{user}@{node.sql}/flotilla?sslmode=verify-ca&application_name={application}"
        return psycopg.connect(url, autocommit=True, connect_timeout=30, **options)

    def node_id(self, node):
        return int(re.search(r'"node_id":(\d+)', self.cli("status", "--json", "--host", node.listen).stdout)[1])

    def wait_until_healthy(self):
        def is_healthy():
            return self.cli("placement", "status", "--wait", check=False).returncode == 0

        wait_for("the cluster to be healthy", is_healthy, TIMEOUT_SECONDS, pause=0.5)


class Operator:
    """Follows one section of the runbook, connected to one node."""

    def __init__(self, site, node, heading):
        section = RUNBOOK.split(f"\n### {heading}\n")[1].split("\n##")[0]
        self.site, self.node = site, node
        self.blocks = re.findall(r"```(sh|sql)\n(.*?)```", section, re.S)

    def run(self, number, **placeholders):
        """Runs a block, and returns its output with a line for each row."""
        kind, text = self.blocks[number]
        for name, value in placeholders.items():
            text = text.replace(name, str(value))
        if kind == "sql":
            with self.site.connect(self.node, user="root") as connection:
                return "\n".join(" | ".join(map(str, row)) for row in connection.execute(text))
        commands = (shlex.split(line)[1:] for line in text.splitlines())
        results = [self.site.cli(*words, "--host", self.node.listen, check=False) for words in commands]
        return "".join(done.stdout + done.stderr for done in results)

    def finds(self, number, *lines, **placeholders):
        """Repeats a block until its output has a line that matches each regular expression."""
        output = None

        def matches():
            nonlocal output
            output = self.run(number, **placeholders)
            return all(re.search(line, output, re.M) for line in lines)

        try:
            wait_for(f"{lines} in the output of:\n{self.blocks[number][1]}", matches, TIMEOUT_SECONDS, pause=0.3)
        finally:
            print(f"$ {self.blocks[number][1].strip()}\n{output}\n", file=sys.stderr)


def wait_for_log(node, *patterns):
    def is_logged():
        return any(all(re.search(pattern, line) for pattern in patterns) for line in node.log.read_text().splitlines())

    wait_for(f"a line with {patterns} in {node.log}", is_logged, pause=0.3)


def idle_transaction(site):
    first, second, third = site.nodes
    holder, waiter = site.connect(first, "checkout"), site.connect(second, "billing")
    pid, blocked = holder.info.backend_pid, waiter.info.backend_pid
    holder.execute("BEGIN; UPDATE orders SET total = 31337 WHERE id = 7")
    waiting = in_background(waiter.execute, "UPDATE orders SET total = 424242 WHERE id = 7")
    operator = Operator(site, third, "Finding blocked transactions")
    operator.finds(0, rf"^{blocked} \| transactionid \| UPDATE .* {pid} \| shop \| checkout \| idle in transaction")
    key = r"/sql/flotilla\.public\.orders@orders_pkey"
    operator.finds(1, rf"shop +checkout +{pid} +idle in transaction .* 31337", rf"{key}/7 held by pid {pid} ")
    wait_for_log(second, "waiting for a lock", f"pid={blocked} ", key, f"blocked_by=.pid {pid} on node")
    operator.finds(2, "^True$", PID=pid)
    waiting.result(TIMEOUT_SECONDS)
    wait_for_log(second, "statement finished", f"pid={blocked} ", r"locks=[\d.]+s ", r"SET total = \$1")
    require(not any("424242" in node.log.read_text() for node in site.nodes), "a value was logged")


def blocked_migration(site):
    first, second, third = site.nodes
    report, migration, reader = site.connect(first, "report"), site.connect(second, "migrate"), site.connect(third)
    operator, pid = Operator(site, third, "A migration that does not finish"), report.info.backend_pid

    def wait_for_lock(connection, granted):
        query = f"SELECT FROM pg_locks WHERE pid = {connection.info.backend_pid} AND granted = {granted}"
        with site.connect(first) as observer:
            wait_for(query, lambda: observer.execute(query).fetchall())

    slow = in_background(report.execute, "SELECT pg_sleep(3600) FROM orders WHERE id = 1")
    wait_for_lock(report, granted=True)
    waiting = [in_background(migration.execute, "ALTER TABLE orders ADD note text")]
    wait_for_lock(migration, granted=False)
    waiting.append(in_background(reader.execute, "UPDATE orders SET total = 0 WHERE id = 2"))
    wait_for_lock(reader, granted=False)
    operator.finds(0, rf"\A{pid} \| shop \| report \| active .*pg_sleep.*\Z")
    operator.finds(1, "^True$", PID=pid)
    require(isinstance(slow.exception(TIMEOUT_SECONDS), psycopg.errors.QueryCanceled), "the query was not cancelled")
    for statement in waiting:
        statement.result(TIMEOUT_SECONDS)


def missing_index(site):
    first, _, third = site.nodes
    with site.connect(first, user="root") as connection:
        connection.execute("CREATE EXTENSION pg_stat_statements; SELECT pg_stat_statements_reset()")
    with site.connect(first) as connection:
        for customer in range(20):
            connection.execute("SELECT id FROM orders WHERE customer = %s", [customer])
        plan = connection.execute("EXPLAIN (ANALYZE, BUFFERS) SELECT id FROM orders WHERE customer = 1").fetchall()
    plan = "\n".join(line for (line,) in plan)
    require(re.search(r"Seq Scan on orders .*actual time=[1-9]", plan) and "Buffers:" in plan, plan)
    Operator(site, first, "A slow query").finds(0, r"(?i)^SELECT id FROM orders WHERE customer = \S+ \| 20 ")
    operator = Operator(site, third, "A slow query")
    operator.finds(1, r"\Aorders \| 2\d \| 1\d{6} ")
    operator.finds(2, r"\Aorders \| orders_by_total\Z")


def hot_row(site):
    stop = threading.Event()

    def update(node):
        with site.connect(node, "counter") as connection:
            while not stop.is_set():
                connection.execute("UPDATE counters SET n = n + 1 WHERE name = 'visits'")

    # An unoptimised build stays below the default threshold.
    site.cli("settings", "set", "range.load_split_threshold", "20")
    clients = [in_background(update, node) for node in site.nodes[:2] * 4]
    operator, key = Operator(site, site.nodes[2], "A hot row"), r"/sql/flotilla\.public\.counters@counters_pkey/.?visits"
    operator.finds(0, rf"{key}.? held by pid")
    operator.finds(1, rf"most requests are for the key {key}.* .*flotilla\.public\.counters")
    stop.set()
    for client in clients:
        client.result(TIMEOUT_SECONDS)
    site.cli("settings", "reset", "range.load_split_threshold")


def sick_disk(site):
    sick = site.nodes[1]
    node_id = site.node_id(sick)
    with hang(sick):
        Operator(site, site.nodes[2], "A sick disk").finds(0, rf"node {node_id} is unhealthy: .*(sync|log|hang)")
    sick.wait_until_serving()
    site.wait_until_healthy()


def lost_quorum(site):
    *lost, survivor = site.nodes
    ids = sorted(site.node_id(node) for node in lost)
    for node in lost:
        node.kill()
    lines = [r"1 of 3 live", "quorum lost", *(rf"^ *{node_id} .* no " for node_id in ids), r"flotilla\.public\.orders\b"]
    Operator(site, survivor, "A lost quorum").finds(0, *lines, NODES=",".join(map(str, ids)))
    for node in lost:
        node.start()
    for node in lost:
        node.wait_until_serving()
    site.wait_until_healthy()


def write_until(site, stop):
    """Inserts rows through one node after another, and returns the ids of those that were acknowledged."""
    acknowledged, ids = [], itertools.count()
    for node in itertools.cycle(site.nodes):
        try:
            with site.connect(node, "writer") as connection:
                connection.execute("SET statement_timeout = '5s'")
                for number in itertools.islice(ids, 20):
                    connection.execute("INSERT INTO journal VALUES (%s)", [number])
                    acknowledged.append(number)
                    time.sleep(0.2)
        except psycopg.OperationalError:
            time.sleep(0.2)
        if stop.is_set():
            return acknowledged


INCIDENTS = [idle_transaction, blocked_migration, missing_index, hot_row, sick_disk, lost_quorum]


def run(_, stores):
    with Site(stores) as site:
        site.wait_until_healthy()
        with site.connect(site.nodes[0], user="root") as root:
            root.execute("CREATE USER shop")
            root.execute("GRANT CREATE ON SCHEMA public TO shop")
            root.execute("ALTER ROLE ALL SET log_lock_waits = on")
        with site.connect(site.nodes[0]) as shop:
            shop.execute("CREATE TABLE orders (id int PRIMARY KEY, customer int, total int)")
            shop.execute("CREATE INDEX orders_by_total ON orders (total)")
            shop.execute(f"INSERT INTO orders SELECT n, n % 1000, n FROM generate_series(1, {ORDERS}) n")
            shop.execute("CREATE TABLE counters (name text PRIMARY KEY, n int)")
            shop.execute("INSERT INTO counters VALUES ('visits', 0), ('sales', 0)")
            shop.execute("CREATE TABLE journal (id int PRIMARY KEY)")
        stop = threading.Event()
        writer = in_background(write_until, site, stop)
        for incident in INCIDENTS:
            began = time.monotonic()
            incident(site)
            print(f"  ok  {incident.__name__} ({time.monotonic() - began:.0f} s)", flush=True)
        stop.set()
        acknowledged = set(writer.result(TIMEOUT_SECONDS))
        with site.connect(site.nodes[0]) as shop:
            lost = acknowledged - {number for (number,) in shop.execute("SELECT id FROM journal")}
    require(acknowledged, "no write was acknowledged")
    print(f"result incidents={len(INCIDENTS)} acknowledged={len(acknowledged)} lost={len(lost)}")
    return int(bool(lost))


if __name__ == "__main__":
    sys.exit(run_script(argparse.ArgumentParser(description=__doc__), run, "incidents"))
