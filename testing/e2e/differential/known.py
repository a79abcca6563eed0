"""The differences that are accepted. In most of them, one of the systems fails.

If Flotilla returns rows, PostgreSQL must return them for an equivalent statement. If only Flotilla fails, the cause
must be present. test_known.py has a wrong result for each difference.
"""

import math
import re

from expressions import select
from outcomes import compare
from tree import node

WEEKDAYS, FRACTIONS = "day|dy|i?d", "ff[1-6]|ms|us"


def confirms(difference, run, equivalent):
    """Returns whether PostgreSQL's outcome of the statement `equivalent` is the one that Flotilla has given."""
    expected = run(node(None, equivalent)).expected
    return compare(expected, difference.actual, is_query=False, is_ordered=True) in ("same", "error")


def holds(run, condition):
    return run(select(condition)).expected.rows == [("t",)]


def arguments_of(difference, function):
    """Returns the arguments if the statement is a call of `function`, and otherwise an empty list."""
    is_call = str(difference.statement).startswith(f'SELECT "{function}"(')
    return list(difference.statement.parts[1].parts[2].parts[::2]) if is_call else []


def evaluation_order(difference, run):
    """An operand fails in both systems. Whether it is evaluated, and which of two errors is reported, is open."""
    if difference.statement.kind != "expression" or "INSTEAD" not in difference.kind:
        return False
    operands = [operand for operand in difference.statement.parts[1].descendants() if operand.kind]
    verdicts = {operand: run(select(operand)) for operand in operands}
    errors = {operand: verdict.actual.sqlstate for operand, verdict in verdicts.items() if verdict.kind == "error"}
    if difference.actual.sqlstate in errors.values():
        return True
    # The value of an operand that is not evaluated does not matter.
    equivalent = str(difference.statement)
    for operand in errors:
        equivalent = equivalent.replace(str(operand), f"NULL::{operand.kind}")
    return bool(errors) and confirms(difference, run, equivalent)


def overflow_in_postgres(difference, run):
    """PostgreSQL 15 does not notice an overflow or an infinity in these functions, and returns a meaningless value."""
    causes = [f"NOT isfinite({argument})" for argument in arguments_of(difference, "age")]
    if arguments := arguments_of(difference, "make_interval"):
        years, months, weeks, days, hours, minutes, seconds, *_ = (f"abs({it}::numeric)" for it in arguments + [0] * 6)
        causes.append(f"greatest({years} * 12 + {months}, {weeks} * 7 + {days}) > {2**31 - 1}")
        causes.append(f"({hours} * 3600 + {minutes} * 60 + {seconds}) * 1e6 > {2**63 - 1}")
    return difference.kind == "22008 INSTEAD OF SUCCESS" and any(holds(run, cause) for cause in causes)


def date_of_timetz(difference, run):
    """The date in the text of a `timetz` is out of range. PostgreSQL then ignores the time zone."""
    is_listed = re.match(r"SELECT CAST\(' *\d{4,}-.* AS timetz", str(difference.statement))
    with_date = str(difference.statement).replace(" AS timetz", " AS timestamptz")
    return difference.kind == "22008 INSTEAD OF SUCCESS" and is_listed and confirms(difference, run, with_date)


def no_overflow(difference, run):
    """`avg` and `width_bucket` return a result where one of PostgreSQL's intermediate values overflows."""
    equivalent = str(difference.statement).replace("SELECT avg(column1)", "SELECT sum(column1) / count(column1)")
    if len(arguments := arguments_of(difference, "width_bucket")) == 4:
        equivalent = "SELECT width_bucket({}::numeric, {}::numeric, {}::numeric, {})".format(*arguments)
    return difference.kind == "SUCCESS INSTEAD OF 22003" and confirms(difference, run, equivalent)


def large_offset(difference, _):
    """A `timetz` cannot be moved to an offset of 16 hours or more. PostgreSQL could not read such a value again."""
    if difference.kind != "22009 INSTEAD OF SUCCESS" or not arguments_of(difference, "timezone"):
        return False
    offset = re.fullmatch(r"[\d:.]+[+-](\d+)[\d:]*", difference.expected.rows[0][0] or "")
    return offset and int(offset[1]) >= 16


def date_after_timestamps(difference, _):
    """A date after the last timestamp is compared with a timestamp. The date is converted first, which fails."""
    is_late = any(int(year) > 294276 for year in re.findall(r"(\d+)-\d\d-\d\d'::date", str(difference.statement)))
    is_conversion = difference.actual.message == "date out of range for timestamp"
    return difference.kind == "22008 INSTEAD OF SUCCESS" and is_late and is_conversion


