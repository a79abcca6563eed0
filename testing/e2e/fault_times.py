"""Decides which SQL errors the injected faults explain."""

import contextlib
import math
import time

# How long after its end a fault may still cause errors: leaders are elected, and connections are established again.
RECOVERY_SECONDS = 10
# An unknown outcome, a terminated session, and an unreachable range.
FAULT_ERRORS = {"40003", "57P01", "58000"}


class FaultTimes:
    """One thread injects faults, one at a time. Any thread may ask about an error."""

    def __init__(self):
        self._end = -math.inf

    @contextlib.contextmanager
    def fault(self):
        """Records that a node is down, paused, unhealthy or cut off for the duration of a `with` block."""
        self._end = math.inf
        yield
        self._end = time.monotonic()

    def is_unexplained(self, sqlstate, began, level="SERIALIZABLE"):
        """Returns whether only a fault may cause the error, and none was near its transaction.

        The transaction had the isolation `level`, and ran from the `time.monotonic()` in `began` until now.
        """
        needs_fault = sqlstate in FAULT_ERRORS or (sqlstate == "40001" and level == "READ COMMITTED")
        return needs_fault and began > self._end + RECOVERY_SECONDS
