"""Random schedules. Each family draws its statements from a list, on so few keys that most transactions conflict."""

import itertools
import random

from schedule import INDEPENDENT, NEED_NOT_WAIT, UNORDERED, Schedule, Step

STRENGTHS = ["KEY SHARE", "SHARE", "NO KEY UPDATE", "UPDATE"]


class Values:
    """The random values of one statement. Keys 1 to 3 exist at the start in most tables, and 4 does not."""

    def __init__(self, rng, serial, tables, transaction_key, in_block):
        self.rng, self.tables, self.transaction_key, self.in_block = rng, tables, transaction_key, in_block
        self.key, self.other = (rng.choice([1, 1, 1, 2, 2, 3, 4]) for _ in range(2))
        # No other statement of the schedule uses this number.
        self.new = next(serial)
        self.lock = f"FOR {rng.choice(STRENGTHS)}"

    def one_of(self, *options):
        return self.rng.choice(options)


def row_locks(x):
    policy = x.one_of("", "", "", " NOWAIT", " SKIP LOCKED")
    return [
        *[f"SELECT * FROM items WHERE id = {x.key} {x.lock}{policy}"] * 4,
        f"SELECT * FROM items ORDER BY id LIMIT {x.one_of(1, 2)} {x.lock} SKIP LOCKED",
        (f"SELECT * FROM items WHERE w = 1 {x.lock}{policy}", UNORDERED),
        *[f"UPDATE items SET v = v + {x.new} WHERE id = {x.key}"] * 2,
        f"DELETE FROM items WHERE id = {x.key} RETURNING v",
        "SELECT * FROM items",
    ]


def upserts(x):
    insert = f"INSERT INTO items VALUES ({x.one_of(1, 4, 4, 5)}, {x.new}, 1)"
    update = "ON CONFLICT (id) DO UPDATE SET v = items.v + excluded.v"
    key = x.one_of(1, 1, 4)
    return [
        insert,
        *[f"{insert} ON CONFLICT DO NOTHING RETURNING v", f"{insert} {update} RETURNING v"] * 2,
        f"{insert} {update} WHERE items.v < 100 RETURNING v",
        (f"INSERT INTO items VALUES (1, {x.new}, 1), (4, {x.new}, 1) {update} RETURNING *", UNORDERED),
        f"UPDATE items SET v = v + {x.new} WHERE id = {key} RETURNING v",
        f"DELETE FROM items WHERE id = {key}",
        f"SELECT * FROM items WHERE id = {key} {x.lock}",
    ]


def rechecks(x):
    condition = x.one_of("v < 25", "w = 1", "v = 10", "id <= 2", "v >= 20", "v = (SELECT min(v) FROM items)")
    join = "prices WHERE prices.id = items.w"
    return [
        *[f"UPDATE items SET v = v + {x.one_of(1, 10, -10)} WHERE id = {x.key}"] * 2,
        f"UPDATE items SET w = 3 - w WHERE id = {x.key}",
        f"UPDATE items SET v = v + 10 WHERE id = {x.key} AND v < 20 RETURNING v",
        f"UPDATE items SET v = (SELECT sum(v) FROM items) WHERE id = {x.key} RETURNING v",
        f"UPDATE prices SET price = price + {x.new} WHERE id = {x.key}",
        f"DELETE FROM items WHERE id = {x.key} AND v <= 20",
        (f"INSERT INTO items VALUES ({x.new}, 10, 1)", INDEPENDENT),
        *[(f"UPDATE items SET v = v * 2 WHERE {condition} RETURNING *", UNORDERED)] * 2,
        (f"DELETE FROM items WHERE {condition} RETURNING *", UNORDERED),
        (f"SELECT * FROM items WHERE {condition} {x.lock}", UNORDERED),
        (f"UPDATE items SET v = v + price FROM {join} RETURNING items.*", UNORDERED),
        (f"DELETE FROM items USING {join} AND v < 25 RETURNING items.*", UNORDERED),
        (f"SELECT * FROM items, {join} {x.lock}{x.one_of('', ' OF items')}", UNORDERED),
        f"SELECT * FROM items WHERE v < 25 ORDER BY id LIMIT 1 {x.lock}",
    ]


def key_changes(x):
    return [
        *[f"UPDATE items SET id = {x.one_of(4, 5, x.other)} WHERE id = {x.key}"] * 3,
        f"UPDATE items SET v = v + {x.new} WHERE id = {x.key} RETURNING *",
        (f"UPDATE items SET v = v + {x.new} WHERE w = 1 RETURNING *", UNORDERED),
        f"SELECT * FROM items WHERE id = {x.key} {x.lock}",
        f"DELETE FROM items WHERE id = {x.key} RETURNING *",
        f"INSERT INTO items VALUES ({x.key}, {x.new}, 1)",
    ]


