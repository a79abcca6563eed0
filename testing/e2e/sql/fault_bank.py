"""Bank transfers and online index builds while nodes are killed and ranges split."""

import collections
import contextlib
import itertools
import random
import threading
import time

import psycopg

from cluster import Failed, in_background, require
from fault_times import FaultTimes
from sql_cluster import check_index, load, rows, say, value

INITIAL_BALANCE = 1000
# The ledger's rows are wide and its ranges small, so that it splits by size after a few hundred transfers.
MEMO_BYTES = 400
NOT_COMMITTED = "the statement that created the index did not commit"
RANGE_SIZE = "128KiB"
COMMITTED, REJECTED, AMBIGUOUS = "committed", "rejected", "ambiguous"
# After these errors, the transaction had no effect and may be repeated: a conflict, a deadlock, an overloaded node.
RETRYABLE = {"40001", "40P01", "53000"}
UNKNOWN_OUTCOME = "40003"
LEVELS = ["SERIALIZABLE", "SERIALIZABLE", "REPEATABLE READ", "READ COMMITTED"]

Index = collections.namedtuple("Index", "name table columns kind")
# Every transfer changes an entry of each of these indexes.
INDEXES = [
    Index("accounts_balance", "accounts", ["balance"], "INDEX"),
    Index("ledger_number", "ledger", ["number"], "UNIQUE INDEX"),
    Index("accounts_changes", "accounts", ["changes", "id"], "UNIQUE INDEX"),
    Index("ledger_source", "ledger", ["source", "amount"], "INDEX"),
]
# The key is random, so that inserts land on both sides of an index build's position.
Transfer = collections.namedtuple("Transfer", "id number source target amount")


class Client:
    """A session on one node. It moves to a random node when its connection breaks, and now and then."""

    def __init__(self, bank, number):
        self.bank, self.rng = bank, random.Random(f"{bank.arguments.seed} {number}")
        self.node = bank.cluster.nodes[number % len(bank.cluster.nodes)]
        self.connection = self.process = None

    def connect(self):
        def is_connected():
            with contextlib.suppress(psycopg.OperationalError):
                self.connection = self.bank.cluster.connect(self.node)
                self.process = self.node.child
                return True
            self.node = self.rng.choice(self.bank.cluster.nodes)
            return False

        if self.connection and (self.connection.closed or self.rng.random() < 0.05):
            self.connection.close()
            self.node, self.connection = self.rng.choice(self.bank.cluster.nodes), None
        if not self.connection:
            self.bank.cluster.wait("a connection", is_connected, 0.1)
        return self.connection

    def attempt(self, work, commit=None, level="SERIALIZABLE"):
        """Calls `work(connection)`, runs the statement `commit` if given, and returns what the client knows.

        Raises `Failed` after an error that an application could not handle, or does not expect at `level`.
        """
        connection, may_have_committed, began = self.connect(), commit is None, time.monotonic()
        try:
            work(connection)
            if commit:
                may_have_committed = True
                tag = connection.execute(commit).statusmessage
                require(tag == "COMMIT", f"{commit} returned the tag {tag}")
            return COMMITTED
        except psycopg.Error as error:
            if connection.closed and not error.sqlstate:
                require(self.process in self.bank.killed, f"node {self.node.number} closed a connection: {error}")
                self.bank.count("disconnects")
                return AMBIGUOUS if may_have_committed else REJECTED
            is_unknown = error.sqlstate == UNKNOWN_OUTCOME and may_have_committed
            is_unexplained = self.bank.faults.is_unexplained(error.sqlstate, began, level)
            if is_unexplained or (error.sqlstate not in RETRYABLE and not is_unknown):
                raise Failed(f"node {self.node.number} returned SQLSTATE {error.sqlstate}: {error}") from error
            self.bank.count(error.sqlstate)
            with contextlib.suppress(psycopg.OperationalError):
                connection.rollback()
            return AMBIGUOUS if is_unknown else REJECTED


