"""Optuna (SQLAlchemy, enums): three processes add trials to one study."""

import contextlib

from cluster import require
from harness import COMMAND_TIMEOUT_SECONDS, JOBS, expect

WORKERS, TRIALS = 3, 10


def run(database, workspace):
    workspace.use_python("optuna", "optuna==5.1.0", "psycopg2-binary")
    url = database.url("postgresql+psycopg2")
    workspace.run("optuna", "create-study", "--storage", url, "--study-name", "parabola")
    # Optuna does not retry a transaction.
    database.use_read_committed()
    with contextlib.ExitStack() as stack:
        command = ["python", JOBS / "optuna_worker.py", url, TRIALS]
        for worker in [stack.enter_context(workspace.server(*command)) for _ in range(WORKERS)]:
            require(worker.process.wait(COMMAND_TIMEOUT_SECONDS) == 0, f"a worker failed:\n{worker.tail()}")
    numbers = [number for number, in database.query("SELECT number FROM trials WHERE state = 'COMPLETE' ORDER BY 1")]
    expect("the numbers of the trials", numbers, list(range(WORKERS * TRIALS)))
    workspace.run("optuna", "storage", "upgrade", "--storage", url)
    workspace.run("optuna", "delete-study", "--storage", url, "--study-name", "parabola")
    expect("trials after the deletion", database.value("SELECT count(*) FROM trials"), 0)
    return f"{len(numbers)} trials"
