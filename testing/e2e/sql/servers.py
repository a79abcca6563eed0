"""Starts the servers that the SQL scenarios connect to, and creates databases in them."""

import contextlib
import os
import pathlib
import pwd
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile

import psycopg
from psycopg.conninfo import make_conninfo

from cluster import THREE_DATACENTERS, Cluster, Failed, layout, wait_for, wait_for_start


def accepts_connections(dsn):
    try:
        psycopg.connect(dsn, connect_timeout=5).close()
    except psycopg.OperationalError:
        return False
    return True


@contextlib.contextmanager
def flotilla(dsn, stores):
    """Yields one connection string per node of a new three-node cluster, or only `dsn` if that is given."""
    if dsn:
        yield [dsn]
        return
    with Cluster(stores, variables=layout(THREE_DATACENTERS, sql=True, cache="256MiB")) as cluster:
        dsns = [f"postgresql://root@{node.sql}/flotilla" for node in cluster.nodes]
        for node, own in zip(cluster.nodes, dsns):
            wait_for_start([node], f"{own} to accept connections", lambda: accepts_connections(own), pause=0.2)
        yield dsns
        for node in cluster.nodes:
            # Raises if a statement has crashed the node.
            node.is_serving()


def postgres_program(name):
    """Finds one of PostgreSQL's server programs, which Debian keeps outside the search path."""
    installed = sorted(pathlib.Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))
    program = installed[-1] if installed else shutil.which(name)
    if not program:
        raise Failed(f"cannot find {name}: install PostgreSQL, or pass --postgres-dsn")
    return program


@contextlib.contextmanager
def postgres(dsn, address=":5432", settings=()):
    """Yields the connection string of a temporary PostgreSQL server, or `dsn` if that is given.

    The server listens on a socket in its private directory. If `address` has a host, it also accepts passwords there.
    """
    if dsn:
        yield dsn
        return
    with tempfile.TemporaryDirectory(prefix="flotilla-postgres-") as directory:
        # A subscription looks for certificates in the home directory, and fails if it may not read that.
        options = {"cwd": directory, "env": os.environ | {"HOME": directory}}
        # PostgreSQL does not run as root.
        if os.geteuid() == 0:
            nobody = pwd.getpwnam("nobody")
            os.chown(directory, nobody.pw_uid, nobody.pw_gid)
            options.update(user=nobody.pw_uid, group=nobody.pw_gid, extra_groups=[])
        # The C locale sorts text by bytes, as SQLite and Flotilla do.
        initdb = [postgres_program("initdb"), "data", "-U", "root", "-A", "trust", "-E", "UTF8", "--locale=C.UTF-8", "-N"]
        done = subprocess.run([*initdb, "--auth-host=scram-sha-256"], capture_output=True, text=True, **options)
        if done.returncode != 0:
            raise Failed(f"initdb failed: {done.stderr}")
        host, port = address.split(":")
        command = [postgres_program("postgres"), "-D", "data", "-k", directory, "-h", host, "-p", port]
        command += ["--fsync=off", "--jit=off", "--log_min_messages=fatal", *settings]
        dsn = make_conninfo(host=directory, port=port, user="root", dbname="postgres")
        with subprocess.Popen(command, **options) as server:
            try:
                wait_for("PostgreSQL to accept connections", lambda: accepts_connections(dsn), pause=0.2)
                yield dsn
            finally:
                server.send_signal(signal.SIGINT)


def execute(dsn, statement):
    with psycopg.connect(dsn, autocommit=True, connect_timeout=30) as connection:
        connection.execute(statement)


@contextlib.contextmanager
def fresh_database(dsn, prefix):
    """Yields the connection string of a new database on the server `dsn`, and drops the database afterwards."""
    name = f"{prefix}_{secrets.token_hex(4)}"
    try:
        execute(dsn, f"CREATE DATABASE {name}")
    except psycopg.Error as error:
        raise Failed(f"cannot create database {name}: {error}") from error
    try:
        yield make_conninfo(dsn, dbname=name)
    finally:
        # Raising here would hide the outcome of the test.
        try:
            execute(dsn, f"DROP DATABASE {name}")
        except psycopg.Error as error:
            print(f"warning: cannot drop database {name}: {error}", file=sys.stderr)
