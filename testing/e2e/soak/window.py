"""The data of the KV and etcd workloads, whose correct contents follow from a few counters.

Each writer commits a sequence of transactions. Transaction n puts the writer's key n, deletes its key n - size, and
sets its *head*, a key that sorts after the others, to n. The live data is therefore bounded, any snapshot can be
verified without a history, and the data moves through the key space, so that ranges split in front of it and merge
behind it.
"""

import hashlib

from cluster import Failed, require

HEAD = b"head"


class Lost(Failed):
    """`count` acknowledged writes are missing."""

    def __init__(self, count, description):
        super().__init__(f"{count} acknowledged writes are lost: {description}")
        self.count = count


def require_none_lost(count, description):
    if count:
        raise Lost(count, description)


class Window:
    """The keys below `prefix`. Each of `writers` keeps `size` keys with incompressible values of `value_bytes`."""

    def __init__(self, prefix, writers, size, value_bytes):
        self.prefix, self.writers, self.size, self._value_bytes = prefix, range(writers), size, value_bytes

    def head(self, writer):
        return b"%s%d/%s" % (self.prefix, writer, HEAD)

    def key(self, writer, number):
        return b"%s%d/%010d" % (self.prefix, writer, number)

    def value(self, key):
        return hashlib.shake_128(key).digest(self._value_bytes)

    def writes(self, writer, number):
        """Returns the writes of a transaction in key order, in which the head is last. None is a deletion."""
        deletion = {self.key(writer, number - self.size): None} if number > self.size else {}
        key = self.key(writer, number)
        return deletion | {key: self.value(key), self.head(writer): b"%d" % number}

    def check_snapshot(self, rows, acknowledged):
        """Checks that the dictionary `rows` is the result of at least `acknowledged[writer]` whole transactions."""
        expected = {}
        for writer in self.writers:
            head, wanted = int(rows.get(self.head(writer), 0)), acknowledged[writer]
            require_none_lost(max(0, wanted - head), f"{self.head(writer)} is {head} instead of {wanted}")
            keys = (self.key(writer, number) for number in range(max(0, head - self.size) + 1, head + 1))
            expected |= {key: self.value(key) for key in keys} | ({self.head(writer): b"%d" % head} if head else {})
        missing = [key for key, value in expected.items() if rows.get(key) != value]
        require_none_lost(len(missing), f"these keys are missing or have another value: {missing[:5]}")
        extra = sorted(rows.keys() - expected.keys())
        require(not extra, f"{len(extra)} keys exist that were deleted or never committed: {extra[:5]}")

    def check_event(self, copy, key, previous):
        """Checks a watcher's dictionary `copy` after an event has changed `key`, whose value was `previous`."""
        if not (key.startswith(self.prefix) and key.endswith(HEAD)):
            return
        writer, number = int(key[len(self.prefix) :].split(b"/")[0]), int(previous or 0) + 1
        wrong = [own for own, value in self.writes(writer, number).items() if copy.get(own) != value]
        require(not wrong, f"the watcher missed or repeated changes of {wrong} in transaction {number}")
