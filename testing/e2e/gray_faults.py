"""Gray failures of a process that keeps running: file operations that hang, and starvation. Neither needs root."""

import contextlib
import pathlib
import signal
import subprocess
import threading
import time

from cluster import ROOT

STALL_SOURCE = ROOT / "bench" / "src" / "cluster" / "stall.c"


def allow_hangs(directory, nodes):
    """Compiles the library of `hang` in `directory`, and makes `nodes` load it from their next start on."""
    library = directory / "stall.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, STALL_SOURCE], check=True)
    for node in nodes:
        node.settings.update(LD_PRELOAD=str(library), STALL_DIR=str(directory))


@contextlib.contextmanager
def hang(node, operations=""):
    """Makes file operations hang for the duration of a `with` block. Yields a function that tells whether one does.

    `operations` is `sync` or `read` with a part of the paths, as in "sync .sst". The default is every sync.
    """
    directory = pathlib.Path(node.settings["STALL_DIR"])
    control, hit, new = (directory / f"{name}-{node.child.pid}" for name in ("stall", "hit", "new"))
    hit.unlink(missing_ok=True)
    # The node must not see the file while it is still empty.
    new.write_text(operations)
    new.rename(control)
    try:
        yield hit.exists
    finally:
        control.unlink()


@contextlib.contextmanager
def starve(node, runs_ms=20, period_ms=300):
    """Lets a process run for only `runs_ms` of every `period_ms`, for the duration of a `with` block."""
    ended = threading.Event()

    def alternate():
        while not ended.is_set():
            node.child.send_signal(signal.SIGSTOP)
            time.sleep((period_ms - runs_ms) / 1000)
            node.child.send_signal(signal.SIGCONT)
            time.sleep(runs_ms / 1000)

    thread = threading.Thread(target=alternate, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
