"""The differences from PostgreSQL that remain. They are counted by name, and do not fail a run.

Each function recognizes one `Difference`, and its docstring is the explanation. docs/reference/sql.md lists them too.
The shape of a schedule is never enough. A recognizer rewrites the history as its explanation says, and PostgreSQL must
then give the results that were observed. test_known.py has a wrong result for each one.
"""

import itertools
import re
from dataclasses import dataclass, replace

from schedule import NEED_NOT_WAIT, TIMES_OUT, UNORDERED, Step
from sessions import DEADLOCK, Outcome

KNOWN = {}
WAITS = Outcome("waits")
# Aborts a transaction, or its part since the last savepoint, as any failed statement does.
FAILING = "SELECT 1 / 0"


@dataclass(frozen=True)
class Statement:
    """A step, and the outcome that PostgreSQL must confirm, if any.

    `sent` and `ended` are positions in the history. A statement that is still running has the last one as `ended`.
    """

    step: Step
    outcome: Outcome | None = None
    sent: int = -1
    ended: int = -1

    @property
    def session(self):
        return self.step.session

    @property
    def sql(self):
        return self.step.sql


class Case:
    """The `statements` up to a difference, among them the `differing` one. `last` is the position of the last one."""

    def __init__(self, difference, reference):
        self.difference, self.reference = difference, reference
        self.statements, self.last, latest = [], len(difference.history) - 1, {}
        for position, (step, outcomes) in enumerate(difference.history):
            self.statements.append(Statement(step, None, position, self.last))
            latest[step.session] = position
            for name, outcome in outcomes.items():
                self.statements[latest[name]] = replace(self.statements[latest[name]], outcome=outcome, ended=position)
        # Unless the run has timed out, the outcomes of the running statements may be on their way.
        if not difference.actual:
            self.statements = [replace(each, outcome=each.outcome or WAITS) for each in self.statements]
        self.differing = self.statements[latest[difference.step.session]]

    def recent(self):
        """Returns the statements that ran during the last step."""
        return [each for each in self.statements if each.ended == self.last]

    def without(self, removed):
        return [each for each in self.statements if each not in removed]

    def transaction(self, statement):
        """Returns all statements of the transaction of `statement`."""
        return next(each for each in transactions(self.statements, statement.session) if statement in each)

    def is_concurrent(self, other):
        """Returns whether `other` is in another transaction that had not ended when `differing` was sent."""
        own = self.transaction(other)
        return other.session != self.differing.session and (is_open(own) or own[-1].ended >= self.differing.sent)

    def confirms(self, statements):
        """Returns whether PostgreSQL can give `statements` their outcomes, if they are sent in this order."""
        # The other marks would make the reference leave out steps.
        steps = [each.step if each.step.mark == TIMES_OUT else replace(each.step, mark=None) for each in statements]
        traces = self.reference.traces(self.difference.schedule.with_steps(steps))
        return any(matches(trace, statements) for trace in traces)


def matches(trace, statements):
    unsent, running, outcomes = list(range(len(statements))), {}, {}
    for event in trace:
        at = next((at for at in unsent if statements[at].session == event.step.session), None)
        if at is None or statements[at].sql != event.step.sql or event.is_cut:
            # The rollbacks that follow a schedule would end every wait.
            break
        unsent.remove(at)
        running[event.step.session] = at
        outcomes |= {at: WAITS} | {running[name]: outcome for name, outcome in event.finished.items()}

    def agrees(statement, outcome):
        if outcome == WAITS and statement.step.mark == NEED_NOT_WAIT:
            return not statement.outcome.text.startswith("ERROR")
        return statement.outcome == outcome

    return all(agrees(each, outcomes.get(at)) for at, each in enumerate(statements) if each.outcome)


def is_open(transaction):
    return transaction[0].sql == "BEGIN" and transaction[-1].sql not in ("COMMIT", "ROLLBACK")


def transactions(statements, session):
    """Returns the statements of a session, with one list for each transaction."""
    found = []
    for statement in (each for each in statements if each.session == session):
        if not found or not is_open(found[-1]):
            found.append([])
        found[-1].append(statement)
    return found


def added(session, *texts):
    return [Statement(Step(session, sql)) for sql in texts]


def rows_named(pattern, statements):
    """Returns the table and the primary key, which are the groups of `pattern`, of the statements that match it."""
    return {match.groups() for each in statements if (match := re.match(pattern, each.sql))}


def known(recognizes):
    KNOWN[recognizes.__name__] = recognizes
    return recognizes


def name_of(difference, reference):
    """Returns the name of a known difference, or `None`."""
    case = Case(difference, reference)
    return next((name for name, recognizes in KNOWN.items() if recognizes(case)), None)


@known
def duplicate_key_without_waiting(case):
    """A statement that meets a duplicate key does not wait for an uncommitted update of that row which keeps the key.
    PostgreSQL waits, and then gives the same result, whether the update commits or not. If its wait completes a
    deadlock, there is none here."""

    def holds_after(ending, duplicate):
        # The statements that are still waiting come after this one.
        earlier = [each for each in case.without([duplicate]) if each.outcome not in (None, WAITS)]
        others = sorted({each.session for each in earlier} - {duplicate.session})
        endings = [Statement(Step(name, ending)) for name in others if is_open(transactions(earlier, name)[-1])]
        return case.confirms([*(replace(each, outcome=None) for each in earlier), *endings, duplicate])

    effects = {Outcome("ERROR 23505"): [FAILING], Outcome("INSERT 0 0"): []}
    return case.difference.expected in (None, DEADLOCK) and any(
        holds_after("COMMIT", each)
        and holds_after("ROLLBACK", each)
        and case.confirms([*case.without([each]), *added(each.session, *effects[each.outcome])])
        for each in case.recent()
        if each.outcome in effects
    )


