"""The differences that are accepted. Only in `cube_root` do both systems return rows."""

import re

from expressions import select


def evaluation_order(difference, run):
    """An operand fails in both systems. Whether it is evaluated, and which of two errors is reported, is open."""
    if difference.statement.kind != "expression" or "INSTEAD" not in difference.kind:
        return False
    operands = [operand for operand in difference.statement.parts[1].descendants() if operand.kind]
    return any(run(select(operand)).kind == "error" for operand in operands)


def overflow_in_postgres(difference, _):
    """PostgreSQL 15 does not notice an overflow or an infinity in these functions, and returns a meaningless value."""
    is_listed = re.match(r'SELECT "(age|make_interval)"', str(difference.statement))
    return difference.kind == "22008 INSTEAD OF SUCCESS" and is_listed


def date_of_timetz(difference, _):
    """The date in the text of a `timetz` is out of range. PostgreSQL then ignores the time zone."""
    is_listed = re.match(r"SELECT CAST\(' *\d{4,}-.* AS timetz", str(difference.statement))
    return difference.kind == "22008 INSTEAD OF SUCCESS" and is_listed and "field value" in difference.actual.message


def no_overflow(difference, _):
    """`avg` and `width_bucket` return a result where one of PostgreSQL's intermediate values overflows."""
    is_listed = re.match(r'SELECT "?(avg|width_bucket)', str(difference.statement))
    return difference.kind == "SUCCESS INSTEAD OF 22003" and is_listed


def large_offset(difference, _):
    """A `timetz` cannot be moved to an offset of 16 hours or more. PostgreSQL could not read such a value again."""
    return difference.kind == "22009 INSTEAD OF SUCCESS" and str(difference.statement).startswith('SELECT "timezone"')


def date_after_timestamps(difference, _):
    """A date after the last timestamp is compared with a timestamp. The date is converted first, which fails."""
    is_listed = re.search(r"\d{6}-\d\d-\d\d'::date", str(difference.statement))
    is_conversion = difference.actual.message == "date out of range for timestamp"
    return difference.kind == "22008 INSTEAD OF SUCCESS" and is_listed and is_conversion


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


def mean_time(difference, _):
    """Flotilla does not read the abbreviations of the local mean times that zones had long ago, such as `MMT`."""
    return difference.kind == "22007 INSTEAD OF SUCCESS" and re.search(r' [A-FH-Z]MT"$', difference.actual.message)


def repeated_field(difference, _):
    """A template has the weekday or the fraction of a second twice. PostgreSQL compares the two in different units."""
    messages = difference.expected.message + difference.actual.message
    return re.search(r'conflicting values for "(day|dy|i?d|ff.|ms|us)"', messages, re.IGNORECASE)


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
    mean_time,
    repeated_field,
]
KNOWN = {check.__name__: check for check in CHECKS}


def name_of(difference, run):
    """Returns the name of the known difference, or `None`. `run` compares another statement."""
    return next((name for name, check in KNOWN.items() if check(difference, run)), None)
