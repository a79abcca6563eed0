"""Random expressions over constants. The functions, operators and casts come from PostgreSQL's catalogs."""

import collections
import re

import texts
from tree import call, joined, node, string
from values import ELEMENTS, LITERALS, MODIFIED, SMALL, literal

TYPES = [*LITERALS, *(f"_{element}" for element in ELEMENTS)]
FUNCTIONS = """SELECT proname, proretset, prokind, provariadic <> 0, result.typname,
        ARRAY(SELECT typname::text FROM unnest(proargtypes) WITH ORDINALITY AS a (id, n)
            JOIN pg_type ON pg_type.oid = id ORDER BY n)
    FROM pg_proc JOIN pg_type result ON result.oid = prorettype
    WHERE pronamespace = 'pg_catalog'::regnamespace AND provolatile <> 'v' AND pronargs > 0
        AND pg_proc.oid NOT IN (SELECT aggfnoid FROM pg_aggregate WHERE aggkind <> 'n')
    ORDER BY pg_proc.oid"""
OPERATORS = """SELECT oprname, result.typname, array_remove(ARRAY[l.typname, r.typname]::text[], NULL)
    FROM pg_operator JOIN pg_type result ON result.oid = oprresult JOIN pg_type r ON r.oid = oprright
        LEFT JOIN pg_type l ON l.oid = oprleft
    ORDER BY pg_operator.oid"""
CASTS = """SELECT s.typname, t.typname FROM pg_cast JOIN pg_type s ON s.oid = castsource
    JOIN pg_type t ON t.oid = casttarget ORDER BY pg_cast.oid"""
# The results of these describe the server or its catalogs.
ENVIRONMENT = re.compile(r"_?pg_(?!typeof|size_pretty|size_bytes)|has_|to_reg|current_|row_security|.*_description")
# Flotilla lists the output functions of its types, but they cannot be called.
OUTPUT = re.compile(r".*(out|send)$")
# The integer arguments of these decide the size of the result.
SIZED = {"repeat", "lpad", "rpad", "factorial", "array_fill"}
PLACEHOLDERS = {
    **dict.fromkeys(["anyelement", "anycompatible", "anynonarray", "anycompatiblenonarray"], "{}"),
    **dict.fromkeys(["anyarray", "anycompatiblearray"], "_{}"),
    "anyenum": "mood",
}


def zone(rng):
    return texts.one(rng, texts.ZONES)


def encoding(rng):
    return texts.one(rng, "hex|base64|escape|UTF8")


# For a function or an operator, the generators of its arguments of type `text`, in their order.
LANGUAGES = {
    **dict.fromkeys(["~", "~*", "!~", "!~*"], (texts.subject, texts.regex)),
    **dict.fromkeys(["~~", "~~*", "!~~", "!~~*"], (texts.subject, texts.like)),
    **{
        f"regexp_{name}": (texts.subject, texts.regex, texts.regex_flags)
        for name in "like count instr substr match matches split_to_array split_to_table".split()
    },
    "regexp_replace": (texts.subject, texts.regex, texts.replacement, texts.regex_flags),
    **dict.fromkeys(["extract", "date_part", "date_trunc"], (texts.field, zone)),
    **dict.fromkeys(["timezone", "make_timestamptz"], (zone,)),
    **dict.fromkeys(["encode", "convert_from"], (encoding,)),
    **dict.fromkeys(["decode", "convert_to"], (None, encoding)),
    "to_number": (texts.number, texts.number_template),
    "format": (texts.format_string,),
}
INPUTS = {
    **dict.fromkeys(["date", "time", "timetz", "timestamp", "timestamptz"], texts.timestamp),
    **dict.fromkeys(["int2", "int4", "int8", "float4", "float8", "numeric"], texts.number),
    **dict.fromkeys(["_int4", "_text"], texts.array),
    **dict.fromkeys(["json", "jsonb"], texts.json),
    **dict.fromkeys(["inet", "cidr"], texts.address),
    "interval": texts.interval,
}

# `form` is "function", "operator", "set" or "aggregate".
Signature = collections.namedtuple("Signature", "name form result parameters is_variadic")


