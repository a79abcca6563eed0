"""Runs a schedule on the system under test, and checks that it follows one of PostgreSQL's traces.

After each step, the statements that finished in PostgreSQL must finish with the same outcome, and no others may. A
statement that waits in PostgreSQL must be seen waiting for a lock before the next step starts. Some waits are not
visible, so a statement that is still running after `patience` seconds also counts as waiting.
"""

import dataclasses
import time

from schedule import NEED_NOT_WAIT, Schedule, Step
from sessions import DEADLOCK, Outcome, Workspace, receive
from tables import TABLES

POLL_SECONDS = 0.02


@dataclasses.dataclass
class Difference:
    """The first statement that did not behave as in PostgreSQL. An outcome of `None` means that it was waiting."""

    schedule: Schedule
    step: Step
    expected: Outcome | None
    actual: Outcome | None
    # Every step up to the difference, with the outcomes that followed it.
    history: list[tuple[Step, dict[str, Outcome]]]
    # The sessions that PostgreSQL may fail with 40P01 after the last of these steps.
    possible_victims: set[str]

    @property
    def kind(self):
        """Returns a description without the details that change when the schedule is shrunk."""
        if self.expected and self.actual and "ERROR" not in self.expected.text + self.actual.text:
            return "returns another result"
        describe = lambda outcome: outcome.text if "ERROR" in outcome.text else "success"
        actual, expected = (describe(outcome) if outcome else "a wait" for outcome in (self.actual, self.expected))
        return f"{actual} instead of {expected}"

    def __str__(self):
        lines = []
        for step, outcomes in self.history:
            others = [f"{name} resumes: {outcome.text}" for name, outcome in outcomes.items() if name != step.session]
            own = outcomes[step.session].text if step.session in outcomes else "waits"
            lines.append(f"#   {str(step):<80} => {'; '.join([own, *others])}")
        lines.append(f"# `{self.step}`\n#   PostgreSQL: {self.expected or 'waits'}")
        lines.append(f"#   this run:   {self.actual or 'waits'}")
        return "\n".join([str(self.schedule), "# What happened:", *lines])


@dataclasses.dataclass
class Verdict:
    difference: Difference | None = None
    steps: int = 0
    waits: int = 0
    # Waits that were assumed after `patience` seconds.
    unseen_waits: int = 0
    deadlocks: int = 0
    # Schema changes that returned while they still wait in PostgreSQL.
    early_changes: int = 0
    is_cut: bool = False
    # The name of the difference, if it is a known one.
    known: str | None = None


class Run:
    def __init__(self, subject, schedule, timeout):
        self.subject, self.schedule, self.timeout = subject, schedule, timeout
        self.sessions = subject.workspace.prepare(schedule)
        self.waits = subject.lock_waits.observe(subject.workspace, self.sessions, TABLES[schedule.tables])
        # The steps that have not finished in PostgreSQL, and the outcomes that no event has accounted for yet.
        self.running, self.outcomes = {}, {}
        self.history, self.verdict = [], Verdict()

    def follow(self, traces):
        for position in range(max(map(len, traces))):
            if any(len(trace) == position for trace in traces):
                break
            step = traces[0][position].step
            traces = [trace for trace in traces if trace[position].step == step]
            matching = self.run_step(step, [trace[position] for trace in traces])
            self.verdict.is_cut = any(event.is_cut for event in matching)
            if self.verdict.is_cut or not matching:
                self.subject.workspace.terminate()
                break
            traces = [trace for trace in traces if trace[position] in matching]
            for name in matching[0].finished:
                del self.running[name]
                self.verdict.deadlocks += self.outcomes.pop(name) == DEADLOCK
        return self.verdict

    def contradictions(self, event):
        """Returns the sessions whose outcomes rule out `event`."""
        may_finish = lambda name: event.is_cut or self.running[name].mark == NEED_NOT_WAIT
        is_wrong = lambda name, got: event.finished[name] != got if name in event.finished else not may_finish(name)
        return [name for name, outcome in self.outcomes.items() if is_wrong(name, outcome)]

    def run_step(self, step, events):
        """Returns the events that describe what followed `step`. If there is none, records the difference."""
        self.running[step.session] = step
        self.history.append((step, {}))
        self.verdict.steps += 1
        started = last_outcome = time.monotonic()
        self.sessions[step.session].send(step.sql, self.schedule.protocol)
        while True:
            if outcomes := receive(self.sessions, POLL_SECONDS):
                self.outcomes |= outcomes
                self.history[-1][1].update(outcomes)
                last_outcome = time.monotonic()
            possible = [event for event in events if not self.contradictions(event)]
            if not possible:
                closest = min(events, key=lambda event: len(self.contradictions(event)))
                return self.differ(self.contradictions(closest)[0], closest, events)
            complete = [event for event in possible if event.finished.keys() <= self.outcomes.keys()]
            if not complete:
                if time.monotonic() - last_outcome > self.timeout:
                    return self.differ(min(possible[0].finished.keys() - self.outcomes.keys()), possible[0], events)
                continue
            new_waits = complete[0].new_waits - self.outcomes.keys()
            is_seen = self.waits.includes(new_waits, started) if new_waits else len(complete) == len(possible)
            if is_seen or time.monotonic() - last_outcome > self.subject.patience:
                self.verdict.waits += len(new_waits)
                self.verdict.unseen_waits += 0 if is_seen else len(new_waits)
                self.verdict.early_changes += step.session in complete[0].new_waits - new_waits
                return complete

    def differ(self, name, closest, events):
        expected, actual = closest.finished.get(name), self.outcomes.get(name)
        victims = {victim for event in events for victim, outcome in event.finished.items() if outcome == DEADLOCK}
        self.verdict.difference = Difference(self.schedule, self.running[name], expected, actual, self.history, victims)
        return []


class Subject:
    """A database on the system under test."""

    def __init__(self, stack, dsns, lock_waits, patience):
        self.workspace, self.lock_waits, self.patience = Workspace(stack, dsns), lock_waits, patience

    def check(self, schedule, traces, timeout):
        """Returns the `Verdict`. A statement that should finish differs if it takes more than `timeout` seconds."""
        return Run(self, schedule, timeout).follow(traces)
