"""The differences from PostgreSQL that remain. They are counted by name, and do not fail a run.

Each function recognizes one `Difference`, and its docstring is the explanation. docs/reference/sql.md lists them too.
"""

import re
from dataclasses import replace

from schedule import Step
from sessions import DEADLOCK

KNOWN = {}


def known(recognizes):
    KNOWN[recognizes.__name__] = recognizes
    return recognizes


def name_of(difference, reference):
    """Returns the name of a known difference, or `None`."""
    return next((name for name, recognizes in KNOWN.items() if recognizes(difference, reference)), None)


def transaction(history, name):
    """Returns the statements of the last transaction that the session `name` has begun in `history`, without BEGIN."""
    statements, in_block = [], False
    for sql in (step.sql for step, _ in history if step.session == name):
        statements = [*statements, sql] if in_block else [] if sql == "BEGIN" else [sql]
        in_block = sql == "BEGIN" or (in_block and sql not in ("COMMIT", "ROLLBACK"))
    return statements


def others_have_run(difference, pattern):
    """Returns whether an open transaction of another session has a statement that starts with `pattern`."""
    others = set(difference.schedule.sessions) - {difference.step.session}
    blocks = [transaction(difference.history, name) for name in others]
    open_blocks = [block for block in blocks if block and block[-1] not in ("COMMIT", "ROLLBACK")]
    return any(re.match(pattern, sql) for block in open_blocks for sql in block)


def is_aborted(difference):
    """Returns whether the statement has failed because of a conflict or a fault, and not because of its data."""
    return bool(difference.actual) and difference.actual.text.startswith(("ERROR 40", "ERROR 5", "ERROR X"))


def victims(difference):
    """Returns the transaction of each session that has failed with 40P01, up to that statement."""
    return [
        transaction(difference.history[: position + 1], name)
        for position, (_, outcomes) in enumerate(difference.history)
        for name, outcome in outcomes.items()
        if outcome == DEADLOCK
    ]


@known
def duplicate_key_without_waiting(difference, reference):
    """A statement that meets a duplicate key does not wait for an uncommitted update of that row which keeps the key.
    PostgreSQL waits, and then gives the same result, whether the update commits or not. If its wait completes a
    deadlock, there is none here."""
    last, outcomes = difference.history[-1]
    if difference.expected == DEADLOCK and last.session in difference.possible_victims:
        difference = replace(difference, step=last, expected=None, actual=outcomes.get(last.session))
    if difference.expected or not difference.actual or difference.actual.text not in ("ERROR 23505", "INSERT 0 0"):
        return False
    # The statements that are still waiting come after this one.
    has_finished = lambda position, name: any(name in outcomes for _, outcomes in difference.history[position:])
    steps = [step for position, (step, _) in enumerate(difference.history) if has_finished(position, step.session)]
    position = max(position for position, step in enumerate(steps) if step == difference.step)
    others = [name for name in difference.schedule.sessions if name != difference.step.session]
    for ending in ("COMMIT", "ROLLBACK"):
        ended = [*steps[:position], *steps[position + 1 :], *(Step(name, ending) for name in others), difference.step]
        for trace in reference.traces(difference.schedule.with_steps(ended)):
            own = [event.finished.get(event.step.session) for event in trace if event.step == difference.step]
            if own[-1:] == [difference.actual]:
                break
        else:
            return False
    return True


@known
def reinserted_row_is_rechecked(difference, _):
    """A row is identified by its primary key. If it is deleted while a statement waits for it, and another row gets the
    same key, the statement continues with the new row. PostgreSQL skips it."""
    steps = [step for step, _ in difference.history]
    removals = r"(?:DELETE FROM (\w+)|UPDATE (\w+) SET id = \d+) WHERE id = (\d+)"
    removed = {(match[1] or match[2], match[3]) for step in steps if (match := re.match(removals, step.sql))}
    insertions = r"(?:INSERT INTO|UPDATE) (\w+) (?:VALUES \(|SET id = )(\d+)"
    others = [step for step in steps if step.session != difference.step.session]
    inserted = {match.groups() for step in others if (match := re.match(insertions, step.sql))}
    has_resumed = steps[-1] != difference.step and difference.expected not in (None, DEADLOCK)
    return has_resumed and bool(removed & inserted) and not is_aborted(difference)


@known
def moved_row_is_not_locked(difference, reference):
    """If a statement waits for a row that it selects by primary key, and the key changes, the statement skips the row.
    PostgreSQL does too, but keeps a lock on the row under its new key, for which others then wait."""
    is_blocked = not difference.expected or difference.expected.text == "ERROR 55P03"
    if not difference.actual or not (is_blocked or "SKIP LOCKED" in difference.step.sql) or is_aborted(difference):
        return False
    history = difference.history
    moves = [re.match(r"UPDATE \w+ SET id = (\d+) WHERE id = (\d+)$", step.sql) for step, _ in history]
    old_keys = {move[2] for move in moves if move and move[1] != move[2]}

    def has_skipped(position, step):
        key = re.search(r"WHERE id = (\d+)", step.sql)
        if step == difference.step or not key or key[1] not in old_keys or step.session in history[position][1]:
            return False
        results = [outcomes[step.session] for _, outcomes in history[position:] if step.session in outcomes]
        return bool(results) and results[0].text.endswith(" 0")

    # Without the statements that have skipped the row, PostgreSQL must give the same result.
    steps = [step for position, (step, _) in enumerate(history) if not has_skipped(position, step)]
    if len(steps) == len(history):
        return False
    name = difference.step.session
    count = sum(step.session == name for step in steps)
    for trace in reference.traces(difference.schedule.with_steps(steps)):
        results = [event.finished[name] for event in trace if name in event.finished]
        if results[count - 1 : count] == [difference.actual]:
            return True
    return False


@known
def deadlock_ends_whole_transaction(difference, _):
    """The victim of a deadlock can lose its whole transaction with all its locks if it waits in a plain read. In
    PostgreSQL, it can always continue from a savepoint."""
    failed = victims(difference)
    if difference.actual and not is_aborted(difference):
        # Another member can continue before the victim has received its error.
        others = difference.possible_victims - {difference.step.session}
        failed += [transaction(difference.history, name) for name in others]
    is_plain_read = lambda sql: sql.startswith("SELECT") and " FOR " not in sql
    with_savepoint = [statements for statements in failed if any(sql.startswith("SAVEPOINT") for sql in statements)]
    return any(is_plain_read(statements[-1]) for statements in with_savepoint)


@known
def deadlock_is_retried(difference, _):
    """If the victim of a deadlock is the first statement of its transaction, the server repeats that statement, and no
    client gets an error."""
    is_first = lambda name: len(transaction(difference.history, name)) == 1
    has_continued = bool(difference.history[-1][1])
    return any(map(is_first, difference.possible_victims)) and has_continued and not is_aborted(difference)


@known
def grant_blocks_no_change(difference, _):
    """A schema change does not wait for an uncommitted GRANT on its table. PostgreSQL waits for the catalog row, and
    fails with "tuple concurrently updated" if the GRANT commits."""
    is_change = re.match("ALTER|CREATE|DROP|TRUNCATE", difference.step.sql)
    return is_change and not difference.expected and others_have_run(difference, "GRANT")
