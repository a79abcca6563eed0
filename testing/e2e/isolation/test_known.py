#!/usr/bin/env python3
"""Tests that each known difference is recognized with its correct result, and not with a wrong one. Needs no server.

PostgreSQL's traces come from recorded.txt. With UPDATE=1, they come from a server, and that file is written again.
"""

import contextlib
import dataclasses
import hashlib
import os
import pathlib
import unittest

import known
from compare import start_postgres
from reference import Event, Reference
from schedule import Schedule, parse
from sessions import Outcome
from subject import Difference

RECORDED = pathlib.Path(__file__).with_name("recorded.txt")


def parse_history(text):
    """Parses lines such as `a: COMMIT => a: COMMIT; b: UPDATE 1`. Without outcomes, a line ends with the arrow."""
    history = []
    for line in text.strip().splitlines():
        step, outcomes = line.split(" =>")
        (schedule,) = parse(f"schedule example tables=any protocol=simple\n{step}")
        pairs = [outcome.strip().split(": ") for outcome in outcomes.split(";") if outcome]
        history.append((schedule.steps[0], {name: Outcome(text) for name, text in pairs if text != "waits"}))
    return history


class Recording:
    """Stands for a `Reference`. Each paragraph of the file has the hash of a schedule, and then one trace."""

    def __init__(self, reference):
        self.reference, self.paragraphs = reference, [] if reference else RECORDED.read_text().strip().split("\n\n")

    def traces(self, schedule):
        title = f"{schedule.tables} {hashlib.sha256(str(schedule).encode()).hexdigest()[:8]}\n"
        recorded = lambda: [each.removeprefix(title) for each in self.paragraphs if each.startswith(title)]
        if not recorded():
            assert self.reference, f"run this test with UPDATE=1 to record\n{schedule}"
            line = lambda it: f"{it.step} =>" + ";".join(f" {name}: {got.text}" for name, got in it.finished.items())
            for trace in self.reference.traces(schedule):
                events = [event for event in trace if event.step.session in schedule.sessions and not event.is_cut]
                self.paragraphs.append(title + "\n".join(map(line, events)))
        return [[Event(*entry) for entry in parse_history(text)] for text in recorded()]


@dataclasses.dataclass
class Example:
    """A history in which `?` stands for the outcome of b that differs from PostgreSQL's, which is `expected`."""

    history: str
    expected: str | None
    correct: str | None
    wrong: list[str]
    victims: str = ""
    tables: str = "items"

    def difference(self, actual):
        history = parse_history(self.history.replace("?", actual))
        schedule = Schedule("example", self.tables, "simple", tuple(step for step, _ in history))
        step = [step for step in schedule.steps if step.session == "b"][-1]
        expected = self.expected and Outcome(self.expected)
        return Difference(schedule, step, expected, history[-1][1].get("b"), history, set(self.victims))


