"""Helpers for the programs that use the SDK. all.py also converts this file to blocking code."""

import asyncio
import contextlib
import os
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Any

import flotilla

ADDRESSES = os.environ["SDK_ADDRESSES"].split(",")
CERTS = os.environ["SDK_CERTS"]
FORM = os.environ["SDK_FORM"]
# Keeps the keys of several runs apart.
RUN = os.environ.get("SDK_RUN", FORM)
PASSWORD = os.environ["SDK_PASSWORD"]
TIMEOUT = 60


def connect(addresses: list[str] = ADDRESSES, **options: Any) -> flotilla.aio.Client:
    return flotilla.aio.Client(addresses, **{"certs_dir": CERTS, "user": "root", "timeout": TIMEOUT, **options})


def cli(*arguments: str) -> str:
    command = [os.environ["SDK_FLOTILLA"], *arguments, "--host", ADDRESSES[0], "--certs-dir", CERTS]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT).stdout


def sql(statement: str) -> None:
    command = [os.environ["SDK_FLOTILLA"], "sql", "--host", os.environ["SDK_SQL_ADDRESS"], "--certs-dir", CERTS]
    done = subprocess.run([*command, "-e", statement], capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == 0, done.stderr


def equal(actual: object, expected: object) -> None:
    assert actual == expected, f"expected {expected!r:.500}, but got {actual!r:.500}"


@contextlib.contextmanager
def raises(kind: type[BaseException], text: str = "") -> Iterator[list[Any]]:
    """Requires an exception of exactly this class whose message contains `text`, and adds it to the yielded list."""
    caught: list[Any] = []
    try:
        yield caught
    except kind as error:
        if type(error) is not kind or text not in str(error):
            raise
        caught.append(error)
    assert caught, f"{kind.__name__} was not raised"


async def eventually(description: str, condition: Callable[[], Awaitable[object]]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not await condition():
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        await asyncio.sleep(0.05)
