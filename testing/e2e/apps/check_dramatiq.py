"""dramatiq-pg (LISTEN and NOTIFY, advisory locks, enums): two worker processes run queued tasks."""

from harness import JOBS

TASKS = 50


def run(database, workspace):
    workspace.use_python("dramatiq", "dramatiq-pg==0.12.0", "psycopg2-binary")
    database.use_read_committed()
    workspace.variables |= {"DATABASE_URL": database.url(), "PYTHONPATH": str(JOBS), "PYTHONDONTWRITEBYTECODE": "1"}
    workspace.run("dramatiq-pg", "--dsn", database.url(), "init")
    with workspace.server("dramatiq", "--processes", 2, "--threads", 2, "dramatiq_tasks") as workers:
        # Tasks that are sent from now on reach the workers as notifications.
        workers.wait_for("the workers to start", lambda: workers.output().count("Worker process is ready") == 2)
        workspace.run("python", JOBS / "dramatiq_tasks.py", TASKS)
        done = "FROM dramatiq.queue WHERE state = 'done'"
        workers.wait_for("the tasks to end", lambda: database.value(f"SELECT count(*) {done}") == TASKS, seconds=120)
    total = database.value(f"SELECT sum(result::int) {done}")
    return f"{TASKS} tasks, total {total}"
