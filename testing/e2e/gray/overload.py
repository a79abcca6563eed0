"""Runs the clients that saturate a cluster, then 30 times as many, and then the first number again.

For each API, the result has the throughput of the first phase, that of the overload as a percentage of it, and the same
from two seconds after the overload. The nodes have an injected service time, so the figures hardly depend on the CPUs.
"""

import argparse
import collections
import itertools
import random
import sys
import threading
import time

import grpc
import psycopg

import flotilla_grpc
from cluster import in_background, require, run_script
from harness import EtcdCluster, prefix_end, report, say

FACTOR = 30
RECOVERY_SECONDS = 2
# Longer than the schema change window.
WARM_UP_SECONDS = 8
TIMEOUT_SECONDS = 30
# The goal after the overload is 100, but a few seconds of throughput vary by more than a few percent.
PERCENT_MIN = 80
PREFIX = b"overload/"


class ThreeApis(EtcdCluster):
    SERVES_SQL = True


def name(number):
    return PREFIX + str(number).encode()


def kv(cluster, clients):
    """Returns a function that writes a key for each of `clients`, and one that returns the numbers of all keys."""
    nodes = [node.kv for node in flotilla_grpc.connect(cluster.addresses)]

    def stored():
        chunks = nodes[0].Scan(start=PREFIX, end=prefix_end(PREFIX))
        return {int(row.key.removeprefix(PREFIX)) for chunk in chunks for row in chunk.rows}

    put = lambda node: lambda number: node.Put(key=name(number), value=b"1", timeout=TIMEOUT_SECONDS)
    return [put(node) for node in itertools.islice(itertools.cycle(nodes), clients)], stored


def sql(cluster, clients):
    nodes = itertools.islice(itertools.cycle(cluster.nodes), clients)
    connections = [psycopg.connect(f"postgresql://root@{node.sql}/flotilla", autocommit=True) for node in nodes]
    connections[0].execute("CREATE TABLE t (k bigint PRIMARY KEY, v int)")
    statement = "INSERT INTO t VALUES (%s::bigint, 1) ON CONFLICT (k) DO UPDATE SET v = t.v + 1"
    upsert = lambda connection: lambda number: connection.execute(statement, (number,))
    return list(map(upsert, connections)), lambda: {k for (k,) in connections[0].execute("SELECT k FROM t")}


def etcd(cluster, clients):
    nodes = [cluster.client(node).kv for node in cluster.nodes]

    def stored():
        found = nodes[0].Range(key=PREFIX, range_end=prefix_end(PREFIX), keys_only=True, timeout=TIMEOUT_SECONDS)
        return {int(pair.key.removeprefix(PREFIX)) for pair in found.kvs}

    def get_and_put(node):
        def run(number):
            node.Range(key=name(number), timeout=TIMEOUT_SECONDS)
            node.Put(key=name(number), value=b"1", timeout=TIMEOUT_SECONDS)

        return run

    return [get_and_put(node) for node in itertools.islice(itertools.cycle(nodes), clients)], stored


APIS = {"kv": kv, "sql": sql, "etcd": etcd}


class Load:
    """Clients that write random keys, one after another and without retries."""

    def __init__(self, writers):
        self.acknowledged, self.errors, self._active = [], collections.Counter(), 0
        self._changed = threading.Condition()
        self._clients = [in_background(self._run, position, write) for position, write in enumerate(writers)]

    def _run(self, position, write):
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._active is None or position < self._active)
                if self._active is None:
                    return
            number = random.getrandbits(60)
            try:
                write(number)
                self.acknowledged.append(number)
            except (grpc.RpcError, psycopg.Error) as error:
                self.errors[flotilla_grpc.reason(error) if isinstance(error, grpc.RpcError) else str(error)] += 1
                time.sleep(0.1)

    def _set_clients(self, count):
        with self._changed:
            self._active = count
            self._changed.notify_all()

    def measure(self, clients, pause, seconds):
        """Changes the number of clients, and returns the writes per second from `pause` seconds later on."""
        self._set_clients(clients)
        time.sleep(pause)
        before, began = len(self.acknowledged), time.monotonic()
        time.sleep(seconds)
        rate = (len(self.acknowledged) - before) / (time.monotonic() - began)
        say(f"{clients} clients: {rate:.0f} per second")
        return rate

    def stop(self):
        self._set_clients(None)
        for client in self._clients:
            client.result(timeout=4 * TIMEOUT_SECONDS)


def run(arguments, stores):
    figures, few, seconds = collections.Counter(), arguments.clients, arguments.seconds
    for api in arguments.api or APIS:
        print(api, flush=True)
        with ThreeApis(f"{stores}/{api}", extra=["--service-time", arguments.service_time]) as cluster:
            writers, stored = APIS[api](cluster, few * FACTOR)
            load = Load(writers)
            peak = load.measure(few, WARM_UP_SECONDS, seconds)
            overloaded = load.measure(few * FACTOR, 0, 2 * seconds)
            after = load.measure(few, RECOVERY_SECONDS, seconds)
            load.stop()
            for error, count in load.errors.most_common(5):
                say(f"{count} times: {error}")
            require(peak > 0, f"no write of {api} has succeeded")
            figures[f"{api}_per_second"] = round(peak)
            figures[f"{api}_overload_percent"] = round(100 * overloaded / peak)
            figures[f"{api}_after_percent"] = round(100 * after / peak)
            figures["errors"] += load.errors.total()
            figures["lost"] += len(set(load.acknowledged) - stored())
    status = report(**figures)
    low = [figure for figure, value in figures.items() if figure.endswith("_percent") and value < PERCENT_MIN]
    require(not low, f"below {PERCENT_MIN}: {', '.join(low)}")
    return status


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--api", action="append", choices=APIS, help="an API to measure (default: all)")
    parser.add_argument("--clients", type=int, default=16, help="clients that saturate the cluster (default: 16)")
    parser.add_argument("--seconds", type=float, default=10, help="length of a phase, twice for overload (default: 10)")
    parser.add_argument("--service-time", default="2ms", help="the nodes' --service-time (default: 2ms)")
    sys.exit(run_script(parser, run, "overload"))