def unique_indexes(x):
    # Only one key of a new row can conflict, because the order in which indexes are checked is unspecified.
    code = x.one_of(1, 3, 3)
    insert = f"INSERT INTO users VALUES ({x.new}, {code}, NULL, 0)"
    return [
        insert,
        f"{insert} ON CONFLICT DO NOTHING",
        f"{insert} ON CONFLICT (code) DO UPDATE SET v = users.v + 1 RETURNING *",
        f"INSERT INTO users VALUES ({x.new}, NULL, {x.one_of(0, 1, 2)}, 0)",
        *[f"UPDATE users SET code = {x.one_of(1, 3, 'NULL', 'code', x.new)} WHERE id = {x.key}"] * 2,
        f"UPDATE users SET tag = {x.one_of(0, 1, 2)} WHERE id = {x.key}",
        f"UPDATE users SET v = v + 1 WHERE code = {code} RETURNING *",
        f"DELETE FROM users WHERE {x.one_of('id', 'code')} = {x.key}",
        f"SELECT * FROM users WHERE {x.one_of('id', 'code')} = {x.key} {x.lock}",
    ]


def parents_and_children(x):
    return [
        *[f"UPDATE {x.tables}_parent SET v = v + 1 WHERE id = {x.key}"] * 2,
        f"SELECT * FROM {x.tables}_parent WHERE id = {x.key} {x.lock}",
        f"INSERT INTO {x.tables}_parent VALUES ({x.one_of(4, x.key)}, {x.new})",
        f"UPDATE {x.tables}_child SET v = v + 1 WHERE id = {x.key}",
        f"DELETE FROM {x.tables}_child WHERE id = {x.key}",
    ]


def referential_actions(x):
    return [
        *parents_and_children(x),
        *[f"INSERT INTO {x.tables}_child VALUES ({x.new}, {x.key}, 0)"] * 3,
        f"UPDATE {x.tables}_child SET parent = {x.other} WHERE id = {x.key}",
        *[(f"DELETE FROM {x.tables}_parent WHERE id = {x.key}", UNORDERED)] * 2,
        (f"UPDATE {x.tables}_parent SET id = {x.new} WHERE id = {x.key}", UNORDERED),
    ]


def referential_checks(x):
    # A parent has at most one child, and a commit checks at most one parent. Otherwise it would be unspecified whether
    # a check first finds the row that makes it fail, or the row that makes it wait.
    key = x.transaction_key if x.tables == "deferred" else x.key
    return [
        *parents_and_children(x),
        *[f"INSERT INTO {x.tables}_child VALUES ({key}, {key}, 0)"] * 3,
        *[f"DELETE FROM {x.tables}_parent WHERE id = {key}"] * 2,
        f"UPDATE {x.tables}_parent SET id = {x.one_of(x.new, 'id')} WHERE id = {key}",
    ]


def deadlocks(x):
    key = x.one_of(1, 2, 3)
    return [
        *[f"UPDATE items SET v = v + {x.new} WHERE id = {key}"] * 4,
        f"SELECT * FROM items WHERE id = {key} {x.lock}",
        f"INSERT INTO prices VALUES ({x.one_of(3, 4)}, {x.new}) ON CONFLICT DO NOTHING",
    ]


def savepoints(x):
    key = x.one_of(1, 1, 2)
    return [
        *[f"UPDATE items SET v = v + {x.new} WHERE id = {key}"] * 2,
        *[f"SELECT * FROM items WHERE id = {key} {x.lock}{x.one_of('', '', ' NOWAIT')}"] * 2,
        f"INSERT INTO items VALUES ({x.one_of(1, 4, 4)}, {x.new}, 1)",
        f"DELETE FROM items WHERE id = {key}",
        "SELECT pg_advisory_xact_lock(1)",
    ]


def advisory_locks(x):
    call = f"{x.one_of('', '', '_shared')}({x.one_of(1, 1, 2)})"
    return [
        *[f"SELECT pg_advisory_xact_lock{call}", f"SELECT pg_advisory_lock{call}"] * 2,
        *[f"SELECT pg_advisory_unlock{call}"] * 2,
        f"SELECT pg_try_advisory_xact_lock{call}",
        f"SELECT pg_try_advisory_lock{call}",
        "UPDATE items SET v = v + 1 WHERE id = 1",
    ]


