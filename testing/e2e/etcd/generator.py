"""Generates the random requests of differential.py."""

import server_pb2 as pb

INT64_MAX = (1 << 63) - 1
# Few enough keys that requests meet. Many are prefixes or successors of each other, or look like a `range_end`.
KEYS = [
    *(b"\0", b"\0\0", b"\0\xff", b"\x01", b"\xff", b"\xff\0", b"\xff\xff", b"\x80\xfe", "ключ".encode()),
    *(b"a", b"a\0", b"a\0\0", b"a\0b", b"a/", b"a0", b"a\xff", b"a\xff\xff", b"ab", b"b", b"z" * 300, b"z" * 16_384),
    *(b"a/%02d" % number for number in range(24)),
]
# Bounds that are never put. The last two are longer than any key that Flotilla stores.
BOUNDS = [b"a/1", b"a/2", b"c", b"\xff\xff\xff", b"z" * 16_385, b"z" * 20_000]
# A value is stored beside its key up to 256 bytes, and in a row of its own above that.
VALUE_SIZES = [0, 1, 1, 1, 2, 8, 255, 256, 257, 300, 2000]
LEASES = [1, 2, 255, 1 << 40, INT64_MAX, -1, -INT64_MAX - 1]
TXN_OPS_MAX = 128


def operations(txn):
    """Yields the operations of both branches, including nested ones."""
    for operation in (*txn.success, *txn.failure):
        yield operation
        yield from operations(operation.request_txn)


def avoid_crash(txn):
    """etcd 3.5.16 crashes if a put keeps the value or the lease of a key that its transaction has deleted.

    It rejects such a transaction for its duplicate key, unless the deletion has no upper bound.
    """
    deletes = [operation.request_delete_range for operation in operations(txn)]
    starts = [delete.key for delete in deletes if delete.range_end == b"\0"]
    for put in (operation.request_put for operation in operations(txn) if operation.HasField("request_put")):
        if any(start <= put.key for start in starts):
            put.ignore_value = put.ignore_lease = False


