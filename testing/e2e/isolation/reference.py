"""Finds every behaviour that PostgreSQL allows for a schedule.

PostgreSQL leaves three things to chance. Each is put under control, and the schedule runs once per combination:

- Which of the statements that are unblocked together runs first. A backend that waits for a lock is stopped with
  SIGSTOP until it is chosen to continue.
- Which member of a deadlock fails. The deadlock detector is turned off. The chosen victim is cancelled instead, which
  has the same effect on its transaction.
- The order in a wait queue, because the waiters for a row race for its new version. A statement is sent later, just
  after another one that had queued behind it.
"""

import dataclasses
import os
import signal
import time

from cluster import require
from schedule import NEED_NOT_WAIT, TIMES_OUT, UNORDERED, Step
from sessions import DEADLOCK, OBSERVER, TIMEOUT_SECONDS, Outcome, Workspace, receive
from tables import TABLES

# A run is cut short once the product of its numbers of alternatives exceeds this. That bounds the number of runs.
RUNS_MAX = 24
QUEUE_ORDERS_MAX = 16
# PostgreSQL's lock modes, and for each the positions of those that conflict with it (manual, table 13.2).
MODES = "AccessShare RowShare RowExclusive ShareUpdateExclusive Share ShareRowExclusive Exclusive AccessExclusive"
CONFLICTS = ["7", "67", "4567", "34567", "23567", "234567", "1234567", "01234567"]
LOCKS = """SELECT pid, (locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid)::text,
    mode, granted FROM pg_locks"""


@dataclasses.dataclass(frozen=True)
class Event:
    """A step, and what happened until every session was idle or blocked.

    `finished` has the outcomes by session, and `new_waits` the sessions that have begun to wait for another lock. If
    `is_cut`, the run ends here because PostgreSQL's alternatives are unknown, and more statements may have finished.
    """

    step: Step
    finished: dict[str, Outcome]
    new_waits: frozenset[str] = frozenset()
    is_cut: bool = False


class Cut(Exception):
    """The alternatives cannot be enumerated from here on."""


class Choices:
    """Enumerates the sequences of choices depth first. Each run repeats a prefix of the previous one."""

    def __init__(self):
        self.prefix, self.made, self.product = None, [], 1

    def choose(self, options):
        self.product *= len(options)
        if self.product > RUNS_MAX:
            raise Cut
        index = self.prefix[len(self.made)] if len(self.made) < len(self.prefix) else 0
        require(index < len(options), "PostgreSQL behaved differently in two runs with the same choices")
        self.made.append((index, len(options)))
        return sorted(options)[index]

    def advance(self):
        """Prepares the next run. Returns false if there is none."""
        is_first = self.prefix is None
        while self.made and self.made[-1][0] + 1 == self.made[-1][1]:
            self.made.pop()
        self.prefix, self.made, self.product = [index for index, _ in self.made], [], 1
        if self.prefix:
            self.prefix[-1] += 1
        return is_first or bool(self.prefix)


def on_cycles(edges):
    """Returns the nodes that can reach themselves. `edges` maps each node to the set of its successors."""
    reachable = {node: set(successors) for node, successors in edges.items()}
    for via in reachable:
        for successors in reachable.values():
            if via in successors:
                successors |= reachable[via]
    return {node for node, successors in reachable.items() if node in successors}


def conflict(mode, other):
    first, second = (MODES.split().index(name.removesuffix("Lock")) for name in (mode, other))
    return str(second) in CONFLICTS[first]