def invalid_datetime(difference, _):
    """Both reject the text of a date, a time or an interval, but blame different parts of it."""
    return {difference.expected.sqlstate, difference.actual.sqlstate} <= {"22007", "22008", "22009", "22015", "22023"}


def invalid_number(difference, _):
    """The text of a number is both malformed and out of range, and each system reports another of the two errors."""
    is_literal = str(difference.statement).startswith("SELECT CAST('")
    return {difference.expected.sqlstate, difference.actual.sqlstate} == {"22003", "22P02"} and is_literal


def cube_root(difference, _):
    """The last digit of a cube root can differ. It is not ignored once the number is part of a text or an array."""
    statement = str(difference.statement)
    if difference.kind != "OTHER ROWS" or not re.search(r'cbrt|\|\|/', statement):
        return False
    rounded = lambda outcome: re.sub(r"\d+\.\d{12,}", lambda number: f"{float(number[0]):.11g}", str(outcome.rows))
    return rounded(difference.expected) == rounded(difference.actual)


def cube_root_as_operand(difference, run):
    """The last digit of a cube root differs, and so does a value that is computed from it, such as a timestamp."""
    equivalent = statement = str(difference.statement)
    for root in (it for it in difference.statement.descendants() if re.match(r'"cbrt"\(|\( \|\|/', str(it))):
        if (verdict := run(select(root))).kind == "same" and verdict.actual.rows[0][0]:
            equivalent = equivalent.replace(str(root), f"'{verdict.actual.rows[0][0]}'::float8")
    return difference.kind == "OTHER ROWS" and equivalent != statement and confirms(difference, run, equivalent)


def cast_to_name(difference, run):
    """A string that is cast to `name` gets the collation "C". Indexes of 0.1 depend on that."""
    equivalent, casts = re.subn(r" AS name\)", ' AS name) COLLATE "C"', str(difference.statement))
    return difference.kind == "OTHER ROWS" and casts and confirms(difference, run, equivalent)


def power_of_two(difference, _):
    """The text of some powers of two has a 17th digit that is not needed. Indexes of 0.1 can contain that text."""
    shortest = lambda number: repr(float(number[0])) if math.frexp(float(number[0]))[0] == 0.5 else number[0]
    shortened = re.sub(r"\d\.\d{16}e[+-]\d+", shortest, str(difference.actual.rows))
    return difference.kind == "OTHER ROWS" and shortened == str(difference.expected.rows)


def mean_time(difference, _):
    """Flotilla does not read the abbreviations of the local mean times that zones had long ago, such as `MMT`."""
    return difference.kind == "22007 INSTEAD OF SUCCESS" and re.search(r' [A-FH-Z]MT"$', difference.actual.message)


def repeated_field(difference, run):
    """A template has the weekday or the fraction of a second twice. PostgreSQL compares the two in different units."""
    messages = difference.expected.message + difference.actual.message
    conflict = re.search(rf'(?i)conflicting values for "(?:({WEEKDAYS})|{FRACTIONS})"', messages)
    arguments = arguments_of(difference, "to_date") or arguments_of(difference, "to_timestamp")
    if not conflict or len(arguments) != 2:
        return False
    statement, template = str(difference.statement), str(arguments[1])
    fields = list(re.finditer(rf"(?i)(?:FM|TM)?(?:{WEEKDAYS if conflict[1] else FRACTIONS})(?:th)?", template))
    if difference.actual.sqlstate:
        return difference.actual.sqlstate == "22007" and len(fields) > 1
    # Quoted text skips as many characters as it has, and a field has at most nine.
    skipping = [f'{template[: it.start()]}"{"x" * size}"{template[it.end() :]}' for it in fields for size in range(10)]
    return any(confirms(difference, run, statement.replace(template, other)) for other in skipping)


CHECKS = [
    evaluation_order,
    overflow_in_postgres,
    date_of_timetz,
    no_overflow,
    large_offset,
    date_after_timestamps,
    invalid_datetime,
    invalid_number,
    cube_root,
    cube_root_as_operand,
    cast_to_name,
    power_of_two,
    mean_time,
    repeated_field,
]
KNOWN = {check.__name__: check for check in CHECKS}


def name_of(difference, run):
    """Returns the name of the known difference, or `None`. `run` compares another statement."""
    return next((name for name, check in KNOWN.items() if check(difference, run)), None)
