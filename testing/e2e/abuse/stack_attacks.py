"""Statements that try to overflow a stack. The caller checks that every node is still running."""

import contextlib

from abuse_cluster import ATTACKER, error_of, expect_error
from cluster import require

TOO_COMPLEX = "54001"


def nest(template, count, operand):
    """Applies `template`, in which `$` stands for the operand, `count` times."""
    before, after = template.split("$")
    return before * count + operand + after * count


def expect_too_complex(cluster, statement):
    with cluster.session(ATTACKER) as connection:
        expect_error(connection, statement, TOO_COMPLEX)


def chain_of_domains(cluster):
    """Each check first names the previous domain at its top, where the binder meets it without much recursion."""
    with cluster.session(ATTACKER) as connection, contextlib.ExitStack() as stack:
        # Binding the chain takes over half of the user's SQL memory, so no statement could run beside an analysis.
        cluster.cli("settings", "set", "sql.auto_analyze", "false")
        stack.callback(cluster.cli, "settings", "reset", "sql.auto_analyze")
        connection.execute("CREATE DOMAIN chained0 AS int; CREATE TABLE chained AS SELECT 1 AS k")
        for number in range(500):
            cast = f"VALUE::chained{number}"
            check = f"(VALUE < 0 AND {cast} < 0) OR {nest('abs($)', 900, cast)} > 0"
            if error := error_of(connection, f"CREATE DOMAIN chained{number + 1} AS int CHECK ({check})"):
                break
        require(error and error.sqlstate == TOO_COMPLEX, f"the chain ended with {error!r}")
        # A job evaluates the longest chain that is accepted. It then grows at its other end.
        connection.execute(f"CREATE INDEX CONCURRENTLY by_cast ON chained ((k::chained{number}))")
        connection.execute("ANALYZE chained")
        # An index would prevent that, but a check does not.
        connection.execute(f"DROP INDEX by_cast; ALTER TABLE chained ADD CHECK (k::chained{number} > 0)")
        connection.execute(f"ALTER DOMAIN chained0 ADD CHECK ({nest('abs($)', 900, 'VALUE')} > 0)")
        expect_error(connection, "INSERT INTO chained VALUES (1)", TOO_COMPLEX)
        connection.execute("DROP TABLE chained")


def chain_of_ctes(cluster):
    """Each CTE runs the previous one from its innermost subquery."""
    ctes = (f"c{number + 1} AS {nest('(SELECT $)', 200, f'(TABLE c{number})')}" for number in range(14))
    expect_too_complex(cluster, f"WITH c0 AS (SELECT 1), {', '.join(ctes)} TABLE c14")


def lists_that_become_levels(cluster):
    ones = "1," * 99
    for template, count in [
        (f"(({ones} $) < ({ones} 1))::int", 40),
        (f"(({'random(),' * 99} random() + $) IN (SELECT {ones} 1))::int", 52),
        (f"(to_jsonb($)){'[1]' * 400}", 13),
    ]:
        expect_too_complex(cluster, f"SELECT {nest(template, count, '1')}")


def values_that_nest_in_each_round(cluster):
    for first, step in [("ROW()", "ROW(ARRAY[x])"), ("'[]'::jsonb", "jsonb_build_array(x)")]:
        rounds = f"SELECT {first}, 0 UNION ALL SELECT {step}, n + 1 FROM r WHERE n < 1000000"
        expect_too_complex(cluster, f"WITH RECURSIVE r (x, n) AS ({rounds}) SELECT count(*) FROM r")


ATTACKS = [chain_of_domains, chain_of_ctes, lists_that_become_levels, values_that_nest_in_each_round]
