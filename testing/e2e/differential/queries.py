"""Random queries whose results SQL defines completely, apart from the order of their rows.

Their expressions cannot fail, because the two systems may evaluate them for different rows. Whatever depends on an
order, such as `LIMIT`, `DISTINCT ON` or a `ROWS` frame, gets one in which only identical rows are tied.
"""

import itertools

from tree import call, joined, node, optional, string
from values import COLUMNS, TABLE_ROWS

VALUES = {kind: values for kind, values in COLUMNS.values()}
KINDS = [*VALUES, *["int4"] * 8, "text", "bool"]
LIMITS = [" LIMIT 3", " LIMIT 2 OFFSET 1", " OFFSET 2", " LIMIT 0", " FETCH FIRST 2 ROWS WITH TIES"]
OFFSETS = {
    "int4": ["0", "1", "2", "2147483647", "9223372036854775807", "'3'", "2::int2"],
    "int8": ["0", "2", "9223372036854775807"],
    "numeric": ["0", "0.5", "2", "'Infinity'", "1e30"],
    "float8": ["0", "0.5", "2", "'Infinity'", "1e308"],
    **dict.fromkeys(["date", "timestamptz", "interval", "time"], ["'0'", "'1h'", "'1d'", "'1 mon'", "'30h'", "'42d'"]),
}


