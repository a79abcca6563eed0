"""Prometheus's postgres_exporter: collects its default metrics from the statistics views."""

import re
import urllib.request

from cluster import require, reserve_address
from harness import expect

METRICS = ["pg_stat_database_xact_commit", "pg_locks_count", "pg_settings_max_connections", "pg_stat_activity_count"]


def run(database, workspace):
    address = reserve_address()
    workspace.variables["DATA_SOURCE_NAME"] = f"{database.dsn} sslmode=disable"

    def scrape():
        with urllib.request.urlopen(f"http://{address}/metrics", timeout=120) as response:
            return response.read().decode()

    with workspace.server("prometheus-postgres-exporter", f"--web.listen-address={address}") as exporter:
        exporter.wait_for("the exporter to serve", scrape)
        samples = dict(re.findall(r"^(\w+)(?:\{.*\})? (\S+)$", scrape(), re.MULTILINE))
    expect("errors in the log", re.findall(r".*(?:level=error|err=).*", exporter.output()), [])
    require(samples.keys() >= set(METRICS), f"missing metrics: {set(METRICS) - samples.keys()}")
    return f"pg_up {samples['pg_up']}, pg_exporter_last_scrape_error {samples['pg_exporter_last_scrape_error']}"
