"""A web application and a Celery application that share one client, as most do. workers.py runs both."""

import asyncio
import os
import subprocess
from collections.abc import Callable
from typing import Any

import celery

import flotilla
from support import ADDRESSES, CERTS

PREFIX = os.environ["SDK_PREFIX"]

# Applications often read their configuration when they are loaded, which may be before the workers are forked.
with flotilla.Client(ADDRESSES, certs_dir=CERTS, user="root") as startup:
    startup.get(PREFIX)

client = flotilla.Client(ADDRESSES, certs_dir=CERTS, user="root")
tasks = celery.Celery(broker="filesystem://")
tasks.conf.broker_transport_options = {
    **dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), os.environ["SDK_BROKER"]),
    "polling_interval": 0.05,
}


def count() -> None:
    def increment(txn: flotilla.Transaction) -> None:
        txn.put(PREFIX + "count", str(int(txn.get(PREFIX + "count", lock=flotilla.RowLock.UPDATE) or 0) + 1))

    assert asyncio._get_running_loop() is None, "Django would refuse to use its database here"
    client.run(increment)


count_task = tasks.task(count, name="count")


def web(request: dict[str, Any], start_response: Callable[..., object]) -> list[bytes]:
    if request["PATH_INFO"] == "/wait":
        client.put(PREFIX + "waiting", "")
        client.barrier(PREFIX).wait()
    elif request["PATH_INFO"] == "/program":
        subprocess.run(["true"], check=True)
    else:
        count()
    start_response("200 OK", [])
    return []
