"""Transactions that do not fit in memory, over SQL and gRPC."""

import contextlib
import time

import psycopg
from flotilla.v1 import kv_pb2, kv_pb2_grpc

import items
from cluster import Failed, in_background, require
from flotilla_grpc import Stream, StreamEnded
from large_cluster import MIB, Watch

# The size of a step of a gRPC transaction, and the number of steps that are sent before their responses are read.
STEP_KEYS, STEP_BYTES, PIPELINED_STEPS = 1000, 4 * MIB, 4


def count_ranges(cluster, table):
    return len(cluster.fetch(f"SHOW RANGES FROM TABLE {table}"))


def split_while(cluster, table, ids, statement):
    """Splits the table and one of its indexes at scattered keys, until the future `statement` is done."""
    splits = 0
    with cluster.session(cluster.nodes[0]) as connection:
        while not statement.done() and splits < 10:
            splits += 1
            number = ids[items.amount(splits * 7919) * len(ids) // 1_000_003]
            connection.execute(f"ALTER TABLE {table} SPLIT AT VALUES ({number})")
            connection.execute(f"ALTER INDEX {table}_amount_idx SPLIT AT VALUES ({items.amount(number)})")
            time.sleep(len(ids) / 1e6)


def check_unlocked(cluster, table, ids):
    """Checks that a transaction whose gateway was killed has left no locks."""
    cluster.wait_until_unlocked()
    sample = list(ids[:: max(len(ids) // 500, 1)])
    cluster.fetch(f"SELECT id FROM {table} WHERE id = ANY (%s::bigint[]) FOR UPDATE NOWAIT", [sample])


def check_sql(cluster, arguments):
    """COPY, INSERT ... SELECT, UPDATE and DELETE of all rows of a table with two secondary indexes."""
    ids = range(1, arguments.rows + 1)
    # A table then has about eight ranges.
    cluster.cli("settings", "set", "range.max_size", f"{max(arguments.rows * 16, 64 << 10)}B")
    items.create(cluster, "items")
    items.create(cluster, "copies")
    with Watch(cluster, table="items") as watch:
        with cluster.step("COPY beside a watch"):
            with cluster.timed("copy_watched"):
                items.load(cluster, "items", ids)
            items.check(cluster, "items", ids)
            watch.expect(len(ids))
        with cluster.step("INSERT ... SELECT into a table that has a row"):
            items.load(cluster, "copies", ids[:1])
            with cluster.timed("insert_select"):
                inserted = cluster.execute("INSERT INTO copies SELECT * FROM items WHERE id > 1")
            cluster.expect("the rows of INSERT", inserted, len(ids) - 1)
            items.check(cluster, "copies", ids)
            cluster.wait("the table to split by itself", lambda: count_ranges(cluster, "copies") > 1)
        with cluster.step("UPDATE beside a watch, while ranges split"):
            with cluster.timed("update_all"):
                update = in_background(cluster.execute, "UPDATE items SET amount = amount + 1")
                splits = in_background(split_while, cluster, "items", ids, update)
                cluster.expect("the rows of UPDATE", update.result(), len(ids))
            splits.result()
            items.check(cluster, "items", ids, added=len(ids))
            watch.expect(len(ids))
            items.check_indexes(cluster, "items", len(ids))
        with cluster.step("the gateway is killed during a COPY"):
            before, more = items.stored_totals(cluster, "items"), range(len(ids) + 1, len(ids) * 3 // 2 + 1)
            with contextlib.suppress(psycopg.OperationalError), cluster.session() as connection:
                with connection.cursor().copy("COPY items FROM STDIN") as copy:
                    items.write(copy, more)
                    cluster.kill_gateway()
            cluster.wait_until_unlocked()
            cluster.expect_rows("the totals of items", items.stored_totals(cluster, "items"), before)
            watch.expect(0)
        with cluster.step("DELETE beside a watch"):
            with cluster.timed("delete_all"):
                cluster.expect("the rows of DELETE", cluster.execute("DELETE FROM items"), len(ids))
            items.check(cluster, "items", ids[:0])
            watch.expect(len(ids))
            items.check_indexes(cluster, "items", 0)
    with cluster.step("the gateway is killed during an UPDATE"):
        update = in_background(cluster.execute, "UPDATE copies SET amount = amount + 1")
        time.sleep(cluster.figures.get("update_all_seconds", 2) / 3)
        cluster.kill_gateway()
        error = update.exception()
        require(error is None or isinstance(error, psycopg.OperationalError) and not error.sqlstate, str(error))
        check_unlocked(cluster, "copies", ids)
        outcomes = [items.totals(ids, added) for added in ([len(ids), 0] if error else [len(ids)])]
        stored = items.stored_totals(cluster, "copies")
        cluster.expect_rows("the totals of copies", stored, stored if stored in outcomes else outcomes[-1])
        items.check_indexes(cluster, "copies", len(ids))
    cluster.cli("settings", "reset", "range.max_size")
    cluster.execute("DROP TABLE items, copies")


class Transaction(Stream):
    """An interactive gRPC transaction on the gateway."""

    def __init__(self, cluster, channel):
        super().__init__(kv_pb2_grpc.KvStub(channel).Txn, kv_pb2.TxnRequest, cluster.timeout)
        self.step_timeout_ms, self.pending = cluster.timeout * 1000, 0
        self.run(begin=kv_pb2.TxnBegin())

    def start(self, **step):
        self.send(timeout_ms=self.step_timeout_ms, **step)
        self.pending += 1

    def finish(self, pending_max=0):
        """Reads responses until at most `pending_max` are outstanding, and returns the last."""
        response = None
        while self.pending > pending_max:
            try:
                response, self.pending = self.receive(), self.pending - 1
            except StreamEnded as error:
                raise Failed(str(error)) from None
            require(not response.HasField("failure"), f"{response.failure.reason}: {response.failure.message}")
        return response

    def run(self, **step):
        self.start(**step)
        return self.finish()

    def put_all(self, pairs):
        writes, size = [], 0
        for key, value in pairs:
            writes.append(kv_pb2.TxnWrite(key=key, value=value))
            size += len(value)
            if len(writes) == STEP_KEYS or size >= STEP_BYTES:
                self.start(write_many=kv_pb2.TxnWriteMany(writes=writes))
                self.finish(PIPELINED_STEPS)
                writes, size = [], 0
        if writes:
            self.start(write_many=kv_pb2.TxnWriteMany(writes=writes))
        self.finish()

    def commit(self):
        self.run(commit=kv_pb2.TxnCommit())


def scan_totals(cluster, span):
    """Returns the number of keys in `span`, and the size of their values."""
    count = size = 0
    with cluster.channel(cluster.nodes[0]) as channel:
        request = kv_pb2.ScanRequest(start=span[0], end=span[1])
        for chunk in kv_pb2_grpc.KvStub(channel).Scan(request, timeout=cluster.timeout):
            count, size = count + len(chunk.rows), size + sum(len(row.value) for row in chunk.rows)
    return count, size


def write_and_delete(cluster, name, pairs, count, value_bytes):
    """Writes `pairs()`, whose keys start with `name` and a slash, in one transaction, and deletes them in another."""
    span = (f"{name}/".encode(), f"{name}0".encode())
    with Watch(cluster, span=span) as watch:
        with cluster.step(f"a gRPC transaction writes {count} values of {value_bytes} bytes beside a watch"):
            with cluster.timed(f"{name}_write"), cluster.channel() as channel, Transaction(cluster, channel) as txn:
                txn.put_all(pairs())
                txn.commit()
            cluster.expect_rows("the keys", scan_totals(cluster, span), (count, count * value_bytes))
            watch.expect(count)
        with cluster.step("the gateway is killed during a gRPC transaction that overwrites half of them"):
            with cluster.channel() as channel, Transaction(cluster, channel) as txn:
                txn.put_all((key, value[1:]) for (key, value), _ in zip(pairs(), range(count // 2)))
                cluster.kill_gateway()
            cluster.wait_until_unlocked()
            cluster.expect_rows("the keys", scan_totals(cluster, span), (count, count * value_bytes))
            watch.expect(0)
        with cluster.step("a gRPC transaction deletes them"):
            with cluster.timed(f"{name}_delete"), cluster.channel() as channel, Transaction(cluster, channel) as txn:
                deleted = txn.run(delete_range=kv_pb2.TxnDeleteRange(start=span[0], end=span[1])).deleted
                txn.commit()
            cluster.expect("the deleted and the remaining keys", (deleted, scan_totals(cluster, span)), (count, (0, 0)))
            watch.expect(count)


def check_grpc(cluster, arguments):
    """A gRPC transaction with as many keys as the tables have rows."""
    pairs = lambda: ((b"grpc/%010d" % number, items.note(number).encode()) for number in range(arguments.rows))
    write_and_delete(cluster, "grpc", pairs, arguments.rows, items.NOTE_LENGTH)