class Queries:
    """A scope is a list of columns, each as a pair of its SQL and its type."""

    def __init__(self, rng):
        self.rng, self.numbers = rng, itertools.count(1)

    def chance(self, probability):
        return self.rng.random() < probability

    def maybe(self, probability, make):
        return optional(*make()) if self.chance(probability) else ""

    def value(self, kind, scope, depth):
        rng, columns = self.rng, [name for name, own in scope if own == kind]
        if depth <= 0 or self.chance(0.5):
            if columns and self.chance(0.85):
                return node(kind, rng.choice(columns))
            return node(kind, f"NULL::{kind}") if self.chance(0.1) else string([rng.choice(VALUES[kind])], kind)
        if kind == "bool":
            return self.condition(scope, depth)
        forms = [
            (rng.choice(["coalesce(", "nullif(", "greatest("]), [kind], ", ", [kind], ")"),
            ("CASE WHEN ", ["bool"], " THEN ", [kind], " ELSE ", [kind], " END"),
        ]
        if kind == "int4":
            forms += [("(", [kind], rng.choice([" + ", " - "]), [kind], ")"), ("(", [kind], " % 3)")]
            forms += [("length(", ["text"], ")"), ("(", ["_int4"], ")[1]")]
        if kind == "text":
            forms += [("(", [kind], " || ", [kind], ")"), ("upper(", [kind], ")")]
        if self.chance(0.25):
            return node(kind, "(", self.query([kind], scope, depth - 1, limit="LIMIT 1"), ")")
        return self.fill(kind, rng.choice(forms), scope, depth)

    def fill(self, kind, form, scope, depth):
        return node(kind, *(self.value(*part, scope, depth - 1) if isinstance(part, list) else part for part in form))

    def condition(self, scope, depth):
        rng = self.rng
        kind = rng.choice([own for _, own in scope] + ["int4"] * (len(scope) + 1))
        comparison, negation = rng.choice(["=", "=", "=", "<>", "<", "<=", ">", ">="]), rng.choice(["", "NOT "])
        if depth > 0 and self.chance(0.3):
            operands = [self.condition(scope, depth - 1) for _ in range(2)]
            return node("bool", f"({negation}(", joined(operands, rng.choice([" AND ", " OR "])), "))")
        if depth > 0 and self.chance(0.35):
            kinds = rng.choice([[kind], [kind], [kind, "int4"]])
            test = rng.choice([f"{negation}IN", f"{comparison} ANY", f"{comparison} ALL", None])
            row = joined([self.value(own, scope, 0) for own in kinds])
            prefix = ("((", row, f") {test} (") if test else (f"({negation}EXISTS (",)
            return node("bool", *prefix, self.query(kinds, scope, depth - 1), "))")
        forms = [
            *[("(", [kind], f" {comparison} ", [kind], ")")] * 5,
            ("(", [kind], f" IS {negation}NULL)"),
            ("(", [kind], f" IS {negation}DISTINCT FROM ", [kind], ")"),
            ("(", [kind], f" {negation}IN (", [kind], ", ", [kind], "))"),
            ("(", [kind], f" {negation}BETWEEN ", [kind], " AND ", [kind], ")"),
            ("((", [kind], ", ", ["int4"], f") {comparison} (", [kind], ", ", ["int4"], "))"),
            ("(", ["int4"], f" {comparison} {rng.choice(['ANY', 'ALL'])} (", ["_int4"], "))"),
            ("(", ["int4"], f" {comparison} ", [rng.choice(["int8", "numeric", "float8"])], ")"),
            ("(", ["text"], f" {negation}LIKE 'a%')"),
        ]
        return self.fill("bool", rng.choice(forms), scope, depth)

    def table(self, outer, depth):
        """Returns an item of FROM and its scope. It may refer to `outer`."""
        rng, alias = self.rng, f"r{next(self.numbers)}"
        if self.chance(0.08):
            function = call(None, "unnest", self.value("_int4", outer, 0))
            scope = [(f"{alias}.x", "int4"), (f"{alias}.n", "int8")]
            return node(None, function, f" WITH ORDINALITY AS {alias} (x, n)"), scope
        if depth > 0 and self.chance(0.35):
            kinds = ["int4", *rng.choices(KINDS, k=rng.randint(0, 2))]
            scope = [(f"{alias}.c{number}", kind) for number, kind in enumerate(kinds)]
            scope += [(f"({alias}.*)::text", "text")] * self.chance(0.3)
            return node(None, "LATERAL (", self.query(kinds, outer, depth - 1), f") AS {alias}"), scope
        table = rng.choices(list(TABLE_ROWS), [6, 6, 4, 1])[0]
        names = ["a", "b", *rng.sample(list(COLUMNS)[2:], 3)]
        scope = [(f"{alias}.id", "int4"), *((f"{alias}.{name}", COLUMNS[name][0]) for name in names)]
        return node(None, f"{table} AS {alias}"), scope

    def source(self, outer, depth):
        """Returns the clauses FROM and WHERE, and the scope of their own columns."""
        items, scope = self.table(outer, depth)
        for _ in range(self.rng.choice([0, 0, 0, 1, 1, 2]) if depth > 0 else 0):
            kind = self.rng.choice(["INNER", "LEFT", "LEFT", "RIGHT", "FULL"])
            right, added = self.table(outer + scope * (kind in ("INNER", "LEFT")), depth)
            # PostgreSQL needs an equality for a full join.
            keys = [self.rng.choice([name for name, own in side if own == "int4"]) for side in (scope, added)]
            equality = " = ".join(keys) if kind == "FULL" or self.chance(0.8) else "true"
            scope = scope + added
            rest = self.maybe(0.4, lambda: (" AND ", self.condition(outer + scope, depth - 1)))
            items = node(None, items, f" {kind} JOIN ", right, f" ON {equality}", rest)
        where = self.maybe(0.6, lambda: (" WHERE ", self.condition(scope + scope + outer, depth)))
        return node(None, " FROM ", items, where), scope

    def order(self, keys):
        directions = ["", "", " DESC", " NULLS FIRST", " DESC NULLS LAST"]
        return joined([node(None, key, self.rng.choice(directions)) for key in keys])

    def total_order(self, scope):
        return self.order(self.rng.sample([name for name, _ in scope], len(scope)))

    def aggregate(self, kind, scope, is_window=False):
        """Returns a call without OVER. Its argument is a column of `scope`, so that it belongs to that query."""
        rng, columns = self.rng, {own: name for name, own in self.rng.sample(scope, len(scope))}
        distinct = "" if is_window else rng.choice(["", "", "DISTINCT "])
        number, anything = columns["int4"], rng.choice(scope)[0]
        forms = [f"{rng.choice(['min', 'max'])}({columns[kind]})"] if kind in columns and kind != "bool" else []
        forms += {
            "int8": ["count(*)", f"count({distinct}{anything})", f"sum({distinct}{number})"],
            "numeric": [f"avg({distinct}{number})", f"var_pop({number})", f"sum({columns.get('numeric', '1.5')})"],
            "float8": [f"sum({columns.get('float8', number + '::float8')})"],
            "bool": [f"bool_and({number} > 0)", f"bool_or({anything} IS NULL)"],
            "int4": [f"bit_or({number})"],
            "_int4": [] if is_window else [f"array_agg({distinct}{number} ORDER BY {number} DESC)"],
        }.get(kind, [])
        if not forms:
            return None
        condition = self.maybe(0.2, lambda: (" FILTER (WHERE ", self.condition(scope, 0), ")"))
        return node(None, rng.choice(forms), condition)

    def grouped(self, kinds, outer, scope, depth):
        rng = self.rng
        keys = rng.sample([column for column in scope if "*" not in column[0]], min(rng.randint(0, 2), len(scope) - 1))
        names = ", ".join(name for name, _ in keys)
        sets = [names] * 4 + [f"ROLLUP ({names})", f"CUBE ({names})", f"GROUPING SETS (({names}), {names}, ())"]
        results = [(aggregate, kind) for kind in [*kinds, "int8"] if (aggregate := self.aggregate(kind, scope))]
        results += [(f"grouping({names})", "int4")] * bool(keys)
        # An aggregate within a subquery could belong to that subquery, so these expressions have none.
        targets = [self.value(kind, keys + results, 0) for kind in kinds]
        having = self.maybe(0.3, lambda: (" HAVING ", self.condition(keys + results + outer, 0)))
        return "", targets, node(None, f" GROUP BY {rng.choice(sets) if keys else '()'}", having)

    def frame(self, unit, offsets):
        first, second = (self.rng.choice(offsets) for _ in range(2))
        starts = ["UNBOUNDED PRECEDING", f"{first} PRECEDING", "CURRENT ROW", f"{first} FOLLOWING"]
        ends = [None, f"{second} PRECEDING", "CURRENT ROW", f"{second} FOLLOWING", "UNBOUNDED FOLLOWING"]
        start = self.rng.choice([0, 1, 1, 1, 2, 3, 3])
        return f" {unit} BETWEEN {starts[start]} AND {self.rng.choice(ends[max(start, 1) :])}"

    def windowed(self, kinds, outer, scope, depth):
        rng = self.rng
        key, key_kind = rng.choice([column for column in scope if column[1] in OFFSETS])
        unit = rng.choice(["ROWS", "RANGE", "RANGE", "GROUPS"])
        frame = self.frame(unit, OFFSETS[key_kind] if unit == "RANGE" else ["0", "1", "2", "100"])
        partition = self.maybe(0.4, lambda: ("PARTITION BY ", self.value(rng.choice(KINDS), scope, 0)))
        order = self.total_order(scope) if unit == "ROWS" else self.order([key])
        targets = []
        for kind in kinds:
            calls = [self.aggregate(kind, scope, is_window=True)] * 3
            calls += {"int8": ["rank()", "dense_rank()"], "float8": ["percent_rank()", "cume_dist()"]}.get(kind, [])
            if unit == "ROWS":
                value, number = self.value(kind, scope, 0), self.value("int4", scope, 0)
                calls += [call(None, rng.choice(["first_value", "last_value", "lag"]), value)]
                calls += [call(None, "nth_value", value, "2"), call(None, "lead", value, number, value)]
                calls += {"int8": ["row_number()"], "int4": [node(None, "ntile(abs(", number, ") + 1)")]}.get(kind, [])
            chosen = rng.choice(calls) if self.chance(0.7) else None
            targets.append(node(kind, chosen, " OVER w") if chosen else self.value(kind, scope, 0))
        return "", targets, node(None, " WINDOW w AS (", partition, " ORDER BY ", order, optional(frame), ")")

    def plain(self, kinds, outer, scope, depth):
        targets = [self.value(kind, scope + scope + outer, depth) for kind in kinds]
        return self.maybe(0.2, lambda: ("DISTINCT ",)), targets, ""

    def ordered(self, kinds, outer, scope, depth):
        """Combines DISTINCT ON, ORDER BY, LIMIT and set-returning functions."""
        rng, targets, sets = self.rng, [], []
        for position, kind in enumerate(kinds):
            if kind == "int4" and self.chance(0.6):
                series = call(kind, "generate_series", "1", self.value(kind, scope, 0))
                targets.append(rng.choice([series, call(kind, "unnest", self.value("_int4", scope, 0))]))
                sets.append(f"c{position}")
            else:
                targets.append(self.value(kind, scope, 0))
        names = [name for name, _ in scope] + sets * self.chance(0.4)
        names = rng.sample(names, len(names))
        distinct = self.maybe(0.7, lambda: (f"DISTINCT ON ({', '.join(names[: rng.randint(1, 2)])}) ",))
        return distinct, targets, node(None, " ORDER BY ", self.order(names), self.maybe(0.4, lambda: (self.limit(),)))

    def limit(self):
        return self.rng.choice(LIMITS)

    def select(self, kinds, outer, depth, form=None):
        source, scope = self.source(outer, depth)
        form = form or self.rng.choice([self.plain] * 3 + [self.grouped, self.grouped, self.windowed, self.ordered])
        prefix, targets, suffix = form(kinds, outer, scope, depth)
        named = [node(None, target, f" AS c{number}") for number, target in enumerate(targets)]
        return node(f"query of {kinds}", "SELECT ", prefix, joined(named), source, suffix)

    def query(self, kinds, outer, depth, limit=None):
        """Returns a query with the columns c0, c1 and so on. With `limit`, which may be empty, it sorts by all."""
        rng, kind, roll = self.rng, f"query of {kinds}", self.rng.random()
        if depth > 0 and roll < 0.15:
            operator = rng.choice(["UNION", "INTERSECT", "EXCEPT"]) + rng.choice(["", " ALL"])
            left, right = (self.query(kinds, outer, depth - 1) for _ in range(2))
            query = node(kind, "(", left, f") {operator} (", right, ")")
        elif depth > 0 and roll < 0.22:
            name, how = f"w{next(self.numbers)}", rng.choice(["", "MATERIALIZED ", "NOT MATERIALIZED "])
            columns = [(f"c{number}", own) for number, own in enumerate(kinds)]
            again = rng.choice(["", f" UNION ALL TABLE {name}"])
            body, condition = self.query(kinds, outer, depth - 1), self.condition(columns, 0)
            query = node(kind, f"WITH {name} AS {how}(", body, f") SELECT * FROM {name} WHERE ", condition, again)
        else:
            query = self.select(kinds, outer, depth)
        if limit is None and not self.chance(0.15):
            return query
        order = self.order(rng.sample([f"c{number}" for number in range(len(kinds))], len(kinds)))
        suffix = self.limit() if limit is None else f" {limit}"
        return node(None, "SELECT * FROM (", query, f") AS q{next(self.numbers)} ORDER BY ", order, suffix)

    def any_query(self):
        return self.query(self.rng.choices(KINDS, k=self.rng.randint(1, 3)), [], self.rng.choice([1, 1, 2]))

    def sorted_query(self):
        return self.query(self.rng.choices(KINDS, k=self.rng.randint(1, 3)), [], 1, limit="")

    def window(self):
        return self.select(["int4", "int8", self.rng.choice(KINDS)], [], 0, self.windowed)

    def sets(self):
        return self.select(["int4", self.rng.choice(KINDS)], [], self.rng.randint(0, 1), self.ordered)

    def correlated(self, levels, depth):
        """Returns a query of one integer whose conditions refer to any of the scopes `levels`, and that has `depth`
        further levels of subqueries in one of its clauses."""
        rng, outer = self.rng, [column for level in levels for column in level]
        items, scope = self.table(outer, 0)

        def number(columns):
            return rng.choice([name for name, kind in columns if kind == "int4"])

        def test(columns):
            if depth == 0:
                return self.condition(columns + outer, 0)
            query, value = self.correlated([*levels, columns], depth - 1), number(columns + outer)
            forms = [(f"{prefix} (", ")") for prefix in ("EXISTS", "NOT EXISTS", f"{value} IN", f"{value} > ALL")]
            forms += [(f"{value} <= (SELECT max(c0) FROM (", ") AS s)"), (f"{value} = ANY (ARRAY(", "))")]
            before, after = rng.choice(forms)
            return node("bool", "(", before, query, after, ")")

        links = [f"{number(scope)} {rng.choice('===<>')} {number(level)}" for level in levels if self.chance(0.6)]
        target, rest = number(scope), ""
        place = rng.choice(["WHERE", "WHERE", "SELECT", "ON", "HAVING"] + ["LATERAL"] * (depth > 0))
        if place == "WHERE":
            links.append(test(scope))
        elif place == "SELECT":
            target = node("int4", "CASE WHEN ", test(scope), f" THEN {target} ELSE 1 END")
        elif place == "HAVING":
            rest = node(None, f" GROUP BY {target} HAVING ", test([(target, "int4")]))
        elif place == "ON":
            right, added = self.table(outer, 0)
            condition = node(None, f" ON {target} = {number(added)} AND ", test(scope + added))
            items, target = node(None, items, " LEFT JOIN ", right, condition), number(added)
        else:
            alias, right = f"r{next(self.numbers)}", self.correlated([*levels, scope], depth - 1)
            items, target = node(None, items, " LEFT JOIN LATERAL (", right, f") AS {alias} ON true"), f"{alias}.c0"
        where = node(None, " WHERE ", joined(links, " AND ")) if links else ""
        limit = self.maybe(0.3, lambda: (" ORDER BY ", self.order(["1"]), self.limit()))
        return node("query of ['int4']", "SELECT ", target, " AS c0 FROM ", items, where, rest, limit)

    def nested(self):
        return self.correlated([], self.rng.randint(2, 3))