class Catalog:
    """The signatures in `postgres` whose types have generators, of the functions that `flotilla` has by name."""

    def __init__(self, postgres, flotilla):
        shared = {name for (name,) in flotilla.execute("SELECT proname FROM pg_proc")}
        declared = [
            Signature(name, "set" if is_set else "aggregate" if kind == "a" else "function", result, types, is_variadic)
            for name, is_set, kind, is_variadic, result, types in postgres.execute(FUNCTIONS)
            if name in shared and kind != "w" and not ENVIRONMENT.match(name) and not OUTPUT.match(name)
        ]
        declared += [Signature(name, "operator", *types, False) for name, *types in postgres.execute(OPERATORS)]
        # Choosing a name first keeps the many comparison operators from crowding out the rest.
        self.by_result = collections.defaultdict(lambda: collections.defaultdict(list))
        self.by_name = collections.defaultdict(list)
        for signature in declared:
            is_polymorphic = any(kind in PLACEHOLDERS for kind in signature.parameters)
            for element in ELEMENTS if is_polymorphic else [None]:
                kinds = [signature.result, *signature.parameters]
                result, *types = (PLACEHOLDERS.get(kind, kind).format(element) for kind in kinds)
                if all(kind in TYPES or kind == "any" for kind in types):
                    actual = signature._replace(result=result, parameters=types)
                    self.by_name[actual.name].append(actual)
                    if actual.form in ("function", "operator"):
                        self.by_result[result][actual.name].append(actual)
        self.casts = collections.defaultdict(lambda: ["text"])
        for source, target in postgres.execute(CASTS):
            if source in TYPES:
                self.casts[target].append(source)
        self.casts["text"] = TYPES


