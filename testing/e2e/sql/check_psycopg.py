"""Checks the features of the wire protocol through psycopg 3."""

import concurrent.futures
import datetime
import decimal
import itertools
import sys
import time
import uuid

import psycopg
from psycopg import errors
from psycopg.pq import TransactionStatus
from psycopg.types.json import Jsonb

from steps import expect, raises, run_steps

SAMPLES = {
    "bool": True,
    "int2": -(2**15),
    "int4": 2**31 - 1,
    "int8": -(2**63),
    "float4": 1.5,
    "float8": -2.5e-300,
    "numeric": decimal.Decimal("-12345678901234567890.000123"),
    "text": "naïve '\"\\\t\n✓",
    "varchar": "varying",
    "char(5)": "ab   ",
    "bytea": bytes(range(256)),
    "date": datetime.date(1999, 12, 31),
    "time": datetime.time(23, 59, 59, 999999),
    "timestamp": datetime.datetime(1969, 7, 20, 20, 17, 40, 5),
    "timestamptz": datetime.datetime.fromisoformat("2024-02-29T12:00:00+05:30"),
    "interval": datetime.timedelta(days=-3, seconds=5, microseconds=7),
    "uuid": uuid.UUID("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"),
    "jsonb": {"a": [1, 2.5, None], "b": {"c": "é"}},
}


def connect(dsn):
    return psycopg.connect(dsn, autocommit=True)


def column(connection, query):
    return [value for (value,) in connection.execute(query)]


def parameters(dsn):
    with connect(dsn) as connection:
        connection.execute("CREATE TABLE people (id int PRIMARY KEY, name text)")
        connection.cursor().executemany("INSERT INTO people VALUES (%s, %s)", [(1, "a'b"), (2, None), (3, "c")])
        query = "SELECT * FROM people WHERE id = ANY(%s) ORDER BY id"
        for prepare in (False, True, True):
            cursor = connection.execute(query, [[1, 2]], prepare=prepare)
            expect(cursor.fetchall(), [(1, "a'b"), (2, None)])
        expect([(field.name, field.type_code) for field in cursor.description], [("id", 23), ("name", 25)])
        expect(connection.execute("UPDATE people SET name = %(name)s WHERE id > 1", {"name": "x"}).rowcount, 2)


def round_trip(dsn, binary, as_array):
    """Stores a value and a NULL of every type, and reads them back in the same format."""
    placeholder = "%b" if binary else "%t"
    with connect(dsn) as connection:
        for number, (name, value) in enumerate(SAMPLES.items()):
            sent = Jsonb(value) if name == "jsonb" else value
            if as_array:
                name, sent, value = f"{name}[]", [sent, None], [value, None]
            table = f"sample_{number}_{binary}_{as_array}"
            connection.execute(f"CREATE TABLE {table} (value {name}, missing {name})")
            connection.execute(f"INSERT INTO {table} VALUES ({placeholder}, {placeholder})", [sent, None])
            expect((name, connection.execute(f"TABLE {table}", binary=binary).fetchall()), (name, [(value, None)]))


def text_values(dsn):
    round_trip(dsn, binary=False, as_array=False)


def binary_values(dsn):
    round_trip(dsn, binary=True, as_array=False)


def text_arrays(dsn):
    round_trip(dsn, binary=False, as_array=True)


def binary_arrays(dsn):
    round_trip(dsn, binary=True, as_array=True)


def pipeline(dsn):
    with connect(dsn) as connection:
        connection.execute("CREATE TABLE piped (id int PRIMARY KEY)")
        with connection.pipeline():
            cursors = [connection.execute("INSERT INTO piped VALUES (%s) RETURNING id", [n]) for n in range(50)]
        expect([cursor.fetchone()[0] for cursor in cursors], list(range(50)))
        # The statements before a Sync form one transaction, so the duplicate also undoes the first insert.
        with raises(errors.UniqueViolation), connection.pipeline():
            for number in (100, 0):
                connection.execute("INSERT INTO piped VALUES (%s)", [number])
        expect(column(connection, "SELECT count(*) FROM piped"), [50])


def server_cursor(dsn):
    with psycopg.connect(dsn) as connection, connection.cursor("numbers") as cursor:
        cursor.execute("SELECT n FROM generate_series(1, %s::int) AS n ORDER BY n", [250])
        expect(cursor.fetchmany(2), [(1,), (2,)])
        cursor.scroll(8)
        expect([number for (number,) in cursor], list(range(11, 251)))


def copy_rows(dsn, format_name):
    rows = [(number, f"tab\t{number}" if number % 7 else None) for number in range(1000)]
    table = f"copied_{format_name}"
    with connect(dsn) as connection, connection.cursor() as cursor:
        cursor.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, note text)")
        with cursor.copy(f"COPY {table} FROM STDIN (FORMAT {format_name})") as copy:
            copy.set_types(["int4", "text"])
            for row in rows:
                copy.write_row(row)
        expect(cursor.rowcount, len(rows))
        with cursor.copy(f"COPY (SELECT * FROM {table} ORDER BY id) TO STDOUT (FORMAT {format_name})") as copy:
            copy.set_types(["int4", "text"])
            for actual, expected in itertools.zip_longest(copy.rows(), rows):
                expect(actual, expected)


def copy_text(dsn):
    copy_rows(dsn, "text")


def copy_binary(dsn):
    copy_rows(dsn, "binary")


def copy_aborted(dsn):
    with connect(dsn) as connection:
        connection.execute("CREATE TABLE aborted (id int)")
        with raises(InterruptedError), connection.cursor().copy("COPY aborted FROM STDIN") as copy:
            copy.write_row([1])
            raise InterruptedError
        expect(column(connection, "SELECT id FROM aborted"), [])


def cancel(dsn):
    with connect(dsn) as connection, concurrent.futures.ThreadPoolExecutor() as pool:
        sleeping = pool.submit(connection.execute, "SELECT pg_sleep(20)")
        time.sleep(1)
        connection.cancel()
        with raises(errors.QueryCanceled):
            sleeping.result(timeout=5)
        expect(column(connection, "SELECT 1"), [1])


def savepoints(dsn):
    with connect(dsn) as connection:
        connection.execute("CREATE TABLE saved (id int PRIMARY KEY)")
        with connection.transaction():
            connection.execute("INSERT INTO saved VALUES (1)")
            with raises(errors.UniqueViolation), connection.transaction():
                connection.execute("INSERT INTO saved VALUES (2)")
                connection.execute("INSERT INTO saved VALUES (1)")
            with connection.transaction():
                connection.execute("INSERT INTO saved VALUES (3)")
        expect(column(connection, "SELECT id FROM saved ORDER BY id"), [1, 3])


def transaction_status(dsn):
    with psycopg.connect(dsn) as connection:
        connection.execute("SELECT 1")
        expect(connection.info.transaction_status, TransactionStatus.INTRANS)
        with raises(errors.DivisionByZero):
            connection.execute("SELECT 1 / 0")
        expect(connection.info.transaction_status, TransactionStatus.INERROR)
        with raises(errors.InFailedSqlTransaction):
            connection.execute("SELECT 1")
        connection.rollback()
        expect(connection.info.transaction_status, TransactionStatus.IDLE)


if __name__ == "__main__":
    run_steps(
        sys.argv[1],
        parameters,
        text_values,
        binary_values,
        text_arrays,
        binary_arrays,
        pipeline,
        server_cursor,
        copy_text,
        copy_binary,
        copy_aborted,
        cancel,
        savepoints,
        transaction_status,
    )
