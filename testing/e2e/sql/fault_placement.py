"""Tables that split by size, move to a new node, and follow their placement policies."""

import json

from cluster import Failed, require
from sql_cluster import load, rows, say

RANGE_SIZE = "128KiB"
# Each table has about 1 MiB.
ROWS, ROW_BYTES = 1000, 1000
RANGES_MIN = 6
BALANCING = ("placement.balance_replicas", "placement.balance_leaders")


class Tables:
    """The ranges of tables and indexes, as a session on the first node sees them."""

    def __init__(self, cluster, connection):
        self.cluster, self.connection = cluster, connection

    def show(self, relation):
        """Returns the replicas and the leaseholder of each range, by its id."""
        shown = rows(self.connection, f"SHOW RANGES FROM {relation}")
        return {range_id: (replicas, leaseholder) for range_id, _, _, replicas, leaseholder, _ in shown}

    def wait(self, relation, description, condition):
        """Waits until the ranges satisfy a condition, and `flotilla range ls` confirms them. Returns them."""
        shown = listed = None

        def holds():
            nonlocal shown, listed
            shown, listed = self.show(relation), {}
            for row in self.cluster.query("range", "ls"):
                if row["range"] in shown:
                    listed[row["range"]] = (sorted(int(store.split()[0]) for store in row["replicas"]), row["leader"])
            return shown == listed and condition(list(shown.values()))

        try:
            seconds = self.cluster.wait(f"{relation} to {description}", holds)
        except Failed as error:
            raise Failed(f"{error}\nSHOW RANGES: {shown}\nrange ls:    {listed}") from None
        say(f"{relation} took {seconds:.0f} s to {description}; ranges: {len(shown)}")
        return shown

    def fill(self, table):
        load(self.connection, table, f"n, repeat('x', {ROW_BYTES})", ROWS, 100)
        return self.wait(f"TABLE {table}", "split by size", lambda ranges: len(ranges) >= RANGES_MIN)

    def settle(self):
        self.cluster.query("placement", "status", "--wait")

    def policies(self):
        return [policy["span"] for policy in self.cluster.query("policy", "ls")]


def add_node(tables):
    """Adds the fourth node, and returns its id once balancing has moved a replica of a table there."""
    cluster = tables.cluster
    node = cluster.add(cluster.spare)
    cluster.wait("the new node to be listed", lambda: node in cluster.nodes_by_id().values())
    new = next(node_id for node_id, own in cluster.nodes_by_id().items() if own is node)
    has_moved = lambda ranges: any(len(replicas) == 3 and new in replicas for replicas, _ in ranges)
    tables.wait("TABLE unpinned", "move to the new node", has_moved)
    return new


def set_policy(tables, denied, leader):
    """Keeps the table `pinned` out of one node's datacenter and its leaders in another's. Returns a way to check it."""
    nodes = tables.cluster.nodes_by_id()
    policy = {"deny": [nodes[denied].locality], "leaders": {"pinned": [nodes[leader].locality]}}
    tables.connection.execute(f"ALTER TABLE pinned SET PLACEMENT POLICY '{json.dumps(policy)}'")
    follows = lambda ranges: ranges == [(sorted(nodes.keys() - {denied}), leader)] * len(ranges)
    return lambda relation: tables.wait(relation, "follow the policy", follows)


def check_policy(tables, new):
    cluster, connection = tables.cluster, tables.connection
    # Balancing would react to the policy by moving the other table in the opposite direction.
    for setting in BALANCING:
        cluster.query("settings", "set", setting, "false")
    tables.settle()
    other = tables.wait("TABLE unpinned", "settle", lambda ranges: all(len(replicas) == 3 for replicas, _ in ranges))
    old = next(store for replicas, _ in tables.show("TABLE pinned").values() for store in replicas if store != new)
    policies_before = tables.policies()
    wait_until_followed = set_policy(tables, denied=old, leader=new)
    policies = tables.policies()
    require(len(policies) == len(policies_before) + 1, f"`policy ls` does not list the table's policy: {policies}")
    wait_until_followed("TABLE pinned")

    connection.execute("CREATE INDEX pinned_payload ON pinned (payload)")
    wait_until_followed("INDEX pinned_payload")
    connection.execute("TRUNCATE pinned")
    cluster.wait_for_jobs()
    require(tables.policies() == policies, f"TRUNCATE changed the policies from {policies} to {tables.policies()}")
    tables.fill("pinned")
    wait_until_followed("TABLE pinned")
    # New ranges inherit their replicas, so only a change of the policy proves that it covers them.
    wait_until_followed = set_policy(tables, denied=new, leader=old)
    wait_until_followed("TABLE pinned")
    wait_until_followed("INDEX pinned_payload")

    tables.settle()
    after = tables.show("TABLE unpinned")
    require(after == other, f"the policy changed the ranges of another table from {other} to {after}")
    connection.execute("DROP TABLE pinned")
    cluster.wait("the dropped table's policy to be removed", lambda: tables.policies() == policies_before)


def check(cluster, _):
    """Let tables split by size, move to a fourth node, and follow a placement policy."""
    with cluster.connect(cluster.nodes[0]) as connection:
        tables = Tables(cluster, connection)
        for table in ("unpinned", "pinned"):
            connection.execute(f"CREATE TABLE {table} (id int PRIMARY KEY, payload text)")
        cluster.query("settings", "set", "range.max_size", RANGE_SIZE)
        ranges = len(tables.fill("unpinned"))
        tables.fill("pinned")
        check_policy(tables, add_node(tables))
        found = rows(connection, "SELECT count(*), sum(length(payload)) FROM unpinned")
        require(found == [(ROWS, ROWS * ROW_BYTES)], f"the table that moved has changed: {found}")
    return {"table_ranges": ranges}
