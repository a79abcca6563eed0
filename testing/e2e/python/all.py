#!/usr/bin/env python3
"""Tests the installed wheel of the Python SDK on three TLS nodes.

api.py, traces.py and workloads.py are written for asyncio, and also run as blocking code after their `async` and
`await` have been removed. This process never imports the SDK: it reads the final data with the generic gRPC client.
"""

import argparse
import collections
import contextlib
import importlib.metadata
import itertools
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import time

import flotilla_grpc
from cluster import (
    BINARY,
    ROOT,
    THREE_DATACENTERS,
    Cluster,
    create_certificates,
    in_background,
    layout,
    require,
    reserve_address,
    run_script,
    wait_for,
)
from load import is_replicated

HERE = pathlib.Path(__file__).parent
PACKAGE = ROOT / "client" / "python"
FORMS = ("asyncio", "blocking")
STAGES = ("lint", "guide", "api", "workers", "traces", "faults", "replacement")
COLLECTOR = reserve_address()
PASSWORD = "correct horse battery staple"
SPLITS = ("load/bank/5", "load/counter", "load/log/m")
ACCOUNTS = {f"load/bank/{number}": 100 for number in range(10)}
KINDS = ("increment", "transfer", "audit", "write", "event", "lock", "term", "enqueue", "complete")
TO_BLOCKING = {
    r"\b(async|await) ": "",
    r"\banext\(": "next(",
    r"__aenter__": "__enter__",
    r"(?<!from )flotilla\.aio\.": "flotilla.",
    r"asyncio\.sleep": '__import__("time").sleep',
    r"asyncio\.run\(main\(\)\)": "main()",
    r"Awaitable\[(\w+)\]": r"\1",
}


