#!/usr/bin/env python3
"""Runs bank transfers in interactive transactions while leaders are killed and clients disconnect.

The run checks that:

- every snapshot has the same total balance;
- every transfer reported as committed is present at the end, and no transfer reported as aborted left any trace;
- the final balances equal the result of the committed transfers.
"""

import argparse
import bisect
import collections
import random
import sys
import threading
import time

import grpc

import flotilla_grpc
from cluster import Cluster, Failed, run_script, wait_for
from flotilla_grpc import StreamEnded, reason
from load import (
    RETRYABLE,
    RequestIds,
    attempt,
    is_replicated,
    kill_leader,
    merge,
    place_leaders,
    processes_by_store,
    ranges,
    split,
)

ACCOUNT, ACCOUNTS_END, TRANSFER = b"account/", b"account0", b"transfer/"
# Prefix of keys that are written and then rolled back to a savepoint. They must never become visible.
ROLLED_BACK = b"rolled-back/"
INITIAL_BALANCE = 1000
STEP_TIMEOUT_MS = 5000
# How long to poll for an outcome. The cluster keeps outcomes for a minute after the commit.
OUTCOME_SECONDS = 45

COMMITTED, ABORTED, UNKNOWN = "committed", "aborted", "unknown"
# Error reasons that require the whole transaction to be retried on a new stream.
RESTART_REASONS = {"RETRY_TXN", "TXN_ABORTED"}
# Retryable status codes for non-transactional reads. FAILED_PRECONDITION means that the read waited too long for a
# lock; the final check detects locks that are never released.
RETRYABLE_READ = RETRYABLE | {grpc.StatusCode.FAILED_PRECONDITION}
# Error reasons that a step may return while nodes crash. AMBIGUOUS on a commit leaves the outcome unknown; in every
# other case the transaction did not commit.
EXPECTED_REASONS = RESTART_REASONS | {
    "AMBIGUOUS",
    "LOCKED",
    "TXN_FAILED",
    "DEADLINE_EXCEEDED",
    "OVERLOADED",
    "RANGE_UNAVAILABLE",
    "NODE_NOT_SERVING",
}


def account(number):
    return ACCOUNT + b"%04d" % number


def encode(balance):
    return balance.to_bytes(8, "big", signed=True)


def decode(value):
    return int.from_bytes(value, "big", signed=True)


def instant(timestamp):
    return timestamp.wall, timestamp.logical


class StepFailed(Exception):
    """The node responded to a transaction step with a `TxnFailure`."""

    def __init__(self, failure):
        super().__init__(f"{failure.reason}: {failure.message}")
        self.reason = failure.reason


class Txn:
    """An interactive transaction on its own stream. Leaving the `with` block without a commit rolls it back."""

    def __init__(self, node, seconds=30, step_ms=STEP_TIMEOUT_MS, **begin):
        self.stream = node.kv.Txn(timeout=seconds)
        self.step_ms = step_ms
        self.handle = None
        self.begin = begin

    def __enter__(self):
        self.stream.__enter__()
        try:
            self.step(begin=self.begin)
        except BaseException:
            self.stream.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.stream.__exit__()

    def send(self, **step):
        self.stream.send(timeout_ms=self.step_ms, **step)

    def receive(self):
        response = self.stream.receive()
        if response.HasField("handle"):
            self.handle = response.handle
        kind = response.WhichOneof("reply")
        if kind == "failure":
            raise StepFailed(response.failure)
        return getattr(response, kind)

    def step(self, **step):
        self.send(**step)
        return self.receive()

    def put(self, rows):
        """Sends all puts, then waits for all responses."""
        for key, value in rows:
            self.send(put={"key": key, "value": value})
        for _ in rows:
            self.receive()

    def get(self, key, lock="LOCK_STRENGTH_UNSPECIFIED"):
        return self.step(get={"key": key, "lock": lock})


