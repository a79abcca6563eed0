#!/usr/bin/env python3
"""Tests that the checks of the soak test accept a correct history and reject one with an anomaly. Needs no cluster."""

import pathlib
import tempfile
import time
import types
import unittest

import load_etcd
import server_pb2
import trends
from cluster import Failed
from fault_times import RECOVERY_SECONDS, FaultTimes
from load_queue import SLOTS, check_tasks
from soak_cluster import Journal
from window import Lost, Window

WINDOW = Window(b"w/", writers=1, size=3, value_bytes=8)


def replay(numbers, skipped=()):
    """Applies the transactions `numbers` as a watcher does, except for the keys `skipped`, and returns the rows."""
    rows = {}
    for number in numbers:
        for key, value in WINDOW.writes(0, number).items():
            if key not in skipped:
                previous = rows.pop(key, None)
                rows |= {key: value} if value else {}
                WINDOW.check_event(rows, key, previous)
    return rows


class Windows(unittest.TestCase):
    def test_snapshot_may_be_newer_than_the_acknowledged_writes(self):
        for acknowledged in (0, 4, 5):
            WINDOW.check_snapshot(replay(range(1, 6)), [acknowledged])

    def test_missing_writes_are_lost(self):
        rows = replay(range(1, 6))
        self.assertRaisesRegex(Lost, "^2 ", WINDOW.check_snapshot, rows, [7])
        self.assertRaisesRegex(Lost, "^1 ", WINDOW.check_snapshot, rows | {WINDOW.key(0, 4): b"other"}, [5])

    def test_deleted_key_must_not_return(self):
        rows = replay(range(1, 6)) | replay([1]) | {WINDOW.head(0): b"5"}
        self.assertRaisesRegex(Failed, "deleted or never", WINDOW.check_snapshot, rows, [5])

    def test_watcher_must_see_each_change_once_and_in_order(self):
        for numbers in ([1, 3], [1, 2, 2], [2, 1]):
            self.assertRaises(Failed, replay, numbers)
        self.assertRaises(Failed, replay, [1, 2], skipped=[WINDOW.key(0, 2)])


class EtcdCache(unittest.TestCase):
    @staticmethod
    def follow(*revisions):
        """Applies puts of one key, each given as its revision and that of the previous value."""
        events = [{"kv": {"mod_revision": at, "version": 1}, "prev_kv": {"mod_revision": old}} for at, old in revisions]
        load_etcd.Cache(1).apply(server_pb2.WatchResponse(events=events).events)

    def test_revisions_must_be_consecutive(self):
        self.follow((2, 0), (3, 2))
        for wrong in ((4, 2), (1, 2), (3, 0)):
            self.assertRaises(Failed, self.follow, (2, 0), wrong)


class Tasks(unittest.TestCase):
    def test_task_is_either_complete_or_queued(self):
        check_tasks({0, 2}, {1, 3}, count=4)
        check_tasks(set(range(5, SLOTS + 5)), set(), count=SLOTS + 5)
        self.assertRaises(Lost, check_tasks, {0, 2}, {3}, count=4)
        self.assertRaises(Lost, check_tasks, {0, 1}, {2}, count=4)
        self.assertRaisesRegex(Failed, "still in the queue", check_tasks, {0, 1}, {1}, count=2)


class Trends(unittest.TestCase):
    @staticmethod
    def exceeded(**columns):
        """Returns the columns that fail in two hours, if each is a function of the minute."""
        samples = [{"minute": at} | {name: value(at) for name, value in columns.items()} for at in range(1, 121)]
        return [trend.column for trend in trends.compare(samples) if not trend.is_ok]

    def test_warm_up_and_spikes_are_accepted(self):
        self.assertEqual(self.exceeded(node1_heap_mib=lambda at: 5 * min(at, 40) + 500 * (at % 50 == 0)), [])

    def test_leaks_and_slow_downs_are_found(self):
        leaks = {"node1_heap_mib": lambda at: 120 + at, "node1_fds": lambda at: 70 + at}
        slow_downs = {"node_cores": lambda at: 0.2 + at / 200, "queue_per_second": lambda at: 120 - at / 2}
        self.assertEqual(self.exceeded(**leaks, **slow_downs), [*leaks, *slow_downs])

    def test_only_tpcc_explains_growth(self):
        size = lambda at: 50 + at / 2
        self.assertEqual(self.exceeded(range_mib=size, tpcc_transactions=lambda at: 300 * at), [])
        self.assertEqual(self.exceeded(range_mib=size, tpcc_transactions=lambda at: 0), ["range_mib"])


class SqlErrors(unittest.TestCase):
    def test_unavailability_is_a_problem_unless_it_is_near_a_fault(self):
        journal, began = Journal(None), time.monotonic()
        journal.say = lambda _: None
        problems_after = lambda began: journal.sql_error("SQL", "58000", began, "") or journal.problems.total()
        self.assertEqual(problems_after(began), 1)
        with journal.faults.fault():
            self.assertEqual(problems_after(began), 1)
        self.assertEqual(problems_after(began + RECOVERY_SECONDS - 1), 1)
        self.assertEqual(problems_after(time.monotonic() + RECOVERY_SECONDS + 1), 2)

    def test_conflict_needs_a_fault_only_at_read_committed(self):
        self.assertTrue(FaultTimes().is_unexplained("40001", time.monotonic(), "READ COMMITTED"))
        self.assertFalse(FaultTimes().is_unexplained("40001", time.monotonic(), "REPEATABLE READ"))


class Logs(unittest.TestCase):
    def test_errors_and_raw_output_are_problems(self):
        with tempfile.TemporaryDirectory() as directory:
            journal, log = Journal(None), pathlib.Path(directory) / "node1.log"
            journal.say = lambda _: None
            entries = [f'{{"level": "{level}", "fields": {{"message": "m"}}}}\n' for level in ("INFO", "WARN", "ERROR")]
            log.write_text("".join(entries) + 'Aborted\n{"level": "IN')
            for _ in range(2):
                journal.read_logs(types.SimpleNamespace(nodes=[types.SimpleNamespace(log=log)]))
        self.assertEqual((list(journal.problems.values()), journal.warnings), ([1, 1], {"m": 1}))


if __name__ == "__main__":
    unittest.main()