def execute(description, *command, **options):
    """Runs a Python program and returns its output. Anything on standard error, such as a warning, is a failure."""
    done = subprocess.run([sys.executable, *command], capture_output=True, text=True, timeout=900, **options)
    require(done.returncode == 0 and not done.stderr, f"{description} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def write_programs(directory):
    """Writes the test programs in both forms, and those of the guide. Returns the output that the guide shows."""
    for form in FORMS:
        (directory / form).mkdir(parents=True)
        for name in ("api.py", "traces.py", "workloads.py", "support.py", "proxy.py"):
            source = (HERE / name).read_text()
            for pattern, replacement in TO_BLOCKING.items() if form == "blocking" else ():
                source = re.sub(pattern, replacement, source)
            (directory / form / name).write_text(source)
        for name in ("interrupts.py", "lifecycle.py", "replacement.py"):
            shutil.copy(HERE / name, directory / form)
    for name in ("application.py", "workers.py"):
        shutil.copy(HERE / name, directory / "blocking")
    # A block that begins with an import begins a program. The others continue it.
    programs, outputs = [], []
    for language, text in re.findall(
        r"^```(\w+)\n(.*?)^```", (ROOT / "docs/guides/python.md").read_text(), re.M | re.S
    ):
        if language == "python" and text.startswith("import "):
            programs.append(text)
            outputs.append("")
        elif language == "python":
            programs[-1] += text
        elif language == "text":
            outputs[-1] += text
    paths = [directory / f"guide{number}.py" for number in range(len(programs))]
    for path, program in zip(paths, programs, strict=True):
        path.write_text(program)
    return dict(zip(paths, outputs, strict=True))


def lint(directory, guide):
    for command in (["check"], ["format", "--check"]):
        execute("ruff", "-m", "ruff", *command, "--quiet", "--no-cache", PACKAGE, HERE)
    mypy = ["-m", "mypy", "--config-file", PACKAGE / "pyproject.toml", "--cache-dir", directory / "mypy"]
    # mypy hides the errors of installed packages, so it gets a copy.
    shutil.copytree(
        importlib.metadata.distribution("flotilla-client").locate_file("flotilla"), directory / "sdk/flotilla"
    )
    environment = dict(os.environ, PYTHONPATH="")
    execute("mypy on the SDK", *mypy, "-p", "flotilla", cwd=directory / "sdk", env=environment)
    # The guide is blocking code, and the test programs are asyncio code.
    execute("mypy on the SDK's users", *mypy, *guide, *(directory / "asyncio").glob("*.py"), env=environment)


def run_guide(cluster, guide):
    for path, expected in guide.items():
        source = path.read_text().replace("localhost:26257", ",".join(cluster.addresses))
        output = execute(
            f"the guide's {path.name}", "-X", "dev", "-c", source, cwd=cluster.stores, env=environment(cluster, "")
        )
        require(output == expected, f"the guide shows\n{expected}but its program prints\n{output}")
    return len(guide)


def environment(cluster, form):
    return dict(
        os.environ,
        PYTHONPATH="",
        # gRPC logs failed handshakes and forks, which the tests cause on purpose.
        GRPC_VERBOSITY="NONE",
        SDK_ADDRESSES=",".join(cluster.addresses),
        SDK_CERTS=str(cluster.certs),
        SDK_COLLECTOR=COLLECTOR,
        SDK_FLOTILLA=str(BINARY),
        SDK_FORM=form,
        SDK_HTTP_ADDRESS=cluster.nodes[0].http,
        SDK_PASSWORD=PASSWORD,
        SDK_SQL_ADDRESS=cluster.nodes[0].sql,
        SDK_PEER_ADDRESS=cluster.nodes[0].settings["FLOTILLA_PEER_LISTEN"],
    )


def run_api(cluster, directory, names):
    passed = 0
    # lifecycle.py covers both forms in one run.
    for form, program in [*itertools.product(FORMS, ("api", "interrupts")), (FORMS[0], "lifecycle")]:
        if program == "api" or not names or program in names:
            command = [directory / form / f"{program}.py", *(names if program == "api" else ())]
            output = execute(f"{form} {program}.py", *command, env=environment(cluster, form))
            print(f"{form} {program}.py:", *output.split(), flush=True)
            passed += len(output.split())
    return passed


def run_workers(cluster, directory, names):
    """Repeats the blocking checks under gevent, and runs the workers of Gunicorn and Celery."""
    programs = directory / "blocking"
    variables = environment(cluster, "blocking") | {"PYTHONPATH": str(programs), "SDK_RUN": "gevent"}
    output = execute("api.py under gevent", "-m", "gevent.monkey", programs / "api.py", *names, env=variables)
    output += execute("workers.py", programs / "workers.py", env=variables)
    print("workers:", *output.split(), flush=True)
    return len(output.split())


def run_traces(cluster, directory):
    passed = 0
    for form, mode in itertools.product(FORMS, ("plain", "instrumented")):
        output = execute(
            f"{form} traces.py {mode}", directory / form / "traces.py", mode, env=environment(cluster, form)
        )
        print(f"{form}, {mode} traces:", *output.split(), flush=True)
        passed += len(output.split())
    return passed


class Worker:
    """A process that runs workloads.py, and the operations that it has reported, by kind."""

    def __init__(self, cluster, directory, form, after):
        self.form, self.reports, self.log = form, collections.defaultdict(list), cluster.stores / f"{form}.log"
        command, pipe = [sys.executable, directory / form / "workloads.py", after], subprocess.PIPE
        with open(self.log, "w") as log:
            self.child = subprocess.Popen(command, env=environment(cluster, form), stdin=pipe, stdout=pipe, stderr=log)
        self.reading = in_background(self._read)

    def _read(self):
        for kind, *fields in map(json.loads, self.child.stdout):
            self.reports[kind].append(fields)

    def check(self):
        log = self.log.read_text()
        require(not self.child.poll() and not log, f"the {self.form} workloads failed:\n{log}")

    def wait(self, description, condition):
        return wait_for(f"{description} ({self.form})", lambda: self.check() or condition(), seconds=120)


def wait_for_progress(workers):
    """Waits for several operations of every workload, of which some must have begun after this call."""
    goals = {(worker, kind): len(worker.reports[kind]) + 4 for worker in workers for kind in KINDS}
    return sum(
        worker.wait(kind, lambda w=worker, k=kind, n=goal: len(w.reports[k]) >= n)
        for (worker, kind), goal in goals.items()
    )


def inject_faults(cluster, workers, rounds):
    """Kills, pauses and stops each node in turn. Every workload must continue while the node is still down."""
    wait_for_progress(workers)
    for node in itertools.islice(itertools.cycle(cluster.nodes), rounds):
        node.kill()
        killed = wait_for_progress(workers)
        node.start()
        node.wait_until_serving()
        wait_for_progress(workers)
        node.child.send_signal(signal.SIGSTOP)
        try:
            paused = wait_for_progress(workers)
        finally:
            node.child.send_signal(signal.SIGCONT)
        node.wait_until_serving()
        wait_for_progress(workers)
        node.stop()
        stopped = wait_for_progress(workers)
        node.start()
        node.wait_until_serving()
        delays = f"{killed:.1f} s after a kill, {paused:.1f} s after a pause, {stopped:.1f} s after a stop"
        print(f"{node.name}: all workloads continued {delays}", flush=True)


def verify(node, workers):
    """Compares the acknowledged operations with each other and with the stored data. Returns their numbers."""
    reports = {kind: [fields for worker in workers for fields in worker.reports[kind]] for kind in KINDS}
    chunks = node.kv.Scan(start=b"load/", end=b"load0", timeout=60)
    stored = {row.key.decode(): row.value for chunk in chunks for row in chunk.rows}

    values = sorted(value for (value,) in reports["increment"])
    require(values == list(range(1, len(values) + 1)), "the increments did not return 1, 2, 3 and so on")
    counter = int.from_bytes(stored["load/counter"], "big")
    require(counter == len(values), f"the counter is {counter} after {len(values)} increments")

    balances = collections.Counter(ACCOUNTS)
    for source, target, amount in reports["transfer"]:
        balances.update({source: -amount, target: amount})
    found = {account: int(stored[account]) for account in ACCOUNTS}
    require(found == dict(balances), f"the balances are {found}, but the transfers give {balances}")

    writes = sorted([timestamp, key, value] for timestamp, keys, value in reports["write"] for key in keys)
    for worker in workers:
        require(worker.reports["event"] == writes, f"the {worker.form} watch did not see each write once and in order")

    counted = [value for _, value in sorted(reports["lock"])]
    require(counted == list(range(1, len(counted) + 1)), "two holders of the lock have overlapped")
    require(int(stored["load/locked"]) == len(counted), "a write under the lock was lost")

    terms = sorted(reports["term"])
    for (token, written), (next_token, _) in itertools.pairwise(terms):
        require(
            token < next_token and token <= written <= next_token,
            f"the leader {token} acted at {written}, outside its term",
        )

    enqueued, completed = (sorted(payload for (payload,) in reports[kind]) for kind in ("enqueue", "complete"))
    done = {key.removeprefix("load/done/"): value for key, value in stored.items() if key.startswith("load/done/")}
    require(completed == sorted(done), "the completed tasks differ from their stored results")
    require(set(done.values()) == {(1).to_bytes(8, "big")}, "a task's result was committed twice")
    require(done.keys() <= set(enqueued), "a task was completed that was never enqueued")
    return {**{f"{kind}s": len(reports[kind]) for kind in KINDS}, "lost": len(set(enqueued) - done.keys())}


def run_faults(cluster, directory, rounds):
    node = flotilla_grpc.connect(cluster.addresses, cluster.certs)[0]
    for key in SPLITS:
        node.admin.Split(key=flotilla_grpc.logical(key.encode()), timeout=60)
    wait_for("three replicas of each range", lambda: is_replicated(node, len(SPLITS)), seconds=120, pause=0.5)
    ops = [{"put": {"key": account.encode(), "value": b"%d" % balance}} for account, balance in ACCOUNTS.items()]
    began = node.kv.Batch(ops=ops).timestamp
    after = f"{began.wall // 10**9}.{began.wall % 10**9:09},{began.logical}"
    with contextlib.ExitStack() as cleanup:
        workers = [Worker(cluster, directory, form, after) for form in FORMS]
        for worker in workers:
            cleanup.callback(worker.child.kill)
        inject_faults(cluster, workers, rounds)
        for worker in workers:
            worker.child.stdin.close()
        for worker in workers:
            worker.wait("the last write", lambda w=worker: w.reports["writer_stopped"])
        node = flotilla_grpc.connect(cluster.addresses, cluster.certs)[0]
        node.kv.Put(key=b"load/log/end", timeout=60)
        for worker in workers:
            worker.wait("the end of the workloads", lambda w=worker: w.reading.done() and w.child.poll() == 0)
    return {"kills": rounds, "pauses": rounds, "stops": rounds, **verify(node, workers)}


def run_replacement(cluster, directory):
    """Replaces all nodes with ones in another region while a client is idle. Returns their number."""
    command, pipe = [sys.executable, directory / "blocking" / "replacement.py"], subprocess.PIPE
    old = list(cluster.nodes)
    with subprocess.Popen(command, env=environment(cluster, "blocking"), stdin=pipe, stdout=pipe, text=True) as client:

        def wait_until_known(nodes):
            print(*(node.listen for node in nodes), file=client.stdin, flush=True)
            ports = set(client.stdout.readline().split())
            require(ports, "the client has not discovered the nodes")
            return ports

        near = wait_until_known(old)
        require(len(near) == len(old), f"the client uses only the ports {near}")
        ids = [str(json.loads(line)["node"]) for line in cluster.cli("node", "ls", "--json").stdout.splitlines()]
        new = [cluster.add(variables) for variables in layout(f"region=there,dc=dc-{n}" for n in (1, 2, 3))]
        require(wait_until_known(old + new) == near, "the client uses nodes in another region, although its own work")
        cluster.cli("node", "decommission", *ids, "--host", new[0].listen)
        for node in old:
            node.stop()
        wait_until_known(new)
    require(client.returncode == 0, "the client has failed after the replacement of all nodes")
    return len(old)


def run(arguments, stores):
    began, directory, stages = time.monotonic(), pathlib.Path(stores).resolve() / "programs", arguments.stage or STAGES
    versions = ", ".join(f"{name} {importlib.metadata.version(name)}" for name in ("grpcio", "protobuf"))
    print(f"Python {sys.version.split()[0]}, {versions}; stores in {stores}", flush=True)
    guide, figures = write_programs(directory), {"lost": 0}
    if "lint" in stages:
        lint(directory, guide)
    exporter = {"FLOTILLA_OTLP_ENDPOINT": f"http://{COLLECTOR}", "OTEL_BSP_SCHEDULE_DELAY": "100"}
    with Cluster(
        stores, variables=[own | exporter for own in layout(THREE_DATACENTERS, sql=True)], tls_users=["root"]
    ) as cluster:
        create_certificates(cluster.stores / "foreign", ["root"])
        password = cluster.stores / "password"
        password.write_text(PASSWORD)
        cluster.cli("user", "create", "app", "--password-file", password)
        for prefix in ("api/", "load/"):
            cluster.cli("grant", "read,write", "--prefix", prefix, "--to", "app")
        if "guide" in stages:
            figures["guide_programs"] = run_guide(cluster, guide)
        if "api" in stages:
            figures["checks"] = run_api(cluster, directory, arguments.check)
        if "workers" in stages:
            figures["worker_checks"] = run_workers(cluster, directory, arguments.check)
        if "traces" in stages:
            figures["trace_checks"] = run_traces(cluster, directory)
        if "faults" in stages:
            figures |= run_faults(cluster, directory, arguments.rounds)
        if "replacement" in stages:
            figures["replaced_nodes"] = run_replacement(cluster, directory)
    figures.update(seconds=round(time.monotonic() - began), lost=figures.pop("lost"))
    print("result", *(f"{key}={value}" for key, value in figures.items()), flush=True)
    return 1 if figures["lost"] else 0


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--stage", action="append", choices=STAGES, help="run only this stage; may be repeated")
    parser.add_argument(
        "--check", action="append", default=[], help="run only this check of api.py, `interrupts` or `lifecycle`"
    )
    parser.add_argument("--rounds", type=int, default=3, help="how often to kill, pause and stop a node (default: 3)")
    return run_script(parser, run, "python")


if __name__ == "__main__":
    sys.exit(main())