class Transfer:
    """One attempt to transfer money. Each attempt writes a unique row, which shows whether it committed."""

    def __init__(self, number, rng, accounts):
        self.row = TRANSFER + b"%016x" % (rng.getrandbits(40) << 24 | number)
        self.source, self.target = rng.sample(range(accounts), 2)
        self.amount = rng.randint(1, 100)
        self.isolation = rng.choice(("SERIALIZABLE", "SERIALIZABLE", "SNAPSHOT"))
        # How the client abandons the transaction, or None if it waits for the commit response.
        exits = ("cancels", "closes", "rolls back", "cancels the commit", "cancels the commit")
        self.early_exit = rng.choice(exits) if rng.random() < 0.1 else None
        self.node = self.outcome = self.handle = self.at = None
        self.detail = ""

    @property
    def value(self):
        return b"%d %d %d" % (self.source, self.target, self.amount)

    def __str__(self):
        keys = f"{account(self.source).decode()} to {account(self.target).decode()}"
        handle = self.handle.hex() if self.handle else None
        return (
            f"{self.row.decode()} ({self.amount} from {keys}, {self.isolation}, through {self.node.address}, "
            f"client {self.early_exit or 'waits'}; {self.outcome}: {self.detail}; at {self.at}, handle {handle})"
        )


class Bank:
    """State shared by the threads: all transfers, statistics and invariant violations."""

    def __init__(self, accounts, split_keys):
        self.accounts, self.split_keys = accounts, split_keys
        self.transfers, self.violations = [], []
        self.errors, self.counts = collections.Counter(), collections.Counter()
        self.last_commits, self.longest = [], 0.0
        self.lock, self.stop = threading.Lock(), threading.Event()
        # Recent snapshots as (timestamp, rows), for comparison with later historical scans.
        self.snapshots = collections.deque(maxlen=30)

    @property
    def total(self):
        return self.accounts * INITIAL_BALANCE

    def new_transfer(self, rng):
        with self.lock:
            transfer = Transfer(len(self.transfers), rng, self.accounts)
            self.transfers.append(transfer)
            return transfer

    def begin(self):
        self.last_commits = [time.monotonic()] * (len(self.split_keys) + 1)

    def record_commit(self, *numbers):
        """Records a commit on the accounts' ranges, to track the longest time that a range had no commit."""
        now = time.monotonic()
        with self.lock:
            for index in {bisect.bisect_right(self.split_keys, account(number)) for number in numbers}:
                self.longest = max(self.longest, now - self.last_commits[index])
                self.last_commits[index] = now

    def end(self):
        self.longest = max([self.longest, *(time.monotonic() - last for last in self.last_commits)])

    def record_error(self, cause):
        with self.lock:
            self.errors[cause[:60]] += 1

    def count(self, description):
        with self.lock:
            self.counts[description] += 1

    def violation(self, description):
        """Records a violation and stops the run, so that the relevant events are at the end of the nodes' logs."""
        print(f"VIOLATION {time.strftime('%H:%M:%S')}: {description}", flush=True)
        with self.lock:
            self.violations.append(description)
        self.stop.set()

    def guard(self, work, *arguments):
        try:
            work(self, *arguments)
        except Exception as error:
            self.violation(f"{work.__name__} raised an unexpected exception: {type(error).__name__}: {error}")


def other_node(nodes, node, rng):
    return rng.choice([candidate for candidate in nodes if candidate is not node])


