"""Measures the latency of SQL reads and writes from every region, and compares it with `flotilla placement plan`."""

import dataclasses
import itertools
import json
import statistics
import time

from cluster import ROOT, flotilla, require
from delayed import REGIONS, ROUND_TRIPS_MS

TOPOLOGY = ROOT / "deploy" / "topologies" / "three-regions.toml"
# The databases, by survival goal.
DATABASES = {"datacenter": "flotilla", "region": "resilient"}
BY_ROW = "region text NOT NULL DEFAULT gateway_region()) WITH (region_column = 'region')"
# For each layout of the topology file, the survival goal and the end of the table's definition.
LAYOUTS = {
    "homed": ("datacenter", "region text) WITH (home_region = 'us')"),
    "global": ("datacenter", "region text) WITH (locality = 'global')"),
    "by-row": ("datacenter", BY_ROW),
    "by-row-surviving-a-region": ("region", BY_ROW),
}
SHORTEST_WAN_MS = min(ROUND_TRIPS_MS.values())


@dataclasses.dataclass
class Sample:
    """The median latency of one operation on one table from one region, and its prediction."""

    layout: str
    region: str
    operation: str
    measured_ms: float
    predicted_ms: float

    @property
    def is_local(self):
        return self.predicted_ms < SHORTEST_WAN_MS / 2

    def __str__(self):
        times = f"{self.measured_ms:7.1f} ms, predicted {self.predicted_ms:6.1f} ms"
        return f"{self.layout:26} {self.operation:6} from {self.region:5} {times}"


def create_tables(connect):
    """Creates a table for each layout. `connect(database)` returns a connection."""
    regions = ",".join(REGIONS)
    with connect("flotilla") as session:
        session.execute(f"ALTER DATABASE flotilla WITH regions = '{regions}' survive = 'datacenter'")
        session.execute(f"CREATE DATABASE resilient WITH regions = '{regions}' survive = 'region'")
    for layout, (goal, ending) in LAYOUTS.items():
        with connect(DATABASES[goal]) as session:
            key = "id uuid PRIMARY KEY DEFAULT gen_random_uuid()"
            session.execute(f'CREATE TABLE "{layout}" ({key}, n int, {ending}')


def median_ms(operation, repetitions):
    times = []
    for _ in range(repetitions):
        start = time.perf_counter()
        operation()
        times.append(1000 * (time.perf_counter() - start))
    return statistics.median(times)


def measure(connect, repetitions):
    """Returns the samples. `connect(database, region)` returns a connection to a node in that region."""
    plans = map(json.loads, flotilla("placement", "plan", TOPOLOGY, "--json").stdout.splitlines())
    clients = {plan["layout"]: plan["predictions"][0]["before"]["clients"] for plan in plans}
    samples = []
    for (layout, (goal, _)), region in itertools.product(LAYOUTS.items(), REGIONS):
        (predicted,) = [client for client in clients[layout] if client["locality"] == f"region={region}"]
        with connect(DATABASES[goal], region) as session:
            insert = f'INSERT INTO "{layout}" (n) VALUES (1) RETURNING id'
            (key,) = session.execute(insert).fetchone()
            write = median_ms(lambda: session.execute(insert), repetitions)
            update = f'UPDATE "{layout}" SET n = n + 1 WHERE id = %s'
            locking_write = median_ms(lambda: session.execute(update, [key]), repetitions)
            read = median_ms(lambda: session.execute(f'SELECT n FROM "{layout}" WHERE id = %s', [key]), repetitions)
        samples.append(Sample(layout, region, "read", read, predicted["read"]["mean_ms"]))
        samples.append(Sample(layout, region, "insert", write, predicted["mean_ms"]))
        samples.append(Sample(layout, region, "update", locking_write, predicted["sql_write"]["mean_ms"]))
    return samples


def compare(samples):
    """Prints the samples, and returns the fields for the result line.

    The planner does not predict CPU time, so the error in percent covers only the operations that cross the WAN. A
    difference that is large enough to be a round trip between regions raises `Failed`.
    """
    for sample in samples:
        print(f"  {sample}", flush=True)
    wrong = [str(sample) for sample in samples if abs(sample.measured_ms - sample.predicted_ms) > SHORTEST_WAN_MS / 2]
    require(not wrong, "the number of round trips differs from the prediction:\n" + "\n".join(wrong))
    errors = [abs(sample.measured_ms / sample.predicted_ms - 1) for sample in samples if not sample.is_local]
    of_global = {(each.operation, each.region): each.measured_ms for each in samples if each.layout == "global"}
    farthest_ms = max(ms for regions, ms in ROUND_TRIPS_MS.items() if "us" in regions)
    return {
        "prediction_error_percent": f"{100 * max(errors):.1f}",
        "global_read_ms": f"{max(of_global['read', region] for region in REGIONS):.2f}",
        "global_write_round_trips": f"{of_global['insert', 'us'] / farthest_ms:.2f}",
    }
