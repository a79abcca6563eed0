"""Decides whether gRPC can work in this process, which may have been forked or monkey-patched.

gRPC runs threads of its own for as long as one of its channels or calls exists, and stops them soon afterwards. A child
that is forked in between may hang or crash in gRPC, so a fork waits for those threads if all clients are closed.
"""

import contextlib
import gc
import os
import pathlib
import sys
import time
import weakref

# Seconds for which a fork waits for gRPC to stop.
_STOP_TIMEOUT = 2.0
# gRPC has no function that reports the end of its shutdown, so its threads are found by their names.
_THREAD_NAMES = ("grpc", "event_engine", "lifeguard", "default-executo", "resolver-execut")
_THREADS = pathlib.Path("/proc/self/task")

_channels_in_use: weakref.WeakSet[object] = weakref.WeakSet()
_grpc_objects: weakref.WeakSet[object] = weakref.WeakSet()
_may_be_running = False
# Keeps later forks from waiting again, for example if the application has channels of its own.
_has_waited = False
_has_inherited_grpc = False


def track(grpc_object: object) -> None:
    """Records a channel or a call, until it is freed."""
    global _may_be_running, _has_waited
    _may_be_running, _has_waited = True, False
    _grpc_objects.add(grpc_object)


def set_in_use(channel: object, is_in_use: bool) -> None:
    (_channels_in_use.add if is_in_use else _channels_in_use.discard)(channel)


def _has_grpc_threads() -> bool:
    for thread in _THREADS.iterdir():
        # The thread may have ended.
        with contextlib.suppress(OSError):
            if (thread / "comm").read_text().startswith(_THREAD_NAMES):
                return True
    return False


def prepare_fork() -> None:
    """Waits until gRPC has stopped, unless a client is connected or the system does not list threads."""
    global _may_be_running, _has_waited
    if not _may_be_running or _channels_in_use or not _THREADS.exists():
        return
    deadline, _has_waited = time.monotonic() + (0 if _has_waited else _STOP_TIMEOUT), True
    while _grpc_objects or _has_grpc_threads():
        if time.monotonic() >= deadline:
            return
        # Reference cycles, mostly through exceptions, keep the calls of a closed client alive.
        gc.collect()
        time.sleep(0.01)
    _may_be_running = bool(_grpc_objects)


def _after_fork_in_child() -> None:
    global _has_inherited_grpc
    _has_inherited_grpc = _may_be_running


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=prepare_fork, after_in_child=_after_fork_in_child)


def configure_grpc() -> None:
    """Has an effect only before the first channel of the process is created."""
    # With gevent, `subprocess` forks, and gRPC's own fork handlers can crash the child before it runs its program.
    # A parent may have imported gevent for its workers, and they inherit the handlers.
    if "gevent" in sys.modules:
        os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")


def has_inherited_grpc() -> bool:
    return _has_inherited_grpc


def uses_gevent() -> bool:
    """Returns whether gevent has replaced threads with greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def check_usable() -> None:
    """Raises `RuntimeError` if a request would hang or crash in gRPC."""
    if _has_inherited_grpc:
        raise RuntimeError(
            "the process was forked while a Flotilla client was in use, and gRPC's threads do not survive that: before "
            "the fork, close every client that has sent a request and keep none of its exceptions, or use the start "
            "method 'spawn' of multiprocessing"
        )
    if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("selectors") and not uses_gevent():
        raise RuntimeError("gRPC needs gevent to patch threads too: call patch_all() without thread=False")
    if (patcher := sys.modules.get("eventlet.patcher")) and patcher.is_monkey_patched("thread"):
        raise RuntimeError("gRPC does not support eventlet: use workers with gevent, threads or processes")