class Bank:
    """The clients of the check, and what they have seen."""

    def __init__(self, cluster, arguments):
        self.cluster, self.arguments = cluster, arguments
        self.outcomes, self.counts = {}, collections.Counter()
        self.numbers, self.lock, self.stop = itertools.count(), threading.Lock(), threading.Event()
        self.workers, self.killed, self.split_points = [], [], set()
        self.builds_started, self.faults = 0, FaultTimes()

    def count(self, name, amount=1):
        with self.lock:
            self.counts[name] += amount

    def wait(self, description, condition):
        """Waits for a condition, and raises the error of any client that has failed meanwhile."""

        def holds():
            for worker in self.workers:
                if worker.done():
                    worker.result()
            return condition()

        try:
            self.cluster.wait(description, holds, 0.05)
        except Failed as error:
            raise Failed(f"{error}\ncounts: {dict(self.counts)}") from error

    def wait_for_commits(self, count):
        target = self.counts[COMMITTED] + count
        self.wait(f"{count} more transfers", lambda: self.counts[COMMITTED] >= target)

    def transfer(self, client):
        """Runs transfers. Each attempt has its own ledger row, which shows whether it committed."""
        rng = client.rng
        while not self.stop.is_set():
            accounts, amount = rng.sample(range(1, self.arguments.accounts + 1), 2), rng.randint(1, 100)
            outcome, level = REJECTED, rng.choice(LEVELS)
            while outcome == REJECTED and not self.stop.is_set():
                transfer = Transfer(rng.getrandbits(62), next(self.numbers), *accounts, amount)
                write = lambda connection: write_transfer(connection, transfer, level)
                outcome = client.attempt(write, "COMMIT", level)
                self.outcomes[transfer] = outcome
                self.count(outcome)
            if outcome == COMMITTED:
                self.count(("node", client.node.number))

    def audit(self, client):
        """Checks the total, alternately through the primary index and through whichever index the optimizer prefers."""

        def check_total(connection):
            condition = client.rng.choice(("true", "balance > -2147483647"))
            found = rows(connection, f"SELECT count(*), sum(balance) FROM accounts WHERE {condition}")
            expected = [(self.arguments.accounts, self.arguments.accounts * INITIAL_BALANCE)]
            require(found == expected, f"node {client.node.number} returned {found} instead of {expected}")
            self.count("audits")

        while not self.stop.wait(0.1):
            client.attempt(check_total)

    def until_done(self, client, statement):
        """Repeats an idempotent statement until it is acknowledged."""
        run = lambda connection: connection.execute(statement)
        self.cluster.wait(f"`{statement}` to succeed", lambda: client.attempt(run) == COMMITTED, 0.1)

    def split(self, client):
        while not self.stop.wait(4):
            point = client.rng.randint(2, self.arguments.accounts)
            self.until_done(client, f"ALTER TABLE accounts SPLIT AT VALUES ({point})")
            self.split_points.add(point)

    def build(self, client):
        """Replaces the indexes in turn. Each is checked under load, since the next round destroys the evidence."""
        for index in itertools.cycle(INDEXES):
            if self.stop.is_set():
                return
            self.until_done(client, f"DROP INDEX IF EXISTS {index.name}")
            commits = self.counts[COMMITTED]
            self.builds_started += 1
            columns = ", ".join(index.columns)
            self.until_done(client, f"CREATE {index.kind} IF NOT EXISTS {index.name} ON {index.table} ({columns})")
            # If the first attempt committed and lost its connection, the second has not waited for the job.
            self.cluster.wait(f"{index.name} to become valid", lambda: self.check_if_valid(client, index))
            self.count("commits_in_builds", self.counts[COMMITTED] - commits)
            self.count("builds")

    def check_if_valid(self, client, index):
        found = []
        client.attempt(lambda connection: found.extend(rows(connection, f"CHECK TABLE {index.table}")))
        require(all(row[2:] == (0, 0) for row in found), f"CHECK TABLE {index.table} returned {found}")
        return index.name in (row[0] for row in found)

    def kill(self, node):
        """Kills a node, and restarts it once the other two have committed transfers without it."""
        self.cluster.check_alive()
        self.killed.append(node.child)
        with self.faults.fault():
            self.cluster.crash(node)
            self.count("kills")
            self.count("kills_in_builds", self.builds_started > self.counts["builds"])
            self.wait_for_commits(3 * self.arguments.workers)
            self.cluster.restart(node)
        self.wait_for_commits(3 * self.arguments.workers)
        counts = self.counts
        say(f"killed node {node.number}; so far {counts[COMMITTED]} transfers and {counts['builds']} index builds")

    def is_enough(self):
        wanted = {COMMITTED: self.arguments.transfers, "kills": self.arguments.kills, "builds": self.arguments.builds}
        return all(self.counts[name] >= count for name, count in wanted.items())

    def run(self):
        tasks = [self.transfer] * self.arguments.workers + [self.audit, self.audit, self.split, self.build]
        clients = [Client(self, number) for number in range(len(tasks))]
        self.workers = [in_background(task, client) for task, client in zip(tasks, clients)]
        order = random.Random(self.arguments.seed).sample(self.cluster.nodes, len(self.cluster.nodes))
        try:
            for node in itertools.islice(itertools.cycle(order), self.arguments.kills):
                self.wait("an index build", lambda: any(map(is_running_build, self.cluster.jobs())))
                self.kill(node)
            self.wait("enough transfers and index builds", self.is_enough)
        finally:
            self.stop.set()
        self.wait("the clients to stop", lambda: all(worker.done() for worker in self.workers))
        for worker in self.workers:
            worker.result()


def is_running_build(job):
    return job["kind"] == "sql_build_index" and job["state"] == "running"