def run_transfer(bank, node, transfer, rng):
    """Runs one transfer and returns the outcome as its client knows it: COMMITTED, ABORTED or UNKNOWN."""
    sent, early_exit = False, transfer.early_exit
    transfer.node = node
    txn = None
    try:
        with Txn(node, isolation=transfer.isolation, unbuffered=rng.random() < 0.5) as txn:
            lock = rng.choice(("LOCK_STRENGTH_UNSPECIFIED", "UPDATE"))
            balances = {}
            for number in rng.sample((transfer.source, transfer.target), 2):
                balances[number] = decode(txn.get(account(number), lock).value)
            rows = [
                (account(transfer.source), encode(balances[transfer.source] - transfer.amount)),
                (account(transfer.target), encode(balances[transfer.target] + transfer.amount)),
                (transfer.row, transfer.value),
            ]
            rng.shuffle(rows)
            if rng.random() < 0.2:
                txn.step(savepoint="s")
                txn.put([(account(transfer.source), encode(-INITIAL_BALANCE)), (ROLLED_BACK + transfer.row, b"")])
                txn.step(rollback_to="s")
            if early_exit == "cancels":
                for key, value in rows[: rng.randint(1, 3)]:
                    txn.send(put={"key": key, "value": value})
                time.sleep(rng.choice((0, rng.uniform(0, 0.03))))
                return ABORTED
            txn.put(rows)
            if early_exit == "closes":
                txn.stream.close()
                try:
                    bank.violation(f"unexpected response after closing the stream: {txn.receive()} for {transfer}")
                except StreamEnded:
                    pass
                return ABORTED
            if early_exit == "rolls back":
                txn.step(rollback={})
                return ABORTED
            txn.send(commit={})
            sent = True
            if early_exit == "cancels the commit":
                time.sleep(rng.choice((0, rng.uniform(0, 0.03))))
                return UNKNOWN
            transfer.at = instant(txn.receive().timestamp)
            return COMMITTED
    except StepFailed as failed:
        transfer.detail = str(failed)
        bank.record_error(transfer.detail)
        if failed.reason not in EXPECTED_REASONS:
            bank.violation(f"a step failed with an unexpected reason: {transfer}")
        bank.count("restarts" if failed.reason in RESTART_REASONS else "rejected")
        return UNKNOWN if sent and failed.reason == "AMBIGUOUS" else ABORTED
    except (grpc.RpcError, StreamEnded) as error:
        transfer.detail = reason(error) if isinstance(error, grpc.RpcError) else str(error)
        bank.record_error(transfer.detail)
        if isinstance(error, grpc.RpcError) and error.code() not in RETRYABLE:
            bank.violation(f"a stream failed with an unexpected status: {transfer}")
        return UNKNOWN if sent else ABORTED
    finally:
        transfer.handle = txn and txn.handle


def resolve_outcome(bank, nodes, transfer, rng):
    """Polls the Outcome RPC on nodes other than the gateway until one reports the transfer's outcome."""
    if not transfer.handle:
        bank.violation(f"the client received no handle for the Outcome RPC: {transfer}")
        return UNKNOWN
    began = time.monotonic()
    seen = "no response"
    while time.monotonic() - began < OUTCOME_SECONDS:
        node = other_node(nodes, transfer.node, rng)
        response = attempt(lambda: node.kv.Outcome(timeout=5, handle=transfer.handle))
        if response:
            seen = response.Outcome.Name(response.outcome)
            if seen in ("COMMITTED", "ABORTED"):
                transfer.detail += f", {seen} according to {node.address}"
                if seen == "COMMITTED":
                    if transfer.at not in (None, instant(response.timestamp)):
                        bank.violation(
                            f"Outcome returned a different timestamp, {instant(response.timestamp)}, for {transfer}"
                        )
                    transfer.at = instant(response.timestamp)
                return seen.lower()
        time.sleep(0.1)
    bank.violation(f"outcome still unknown after {OUTCOME_SECONDS} s ({seen}) for {transfer}")
    return UNKNOWN


def check_visible(bank, node, transfer):
    """Checks that a committed transfer is visible through `node`."""
    try:
        found = node.kv.Get(timeout=10, key=transfer.row)
    except grpc.RpcError as error:
        bank.record_error(f"reader: {reason(error)}")
        if error.code() not in RETRYABLE_READ:
            raise
        return
    if found.value != transfer.value:
        seen = found.value if found.HasField("value") else "nothing"
        bank.violation(
            f"a Get through {node.address} at {instant(found.timestamp)} returned {seen} after committing {transfer}"
        )


def work(bank, nodes, rng, pause):
    """Runs transfers until the run stops. A failed transfer is not retried."""
    while not bank.stop.is_set():
        transfer = bank.new_transfer(rng)
        outcome = run_transfer(bank, rng.choice(nodes), transfer, rng)
        if outcome == COMMITTED:
            bank.record_commit(transfer.source, transfer.target)
        if outcome == UNKNOWN:
            bank.count("unknown")
            outcome = resolve_outcome(bank, nodes, transfer, rng)
        elif transfer.handle and rng.random() < 0.1:
            # The Outcome RPC must agree with the outcome that the client saw.
            reported = resolve_outcome(bank, nodes, transfer, rng)
            if reported not in (outcome, UNKNOWN):
                bank.violation(f"the client saw {outcome}, but Outcome returned {reported}: {transfer}")
        transfer.outcome = outcome
        if outcome == COMMITTED and rng.random() < 0.2:
            check_visible(bank, other_node(nodes, transfer.node, rng), transfer)
        bank.stop.wait(pause)


