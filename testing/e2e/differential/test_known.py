#!/usr/bin/env python3
"""Tests that each known difference is recognized, and that a wrong result of the same shape is not. Needs no server."""

import unittest

import known
from compare import Verdict
from expressions import select
from outcomes import Outcome, compare
from tree import call, node


def row(value):
    return Outcome(types=[25], rows=[(value,)])


def function(name, *arguments):
    return select(call("text", f'"{name}"', *arguments))


def verdict(statement, expected, actual):
    return Verdict(statement, expected, actual, compare(expected, actual, is_query=False, is_ordered=True))


# The outcomes of the statements with which the differences are confirmed. Any other one is a syntax error.
ANSWERS = {
    "SELECT 1 / 0 LIMIT 20": Outcome("22012"),
    "SELECT coalesce(1, NULL::int4) LIMIT 20": row("1"),
    "SELECT NOT isfinite('infinity'::timestamp) LIMIT 20": row("t"),
    "SELECT NOT isfinite('epoch'::timestamp) LIMIT 20": row("f"),
    "SELECT CAST('2020-02-30 1:00' AS timestamptz) LIMIT 20": Outcome("22008"),
    "SELECT CAST('2020-02-20 1:00' AS timestamptz) LIMIT 20": row("2020-02-20 01:00:00+00"),
    """SELECT "upper"(CAST('aé'::text AS name) COLLATE "C") LIMIT 20""": row("Aé"),
    "SELECT ( ||/ 1.5) LIMIT 20": row("1.1447142425533319"),
    """SELECT "to_timestamp"('1.1447142425533319'::float8) LIMIT 20""": row("05.53332"),
    "SELECT sum(column1) / count(column1) FROM v": row("5e+307"),
    """SELECT "to_date"('SatSat', 'DY"xxx"') LIMIT 20""": row("0001-01-01 BC"),
}
CONFLICT = Outcome("22007", 'conflicting values for "dy" field in formatting string')
LATE_DATE = Outcome("22008", "date out of range for timestamp")
# For each difference: a function that returns the statement and the outcomes of PostgreSQL and Flotilla, its argument
# for the known difference, and its arguments for wrong results.
EXAMPLES = {
    "evaluation_order": (
        lambda actual: (select(call("int4", "coalesce", "1", node("int4", "1 / 0"))), Outcome("22012"), actual),
        row("1"),
        [row("2"), Outcome("XX000")],
    ),
    "overflow_in_postgres": (
        lambda time: (function("age", f"'{time}'::timestamp"), row("1 day"), Outcome("22008")),
        "infinity",
        ["epoch"],
    ),
    "date_of_timetz": (
        lambda day: (select(node("timetz", f"CAST('2020-02-{day} 1:00' AS timetz)")), row("01:00"), Outcome("22008")),
        30,
        [20],
    ),
    "no_overflow": (
        lambda mean: (node(None, "SELECT avg(column1) FROM v"), Outcome("22003"), row(mean)),
        "5e+307",
        ["Infinity"],
    ),
    "large_offset": (
        lambda hours: (function("timezone", f"'{hours}h'::interval", "t"), row(f"01:00:00+{hours}"), Outcome("22009")),
        16,
        [15],
    ),
    "date_after_timestamps": (
        lambda year: (select(node("bool", f"'{year}-01-01'::date > t")), row("t"), LATE_DATE),
        294277,
        [294276],
    ),
    "invalid_datetime": (
        lambda actual: (select(node("date", "CAST('0-13' AS date)")), Outcome("22008"), actual),
        Outcome("22007"),
        [row("2000-01-13"), Outcome("XX000")],
    ),
    "invalid_number": (
        lambda actual: (select(node("int2", "CAST('99999x' AS int2)")), Outcome("22003"), actual),
        Outcome("22P02"),
        [row("9999"), Outcome("XX000")],
    ),
    "cube_root": (
        lambda root: (select(node("text", "cbrt(2)::text")), row("1.2599210498948734"), row(root)),
        "1.2599210498948732",
        ["1.2599219498948734"],
    ),
    "cube_root_as_operand": (
        lambda fraction: (function("to_timestamp", node("float8", "( ||/ 1.5)")), row("05.533316"), row(fraction)),
        "05.53332",
        ["05.53333"],
    ),
    "cast_to_name": (
        lambda text: (function("upper", "CAST('aé'::text AS name)"), row("AÉ"), row(text)),
        "Aé",
        ["aé"],
    ),
    "power_of_two": (
        lambda text: (function("power", "2", "122"), row("5.316911983139664e+36"), row(text)),
        "5.3169119831396635e+36",
        ["5.3169119831396629e+36"],
    ),
    "mean_time": (
        lambda zone: (function("timestamptz", "t"), row("epoch"), Outcome("22007", f'invalid: "1800-01-01 {zone}"')),
        "MMT",
        ["GMT"],
    ),
    "repeated_field": (
        lambda actual: (function("to_date", "'SatSat'", "'DYdy'"), CONFLICT, actual),
        row("0001-01-01 BC"),
        [row("0001-01-02 BC"), Outcome("XX000")],
    ),
}


def run(statement):
    outcome = ANSWERS.get(str(statement), Outcome("42601"))
    return verdict(statement, outcome, outcome)


class Recognizers(unittest.TestCase):
    def test_only_the_correct_result_is_recognized(self):
        for name in known.KNOWN:
            example, correct, wrong = EXAMPLES[name]
            with self.subTest(name):
                found = [known.name_of(verdict(*example(argument)), run) for argument in (correct, *wrong)]
                self.assertEqual(found, [name, *[None] * len(wrong)])


if __name__ == "__main__":
    unittest.main()
