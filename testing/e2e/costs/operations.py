"""The operations whose costs `make costs` counts. Each has one client."""

import dataclasses
import itertools
import typing

import psycopg
from flotilla_grpc import Node, load_descriptors

# The rows are used in turn, so that a transaction does not meet the intents of the one before it.
ROWS = 200
BULK_ROWS = 250_000
# The tables of pgbench, and one for inserts.
SCHEMA = f"""
    CREATE TABLE branches (bid int PRIMARY KEY, bbalance int, filler char(88));
    CREATE TABLE tellers (tid int PRIMARY KEY, bid int, tbalance int, filler char(84));
    CREATE TABLE accounts (aid int PRIMARY KEY, bid int, abalance int, filler char(84));
    CREATE TABLE history (tid int, bid int, aid int, delta int, mtime timestamp, filler char(22));
    CREATE TABLE events (id bigserial PRIMARY KEY, kind int, payload text);
    INSERT INTO branches SELECT n, 0 FROM generate_series(1, {ROWS}) n;
    INSERT INTO tellers SELECT n, n, 0 FROM generate_series(1, {ROWS}) n;
    INSERT INTO accounts SELECT n, n, 0, '' FROM generate_series(1, {ROWS}) n
"""
SELECT = "SELECT abalance FROM accounts WHERE aid = $1"
TPCB = [
    "BEGIN",
    "UPDATE accounts SET abalance = abalance + 1 WHERE aid = $1",
    SELECT,
    "UPDATE tellers SET tbalance = tbalance + 1 WHERE tid = $1",
    "UPDATE branches SET bbalance = bbalance + 1 WHERE bid = $1",
    "INSERT INTO history (tid, bid, aid, delta, mtime) VALUES ($1, $1, $1, 1, CURRENT_TIMESTAMP)",
    "END",
]
REQUESTS = ["get", "put", "select", "insert", "tpcb"]
BULK = ["index", "delete"]


@dataclasses.dataclass
class Operation:
    """`run` is measured, after `prepare`. Its costs are divided by `count`."""

    prepare: typing.Callable
    run: typing.Callable
    count: int


class Client:
    def __init__(self, process):
        self.kv = Node(process.listen, load_descriptors(process.listen)).kv
        self.sql = psycopg.connect(f"postgresql://root@{process.sql}/flotilla", autocommit=True)
        self.sql.execute("SET default_transaction_isolation = 'read committed'")
        self.rows = itertools.cycle(b"%d" % row for row in range(1, ROWS + 1))
        self.statement_names = (b"statement%d" % number for number in itertools.count())
        for statement in SCHEMA.split(";"):
            self.sql.execute(statement)
        # TPC-B then commits on three ranges, as it does with tables of a realistic size.
        for table in "accounts", "events", "tellers":
            self.sql.execute(f"ALTER TABLE {table} SPLIT AT VALUES (0)")
        for _ in range(ROWS):
            self.put(next(self.rows))

    def put(self, key):
        self.kv.Put(key=key, value=bytes(256))

    def operation(self, name, requests):
        if name in BULK:
            return self.bulk(name, BULK_ROWS)
        once = {
            "get": lambda key: self.kv.Get(key=key),
            "put": self.put,
            "select": self.prepared([SELECT]),
            "insert": self.prepared(["INSERT INTO events (kind, payload) VALUES ($1, 'payload')"]),
            "tpcb": self.prepared(TPCB),
        }[name]

        def repeat(count):
            for _ in range(count):
                once(next(self.rows))

        count = requests // 4 if name == "tpcb" else requests
        return Operation(lambda: repeat(count // 5), lambda: repeat(count), count)

    def prepared(self, statements):
        """Returns a function that runs `statements` for a row, with the messages of `pgbench --protocol=prepared`."""
        libpq = self.sql.pgconn
        named = [(next(self.statement_names), text) for text in statements]
        for name, text in named:
            check(libpq.prepare(name, text.encode()))
        return lambda row: [check(libpq.exec_prepared(name, [row] if "$1" in text else [])) for name, text in named]

    def bulk(self, name, rows):
        table = f"bulk_{name}"
        create_index = f"CREATE INDEX ON {table} (n)"

        def prepare():
            self.sql.execute(f"CREATE TABLE {table} (k int PRIMARY KEY, n int, v text)")
            if name == "delete":
                self.sql.execute(create_index)
            values = f"SELECT k, k * 7919::int8 % {rows}, md5(k::text) FROM generate_series(1, {rows}) k"
            self.sql.execute(f"INSERT INTO {table} {values}")

        statement = create_index if name == "index" else f"DELETE FROM {table} WHERE k > 0"
        return Operation(prepare, lambda: self.sql.execute(statement), rows)


def check(result):
    if result.error_message:
        raise psycopg.DatabaseError(result.error_message.decode())
