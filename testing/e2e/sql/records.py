"""Parses SQLite's sqllogictest files, and formats query results as those files record them.

The format is described at https://www.sqlite.org/sqllogictest/doc/trunk/about.wiki.
"""

import dataclasses
import decimal
import hashlib
import itertools
import re

from cluster import Failed

ENGINE = "postgresql"
HASHED = re.compile(r"\d+ values hashing to [0-9a-f]{32}")
NUMBER = re.compile(rb"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d{1,3})?")


@dataclasses.dataclass
class Statement:
    line: int
    sql: str
    succeeds: bool


@dataclasses.dataclass
class Query:
    line: int
    sql: str
    # One of I, R and T per column.
    types: str
    sort: str
    # One value per line, or a single line with the hash of all values.
    expected: list

    def values(self, rows, sort=None):
        """Formats and sorts rows, and returns their values as one list."""
        sort = sort or self.sort
        # Surplus columns are kept, so that they cause a mismatch.
        rows = [list(map(format_value, row, self.types.ljust(len(row), "T"))) for row in rows]
        values = list(itertools.chain.from_iterable(sorted(rows) if sort == "rowsort" else rows))
        return sorted(values) if sort == "valuesort" else values

    def as_recorded(self, rows):
        """Returns the lines that the file would have for these rows."""
        values = self.values(rows)
        if len(self.expected) == 1 and HASHED.fullmatch(self.expected[0]):
            digest = hashlib.md5("".join(f"{value}\n" for value in values).encode()).hexdigest()
            return [f"{len(values)} values hashing to {digest}"]
        return values

    def is_expected(self, rows):
        return self.as_recorded(rows) == self.expected

    def are_equivalent(self, rows, others):
        """Compares two results. The order of rows counts only if the query specifies one."""
        unordered = self.sort == "nosort" and not re.search(r"\border\s+by\b", self.sql, re.IGNORECASE)
        sort = "rowsort" if unordered else self.sort
        return self.values(rows, sort) == self.values(others, sort)


def format_value(value, kind):
    """Formats a value, given as bytes in PostgreSQL's text format or as None, for a column of type I, R or T."""
    if value is None:
        return "NULL"
    if kind == "T":
        return re.sub(rb"[^ -~]", b"@", value).decode() or "(empty)"
    # As in SQLite, booleans are 1 and 0, and other text has the value of its numeric prefix.
    prefix = NUMBER.match(b"1" if value == b"t" else value)
    number = decimal.Decimal(prefix[0].decode() if prefix else 0)
    return str(int(number)) if kind == "I" else f"{float(number) + 0.0:.3f}"


def blocks(path):
    """Yields each run of non-empty lines, without comments, as a list of line numbers and lines."""
    with open(path, encoding="utf-8", errors="replace") as file:
        lines = ((number, line.rstrip("\n")) for number, line in enumerate(file, 1) if not line.startswith("#"))
        for has_text, block in itertools.groupby(lines, key=lambda entry: bool(entry[1].strip())):
            if has_text:
                yield list(block)


def parse(path):
    """Yields the statements and queries of a file that apply to PostgreSQL."""
    for block in blocks(path):
        applies = True
        while block and block[0][1].startswith(("skipif", "onlyif")):
            condition, engine = block.pop(0)[1].split()[:2]
            applies &= (engine == ENGINE) == (condition == "onlyif")
        if not applies or not block:
            continue
        number, header = block[0]
        body = [line for _, line in block[1:]]
        match header.split():
            case ["statement", ("ok" | "error") as outcome, *_]:
                yield Statement(number, "\n".join(body), outcome == "ok")
            case ["query", types, *options]:
                # A label may follow. It is redundant, because every query also has its own result.
                sort = options[0] if options else "nosort"
                end = body.index("----") if "----" in body else len(body)
                yield Query(number, "\n".join(body[:end]), types, sort, body[end + 1 :])
            case ["halt", *_]:
                return
            case ["hash-threshold", *_]:
                # Each recorded result shows whether it is hashed.
                pass
            case _:
                raise Failed(f"{path}:{number}: unknown record: {header}")
