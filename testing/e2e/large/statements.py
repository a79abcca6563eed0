"""Everyday statements on a large table with the default settings, and the growth of a load's time and memory."""

import items
from cluster import require
from large_cluster import MIB


def check_statements(cluster, arguments):
    """A load, schema changes, queries and bulk changes on a table with half of --rows."""
    ids, groups = range(1, arguments.rows // 2 + 1), arguments.rows // 4
    items.create(cluster, "orders", indexes=False)
    cluster.execute("CREATE TABLE buyers (id int PRIMARY KEY)")

    def query(name, sql, expected):
        with cluster.step(name):
            with cluster.timed(name):
                found = cluster.fetch(sql)
            cluster.expect(sql, found, expected)

    def change(name, sql, expected=-1):
        with cluster.step(name), cluster.timed(name):
            cluster.expect(sql, cluster.execute(sql), expected)

    with cluster.step("copy"):
        with cluster.timed("copy"):
            items.load(cluster, "orders", ids)
        items.check(cluster, "orders", ids)
        cluster.execute("INSERT INTO buyers SELECT DISTINCT buyer FROM orders")
    change("create_index", "CREATE INDEX ON orders (buyer)")
    change("add_foreign_key", "ALTER TABLE orders ADD FOREIGN KEY (buyer) REFERENCES buyers")
    with cluster.step("every node gets statistics without ANALYZE"):
        known = "SELECT reltuples FROM pg_class WHERE relname = 'orders_buyer_idx'"
        for node in cluster.nodes + cluster.gateways:
            cluster.wait(f"statistics on {node.name}", lambda: cluster.fetch(known, node=node)[0][0] >= 0.99 * len(ids))
    query("count", "SELECT count(*) FROM orders", [(len(ids),)])
    either = "SELECT id FROM orders WHERE id = 5 OR buyer = 7920"
    query("or", f"{either} ORDER BY id", [(n,) for n in ids if n == 5 or items.buyer(n) == 7920])
    with cluster.step("the plan of OR reads no whole table"):
        plan = "\n".join(line for (line,) in cluster.fetch(f"EXPLAIN {either}"))
        require("Seq Scan" not in plan and "orders_buyer_idx" in plan, plan)
    query("count_distinct", "SELECT count(DISTINCT note) FROM orders", [(len(ids),)])
    grouped = f"SELECT id % {groups} AS key, sum(amount) AS total FROM orders GROUP BY 1"
    weighted = sum(n % groups * items.amount(n) for n in ids)
    query("group_by", f"SELECT count(*), sum(key * total) FROM ({grouped}) AS grouped", [(groups, weighted)])
    ranked = "SELECT id, row_number() OVER (ORDER BY note) AS place FROM orders"
    weighted = sum(place * n for place, n in enumerate(sorted(ids, key=items.note), 1))
    query("window", f"SELECT sum(id * place) FROM ({ranked}) AS ranked", [(weighted,)])
    updated, deleted = ids[3::4], ids[::4]
    change("update", "UPDATE orders SET amount = amount + 1 WHERE id % 4 = 0", len(updated))
    change("delete", "DELETE FROM orders WHERE id % 4 = 1", len(deleted))
    with cluster.step("the rows and the index after the changes"):
        items.check(cluster, "orders", [n for n in ids if n % 4 != 1], added=len(updated))
        items.check_indexes(cluster, "orders", len(ids) - len(deleted))


def check_growth(cluster, arguments):
    """Loads a tenth of --rows and then all of them, and reports the time and the peak memory of each load."""
    for name, count in (("tenth", arguments.rows // 10), ("all", arguments.rows)):
        ids, table = range(1, count + 1), f"growth_{name}"
        items.create(cluster, table)
        with cluster.step(f"COPY of {count} rows into a table with two secondary indexes"):
            with cluster.timed(f"load_{name}"):
                items.load(cluster, table, ids)
            cluster.figures[f"load_{name}_mib"] = cluster.peak_memory() // MIB
            items.check(cluster, table, ids)