EXAMPLES = {
    "duplicate_key_without_waiting": Example(
        """a: BEGIN => a: BEGIN
        a: UPDATE items SET v = 0 WHERE id = 1 => a: UPDATE 1
        b: INSERT INTO items VALUES (1, 0, 0) => b: ?""",
        expected=None,
        correct="ERROR 23505",
        wrong=["INSERT 0 0", "INSERT 0 1"],
    ),
    "key_share_does_not_wait": Example(
        """a: BEGIN => a: BEGIN
        a: UPDATE items SET v = 0 WHERE id = 1 => a: UPDATE 1
        a: SELECT id FROM items WHERE id = 1 FOR UPDATE => a: SELECT 1 (1)
        b: SELECT id FROM items WHERE id = 1 FOR KEY SHARE NOWAIT => b: ?""",
        expected=None,
        correct="ERROR 55P03",
        wrong=["SELECT 1 (1)", "SELECT 0"],
    ),
    "key_share_returns_newest_version": Example(
        """a: BEGIN => a: BEGIN
        a: DELETE FROM items WHERE id = 1 => a: DELETE 1
        a: UPDATE items SET v = v + 1 WHERE id = 2 => a: UPDATE 1
        b: SELECT v FROM items ORDER BY id FOR KEY SHARE =>
        a: COMMIT => a: COMMIT; b: ?""",
        expected="SELECT 2 (20) (30)",
        correct="SELECT 2 (21) (30)",
        wrong=["SELECT 3 (10) (21) (30)", "SELECT 1 (30)", "waits"],
    ),
    "reinserted_row_is_rechecked": Example(
        """a: BEGIN => a: BEGIN
        a: DELETE FROM items WHERE id = 1 => a: DELETE 1
        a: INSERT INTO items VALUES (1, 100, 1) => a: INSERT 0 1
        a: INSERT INTO items VALUES (4, 400, 1) => a: INSERT 0 1
        b: UPDATE items SET v = v + 1 WHERE w = 1 RETURNING v -- unordered =>
        a: COMMIT => a: COMMIT; b: ?""",
        expected="UPDATE 1 (21)",
        correct="UPDATE 2 (101) (21)",
        wrong=["UPDATE 2 (11) (21)", "UPDATE 1 (101)", "UPDATE 3 (101) (21) (401)", "ERROR 23505", "waits"],
    ),
    "moved_row_is_not_locked": Example(
        """a: BEGIN => a: BEGIN
        a: UPDATE items SET id = 4 WHERE id = 1 => a: UPDATE 1
        c: BEGIN => c: BEGIN
        c: DELETE FROM items WHERE id = 1 =>
        a: COMMIT => a: COMMIT; c: DELETE 0
        b: UPDATE items SET v = v + 1 WHERE id = 4 RETURNING v => b: ?""",
        expected=None,
        correct="UPDATE 1 (11)",
        wrong=["UPDATE 0", "UPDATE 1 (10)"],
    ),
    "deadlock_ends_whole_transaction": Example(
        """b: BEGIN => b: BEGIN
        b: LOCK TABLE s.u => b: LOCK TABLE
        a: BEGIN => a: BEGIN
        a: UPDATE s.t SET v = 100 WHERE id = 1 => a: UPDATE 1
        a: SAVEPOINT p => a: SAVEPOINT
        a: SELECT id FROM s.u =>
        b: UPDATE s.t SET v = v + 1 WHERE id = 1 RETURNING v => a: ERROR 40P01; b: ?""",
        expected=None,
        correct="UPDATE 1 (11)",
        wrong=["UPDATE 1 (101)", "ERROR XX000"],
        victims="ab",
        tables="schema",
    ),
    "deadlock_is_retried": Example(
        """b: BEGIN => b: BEGIN
        b: UPDATE items SET v = 0 WHERE id = 2 => b: UPDATE 1
        a: SELECT id FROM items ORDER BY id FOR UPDATE =>
        b: UPDATE items SET v = v + 1 WHERE id = 1 RETURNING v => b: ?""",
        expected="ERROR 40P01",
        correct="UPDATE 1 (11)",
        wrong=["UPDATE 0", "waits", "UPDATE 1 (11); a: SELECT 3 (1) (2) (3)"],
        victims="ab",
    ),
    "grant_blocks_no_change": Example(
        """a: BEGIN => a: BEGIN
        a: GRANT SELECT ON s.t TO PUBLIC => a: GRANT
        b: TRUNCATE s.t => b: ?""",
        expected=None,
        correct="TRUNCATE TABLE",
        wrong=["ERROR XX000", "ERROR 42P01"],
        tables="schema",
    ),
    "a duplicate key that is being deleted": Example(
        """a: BEGIN => a: BEGIN
        a: DELETE FROM items WHERE id = 1 => a: DELETE 1
        b: INSERT INTO items VALUES (1, 0, 0) => b: ?""",
        expected=None,
        correct=None,
        wrong=["ERROR 23505"],
    ),
    "a lost update beside a reinserted row": Example(
        """a: BEGIN => a: BEGIN
        a: DELETE FROM items WHERE id = 3 => a: DELETE 1
        a: INSERT INTO items VALUES (3, 0, 0) => a: INSERT 0 1
        a: UPDATE items SET v = v + 100 WHERE id = 1 => a: UPDATE 1
        b: UPDATE items SET v = v + 1 WHERE id = 1 RETURNING v =>
        a: COMMIT => a: COMMIT; b: ?""",
        expected="UPDATE 1 (111)",
        correct=None,
        wrong=["UPDATE 1 (11)", "UPDATE 0"],
    ),
    "a change that ignores a writer beside a grant": Example(
        """a: BEGIN => a: BEGIN
        a: GRANT SELECT ON s.t TO PUBLIC => a: GRANT
        a: INSERT INTO s.u VALUES (4) => a: INSERT 0 1
        b: TRUNCATE s.u => b: ?""",
        expected=None,
        correct=None,
        wrong=["TRUNCATE TABLE"],
        tables="schema",
    ),
}


class Recognizers(unittest.TestCase):
    def test_each_one_has_an_example(self):
        self.assertEqual({name for name, it in EXAMPLES.items() if it.correct and it.wrong}, set(known.KNOWN))

    def test_only_the_correct_result_is_recognized(self):
        with contextlib.ExitStack() as stack:
            recording = Recording(Reference(stack, start_postgres(stack)) if os.environ.get("UPDATE") else None)
            for name, example in EXAMPLES.items():
                for actual in filter(None, [example.correct, *example.wrong]):
                    with self.subTest(name, actual=actual):
                        found = known.name_of(example.difference(actual), recording)
                        self.assertEqual(found, name if actual == example.correct else None)
        if recording.reference:
            RECORDED.write_text("\n\n".join(recording.paragraphs) + "\n")


if __name__ == "__main__":
    unittest.main()