class Generator:
    """`state` has the current `revision`, the `compact_revision`, and the last `seen` version of some keys."""

    def __init__(self, rng, state):
        self.rng, self.state = rng, state

    def chance(self, probability):
        return self.rng.random() < probability

    def _some(self, probability, **fields):
        """Returns each field with that probability. A field that is a function is called for its value."""
        chosen = {name: field for name, field in fields.items() if self.chance(probability)}
        return {name: field() if callable(field) else field for name, field in chosen.items()}

    def key(self):
        return b"" if self.chance(0.005) else self.rng.choice(KEYS)

    def span(self, wide=0.5):
        """Returns `key` and `range_end`. With the probability `wide`, they may select more than one key."""
        if not self.chance(wide):
            return {"key": self.key()}
        low, high = sorted(self.rng.choices(KEYS + BOUNDS, k=2))
        spans = [(low, high)] * 5 + [(high, low), (low, low), (low, low + b"\0"), (low, b"\0"), (self.key(), b"\0")]
        key, range_end = self.rng.choice([*spans, (b"\0", b"\0"), (b"a/", b"a0"), (b"a/", b"a0")])
        return {"key": key, "range_end": range_end}

    def value(self):
        size = 150_000 if self.chance(0.004) else self.rng.choice(VALUE_SIZES)
        # Long values often differ only in their last byte.
        return self.rng.choice([b"\0", b"v"]) * (size - 1) + self.rng.choice([b"\0", b"1", b"\xff"]) if size else b""

    def lease(self):
        return self.rng.choice(LEASES)

    def revision(self):
        """Returns a revision that usually exists."""
        newest, oldest = self.state.revision, max(self.state.compact_revision, 1)
        if self.chance(0.8):
            return self.rng.randint(self.rng.choice([oldest, max(oldest, newest - 20)]), newest)
        return self.rng.choice([oldest - 1, oldest, oldest + 1, newest, newest + 1, 1, -1, -2, INT64_MAX])

    def range(self):
        # No enum has an unknown number, which Flotilla rejects. etcd 3.5.16 crashes on an unknown sort target.
        limit = lambda: self.rng.choice([1, 1, 2, 3, 5, 16, 100, -1, INT64_MAX - 1])
        filters = [f"{bound}_{kind}_revision" for bound in ("min", "max") for kind in ("mod", "create")]
        return pb.RangeRequest(
            **self.span(0.75),
            **self._some(0.4, limit=limit, sort_order=self.rng.randrange(3), sort_target=self.rng.randrange(5)),
            **self._some(0.3, revision=self.revision),
            **self._some(0.12, keys_only=True, count_only=True, serializable=True),
            **self._some(0.08, **dict.fromkeys(filters, self.revision)),
        )

    def put(self):
        request = pb.PutRequest(
            key=self.key(),
            **self._some(0.3, prev_kv=True),
            **self._some(0.06, ignore_value=True, ignore_lease=True),
        )
        if not request.ignore_value or self.chance(0.1):
            request.value = self.value()
        if self.chance(0.1 if request.ignore_lease else 0.25):
            request.lease = self.lease()
        return request

    def delete(self):
        return pb.DeleteRangeRequest(**self.span(0.15), prev_kv=self.chance(0.5))

    def compare(self):
        target, span = self.rng.randrange(5), self.span(0.25)
        # The operand is sometimes missing, or not of the target's kind.
        kind = self.rng.randrange(5) if self.chance(0.05) else target
        field = ["version", "create_revision", "mod_revision", "value", "lease"][kind]
        random_operand = [lambda: self.rng.randint(-1, 4), self.revision, self.revision, self.value, self.lease][kind]
        seen = self.state.seen.get(span["key"])
        operand = getattr(seen, field) if seen and self.chance(0.6) else random_operand()
        if field != "value" and self.chance(0.2):
            operand = 0
        return pb.Compare(result=self.rng.randrange(4), target=target, **span, **self._some(0.97, **{field: operand}))

    def txn(self, depth=0, writes=None):
        writes = self.chance(0.8) if writes is None else writes
        branch = lambda: [self._operation(depth, writes) for _ in range(self.rng.choice([0, 1, 1, 2, 3, 5]))]
        compares = [self.compare() for _ in range(self.rng.choice([0, 1, 1, 1, 2, 3]))]
        request = pb.TxnRequest(compare=compares, success=branch(), failure=branch())
        avoid_crash(request)
        return request

    def _operation(self, depth, writes):
        if self.chance(0.004):
            return pb.RequestOp()
        if depth < 3 and self.chance(0.15):
            return pb.RequestOp(request_txn=self.txn(depth + 1, writes))
        if not writes or self.chance(0.35):
            return pb.RequestOp(request_range=self.range())
        if self.chance(0.7):
            return pb.RequestOp(request_put=self.put())
        return pb.RequestOp(request_delete_range=self.delete())

    def overlapping_txn(self):
        """Returns a transaction that uses two keys repeatedly, which etcd accepts only in some arrangements."""
        keys = self.rng.sample(KEYS, 2)

        def operation(depth):
            key, kind = self.rng.choice(keys), self.rng.randrange(4 if depth < 2 else 3)
            if kind == 0:
                return {"request_put": {"key": key, "value": self.value(), "prev_kv": True}}
            span = {"key": key, "range_end": self.rng.choice([b"", b"\0", key + b"\0"])}
            if kind == 1:
                return {"request_delete_range": {**span, "prev_kv": True}}
            return {"request_range": span} if kind == 2 else {"request_txn": txn(depth + 1)}

        def txn(depth):
            branch = lambda length: [operation(depth) for _ in range(self.rng.randint(1, length))]
            return {"success": branch(2 if depth else 4), "failure": branch(1)}

        return pb.TxnRequest(**txn(0))

    def long_txn(self):
        """Returns a transaction whose length, with that of a nested one, is about the limit."""
        outer = self.rng.choice([1, 64, TXN_OPS_MAX - 1, TXN_OPS_MAX, TXN_OPS_MAX + 1])

        def filled(length):
            field = self.rng.choice(["compare", "success", "failure"])
            item = {"key": b"c"} if field == "compare" else {"request_range": {"key": b"a", "keys_only": True}}
            return pb.TxnRequest(**{field: [item] * length})

        request = filled(outer)
        if self.chance(0.6):
            request.success.add(request_txn=filled(max(0, TXN_OPS_MAX - outer + self.rng.randint(-1, 1))))
        return request

    def compact(self):
        return pb.CompactionRequest(revision=self.revision(), physical=self.chance(0.3))

    def watch(self):
        # etcd 3.5.16 accepts a negative start revision, which later releases and Flotilla reject. It also accepts the
        # id -1, whose responses a client cannot tell from those for the whole stream.
        start = lambda: min(max(self.revision(), 0), self.state.revision + 3)
        return pb.WatchCreateRequest(
            **self.span(0.8),
            **self._some(0.5, start_revision=start, prev_kv=True),
            **self._some(0.25, watch_id=self.rng.choice([1, 2, 3, 7, -2, INT64_MAX]), fragment=True),
            **self._some(0.25, filters=self.rng.choices([0, 1], k=self.rng.randint(1, 2)), progress_notify=True),
        )