def scan_in_txn(node, rng):
    """Reads all accounts in one transaction and returns its commit timestamp and the rows."""
    rows, start = {}, ACCOUNT
    with Txn(node, isolation=rng.choice(("SERIALIZABLE", "SNAPSHOT"))) as txn:
        rows_max = rng.choice((0, 7))
        while start:
            chunk = txn.step(scan={"start": start, "end": ACCOUNTS_END, "rows_max": rows_max})
            rows.update((row.key, row.value) for row in chunk.rows)
            start = chunk.resume
        return instant(txn.step(commit={}).timestamp), rows


def scan_at(node, at):
    """Scans all accounts at timestamp `at`, or now if it is None. Returns the read timestamp and the rows."""
    rows, fields = {}, {}
    if at:
        fields["at"] = {"wall": at[0], "logical": at[1]}
    for chunk in node.kv.Scan(timeout=10, start=ACCOUNT, end=ACCOUNTS_END, chunk_bytes=500, **fields):
        rows.update((row.key, row.value) for row in chunk.rows)
        at = instant(chunk.timestamp)
    return at, rows


def check_total(bank, rows, description):
    total = sum(map(decode, rows.values()))
    if (len(rows), total) != (bank.accounts, bank.total):
        shown = {key.decode(): decode(value) for key, value in sorted(rows.items())}
        bank.violation(
            f"{description} returned a total of {total} in {len(rows)} accounts "
            f"instead of {bank.total} in {bank.accounts}: {shown}"
        )


def audit(bank, nodes, rng, pause):
    """Repeatedly checks the total balance, and checks that historical scans match earlier snapshots."""
    while not bank.stop.is_set():
        node, at, earlier = rng.choice(nodes), None, None
        method = rng.choice(("transaction", "transaction", "scan", "historical scan"))
        if method == "historical scan" and bank.snapshots:
            at, earlier = rng.choice(bank.snapshots)
        try:
            at, rows = scan_in_txn(node, rng) if method == "transaction" else scan_at(node, at)
        except StepFailed as failed:
            bank.record_error(f"reader: {failed}")
            if failed.reason not in EXPECTED_REASONS:
                bank.violation(f"a read failed with an unexpected reason: {failed}")
        except (grpc.RpcError, StreamEnded) as error:
            bank.record_error(f"reader: {reason(error) if isinstance(error, grpc.RpcError) else error}")
            if isinstance(error, grpc.RpcError) and error.code() not in RETRYABLE_READ:
                raise
        else:
            check_total(bank, rows, f"a {method} through {node.address} at {at}")
            for key in sorted(earlier or ()):
                if rows.get(key) != earlier[key]:
                    was, now = decode(earlier[key]), rows.get(key) and decode(rows[key])
                    bank.violation(f"{key.decode()} at {at} changed from {was} to {now}, read through {node.address}")
            bank.snapshots.append((at, rows))
            bank.count("snapshots")
        bank.stop.wait(pause)


def inject_transfers(nodes, keys):
    """Transfers the leaders for `keys` under running transactions, as a fault. A failed transfer is only logged.

    The placement driver would cause few transfers here, because it pauses balancing after every kill.
    """
    stores = sorted(entry.node_id for entry in nodes[0].admin.Nodes().nodes)
    owned = [entry.descriptor for entry in ranges(nodes[0])]
    for number, key in enumerate(map(flotilla_grpc.logical, keys)):
        for descriptor in owned:
            if descriptor.start <= key < descriptor.end:
                to = stores[number % len(stores)]
                try:
                    nodes[0].admin.TransferLeader(timeout=5, range_id=descriptor.range_id, to_store=to)
                except grpc.RpcError as error:
                    print(f"could not move the leader for {key[5:]} to store {to}: {reason(error)}", flush=True)


def open_accounts(bank, node):
    """Creates all accounts in one batch, retrying with the same request id."""
    ops = [{"put": {"key": account(number), "value": encode(INITIAL_BALANCE)}} for number in range(bank.accounts)]
    request_id = RequestIds().next()
    wait_for("the accounts to be created", lambda: attempt(lambda: node.kv.Batch(ops=ops, request_id=request_id)))


