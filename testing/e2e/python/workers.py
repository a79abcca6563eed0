"""Runs application.py in each kind of worker of Gunicorn and Celery. Prints the name of each check that has passed."""

import concurrent.futures
import contextlib
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Iterator

from support import TIMEOUT, connect, equal, eventually

REQUESTS = 40
HERE = pathlib.Path(__file__).parent
client = connect()


@contextlib.contextmanager
def running(name: str, *arguments: str, pass_fds: tuple[int, ...] = ()) -> Iterator[dict[str, str]]:
    """Runs a server, and yields its environment. Then requires that each request has been counted once."""
    with tempfile.TemporaryDirectory() as broker, tempfile.TemporaryFile("w+") as log:
        prefix = f"workers/{name}/{os.getpid()}/"
        environment = dict(os.environ, SDK_PREFIX=prefix, SDK_BROKER=broker, C_FORCE_ROOT="1")
        command = [sys.executable, "-m", *arguments]
        server = subprocess.Popen(
            command, cwd=HERE, env=environment, stdout=log, stderr=log, pass_fds=pass_fds, start_new_session=True
        )
        try:
            yield environment
            eventually("all requests", lambda: int(client.get(prefix + "count") or 0) >= REQUESTS)
            # Celery's pool can deadlock if it shuts down while it replaces a process.
            if name != "celery-prefork":
                server.terminate()
                server.wait(TIMEOUT)
            equal(client.get(prefix + "count"), b"%d" % REQUESTS)
            log.seek(0)
            assert not re.search("Traceback|signal [0-9]", log.read()), "a worker has failed"
        except BaseException:
            log.seek(0)
            print(log.read(), file=sys.stderr)
            raise
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()
    print(name, flush=True)


def gunicorn(kind: str, *options: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, concurrent.futures.ThreadPoolExecutor(8) as pool:

        def get(path: str) -> None:
            urllib.request.urlopen(f"http://127.0.0.1:{listener.getsockname()[1]}{path}", timeout=TIMEOUT).close()

        command = ["gunicorn", "application:web", f"--bind=fd://{listener.fileno()}", f"--worker-class={kind}"]
        with running(f"gunicorn-{kind}{''.join(options)}", *command, *options, pass_fds=(listener.fileno(),)) as env:
            # A request that waits must keep only its own process, thread or greenlet busy.
            barrier = client.barrier(env["SDK_PREFIX"])
            barrier.raise_()
            waiting = pool.submit(get, "/wait")
            eventually("the wait", lambda: client.get(env["SDK_PREFIX"] + "waiting") is not None)
            list(pool.map(get, ["/", "/program"] * REQUESTS))
            barrier.lower()
            waiting.result()


def celery(pool: str, *options: str) -> None:
    command = ["celery", "--app=application:tasks", "worker", f"--pool={pool}", "--concurrency=3", *options]
    with running(f"celery-{pool}", *command, "--prefetch-multiplier=0", "--without-mingle") as environment:
        send = f"import application\nfor _ in range({REQUESTS}): application.count_task.delay()"
        subprocess.run([sys.executable, "-c", send], cwd=HERE, env=environment, check=True, timeout=TIMEOUT)


for preload in ((), ("--preload",)):
    gunicorn("sync", "--workers=3", "--max-requests=10", *preload)
    gunicorn("gthread", "--threads=4", *preload)
    gunicorn("gevent", *preload)
celery("prefork", "--max-tasks-per-child=10")
celery("threads")
celery("gevent")

PATCH = "import gevent.monkey; gevent.monkey.patch_all({})"
REQUEST = "import support; support.connect().get('absent')"
OTHER_LOOP = "import asyncio; other = gevent.spawn(lambda: asyncio.run(asyncio.sleep(1))); gevent.sleep(0.1)"
for name, steps, error in (
    ("gevent-without-threads", [PATCH.format("thread=False"), REQUEST], "without thread=False"),
    ("gevent-too-late", [REQUEST, PATCH.format(""), REQUEST], "before that"),
    ("gevent-beside-asyncio", [PATCH.format(""), OTHER_LOOP, REQUEST, "other.get()"], ""),
):
    done = subprocess.run([sys.executable, "-c", "\n".join(steps)], capture_output=True, text=True, timeout=TIMEOUT)
    assert done.returncode == bool(error) and error in done.stderr, f"{name}: {done.stderr}"
    print(name)
