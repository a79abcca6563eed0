"""Checks that new features, quotas (ADR 0108) and the rights of leases (ADR 0109) begin with cluster version 16.

A build of 0.1 knows none of them, so a newer one must not store or enforce them while the two can run together.
"""

import time

import psycopg

from cluster import BINARY, flotilla, require
from harness import DEFAULT

VERSION = 16
OWNER, OTHER = "lease_owner", "lease_other"
# More changes than the quota allows at once. Those within two seconds count as one.
CHANGES, CHANGE_SECONDS = 10, 2.1
LEASE_SECONDS = 86_400
# Each statement with the one that undoes it.
NEW_STATEMENTS = [
    ("CREATE PUBLICATION early", "DROP PUBLICATION early"),
    ("CREATE USER early REPLICATION", "DROP USER early"),
    ("SELECT pg_create_logical_replication_slot('early', 'pgoutput')", "SELECT pg_drop_replication_slot('early')"),
    ("CREATE DATABASE early; ALTER DATABASE early SET flotilla.read_only = on", "DROP DATABASE early"),
]
# `{}` becomes a directory.
NEW_COMMANDS = [
    "backup schedule set early {} --continuous --retain 1d",
    "restore {} --cluster --follow",
    "restore {} --database flotilla --into early",
    "restore {} --table a --table b",
    "standby demote",
]


def prepare(cluster):
    """Creates two users with separate keys, and returns a lease of the first."""
    for user in (OWNER, OTHER):
        flotilla("cert", "create-client", "--ca-dir", cluster.stores / "ca", "--certs-dir", cluster.certs, user)
        cluster.cli("user", "create", user)
        cluster.cli("grant", "read,write", "--etcd", DEFAULT, "--prefix", f"{user}/", "--to", user)
    return grant_lease(cluster, cluster.nodes[0])


def grant_lease(cluster, node):
    with cluster.client(node, user=OWNER) as etcd:
        return etcd.lease.LeaseGrant(cluster.timeout, TTL=LEASE_SECONDS).ID


def can_renew(cluster, node, user, lease):
    with cluster.client(node, user=user) as etcd, etcd.lease.LeaseKeepAlive(cluster.timeout) as renewals:
        renewals.send(ID=lease)
        return renewals.receive().TTL > 0


def has_quota(connection):
    for _ in range(CHANGES):
        try:
            connection.execute("ALTER ROLE CURRENT_USER SET lock_timeout = 0")
        except psycopg.errors.ConfigurationLimitExceeded:
            return True
        time.sleep(CHANGE_SECONDS)
    return False


def check_features(cluster):
    """Checks that the newer build asks for a finalization before it, and accepts the new statements after it."""
    is_active = cluster.query("version", "status")[0]["version"] >= VERSION
    node = next((node for node in cluster.nodes if node.binary == BINARY), None)
    if not node:
        return
    with cluster.connect(node) as connection:
        for statements, undo in NEW_STATEMENTS:
            *preparation, statement = statements.split("; ")
            for sql in preparation:
                connection.execute(sql)
            try:
                connection.execute(statement)
                require(is_active, f"`{statement}` has succeeded before the finalization")
            except psycopg.Error as error:
                require(not is_active and "version finalize" in str(error), f"`{statement}` has failed with: {error}")
            if is_active or preparation:
                connection.execute(undo)
    # An older node rejects this URL in its own words.
    azure = ["backup create az://container/folder"] * all(node.binary == BINARY for node in cluster.nodes)
    for command in [] if is_active else NEW_COMMANDS + azure:
        done = cluster.cli(*command.format(cluster.stores / "early").split(), "--host", node.listen, check=False)
        require(done.returncode and "version finalize" in done.stderr, f"`{command}` has printed: {done.stderr}")


def check(cluster, leases):
    """Checks the first node's quotas, and the use of `leases` and of one more, which it adds, through every node."""
    is_active, first = cluster.query("version", "status")[0]["version"] >= VERSION, cluster.nodes[0]
    leases.append(grant_lease(cluster, first))
    for node in cluster.nodes:
        for lease in leases:
            require(can_renew(cluster, node, OWNER, lease), f"{node.name} does not renew a lease for its owner")
            # A node learns of a finalization with a delay.
            follows_version = lambda: can_renew(cluster, node, OTHER, lease) != is_active
            cluster.wait(f"{node.name} to authorize leases as the cluster version requires", follows_version)
    with cluster.connect(first, OWNER) as connection:
        connection.execute("CREATE TEMP TABLE scratch AS SELECT 1")
        require(has_quota(connection) == is_active, f"the quotas of {first.binary} ignore the cluster version")
    check_features(cluster)
