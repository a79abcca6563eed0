"""Synapse, the Matrix server: creates its schema. That has PL/pgSQL triggers, full-text search and GIN indexes."""

import json

REJECTED_WITH = "CREATE FUNCTION is not supported"


def run(database, workspace):
    workspace.use_python("synapse", "matrix-synapse==1.163.2", "psycopg2-binary")
    connection = {"host": database.host, "port": database.port, "user": database.user, "dbname": database.name}
    # The collation C.UTF-8 sorts like C, which is the only name that Synapse accepts without this option.
    options = {"name": "psycopg2", "args": connection, "allow_unsafe_locale": True}
    generate = ["--server-name", "localhost", "--generate-config", "--report-stats=no"]
    workspace.run("synapse_homeserver", "--config-path", "homeserver.yaml", *generate)
    config = workspace.folder / "homeserver.yaml"
    config.write_text(f"{config.read_text()}\ndatabase: {json.dumps(options)}\n")
    workspace.run("update_synapse_database", "--database-config", config)
    return f"schema version {database.value('SELECT version FROM schema_version')}"
