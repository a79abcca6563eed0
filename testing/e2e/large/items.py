"""The large tables. Their rows have about 100 bytes and follow from their ids, so every result can be computed here."""

COLUMNS = "(id bigint PRIMARY KEY, buyer int NOT NULL, amount bigint NOT NULL, note text NOT NULL)"
BUYERS = 100_000
NOTE_LENGTH = 80
CHUNK_ROWS = 2000


def buyer(number):
    return 1 + number * 7919 % BUYERS


def amount(number):
    return number * 31 % 1_000_003


def note(number):
    """Returns a text that no other row has, in an order that differs from that of the ids."""
    return f"{number * 0x9E3779B97F4A7C15 % (1 << 64):016x}" * (NOTE_LENGTH // 16)


def create(cluster, table, indexes=True):
    statements = [f"DROP TABLE IF EXISTS {table}", f"CREATE TABLE {table} {COLUMNS}"]
    statements += [f"CREATE INDEX ON {table} ({column})" for column in ("buyer", "amount") if indexes]
    cluster.execute("; ".join(statements))


def write(copy, ids):
    for first in range(0, len(ids), CHUNK_ROWS):
        copy.write("".join(f"{n}\t{buyer(n)}\t{amount(n)}\t{note(n)}\n" for n in ids[first : first + CHUNK_ROWS]))


def load(cluster, table, ids):
    """Loads the rows with the `ids`, a range, with one COPY."""
    with cluster.session() as connection, connection.cursor() as cursor:
        with cursor.copy(f"COPY {table} FROM STDIN") as copy:
            write(copy, ids)
        cluster.expect("the rows of COPY", cursor.rowcount, len(ids))


def totals(ids, added=0):
    """Returns what `stored_totals` must return for the rows with `ids`, whose amounts have grown by `added` in all."""
    return len(ids), sum(ids), sum(map(buyer, ids)), sum(map(amount, ids)) + added, len(ids) * NOTE_LENGTH


def stored_totals(cluster, table):
    sums = ", ".join(f"coalesce(sum({value}), 0)" for value in ("id", "buyer", "amount", "length(note)"))
    return tuple(map(int, cluster.fetch(f"SELECT count(*), {sums} FROM {table}", node=cluster.nodes[0])[0]))


def check(cluster, table, ids, added=0):
    cluster.expect_rows(f"the totals of {table}", stored_totals(cluster, table), totals(ids, added))


def check_indexes(cluster, table, count):
    found = cluster.fetch(f"CHECK TABLE {table}")
    cluster.expect(f"CHECK TABLE {table}", {tuple(row[1:]) for row in found}, {(count, 0, 0)})