@known
def key_share_does_not_wait(case):
    """FOR KEY SHARE with NOWAIT or SKIP LOCKED does not wait for a row that an open transaction has updated and then
    locked or deleted. PostgreSQL waits there, although it does not for any stronger lock."""
    own = case.differing
    stronger = re.sub("FOR KEY SHARE (NOWAIT|SKIP LOCKED)", r"FOR SHARE \1", own.sql)
    if stronger == own.sql or case.difference.expected:
        return False
    return case.confirms([*case.without([own]), replace(own, step=replace(own.step, sql=stronger))])


@known
def key_share_returns_newest_version(case):
    """If FOR KEY SHARE waits, and another of its rows is updated meanwhile without a change of its keys, the statement
    checks and returns the new version, as it does with any stronger lock. PostgreSQL returns the old version."""
    own = case.differing
    stronger = replace(own, step=replace(own.step, sql=own.sql.replace("FOR KEY SHARE", "FOR SHARE")))
    if stronger == own or own.sent == own.ended or not (case.difference.expected and case.difference.actual):
        return False
    return case.confirms([stronger if each == own else each for each in case.statements])


@known
def reinserted_row_is_rechecked(case):
    """A row is identified by its primary key. If it is deleted while a statement waits for it, and another row gets the
    same key, the statement continues with the new row. PostgreSQL skips it."""
    concurrent = list(filter(case.is_concurrent, case.statements))
    removed = rows_named(r"(?:DELETE FROM|UPDATE) (\w+) (?:SET id = \d+ )?WHERE id = (\d+)", concurrent)
    inserted = rows_named(r"INSERT INTO (\w+) VALUES \((\d+)", concurrent)
    moved_in = rows_named(r"UPDATE (\w+) SET id = (\d+)", concurrent)
    waiters = [each for each in case.recent() if each.sent < case.last]
    if case.differing not in waiters or not removed & (inserted | moved_in):
        return False

    def sent_late(statement):
        """Returns a statement that sees the reinserted rows, but none of the other new ones."""
        new = sorted((table, key) for table, key in inserted - removed if table in statement.sql)
        hidden = "".join(f"{table}.id <> {key} AND " for table, key in new)
        is_scan = statement.step.mark == UNORDERED and not statement.sql.startswith("INSERT")
        sql = statement.sql.replace(" WHERE ", f" WHERE {hidden}", 1) if is_scan else statement.sql
        return replace(statement, step=Step(statement.session, sql))

    orders = itertools.permutations(map(sent_late, waiters))
    return any(case.confirms([*case.without(waiters), *order]) for order in orders)


@known
def moved_row_is_not_locked(case):
    """If a statement waits for a row that it selects by primary key, and the key changes, the statement skips the row.
    PostgreSQL does too, but keeps a lock on the row under its new key, for which others then wait."""
    moved = rows_named(r"UPDATE (\w+) SET id = \d+ WHERE id = (\d+)$", case.statements)

    def has_skipped(statement):
        is_empty = statement.outcome and statement.outcome.text.endswith(" 0")
        row = rows_named(r"(?:UPDATE|.*? FROM) (\w+) .*?WHERE id = (\d+)", [statement])
        return statement.sent < statement.ended and is_empty and row & moved

    skipped = list(filter(has_skipped, case.without([case.differing])))
    return bool(skipped) and case.confirms(case.without(skipped))


@known
def deadlock_ends_whole_transaction(case):
    """The victim of a deadlock can lose its whole transaction with all its locks if it waits in a plain read. In
    PostgreSQL, it can always continue from a savepoint."""

    def is_victim(statement):
        # Another member can continue before the victim has received its error.
        is_unreported = not statement.outcome and statement.session in case.difference.possible_victims
        is_possible = statement.ended < case.last or statement.session in case.difference.possible_victims
        is_plain_read = statement.sql.startswith("SELECT") and " FOR " not in statement.sql
        return is_plain_read and (is_unreported or (statement.outcome == DEADLOCK and is_possible))

    def has_lost_transaction(victim):
        own = case.transaction(victim)
        earlier, later = own[: own.index(victim)], own[own.index(victim) + 1 :]
        has_savepoint = any(each.sql.startswith("SAVEPOINT") for each in earlier)
        stays_failed = all(each.outcome in (DEADLOCK, Outcome("ERROR 25P02"), Outcome("ROLLBACK")) for each in later)
        rollback = Statement(Step(victim.session, "ROLLBACK"), sent=victim.ended)
        rewritten = sorted([*case.without([victim, *later]), rollback], key=lambda each: each.sent)
        return has_savepoint and stays_failed and case.confirms(rewritten)

    return any(map(has_lost_transaction, filter(is_victim, case.statements)))


@known
def deadlock_is_retried(case):
    """If the victim of a deadlock is the first statement of its transaction, the server repeats that statement, and no
    client gets an error."""
    is_first = lambda victim: all(re.match("BEGIN|SAVEPOINT", each.sql) for each in case.transaction(victim)[:-1])
    victims = [each for each in case.recent() if each.session in case.difference.possible_victims and is_first(each)]
    return any(case.confirms([*case.without([victim]), victim]) for victim in victims)


@known
def grant_blocks_no_change(case):
    """A schema change does not wait for an uncommitted GRANT on its table. PostgreSQL waits for the catalog row, and
    fails with "tuple concurrently updated" if the GRANT commits."""
    grants = [each for each in case.statements if each.sql.startswith("GRANT") and case.is_concurrent(each)]
    is_change = re.match("ALTER|CREATE|DROP|TRUNCATE", case.differing.sql)
    return bool(is_change and grants) and not case.difference.expected and case.confirms(case.without(grants))
