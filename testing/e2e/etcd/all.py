#!/usr/bin/env python3
"""Runs several scenarios of the etcd API with their default options, and sums up their results in one line."""

import argparse
import pathlib
import subprocess
import sys
import time

from harness import report

SCENARIOS = ["etcdctl", "differential", "kubernetes", "patroni", "moving_in", "restore"]


def run(scenario):
    """Returns whether a scenario has passed, and the figures of its result line."""
    print(f"== {scenario}", flush=True)
    command, figures = [sys.executable, pathlib.Path(__file__).with_name(f"{scenario}.py")], {}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        for line in child.stdout:
            if line.startswith("result "):
                figures = dict(field.split("=", 1) for field in line.split()[1:])
                line = f"{scenario}: {line.removeprefix('result ')}"
            print(line, end="", flush=True)
    return child.returncode == 0 and "lost" in figures, figures


def main():
    argparse.ArgumentParser(description=__doc__, epilog=f"The scenarios are {', '.join(SCENARIOS)}.").parse_args()
    began, results = time.monotonic(), {scenario: run(scenario) for scenario in SCENARIOS}
    failed = [scenario for scenario, (has_passed, _) in results.items() if not has_passed]
    if failed:
        # A scenario that has stopped early has not counted its lost writes, so there is no result line.
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
        return 1
    kills, lost = (sum(int(figures.get(name, 0)) for _, figures in results.values()) for name in ("kills", "lost"))
    return report(scenarios=len(results), kills=kills, seconds=round(time.monotonic() - began), lost=lost)


if __name__ == "__main__":
    sys.exit(main())
