"""The types, their boundary values, and the tables that queries read."""

import random

import texts
from tree import node, string

SMALL = ["0", "1", "1", "2", "2", "3", "4", "5", "7", "10", "12", "31", "-1", "-1", "-2", "-5"]
FRACTIONS = ["0.5", "-0.5", "1.5", "2.5", "0.1", "-0.001", "123.456", "99.995", "1e10", "1e-10", "NaN", "Infinity"]
FRACTIONS += ["-Infinity", "0.999", "1000000.5"]
WORDS = ["", " ", "a", "a", "b", "ab", "abc", "Abc dEF", " a b ", "a,b,,c", "é", "Éß中", "1", "-2", "1.5"]
WORDS += ["t", "it's", 'a"b', "a\\b", "a\nb", "%", "select", "0"]
DATES = ["2024-02-29", "2023-01-31", "2021-03-14", "2021-11-07", "2000-01-01", "1969-12-31", "2020-12-31", "2021-01-03"]
DATES += ["0001-01-01", "1900-03-01", "9999-12-31", "2012-06-15"]
ERAS = ["infinity", "-infinity", "0001-12-31 BC", "0044-03-15 BC", "4713-01-01 BC", "200000-06-07"]
TIMES = ["00:00", "01:30", "02:30", "12:00", "13:14:15.678", "23:59:59.999999", "06:07:08.5"]
INTERVALS = ["0", "1 day", "24 hours", "1 mon", "-1 mon", "1 year 2 mons 3 days 04:05:06.789", "-1 day +2 hours"]
INTERVALS += ["1000y", "1 us", "1 mon -1 day", "90 minutes", "-36 hours", "35 days", "-14 mons -3 days -00:00:01.5"]

LITERALS = {
    "bool": ["true", "false"],
    "int2": [*SMALL, "32767", "-32768"],
    "int4": [*SMALL, *SMALL, "32", "64", "100", "2020", "2147483647", "-2147483648"],
    "int8": [*SMALL, "63", "4294967296", "9007199254740993", "9223372036854775807", "-9223372036854775808"],
    "float4": [*SMALL, *FRACTIONS, "-0", "3.4e38", "1e-45", "16777217"],
    "float8": [*SMALL, *FRACTIONS, "-0", "1.7e308", "-1.7e308", "5e-324", "9223372036854775807", "1e15"],
    "numeric": [*SMALL, *FRACTIONS, "1.00", "0.000", "100", "0.01", "12345678901234567890.123456789", "1e-20", "9999"],
    "text": WORDS,
    "varchar": WORDS,
    "bpchar": [*WORDS, "a  ", "ab "],
    "name": WORDS,
    "bytea": ["", "a", "abc", "\\x00", "\\x00ff10", "\\xc3a9", "a\\\\b"],
    "date": [*DATES, *ERAS, "5874897-12-31"],
    "time": [*TIMES, "24:00"],
    "timetz": [time + zone for time in TIMES[:5] for zone in ("+00", "-08", "+05:30")],
    "timestamp": [*(f"{date} {time}" for date in DATES for time in TIMES), *ERAS * 3],
    "timestamptz": [*(f"{date} {time}" for date in DATES for time in TIMES), *ERAS * 3],
    "interval": INTERVALS,
    "uuid": ["00000000-0000-0000-0000-000000000000", "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"],
    "inet": ["10.1.2.3", "10.1.2.3/8", "10.0.0.0/8", "255.255.255.255", "0.0.0.0/0", "::1", "2001:db8::1/64"],
    "cidr": ["10.0.0.0/8", "10.1.0.0/16", "10.1.2.3/32", "0.0.0.0/0", "2001:db8::/32", "::/0"],
    "mood": ["sad", "ok", "happy"],
    "json": None,
    "jsonb": None,
}
ELEMENTS = ["int4", "text", "numeric", "float8", "int8", "bool", "date", "timestamptz", "interval", "jsonb", "mood"]
MODIFIED = {
    "numeric": ["numeric(5,2)", "numeric(3)", "numeric(2,-1)", "numeric(3,5)"],
    "varchar": ["varchar(2)"],
    "bpchar": ["char(3)", "char"],
    "time": ["time(0)", "time(2)"],
    "timestamp": ["timestamp(0)"],
    "timestamptz": ["timestamptz(1)"],
    "interval": [f"interval {fields}" for fields in ("year", "month", "day", "hour", "day to minute", "second(1)")]
    + ["interval minute to second", "interval year to month"],
}