def write_transfer(connection, transfer, level):
    connection.execute(f"BEGIN ISOLATION LEVEL {level}")
    for account, amount in ((transfer.source, -transfer.amount), (transfer.target, transfer.amount)):
        # Computing the balance here would lose an update, unless the isolation level or the lock prevents it.
        lock = "FOR UPDATE" if level == "READ COMMITTED" else ""
        balance = value(connection, f"SELECT balance FROM accounts WHERE id = %s {lock}", [account])
        update = "UPDATE accounts SET balance = %s, changes = changes + 1 WHERE id = %s"
        connection.execute(update, [balance + amount, account])
    connection.execute("INSERT INTO ledger VALUES (%s, %s, %s, %s, %s, %s)", [*transfer, "m" * MEMO_BYTES])


def verify(bank, connection):
    """Compares the tables with the responses to the clients. Returns the number of lost and ambiguous commits."""
    ledger = [Transfer(*row) for row in rows(connection, "SELECT id, number, source, target, amount FROM ledger")]
    found = collections.Counter(bank.outcomes.get(transfer) for transfer in ledger)
    lost = {transfer for transfer, outcome in bank.outcomes.items() if outcome == COMMITTED} - set(ledger)
    require(not lost, f"{len(lost)} acknowledged transfers are lost, such as {min(lost, default=None)}")
    phantoms = [transfer for transfer in ledger if bank.outcomes.get(transfer) not in (COMMITTED, AMBIGUOUS)]
    require(not phantoms, f"the ledger has {len(phantoms)} rejected or unknown transfers, such as {phantoms[:3]}")
    expected = {account: [INITIAL_BALANCE, 0] for account in range(1, bank.arguments.accounts + 1)}
    for transfer in ledger:
        for account, amount in ((transfer.source, -transfer.amount), (transfer.target, transfer.amount)):
            expected[account][0] += amount
            expected[account][1] += 1
    actual = {account: rest for account, *rest in rows(connection, "SELECT id, balance, changes FROM accounts")}
    wrong = {account: (actual.get(account), own) for account, own in expected.items() if actual.get(account) != own}
    require(actual == expected, f"accounts disagree with the ledger (actual, expected): {wrong}")
    for index in INDEXES:
        check_index(connection, index.table, index.name, index.columns)
    return len(lost), found[AMBIGUOUS]


def check_overlap(bank, figures):
    """Checks that the faults and the work really happened at the same time."""
    for name in ("audits", "disconnects", "kills_in_builds", "commits_in_builds", "manual_splits", "size_splits"):
        require(figures[name] > 0, f"the run proves too little, because {name} is 0: {figures}")
    idle = [node.number for node in bank.cluster.nodes if not bank.counts["node", node.number]]
    require(not idle, f"no transfer committed through the nodes {idle}")


def check(cluster, arguments):
    """Transfer money and build indexes while nodes are killed and ranges split."""
    cluster.query("settings", "set", "range.max_size", RANGE_SIZE)
    with cluster.connect(cluster.nodes[0]) as connection:
        connection.execute(
            """CREATE TABLE accounts (id int PRIMARY KEY, balance int NOT NULL, changes int NOT NULL);
               CREATE TABLE ledger (id bigint PRIMARY KEY, number int, source int, target int, amount int, memo text)"""
        )
        load(connection, "accounts", f"n, {INITIAL_BALANCE}, 0", arguments.accounts, 1000)
        for index in INDEXES:
            connection.execute(f"CREATE {index.kind} {index.name} ON {index.table} ({', '.join(index.columns)})")
    bank = Bank(cluster, arguments)
    bank.run()
    with cluster.connect(cluster.nodes[0]) as connection:
        starts = lambda table: [row[1] for row in rows(connection, f"SHOW RANGES FROM TABLE {table}") if row[1]]
        missing = {f"/{point}" for point in bank.split_points} - set(starts("accounts"))
        require(not missing, f"no range starts at {missing} after SPLIT AT: {starts('accounts')}")
        size_splits = len(starts("ledger"))
    cluster.query("settings", "reset", "range.max_size")
    # A job is created before its CREATE INDEX commits, and a kill can prevent that commit.
    jobs = [job for job in cluster.wait_for_jobs() if job.get("error") != NOT_COMMITTED]
    failed = [job for job in jobs if job["state"] != "succeeded"]
    require(not failed, f"jobs have failed: {failed}")
    for node in cluster.nodes:
        with cluster.connect(node) as connection:
            lost, ambiguous_committed = verify(bank, connection)
    say("errors: " + ", ".join(f"{code}: {bank.counts[code]}" for code in sorted({*RETRYABLE, UNKNOWN_OUTCOME})))
    names = (COMMITTED, REJECTED, AMBIGUOUS, "audits", "kills", "disconnects", "builds")
    figures = {name: bank.counts[name] for name in (*names, "kills_in_builds", "commits_in_builds")}
    figures.update(ambiguous_committed=ambiguous_committed, lost=lost)
    figures.update(manual_splits=len(bank.split_points), size_splits=size_splits)
    check_overlap(bank, figures)
    return figures
