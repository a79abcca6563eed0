"""Assertions and the step runner that the client checks share."""

import contextlib
import pathlib
import subprocess
import sys
import textwrap
import time
import traceback


def expect(actual, expected):
    if actual != expected:
        raise AssertionError(f"expected {expected!r}, got {actual!r}")


@contextlib.contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"expected {kind.__name__}, but nothing was raised")


def output_of(*command, stdin=""):
    """Runs a program, which must succeed, and returns its standard output."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True)
    if done.returncode != 0:
        raise AssertionError(f"{command[0]} exited with status {done.returncode}:\n{done.stderr}")
    return done.stdout


def describe(error):
    """Returns the error and the lines of the check that led to it, without the frames of the client library."""
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if frame.filename == sys.argv[0]]
    places = [f"{pathlib.Path(frame.filename).name}:{frame.lineno}: {frame.line}" for frame in frames]
    return "\n".join([*places, f"{type(error).__name__}: {str(error)[:4000]}"])


def run_steps(target, *steps):
    """Calls every step with `target`, also after a failure, and exits with a nonzero status if any has failed."""
    failed = False
    for step in steps:
        start = time.monotonic()
        try:
            step(target)
            print(f"  ok      {step.__name__} ({time.monotonic() - start:.1f} s)")
        except Exception as error:
            failed = True
            print(f"  FAILED  {step.__name__}\n{textwrap.indent(describe(error), ' ' * 10)}")
    sys.exit(1 if failed else 0)
