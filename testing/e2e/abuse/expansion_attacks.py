"""Short statements that the planner or a function expands. The caller checks the node's peak memory."""

from abuse_cluster import ATTACKER, expect_error
from memory_attacks import OUT_OF_MEMORY, run_within_limits
from stack_attacks import nest


def numbered(item, count, separator=", "):
    return separator.join(item.replace("#", str(number)) for number in range(count))


# A table of 500 columns, and an expression over it with 50,000 nodes.
WIDE = f"(SELECT {numbered('g c#', 500)} FROM generate_series(1, 2) g OFFSET 0) w"
TREE = f"num_nulls({numbered('w', 100)})"


def copies_in_the_optimizer(cluster):
    """Each statement would have a copy of a large expression for each of many conditions or levels."""
    constant = f"cardinality(ARRAY[{numbered('#', 50000)}])"
    groups = nest("SELECT a FROM ($) s GROUP BY a", 250, f"SELECT a FROM generate_series(1, 2) a WHERE a = {TREE}")
    names = numbered("relname = '#'", 500, " OR ")
    for statement in [
        f"SELECT FROM generate_series(1, 2) a, {WIDE} WHERE a = {constant} AND {numbered('c# = a', 500, ' AND ')}",
        f"SELECT FROM {WIDE} WHERE EXISTS ({groups})",
        f"SELECT (SELECT 1 FROM pg_class WHERE relnamespace = {TREE} AND ({names})) FROM {WIDE}",
    ]:
        run_within_limits(cluster, statement, sessions=2)


def long_explanations(cluster):
    """The first plan repeats long names in each grouping set. The text of the second is mostly indentation."""
    name = "n" * 58 + "#"
    source = f"(SELECT {numbered(f'random() {name}', 60)}) s"
    sets = f"SELECT FROM {source} GROUP BY CUBE ({numbered(name, 12)}), {numbered(name, 60)}"
    deep = nest("SELECT ($)", 200, f"SELECT coalesce({numbered('(SELECT #)', 1000)})")
    for query in (sets, deep):
        run_within_limits(cluster, f"EXPLAIN (FORMAT JSON) {query}", sessions=4)


def copies_of_a_definition(cluster):
    with cluster.session(ATTACKER) as connection:
        connection.execute("CREATE TEMP TABLE model (); ALTER TABLE model ADD v text DEFAULT repeat('x', 2000000)")
        expect_error(connection, f"CREATE TEMP TABLE copied ({numbered('LIKE model', 1000)})", OUT_OF_MEMORY)


def values_much_larger_than_their_arguments(cluster):
    for value in [
        "to_json(repeat(chr(1), 16000000))",
        "lpad('', 16000000, chr(128512))",
        "array_fill(''::text, ARRAY[100])::char(10000000)[]",
        nest("ROW($)", 30, "'\"'") + "::text",
    ]:
        run_within_limits(cluster, f"SELECT num_nulls({value})", sessions=12)


ATTACKS = [copies_in_the_optimizer, long_explanations, copies_of_a_definition, values_much_larger_than_their_arguments]
