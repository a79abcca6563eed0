"""The tables on which schedules run, and their initial rows."""

import dataclasses


@dataclasses.dataclass(frozen=True)
class Tables:
    """`create` runs once per database, and `reset` before each schedule. The rows of `names` are compared at the end.

    Most schedules reuse their tables, because Flotilla takes a different path for some seconds after a schema change.
    """

    names: tuple[str, ...]
    create: str
    reset: str
    changes_schema: bool = False
    database_per_session: bool = False


def foreign_key(name, clause, children):
    parent, child = f"{name}_parent", f"{name}_child"
    return Tables(
        (parent, child),
        f"CREATE TABLE {parent} (id int PRIMARY KEY, v int); "
        f"CREATE TABLE {child} (id int PRIMARY KEY, parent int REFERENCES {parent} {clause}, v int); "
        f"CREATE INDEX ON {child} (parent)",
        f"DELETE FROM {child}; DELETE FROM {parent}; "
        f"INSERT INTO {parent} VALUES (1, 0), (2, 0), (3, 0); INSERT INTO {child} VALUES {children}",
    )


NEW_SCHEMA = "DROP SCHEMA IF EXISTS s CASCADE; CREATE SCHEMA s"
TABLES = {
    "items": Tables(
        ("items", "prices"),
        "CREATE TABLE items (id int PRIMARY KEY, v int NOT NULL, w int); CREATE INDEX ON items (w); "
        "CREATE TABLE prices (id int PRIMARY KEY, price int)",
        "DELETE FROM items; DELETE FROM prices; "
        "INSERT INTO items VALUES (1, 10, 1), (2, 20, 1), (3, 30, 2); INSERT INTO prices VALUES (1, 100), (2, 200)",
    ),
    "users": Tables(
        ("users",),
        "CREATE TABLE users (id int PRIMARY KEY, code int UNIQUE, tag int, v int); "
        "CREATE UNIQUE INDEX ON users (tag) WHERE tag > 0",
        "DELETE FROM users; INSERT INTO users VALUES (1, 1, 1, 0), (2, 2, NULL, 0)",
    ),
    "cascade": foreign_key("cascade", "ON DELETE CASCADE ON UPDATE CASCADE", "(1, 1, 0), (2, 1, 0), (3, 2, 0)"),
    "set_null": foreign_key("set_null", "ON DELETE SET NULL ON UPDATE SET NULL", "(1, 1, 0), (2, 1, 0), (3, 2, 0)"),
    "no_action": foreign_key("no_action", "", "(1, 1, 0)"),
    "restrict": foreign_key("restrict", "ON DELETE RESTRICT ON UPDATE RESTRICT", "(1, 1, 0)"),
    "deferred": foreign_key("deferred", "DEFERRABLE INITIALLY DEFERRED", "(1, 1, 0)"),
    "schema": Tables(
        ("s.t", "s.u"),
        "",
        f"{NEW_SCHEMA}; CREATE TABLE s.t (id int PRIMARY KEY, v int, x int); CREATE TABLE s.u (id int PRIMARY KEY); "
        "INSERT INTO s.t VALUES (1, 10, 1), (2, 20, 2); INSERT INTO s.u VALUES (1), (2), (3)",
        changes_schema=True,
    ),
    "databases": Tables((), "", NEW_SCHEMA, changes_schema=True, database_per_session=True),
}