def inject_faults(bank, cluster, nodes, samples, kills, rng):
    """Kills leaders repeatedly. Between some kills, splits or merges ranges that may hold locks and records."""
    # The boundaries of the span with the leader policy cannot be merged away.
    processes, boundaries = processes_by_store(cluster, nodes), rng.sample(samples[1:-1], len(samples) - 2)
    for number in range(kills):
        summary = kill_leader(cluster, nodes, processes, samples[number % len(samples)], rng, bank.stop)
        if bank.stop.is_set():
            return
        bank.count("kills")
        print(f"kill {number + 1} of {kills}: {summary}; {bank.counts['snapshots']} snapshots", flush=True)
        bank.stop.wait(rng.uniform(0.5, 3.0))
        if number % 3 == 1 and boundaries and merge(nodes[0], flotilla_grpc.logical(boundaries.pop())):
            bank.count("merges")
        if number % 3 == 2:
            split_key = rng.choice((account(rng.randrange(bank.accounts)), TRANSFER + b"%x" % rng.randrange(1, 256)))
            attempt(lambda: nodes[0].admin.Split(timeout=5, key=flotilla_grpc.logical(split_key)))
            attempt(lambda: inject_transfers(nodes, samples))


def lock_all(bank, node):
    """Locks all accounts in one transaction, which succeeds only if no other transaction holds a lock."""
    with Txn(node) as txn:
        for number in range(bank.accounts):
            txn.get(account(number), "UPDATE")
        txn.step(commit={})


def check_no_locks(bank, nodes, seconds):
    """Checks that all accounts can be locked within `seconds`."""
    began, seen = time.monotonic(), None
    for node in nodes * 100:
        try:
            lock_all(bank, node)
            print(f"all accounts were locked in one transaction after {time.monotonic() - began:.2f} s", flush=True)
            return
        except (StepFailed, StreamEnded, grpc.RpcError) as error:
            seen = f"{node.address}: {reason(error) if isinstance(error, grpc.RpcError) else error}"
        if time.monotonic() - began > seconds:
            break
        time.sleep(0.1)
    bank.violation(f"could not lock all accounts within {seconds} s of the last transfer: {seen}")


def read_all(node, seconds=20):
    """Scans all rows through one node. The workload has stopped, so a failed scan can simply start over."""
    began = time.monotonic()
    while True:
        try:
            return {row.key: row.value for chunk in node.kv.Scan(timeout=10) for row in chunk.rows}
        except grpc.RpcError as error:
            if time.monotonic() - began > seconds:
                raise Failed(f"{node.address} could not be read for {seconds} s: {reason(error)}") from error
            time.sleep(0.5)


def verify(bank, node):
    """Compares the final rows on `node` with the reported outcomes. Returns the lost and the phantom keys."""
    try:
        rows = read_all(node)
    except Failed as error:
        bank.violation(str(error))
        return {transfer.row for transfer in bank.transfers if transfer.outcome == COMMITTED}, set()
    balances = {key: decode(value) for key, value in rows.items() if key.startswith(ACCOUNT)}
    expected = {account(number): INITIAL_BALANCE for number in range(bank.accounts)}
    known = {transfer.row: transfer for transfer in bank.transfers}
    lost = {row for row, transfer in known.items() if transfer.outcome == COMMITTED and row not in rows}
    phantom = set()
    for row, value in rows.items():
        if row.startswith(ACCOUNT):
            continue
        transfer = known.get(row)
        if not transfer or transfer.outcome == ABORTED or value != transfer.value:
            phantom.add(row)
        if transfer and value == transfer.value:
            expected[account(transfer.source)] -= transfer.amount
            expected[account(transfer.target)] += transfer.amount
    for row in lost:
        bank.violation(f"{node.address} is missing committed transfer {known[row]}")
    for row in phantom:
        bank.violation(f"{node.address} returned {row} = {rows[row]}, which was never committed: {known.get(row)}")
    for key in sorted(expected.keys() | balances.keys()):
        if expected.get(key) != balances.get(key):
            description = f"{key.decode()} = {balances.get(key)}, expected {expected.get(key)}"
            touched = [str(t) for t in bank.transfers if key in (account(t.source), account(t.target))][-5:]
            bank.violation(f"{node.address} returned {description}; last transfers: {touched}")
    check_total(
        bank,
        {key: value for key, value in rows.items() if key.startswith(ACCOUNT)},
        f"the final scan through {node.address}",
    )
    print(f"{node.address} returned {len(rows) - len(balances)} transfers", flush=True)
    return lost, phantom