class Expressions:
    def __init__(self, rng, catalog):
        self.rng, self.catalog = rng, catalog

    def of(self, kind, depth):
        """Returns an expression of type `kind` with up to `depth` levels of operations."""
        rng, names = self.rng, self.catalog.by_result[kind]
        roll = rng.random()
        if depth <= 0 or roll < 0.35:
            return literal(rng, kind)
        if roll < 0.75 and names:
            return self.apply(rng.choice(names[rng.choice(list(names))]), depth)
        return self.cast(kind, depth) if roll < 0.88 else self.construct(kind, depth)

    def cast(self, kind, depth):
        sources = self.catalog.casts[kind]
        source = self.of(self.rng.choice(sources), depth - 1)
        # Hardly any other text is valid input for a type.
        if source.kind == "text" and kind != "text":
            source = node("text", "CAST(", self.of(kind, depth - 1), " AS text)")
        return node(kind, "CAST(", source, " AS ", self.rng.choice([kind, *MODIFIED.get(kind, [])]), ")")

    def construct(self, kind, depth):
        """Returns an expression that has its own syntax."""
        rng = self.rng
        other, name = rng.choice(TYPES), rng.choice(["coalesce", "nullif", "greatest", "least"])
        comparison = rng.choice(["=", "<>", "<", ">="])
        forms = [
            (f"{name}(", [kind], ", ", [kind], ")"),
            ("CASE WHEN ", ["bool"], " THEN ", [kind], " ELSE ", [kind], " END"),
            ("CASE ", [other], " WHEN ", [other], " THEN ", [kind], " END"),
        ]
        if kind in ELEMENTS:
            forms.append(("(", [f"_{kind}"], ")[", ["int4"], "]"))
        if kind.startswith("_"):
            forms += [("ARRAY[", [kind[1:]], ", ", [kind[1:]], "]"), ("(", [kind], ")[", ["int4"], ":", ["int4"], "]")]
        if kind == "jsonb":
            forms.append(("(", [kind], ")[", [rng.choice(["int4", "text"])], "]"))
        if kind == "text":
            forms.append(("ROW(", [other], ", ", [kind], ")::text"))
        if kind == "bool":
            element, negation = rng.choice(ELEMENTS), rng.choice(["", "NOT "])
            forms += [
                ("(", [kind], rng.choice([" AND ", " OR ", " AND NOT "]), [kind], ")"),
                ("(", [other], f" IS {negation}DISTINCT FROM ", [other], ")"),
                ("(", [other], f" {negation}IN (", [other], ", ", [other], "))"),
                ("(", [other], f" {negation}BETWEEN {rng.choice(['', 'SYMMETRIC '])}", [other], " AND ", [other], ")"),
                ("(", [element], f" {comparison} {rng.choice(['ANY', 'ALL'])} (", [f"_{element}"], "))"),
                ("((", [element], ", ", ["int4"], f") {comparison} (", [element], ", ", ["int4"], "))"),
                ("((", [other], ", ", [kind], f") IS {negation}NULL)"),
            ]
        return node(kind, *(part if isinstance(part, str) else self.of(*part, depth - 1) for part in rng.choice(forms)))

    def arguments(self, signature, depth):
        rng, name, kinds = self.rng, signature.name, list(signature.parameters)
        if signature.is_variadic:
            kinds[-1:] = [kinds[-1].removeprefix("_")] * rng.randint(1, 3)
        if name in ("to_date", "to_timestamp") and kinds[0] == "text":
            template = texts.date_template(rng)
            return [string(texts.dated_text(rng, template)), string(template)]
        languages = iter(LANGUAGES.get(name, ()))
        if name == "to_char":
            is_temporal = kinds[0].startswith(("date", "time", "interval"))
            languages = iter([texts.date_template if is_temporal else texts.number_template])
        if name == "substring" and kinds[1] == "text":
            similar = [texts.similar, lambda rng: texts.one(rng, "#|#|\\")]
            languages = iter([texts.subject, *([texts.regex] if len(kinds) == 2 else similar)])
        arguments = []
        for kind in kinds:
            if kind == "text" and (language := next(languages, None)):
                arguments.append(string(language(rng)))
            elif name in SIZED and kind in ("int4", "int8", "_int4"):
                arguments.append(string([f"{{{rng.choice(SMALL)}}}" if kind == "_int4" else rng.choice(SMALL)], kind))
            elif name.startswith("regexp") and kind == "int4":
                arguments.append(string(texts.one(rng, "0|1|1|1|1|2|2|3"), kind))
            else:
                arguments.append(self.of(rng.choice(TYPES) if kind == "any" else kind, depth - 1))
        return arguments

    def apply(self, signature, depth):
        arguments = self.arguments(signature, depth)
        if signature.form != "operator":
            return call(signature.result, f'"{signature.name}"', *arguments)
        return node(signature.result, "(", *arguments[:-1], f" {signature.name} ", arguments[-1], ")")

    def function(self, pattern=""):
        """Returns a statement that calls any function or operator whose name matches `pattern`."""
        rng, by_name = self.rng, self.catalog.by_name
        signature = rng.choice(by_name[rng.choice([name for name in by_name if re.match(pattern, name)])])
        if signature.form != "aggregate":
            return select(self.apply(signature, rng.choice([1, 1, 2, 3])))
        kinds = [rng.choice(TYPES) if kind == "any" else kind for kind in signature.parameters]
        rows = [node(None, "(", joined([literal(rng, kind) for kind in kinds]), ")") for _ in range(rng.randint(1, 4))]
        columns = ", ".join(f"column{number + 1}" for number in range(len(kinds)))
        return node(None, f"SELECT {signature.name}({columns}) FROM (VALUES ", joined(rows), ") AS v")

    def expression(self):
        """Returns a statement with a cast or a construct, or with a call whose arguments need implicit casts."""
        rng, kind = self.rng, self.rng.choice([*TYPES, "bool", "bool", "bool"])
        if rng.random() < 0.6:
            return select(rng.choice([self.cast, self.construct])(kind, rng.randint(1, 3)))
        names = self.catalog.by_result[kind] or self.catalog.by_result["bool"]
        signature = rng.choice(names[rng.choice([name for name in names if name not in SIZED])])
        sources = [rng.choice([it, *self.catalog.casts[it][1:]]) if it in TYPES else it for it in signature.parameters]
        return select(self.apply(signature._replace(parameters=sources, result=None), 1))

    def regex(self):
        if self.rng.random() < 0.1:
            subject, pattern = string(texts.subject(self.rng)), string(texts.similar(self.rng))
            return select(node("bool", "(", subject, " SIMILAR TO ", pattern, ")"))
        return self.function(self.rng.choice(["regexp_match", "regexp_|substring|!?~[*]?$"]))

    def template(self):
        return self.function("to_(char|date|timestamp|number)$")

    def input(self):
        kind = self.rng.choice([*INPUTS, *["interval", "timestamptz"] * 4])
        text = string(INPUTS[kind](self.rng), cast=self.rng.random() < 0.2)
        return select(node(kind, "CAST(", text, " AS ", self.rng.choice([kind, kind, *MODIFIED.get(kind, [])]), ")"))


def select(expression):
    """Returns a statement that shrinking can reduce to any subexpression. The limit ends a long series."""
    return node("expression", "SELECT ", expression, " LIMIT 20")
