"""Schedules, and the text format in which they are printed and replayed.

    schedule lost-update tables=items protocol=simple
    a: BEGIN
    a: UPDATE items SET v = v + 1 WHERE id = 1
    b: UPDATE items SET v = v * 2 WHERE id <= 2 -- unordered
    a: COMMIT

The steps run in this order, except that those of a waiting session are postponed. Open transactions are rolled back at
the end. A comment marks what PostgreSQL's behaviour does not determine:

- `unordered`: the statement locks several rows in an unspecified order. It starts only while no statement waits, and
  while it waits, the other sessions run only steps whose result cannot depend on the rows that it has locked so far.
- `independent`: this is such a step, like the end of a transaction or a plain query.
- `need not wait`: a schema change that may return before it does in PostgreSQL. While it waits there, only the sessions
  that block it run, because the others would queue behind it.
- `times out`: the statement ends by itself, because of `lock_timeout`.
"""

import dataclasses
import re

from cluster import require

UNORDERED, INDEPENDENT, NEED_NOT_WAIT, TIMES_OUT = MARKS = ("unordered", "independent", "need not wait", "times out")
TAKES_NO_ROW_LOCK = re.compile(r"BEGIN|COMMIT|ROLLBACK|SAVEPOINT|RELEASE|SELECT (?!.* FOR |pg_(try_)?advisory_(?!un))")


@dataclasses.dataclass(frozen=True)
class Step:
    session: str
    sql: str
    mark: str | None = None

    @property
    def is_independent(self):
        return self.mark == INDEPENDENT or bool(TAKES_NO_ROW_LOCK.match(self.sql))

    def __str__(self):
        return f"{self.session}: {self.sql}" + (f" -- {self.mark}" if self.mark else "")


@dataclasses.dataclass(frozen=True)
class Schedule:
    """`tables` is a key of `tables.TABLES`, and `protocol` is `simple` or `extended`."""

    name: str
    tables: str
    protocol: str
    steps: tuple[Step, ...]

    @property
    def sessions(self):
        return sorted({step.session for step in self.steps})

    def with_steps(self, steps):
        return dataclasses.replace(self, steps=tuple(steps))

    def __str__(self):
        header = f"schedule {self.name} tables={self.tables} protocol={self.protocol}"
        return "\n".join([header, *map(str, self.steps)])


def parse(text):
    """Returns the schedules in `text`. Empty lines and everything after a `#` are ignored."""
    schedules = []
    for line in filter(None, (line.partition("#")[0].strip() for line in text.splitlines())):
        if header := re.fullmatch(r"schedule (\S+) tables=(\S+) protocol=(simple|extended)", line):
            schedules.append(Schedule(*header.groups(), ()))
            continue
        step = re.fullmatch(rf"([a-h]): (.+?)(?: -- ({'|'.join(MARKS)}))?", line)
        require(step and schedules, f"expected `schedule NAME tables=... protocol=...` or `a: STATEMENT`: {line}")
        schedules[-1] = schedules[-1].with_steps([*schedules[-1].steps, Step(*step.groups())])
    return schedules