def literal_text(rng, kind):
    if kind.startswith("_"):
        pool = ["a", "b", "0", "1", "-1"] if kind == "_text" and rng.random() < 0.6 else None
        values = [rng.choice(pool) if pool else literal_text(rng, kind[1:]) for _ in range(rng.randint(0, 3))]
        quoted = ['"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"' for value in values]
        bounds = f"[0:{len(values) - 1}]=" if values and rng.random() < 0.1 else ""
        return bounds + "{" + ",".join("NULL" if rng.random() < 0.1 else value for value in quoted) + "}"
    return rng.choice(LITERALS[kind]) if LITERALS[kind] else "".join(texts.json(rng))


def literal(rng, kind, cast=True):
    return node(kind, f"NULL::{kind}") if rng.random() < 0.04 else string([literal_text(rng, kind)], kind, cast)


# No column has two values that are equal but print differently, because either could stand for their group.
COLUMNS = {
    "a": ("int4", ["0", "1", "1", "2", "3", "5"]),
    "b": ("int4", ["-2", "0", "1", "2", "4", "7", "9"]),
    "big": ("int8", ["0", "1", "3", "9223372036854775807", "9223372036854775805", "-9223372036854775808"]),
    "n": ("numeric", ["0", "1", "1.5", "2", "-3.25", "NaN", "Infinity", "-Infinity"]),
    "f": ("float8", ["0", "1", "0.5", "2", "-4", "NaN", "Infinity", "-Infinity"]),
    "s": ("text", ["", "a", "ab", "b", "B", "é"]),
    "ok": ("bool", ["true", "false"]),
    "d": ("date", ["2021-01-30", "2021-01-31", "2021-02-28", "2021-03-01", "infinity", "-infinity"]),
    "ts": ("timestamptz", ["2021-01-30 23:00", "2021-01-31 01:00", "2021-02-28 12:00", "2021-03-14 12:00", "infinity"]),
    "tm": ("time", ["00:00", "01:00", "12:00", "23:30", "24:00"]),
    "iv": ("interval", ["0", "1 hour", "1 day", "1 mon", "-2 days"]),
    "arr": ("_int4", ["{}", "{1}", "{1,2}", "{2,NULL,2}", "{3,1,0}"]),
    "ip": ("inet", ["10.1.2.3", "10.0.0.0/8", "::1"]),
    "m": ("mood", ["sad", "ok", "happy"]),
}
TABLE_ROWS = {"t": 12, "u": 7, "heap": 6, "nothing": 0}


def schema(seed):
    """Yields the statements that create the tables. `heap` has no key, a repeated row and a row of NULLs."""
    rng = random.Random(seed)
    yield "CREATE TYPE mood AS ENUM ('sad', 'ok', 'happy')"
    columns = ", ".join(f"{name} {kind}" for name, (kind, _) in COLUMNS.items())
    for table, count in TABLE_ROWS.items():
        yield f"CREATE TABLE {table} (id int4{'' if table == 'heap' else ' PRIMARY KEY'}, {columns})"
        rows = []
        for number in range(count):
            row = ["NULL" if rng.random() < 0.2 else f"'{rng.choice(values)}'" for _, values in COLUMNS.values()]
            rows.append(f"({number}, {', '.join(row)})")
        if table == "heap":
            rows += [rows[0], f"({', '.join(['NULL'] * (len(COLUMNS) + 1))})"]
        if rows:
            yield f"INSERT INTO {table} VALUES {', '.join(rows)}"
    for index in ("t (a, b)", "t (s DESC)", "t (n)", "t (f NULLS FIRST)", "t (d)", "u (b)", "u (m, ip)", "heap (a)"):
        yield f"CREATE INDEX ON {index}"
