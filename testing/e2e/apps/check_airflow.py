"""Airflow (SQLAlchemy, Alembic): migrates its database, and its scheduler runs a DAG with mapped tasks."""

import shutil
import urllib.request

from cluster import reserve_address
from harness import JOBS, expect


def run(database, workspace):
    workspace.use_python("airflow", "apache-airflow-core==3.3.2", "psycopg2-binary", "asyncpg")
    dags = workspace.folder / "dags"
    dags.mkdir()
    shutil.copy(JOBS / "airflow_dag.py", dags)
    address = reserve_address()
    workspace.variables |= {
        "AIRFLOW_HOME": str(workspace.folder),
        "AIRFLOW__DATABASE__SQL_ALCHEMY_CONN": database.url("postgresql+psycopg2"),
        "AIRFLOW__CORE__LOAD_EXAMPLES": "false",
        "AIRFLOW__CORE__DAGS_ARE_PAUSED_AT_CREATION": "false",
        "AIRFLOW__CORE__PARALLELISM": "2",
        "AIRFLOW__CORE__EXECUTION_API_SERVER_URL": f"http://{address}/execution/",
    }
    # The migration runs at the server's default level. It creates tables while another of its transactions is open.
    workspace.run("airflow", "db", "migrate")
    database.use_read_committed()
    workspace.run("airflow", "dags", "reserialize")
    workspace.run("airflow", "dags", "trigger", "squares")
    host, port = address.split(":")
    with workspace.server("airflow", "api-server", "--apps", "execution", "--host", host, "--port", port) as api:
        api.wait_for("the API to serve", lambda: urllib.request.urlopen(f"http://{address}/execution/health", timeout=9))
        with workspace.server("airflow", "scheduler", "--skip-serve-logs") as scheduler:
            ended = "SELECT state FROM dag_run WHERE state IN ('success', 'failed')"
            scheduler.wait_for("the DAG to end", lambda: database.query(ended))
    expect("the state of the run", database.value(ended), "success")
    tasks = database.value("SELECT count(*) FROM task_instance WHERE state = 'success'")
    total = database.value("SELECT value FROM xcom WHERE task_id = 'total'")
    return f"{tasks} tasks, total {total}"
