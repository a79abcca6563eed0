"""pgbench through PgBouncer in transaction mode: eight clients share three server connections."""

import os
import re

import psycopg

from cluster import reserve_address
from harness import Database, expect

CLIENTS, TRANSACTIONS = 8, 25

CONFIG = """\
[databases]
pooled = host={database.host} port={database.port} dbname={database.name} user={database.user}
[pgbouncer]
listen_addr = {host}
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
default_pool_size = 3
"""


def check_settings(pooled):
    """PgBouncer restores each client's settings on whichever connection it uses, as the server has reported them."""
    values = {"TimeZone": ["Asia/Tokyo", "UTC"], "DateStyle": ["ISO, DMY", "ISO, YMD"]}
    with psycopg.connect(pooled.dsn, autocommit=True) as first, psycopg.connect(pooled.dsn, autocommit=True) as second:
        for name, (one, other) in values.items():
            first.execute(f"SET {name} = '{one}'")
            second.execute(f"SET {name} = '{other}'")
            expect(name, [client.execute(f"SHOW {name}").fetchone()[0] for client in (first, second)], [one, other])


def run(database, workspace):
    database.use_read_committed()
    host, port = reserve_address().split(":")
    config = workspace.write("pgbouncer.ini", CONFIG.format(database=database, host=host, port=port))
    pooled = Database(f"host={host} port={port} dbname=pooled user={database.user}")
    workspace.variables["PATH"] += ":/usr/sbin"
    # PgBouncer does not run as root.
    with workspace.server("pgbouncer", *(["--user", "nobody"] if os.geteuid() == 0 else []), config) as pooler:
        pooler.wait_for("PgBouncer to serve", lambda: pooled.value("SELECT true"))
        check_settings(pooled)
        workspace.run("pgbench", "--initialize", "--quiet", "--foreign-keys", pooled.dsn)
        processed = 0
        for protocol in ["simple", "extended"]:
            options = [f"--protocol={protocol}", f"--client={CLIENTS}", f"--transactions={TRANSACTIONS}", "--no-vacuum"]
            processed += int(re.search(r"actually processed: (\d+)", workspace.run("pgbench", *options, pooled.dsn))[1])
    recorded, total = database.query("SELECT count(*), sum(delta) FROM pgbench_history")[0]
    expect("recorded transactions", recorded, processed)
    for table in ["accounts", "tellers", "branches"]:
        expect(f"the sum of {table}", database.value(f"SELECT sum({table[0]}balance) FROM pgbench_{table}"), total)
    return f"{processed} transactions"
