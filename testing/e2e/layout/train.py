"""Runs the load from which scripts/lay-out takes its profile: SQL, the KV API and the etcd API on three nodes.

The load is a help desk application, and deliberately none of the published benchmarks. It runs once with TLS and once
without, first with one client and then with many. The layout depends on which code runs and on how often, so the load
has a fixed number of operations, whatever the speed of the machine.
"""

import argparse
import concurrent.futures
import contextlib
import pathlib
import random
import sys
import time
import urllib.request

import psycopg

from cluster import require, run_script
from flotilla_grpc import Node, load_descriptors
from harness import EtcdCluster, prefix_end

TICKETS, AGENTS, CLIENTS, ROUNDS = 20_000, 40, 12, 15
SCHEMA = [
    "CREATE TABLE agents (id int PRIMARY KEY, name text NOT NULL, minutes int DEFAULT 0, rate numeric(8, 2))",
    """CREATE TABLE tickets (
        id bigint PRIMARY KEY, agent int, state char(8) DEFAULT 'open', views int DEFAULT 0 CHECK (views >= 0),
        title varchar(200), details jsonb, opened timestamptz DEFAULT now())""",
    "CREATE TABLE replies (id bigserial PRIMARY KEY, ticket bigint REFERENCES tickets, body text, token uuid UNIQUE)",
    "CREATE TABLE audit (agent int, action text, at timestamp)",
    "CREATE TABLE drafts (id serial PRIMARY KEY, body text)",
    f"INSERT INTO agents SELECT n, md5(n::text), 0, n * 1.25 FROM generate_series(0, {AGENTS}) n",
    f"ALTER TABLE tickets SPLIT AT SELECT generate_series(0, {TICKETS}, {TICKETS // 4})",
]
BULK = [
    "CREATE INDEX ON tickets (agent)",
    "ALTER TABLE tickets ADD FOREIGN KEY (agent) REFERENCES agents",
    "CREATE TABLE archive (id bigint PRIMARY KEY, title text, views int)",
    "CREATE INDEX ON archive (title)",
    "INSERT INTO archive SELECT id, title, views FROM tickets",
    "UPDATE archive SET views = views + 1 WHERE id % 4 = 0",
    "DELETE FROM archive WHERE id % 5 > 0",
    "ANALYZE",
    "SELECT * FROM tickets ORDER BY title",
    "SELECT count(*) FROM tickets WHERE title LIKE '%7%'",
    "SELECT name, count(*), sum(views * rate) FROM tickets JOIN agents ON agents.id = agent GROUP BY 1 ORDER BY 2",
    "SELECT max(id) FROM tickets t WHERE NOT EXISTS (SELECT FROM archive a WHERE a.title = t.title)",
]
LOOKUPS = [
    "SELECT * FROM tickets WHERE id = %(ticket)s",
    "SELECT name, minutes FROM agents WHERE id = %(agent)s",
]
QUERIES = [
    "SELECT id, title FROM tickets WHERE agent = %(agent)s ORDER BY id DESC LIMIT 10",
    "SELECT DISTINCT state, title FROM tickets WHERE id BETWEEN %(ticket)s AND %(ticket)s + 30 ORDER BY 1, 2",
    "SELECT count(*), sum(views) FROM tickets WHERE id >= %(ticket)s AND id < %(ticket)s + 50",
    "SELECT name, details->>'via' FROM tickets t JOIN agents a ON a.id = agent WHERE t.id IN (%(ticket)s, 1, 2)",
]
# Each list is a transaction. A single statement runs outside a block.
WRITES = [
    ["INSERT INTO drafts (body) VALUES (%(text)s)"],
    ["UPDATE tickets SET views = views + 1 WHERE id = %(ticket)s"],
    [
        "SELECT state FROM tickets WHERE id = %(ticket)s FOR UPDATE",
        "INSERT INTO replies (ticket, body, token) VALUES (%(ticket)s, %(text)s, gen_random_uuid()) RETURNING id",
        "UPDATE tickets SET agent = %(agent)s, state = 'pending' WHERE id = %(ticket)s",
    ],
    [
        "UPDATE tickets SET title = %(text)s WHERE id = %(ticket)s",
        "UPDATE agents SET minutes = minutes + 5 WHERE id = %(agent)s / 8",
        *LOOKUPS,
        "INSERT INTO audit VALUES (%(agent)s, 'rename', now())",
    ],
    [
        "DELETE FROM archive WHERE id = %(ticket)s / 5 * 5",
        "INSERT INTO archive VALUES (%(ticket)s, %(text)s, 0) ON CONFLICT (id) DO UPDATE SET views = archive.views + 1",
    ],
]
# The parser reports errors with longjmp, which the rewritten code must survive.
ERRORS = {"SELEC 1": "42601", "SELECT 1 / 0": "22012", "INSERT INTO agents VALUES (1, '')": "23505"}


class TrainingCluster(EtcdCluster):
    SERVES_SQL = True

    def connect(self, node):
        files = {"sslcert": "client.root.crt", "sslkey": "client.root.key"} if self.certs else {}
        tls = {option: self.certs / name for option, name in files.items()}
        return psycopg.connect(f"postgresql://root@{node.sql}/flotilla", autocommit=True, **tls)