def schema_changes(x):
    compatible = [
        f"COMMENT ON TABLE s.t IS '{x.new}'",
        "GRANT SELECT ON s.t TO PUBLIC",
        f"CREATE VIEW s.view{x.new} AS SELECT id, v FROM s.t",
        f"CREATE TABLE s.table{x.new} (id int PRIMARY KEY)",
        f"ALTER TABLE s.t ADD COLUMN column{x.new} int{x.one_of('', ' NOT NULL DEFAULT 7')}",
        f"CREATE INDEX {'' if x.in_block else 'CONCURRENTLY '}index{x.new} ON s.t (v)",
    ]
    incompatible = [
        "ALTER TABLE s.t DROP COLUMN x",
        f"ALTER TABLE s.t RENAME COLUMN x TO column{x.new}",
        "ALTER TABLE s.t ALTER COLUMN x TYPE bigint",
        "ALTER TABLE s.t ALTER COLUMN x SET NOT NULL",
        f"ALTER TABLE s.t ADD CONSTRAINT constraint{x.new} {x.one_of('CHECK (v < 100)', 'UNIQUE (x)')}",
        f"ALTER TABLE s.t ADD CONSTRAINT constraint{x.new} FOREIGN KEY (id) REFERENCES s.u",
        "TRUNCATE s.t",
        f"LOCK TABLE s.t IN {x.one_of('SHARE', 'SHARE ROW EXCLUSIVE', 'EXCLUSIVE', 'ACCESS EXCLUSIVE')} MODE",
        "DROP TABLE s.t CASCADE",
    ]
    rows = [
        f"SELECT id, {x.one_of('v', 'x')} FROM s.t",
        f"UPDATE s.t SET v = v + {x.new} WHERE id = {x.key}",
        f"INSERT INTO s.t (id, v) VALUES ({x.new}, 0)",
        f"DELETE FROM s.t WHERE id = {x.key}",
    ]
    return [*rows * 2, *[(x.one_of(*compatible), NEED_NOT_WAIT)] * 3, x.one_of(*incompatible)]


# The tables that each family may use, and the function that returns its statements.
FAMILIES = {
    "row-locks": (["items"], row_locks),
    "upserts": (["items"], upserts),
    "rechecks": (["items"], rechecks),
    "key-changes": (["items"], key_changes),
    "unique-indexes": (["users"], unique_indexes),
    "cascades": (["cascade", "set_null"], referential_actions),
    "foreign-keys": (["no_action", "restrict", "deferred"], referential_checks),
    "deadlocks": (["items"], deadlocks),
    "savepoints": (["items"], savepoints),
    "advisory-locks": (["items"], advisory_locks),
    "schema-changes": (["schema"], schema_changes),
}


def transaction(rng, family, draw):
    """Returns the statements of one transaction. `draw(key, in_block)` returns a random one."""
    key = rng.choice([1, 1, 2, 2, 4])
    length = rng.randint(3, 4) if family == "deadlocks" else rng.randint(0, 3)
    if length == 0:
        return [draw(key, False)]
    body = [draw(key, True) for _ in range(length)]
    if rng.random() < (0.9 if family == "savepoints" else 0.1):
        start = rng.randrange(len(body))
        end = rng.choice(["ROLLBACK TO p", "ROLLBACK TO p", "ROLLBACK TO p", "RELEASE p"])
        body = [*body[:start], "SAVEPOINT p", *body[start:], end, draw(key, True)]
    return ["BEGIN", *body, "COMMIT" if rng.random() < 0.8 else "ROLLBACK"]


def generate(family, seed):
    """Returns a schedule of two to four sessions, which depends only on the arguments."""
    rng, serial = random.Random(f"{family} {seed}"), itertools.count(100)
    choices, statements = FAMILIES[family]
    tables = rng.choice(choices)
    draw = lambda key, in_block: rng.choice(statements(Values(rng, serial, tables, key, in_block)))
    scripts = {}
    for name in "abcd"[: rng.randint(2, 4)]:
        script = [statement for _ in range(rng.choice([1, 1, 2])) for statement in transaction(rng, family, draw)]
        scripts[name] = [Step(name, *([item] if isinstance(item, str) else item)) for item in script]
    steps = []
    while pending := [script for script in scripts.values() if script]:
        # Transactions that end late overlap more.
        weights = [1 if script[0].sql in ("COMMIT", "ROLLBACK") else 3 for script in pending]
        steps.append(rng.choices(pending, weights)[0].pop(0))
    return Schedule(f"{family}-{seed}", tables, rng.choice(["simple", "extended"]), tuple(steps))