def run(arguments, stores):
    split_keys = [account(arguments.accounts * n // arguments.ranges) for n in range(1, arguments.ranges)]
    samples = [account(0)] + split_keys + [TRANSFER]
    print(
        f"{arguments.accounts} accounts in {arguments.ranges} ranges; seed {arguments.seed}; stores in {stores}",
        flush=True,
    )
    bank, rng = Bank(arguments.accounts, split_keys), random.Random(arguments.seed)
    with Cluster(stores) as cluster:
        nodes = flotilla_grpc.connect(cluster.addresses)
        more = [TRANSFER, TRANSFER + b"8"]
        split(nodes, split_keys + more)
        wait_for("three voters for every range", lambda: is_replicated(nodes[0], len(split_keys + more) + 6), 120, 0.5)
        open_accounts(bank, nodes[0])
        place_leaders(nodes[0], samples[0], TRANSFER)
        bank.begin()
        jobs = [(work, arguments.pause)] * arguments.workers + [(audit, arguments.pause)] * 2
        threads = [
            threading.Thread(target=bank.guard, args=(job, nodes, random.Random(rng.random()), pause), daemon=True)
            for job, pause in jobs
        ]
        for thread in threads:
            thread.start()
        enough = lambda: (
            bank.stop.is_set() or sum(t.outcome == COMMITTED for t in bank.transfers) >= arguments.transfers
        )
        try:
            inject_faults(bank, cluster, nodes, samples, arguments.kills, rng)
            wait_for(f"{arguments.transfers} transfers", enough, 300, 0.5)
        except Failed as error:
            bank.violation(str(error))
        bank.end()
        bank.stop.set()
        for thread in threads:
            thread.join(timeout=OUTCOME_SECONDS + 30)
        if any(thread.is_alive() for thread in threads):
            bank.violation("worker threads did not finish")
        for node in cluster.nodes:
            if node.has_exited():
                bank.violation(
                    f"node {node.number} exited unexpectedly with status {node.child.returncode}; see {node.log}"
                )
        # The locks of disconnected clients are released within five seconds.
        check_no_locks(bank, nodes, 8)
        for transfer in bank.transfers:
            if transfer.outcome not in (COMMITTED, ABORTED):
                bank.violation(f"the outcome is unknown for {transfer}")
        for cause, count in bank.errors.most_common(12):
            print(f"error seen {count} times: {cause}")
        found = [verify(bank, node) for node in nodes]
        try:
            print(f"{len(cluster.checksums())} replica checksums verified", flush=True)
        except Failed as error:
            bank.violation(str(error))
    lost, phantom = (len(set().union(*rows)) for rows in zip(*found))
    outcomes = collections.Counter(transfer.outcome for transfer in bank.transfers)
    print(
        f"result committed={outcomes[COMMITTED]} aborted={outcomes[ABORTED]} unknown_settled={bank.counts['unknown']} "
        f"snapshots={bank.counts['snapshots']} kills={bank.counts['kills']} merges={bank.counts['merges']} "
        f"total_ok={str(not bank.violations).lower()} "
        f"lost={lost} phantom={phantom} longest_gap_ms={round(bank.longest * 1000)} restarts={bank.counts['restarts']}",
        flush=True,
    )
    if bank.violations:
        raise Failed(f"{len(bank.violations)} violations; the first: {bank.violations[0]}")
    return 0


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--kills", type=int, default=10, help="number of leader kills")
    parser.add_argument("--transfers", type=int, default=1000, help="minimum number of committed transfers")
    parser.add_argument("--accounts", type=int, default=60, help="number of accounts")
    parser.add_argument("--ranges", type=int, default=4, help="initial number of ranges holding accounts")
    parser.add_argument("--workers", type=int, default=8, help="number of transfer threads")
    parser.add_argument(
        "--pause", type=float, default=0.005, help="seconds that each thread waits between transactions"
    )
    parser.add_argument(
        "--seed", type=int, default=random.randrange(1 << 32), help="random seed for the workload and the faults"
    )
    return run_script(parser, run, "bank")


if __name__ == "__main__":
    sys.exit(main())