def load_tables(sql):
    for statement in SCHEMA:
        sql.execute(statement)
    with sql.cursor().copy("COPY tickets (id, agent, title, details) FROM STDIN") as copy:
        for ticket in range(TICKETS):
            copy.write_row((ticket, ticket % AGENTS, f"problem {ticket * 7919 % TICKETS} " * 5, '{"via": "mail"}'))
    for statement in BULK:
        sql.execute(statement)
    for statement, expected in ERRORS.items():
        sqlstate = None
        try:
            sql.execute(statement)
        except psycopg.Error as error:
            sqlstate = error.sqlstate
        require(sqlstate == expected, f"`{statement}` ended with {sqlstate}, not {expected}")


def use_sql(sql, choices):
    # Drivers send literals in the text, or parameters and results in either format.
    cursor = choices.choice([psycopg.ClientCursor(sql), sql.cursor(binary=True), sql.cursor(), sql.cursor()])
    for statements in [[query] for query in LOOKUPS * 8 + QUERIES] + WRITES:
        numbers = {"ticket": choices.randrange(TICKETS), "agent": choices.randrange(AGENTS)}
        values = numbers | {"text": choices.randbytes(40).hex()}
        if choices.random() < 0.5 and statements[0] in LOOKUPS:
            values = {name: str(value) for name, value in values.items()}
        with contextlib.suppress(psycopg.errors.SerializationFailure, psycopg.errors.DeadlockDetected):
            with sql.transaction() if len(statements) > 1 else contextlib.nullcontext():
                for statement in statements:
                    cursor.execute(statement, values)


def use_kv(kv, choices):
    puts = [{"key": choices.randbytes(12), "value": choices.randbytes(choices.randrange(500))} for _ in range(6)]
    for put in puts:
        # The SDKs give each write an id, which begins with the time in milliseconds.
        kv.Put(**put, request_id=(time.time_ns() // 10**6).to_bytes(6, "big") + choices.randbytes(10))
        require(kv.Get(key=put["key"]).value == put["value"], "a get did not return the value of a put")
    list(kv.Scan(start=puts[0]["key"], rows_max=20))
    kv.Batch(ops=[{"put": put} for put in puts])
    kv.Increment(key=b"visits", by=1)
    kv.CompareAndSwap(key=puts[0]["key"], expected=puts[0]["value"])
    steps = [{"get": {"key": put["key"]}} for put in puts] + [{"put": put} for put in puts]
    with kv.Stream() as stream:
        stream.send(operations=[step | {"operation_id": number} for number, step in enumerate(steps)])
        stream.close()
        list(stream.responses)
    with kv.Txn() as transaction:
        for step in {"begin": {}}, *steps[::3], {"commit": {}}:
            transaction.send(**step)
            transaction.receive()


def use_etcd(etcd, watch, prefix, choices):
    put = {"key": b"%s%d" % (prefix, choices.randrange(10)), "value": choices.randbytes(800)}
    compare = {"key": put["key"], "target": "MOD", "mod_revision": etcd.kv.Put(**put).header.revision}
    watch.receive()
    require(etcd.kv.Txn(compare=[compare], success=[{"request_put": put}]).succeeded, "an etcd transaction failed")
    watch.receive()
    etcd.kv.Range(key=put["key"])
    etcd.list(prefix)


def run_client(cluster, number):
    choices, node, prefix = random.Random(number), cluster.nodes[number % 3], b"/desks/%d/" % number
    kv = Node(node.listen, load_descriptors(node.listen, cluster.certs), cluster.certs).kv
    with cluster.connect(node) as sql, cluster.client(node) as etcd, etcd.watch.Watch(timeout=1800) as watch:
        sql.execute(f"SET default_transaction_isolation = '{'serializable' if number % 2 else 'read committed'}'")
        watch.send(create_request={"key": prefix, "range_end": prefix_end(prefix)})
        watch.receive()
        for _ in range(ROUNDS):
            use_sql(sql, choices)
            use_kv(kv, choices)
            use_etcd(etcd, watch, prefix, choices)


def check_profiler(node):
    """The profiler walks stacks with the tables that also unwind a panic, and those are rewritten with the code."""
    with urllib.request.urlopen(f"http://{node.http}/debug/pprof/profile?seconds=3", timeout=120) as response:
        profile = response.read()
    require(b"RaftStore" in profile and b"thread_start" in profile, "a CPU profile lacks complete stacks")


def run(arguments, stores):
    for name, users in ("plain", ()), ("tls", ("root",)):
        with TrainingCluster(pathlib.Path(stores) / name, tls_users=users, extra=["--profiling"]) as cluster:
            cluster.cli("range", "split", "--prefix=", "--count=8")
            with cluster.connect(cluster.nodes[0]) as sql:
                load_tables(sql)
            run_client(cluster, CLIENTS)
            with concurrent.futures.ThreadPoolExecutor(CLIENTS) as pool:
                clients = pool.map(lambda number: run_client(cluster, number), range(CLIENTS))
                if arguments.check and not users:
                    check_profiler(cluster.nodes[0])
                list(clients)
        # An instrumented program writes its profile only when it exits normally.
        for node in cluster.nodes:
            require(node.child.returncode == 0, f"{node.name} did not stop cleanly. {node.log_tail()}")
    print("result failed=0")
    return 0


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="also check the CPU profiler, for a rewritten program")
    sys.exit(run_script(parser, run, "layout"))
