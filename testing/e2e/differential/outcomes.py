"""Runs a statement on one system, and compares the outcomes of two."""

import dataclasses
import decimal
import math

import psycopg

# The OIDs of `real` and `double precision`, with their relative tolerances.
FLOATS = {700: 1e-6, 701: 1e-13}
NUMERIC = 1700
FIRST_USER_OID = 16384
# A documented limit, a missing feature or a missing overload is no wrong answer.
REJECTIONS = ("0A000", "42883", "54000", "54001", "53200")
# PostgreSQL has no answer to compare with.
NO_ANSWER = ("0A000", "54000", "54001", "53200", "57014", "XX000")


@dataclasses.dataclass
class Outcome:
    # `None` if the statement has succeeded.
    sqlstate: str | None = None
    message: str = ""
    # The OID of each column's type. Modifiers are left out, because PostgreSQL's depend on what it has folded.
    types: list = dataclasses.field(default_factory=list)
    # The values as text, or `None` for NULL.
    rows: list = dataclasses.field(default_factory=list)

    def __str__(self):
        return f"{self.sqlstate} {self.message}" if self.sqlstate else f"{str(self.rows):.600} of types {self.types}"


class System:
    def __init__(self, connection):
        self.connection, self.settings = connection, {}

    def run(self, statement, settings):
        for name, value in settings.items():
            if self.settings.get(name) != value:
                self.connection.execute(f"SET {name} = '{value}'")
                self.settings[name] = value
        # The driver's own interface would parse the values, and take a percent sign for a parameter.
        result = self.connection.pgconn.exec_(str(statement).encode())
        if self.connection.pgconn.status != psycopg.pq.ConnStatus.OK:
            raise ConnectionError(f"the connection was lost during: {statement}")
        if result.status != psycopg.pq.ExecStatus.TUPLES_OK:
            fields = (psycopg.pq.DiagnosticField.SQLSTATE, psycopg.pq.DiagnosticField.MESSAGE_PRIMARY)
            return Outcome(*(result.error_field(field).decode(errors="replace") for field in fields))
        columns = range(result.nfields)
        # Each system gives its own OID to a user's type.
        types = [min(result.ftype(column), FIRST_USER_OID) for column in columns]
        values = [[result.get_value(row, column) for column in columns] for row in range(result.ntuples)]
        rows = [tuple(None if it is None else it.decode(errors="replace") for it in row) for row in values]
        return Outcome(types=types, rows=rows)


def same_value(oid, left, right):
    """Allows the last digits of a floating-point number to differ."""
    if left == right or None in (left, right) or oid not in FLOATS:
        return left == right
    # Equal numbers with different texts, such as 0 and -0, are a difference.
    return float(left) != float(right) and math.isclose(float(left), float(right), rel_tol=FLOATS[oid])


def without_scales(outcome):
    """Returns the rows with 1.0 and 1.00 made alike. Either can stand for a group that has both."""

    def plain(oid, value):
        return str(decimal.Decimal(value).normalize()) if oid == NUMERIC and value else value

    return [tuple(plain(oid, value) for oid, value in zip(outcome.types, row)) for row in outcome.rows]


def compare(expected, actual, is_query, is_ordered):
    """Returns "same", "error", "rejected" or "skipped", or else the kind of the difference in capitals."""
    if expected.sqlstate and expected.sqlstate == actual.sqlstate:
        return "error"
    if expected.sqlstate in NO_ANSWER:
        return "skipped"
    if actual.sqlstate in REJECTIONS:
        return "rejected"
    if expected.sqlstate or actual.sqlstate:
        return f"{actual.sqlstate or 'SUCCESS'} INSTEAD OF {expected.sqlstate or 'SUCCESS'}"
    if expected.types != actual.types:
        return "OTHER TYPES"
    left, right = (without_scales(it) if is_query else it.rows for it in (expected, actual))
    if not is_ordered:
        left, right = sorted(left, key=repr), sorted(right, key=repr)
    is_same = len(left) == len(right) and all(all(map(same_value, expected.types, *pair)) for pair in zip(left, right))
    return "same" if is_same else "OTHER ROWS"
