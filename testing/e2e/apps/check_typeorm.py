"""TypeORM (Node.js; enums, inet, uuid-ossp): creates a schema from entities, migrates it, and queries it."""

from harness import JOBS


def run(database, workspace):
    workspace.use_node("typeorm", "typeorm@1.1", "pg@8")
    server = [database.host, database.port, database.user, database.name]
    return workspace.run("node", "--no-deprecation", JOBS / "typeorm_shop.js", *server).strip()
