#!/usr/bin/env python3
"""Runs every scenario in this folder, one after another, and adds up the acknowledged writes that they have lost.

A scenario is a module that runs alone, and ends with a line `result key=value ...`.
"""

import argparse
import pathlib
import subprocess
import sys

FOLDER = pathlib.Path(__file__).parent


def run_scenario(name):
    """Runs a scenario, and passes on its output. Returns whether it has succeeded, and the fields of its result."""
    print(f"{name}:", flush=True)
    fields = None
    with subprocess.Popen([sys.executable, "-u", FOLDER / f"{name}.py"], stdout=subprocess.PIPE, text=True) as child:
        for line in child.stdout:
            print(f"  {line}", end="", flush=True)
            if line.startswith("result "):
                fields = dict(field.split("=", 1) for field in line.split() if "=" in field)
    return child.returncode == 0 and fields is not None, fields or {}


def main():
    modules = sorted(path for path in FOLDER.glob("*.py") if path.name != pathlib.Path(__file__).name)
    parser = argparse.ArgumentParser(description=__doc__)
    parser.parse_args()
    results = {path.stem: run_scenario(path.stem) for path in modules if "__main__" in path.read_text()}
    failed = [name for name, (has_succeeded, _) in results.items() if not has_succeeded]
    lost = sum(int(fields.get("lost", 0)) for _, fields in results.values())
    if failed:
        print(f"failed: {', '.join(failed)}", file=sys.stderr)
    print(f"result scenarios={len(results)} failed={len(failed)} lost={lost}")
    return 1 if failed or lost else 0


if __name__ == "__main__":
    sys.exit(main())