class Run:
    """One run of a schedule. At most one backend is running at any time.

    `delays` has pairs of positions: the first step is sent only after the second. Until then, the run must look like
    one of the traces `known`.
    """

    def __init__(self, workspace, schedule, choices, delays, known):
        self.workspace, self.schedule, self.choices = workspace, schedule, choices
        self.delays, self.known = delays, known
        self.sessions = workspace.prepare(schedule)
        self.names = {session.pid: name for name, session in self.sessions.items()}
        # The steps of the stopped and the delayed sessions, and the sessions that block each of the stopped ones.
        self.waiting, self.blockers = {}, {}
        self.events, self.finished, self.new_waits = [], {}, set()
        # The delays that would reorder a wait queue of this run, and the traces that cannot be produced on purpose.
        self.reorderings, self.alternatives = [], []

    def traces(self):
        """Runs the schedule. Returns its events and their alternatives, or nothing if a delay had a visible effect."""
        is_complete = False
        try:
            for position, step in enumerate(self.steps()):
                self.events.append(self.run_step(position, step))
                if any(position <= until for _, until in self.delays) and not any(map(self.resembles, self.known)):
                    return []
                if self.events[-1].is_cut:
                    break
            else:
                is_complete = True
            return [self.events, *self.alternatives]
        finally:
            for name in list(self.waiting):
                self.resume(name)
            if not is_complete:
                self.workspace.terminate()

    def resembles(self, trace):
        visible = lambda events: [(event.step, event.finished, event.is_cut) for event in events]
        return visible(self.events) == visible(trace[: len(self.events)])

    def run_step(self, position, step):
        self.finished, self.new_waits = {}, set()
        try:
            if position in dict(self.delays):
                self.waiting[step.session] = step
                self.new_waits.add(step.session)
            else:
                self.start(step)
            new_waits = set(self.new_waits)
            for first in (first for first, until in self.delays if until == position):
                self.start(self.waiting.pop(self.events[first].step.session))
            self.new_waits = new_waits
            self.settle()
        except Cut:
            return Event(step, {}, is_cut=True)
        for name in sorted(self.blockers.get(step.session, set()) & self.waiting.keys()):
            first = max(earlier for earlier, event in enumerate(self.events) if event.step.session == name)
            self.reorderings.append((first, position))
        return Event(step, self.finished, frozenset(self.new_waits & self.waiting.keys()))

    def start(self, step):
        self.sessions[step.session].send(step.sql, self.schedule.protocol)
        self.run_until_blocked(step)
        if self.finished.get(step.session) == DEADLOCK:
            # PostgreSQL rejects the second of two lock upgrades at once, but the first could be the victim as well.
            self.alternatives += [[*self.events, Event(step, {name: DEADLOCK}, is_cut=True)] for name in self.waiting]

    def steps(self):
        """Yields the next step, which depends on the sessions that are waiting."""
        remaining = list(self.schedule.steps)
        endings = [Step(name, "ROLLBACK") for name in self.schedule.sessions]
        if any("advisory_lock" in step.sql for step in remaining):
            endings += [Step(name, "SELECT pg_advisory_unlock_all()") for name in self.schedule.sessions]
        remaining += endings
        while remaining:
            heads = {}
            for step in remaining:
                if step.session not in self.waiting:
                    heads.setdefault(step.session, step)
            require(heads, f"all sessions wait without a deadlock in\n{self.schedule}")
            allowed = next(filter(self.may_run, heads.values()), None)
            # If no step may run, one is left out, so that the blocking transaction reaches its end.
            step = allowed or next((heads[name] for name in heads if self.is_blocker(name)), None)
            require(step, f"no step can run in\n{self.schedule}")
            remaining.remove(step)
            if allowed and (step.sql != "ROLLBACK" or self.sessions[step.session].is_in_transaction):
                yield step
        for table in TABLES[self.schedule.tables].names:
            yield Step(OBSERVER, f"SELECT * FROM {table}")

    def is_blocker(self, name):
        return any(name in blockers for blockers in self.blockers.values())

    def may_run(self, step):
        marks = {waiting.mark for waiting in self.waiting.values()}
        if UNORDERED in marks and not step.is_independent:
            return False
        if NEED_NOT_WAIT in marks and not self.is_blocker(step.session):
            return False
        return step.mark not in (UNORDERED, NEED_NOT_WAIT) or not self.waiting

    def read_blockers(self, names):
        pids = [self.sessions[name].pid for name in names]
        query = f"SELECT pid, pg_blocking_pids(pid) FROM unnest(ARRAY{pids}::int[]) AS pid"
        rows = self.workspace.observer.connection.execute(query) if pids else []
        return {self.names[pid]: {self.names[other] for other in blockers} for pid, blockers in rows}

    def run_until_blocked(self, step):
        name, deadline = step.session, time.monotonic() + TIMEOUT_SECONDS
        while not (finished := receive({name: self.sessions[name]}, 0.005)):
            require(time.monotonic() < deadline, f"PostgreSQL neither finishes nor blocks `{step}`")
            if name != OBSERVER and step.mark != TIMES_OUT and self.read_blockers([name])[name]:
                os.kill(self.sessions[name].pid, signal.SIGSTOP)
                self.waiting[name] = step
                self.new_waits.add(name)
                return
        if finished[name].text == "ERROR XX000":
            # Concurrent changes of one catalog row fail with "tuple concurrently updated", which is no model.
            raise Cut
        self.finished |= finished

    def resume(self, name):
        os.kill(self.sessions[name].pid, signal.SIGCONT)
        return self.waiting.pop(name)

    def settle(self):
        """Continues unblocked sessions and breaks deadlocks, until neither is left."""
        while True:
            stopped = [name for name in self.waiting if self.sessions[name].is_running]
            self.blockers = self.read_blockers(stopped)
            if unblocked := [name for name, blockers in self.blockers.items() if not blockers]:
                self.run_until_blocked(self.resume(self.choices.choose(unblocked)))
            elif members := on_cycles(self.blockers):
                if members != on_cycles(self.holders()):
                    # PostgreSQL may reorder a wait queue instead of choosing a victim.
                    raise Cut
                victim = self.choices.choose(members)
                self.workspace.execute(f"SELECT pg_cancel_backend({self.sessions[victim].pid})")
                self.run_until_blocked(dataclasses.replace(self.resume(victim), mark=TIMES_OUT))
                self.finished[victim] = DEADLOCK
            else:
                return

    def holders(self):
        """Returns the sessions that hold a lock that each session waits for, without those that are only queued."""
        locks = [lock for lock in self.workspace.execute(LOCKS) if lock[0] in self.names]
        holders = {name: set() for name in self.waiting}
        for waiter, wanted, mode, _ in (lock for lock in locks if not lock[3]):
            for holder, held, held_mode, granted in locks:
                if granted and holder != waiter and held == wanted and conflict(mode, held_mode):
                    holders[self.names[waiter]].add(self.names[holder])
        return holders


class Reference:
    """A database on a PostgreSQL server whose processes this process may signal."""

    def __init__(self, stack, dsn):
        self.workspace = Workspace(stack, [dsn], "SET deadlock_timeout = '1h'")

    def traces(self, schedule):
        """Returns the distinct lists of events that `schedule` can produce."""
        traces, orders = [], [()]
        # The loop appends to the list over which it runs.
        for delays in orders:
            choices = Choices()
            while choices.advance():
                run = Run(self.workspace, schedule, choices, delays, traces)
                traces += [trace for trace in run.traces() if trace not in traces]
                for first, until in run.reorderings:
                    order = (*(delay for delay in delays if delay[0] != first), (first, until))
                    if order not in orders and len(orders) < QUEUE_ORDERS_MAX:
                        orders.append(order)
        return traces
