"""Statements as trees of SQL text, and the smaller trees with which a difference is shrunk."""

import dataclasses

OPTIONAL = "optional"


@dataclasses.dataclass(frozen=True)
class Node:
    """A piece of a statement. Another node of the same `kind`, such as a type's name, can take its place."""

    kind: str | None
    # Strings and nodes.
    parts: tuple
    # For a string constant: the pieces of its value, any of which can be left out. `parts` then follow the constant.
    pieces: tuple | None = None

    def __str__(self):
        constant = "" if self.pieces is None else "'" + "".join(self.pieces).replace("'", "''") + "'"
        return constant + "".join(map(str, self.parts))

    def descendants(self):
        for part in self.parts:
            if isinstance(part, Node):
                yield part
                yield from part.descendants()

    def smaller(self):
        """Yields the trees that result from one simplification, the largest simplifications first."""
        if self.kind == OPTIONAL and self.parts:
            yield node(OPTIONAL)
        elif self.kind:
            yield from (other for other in self.descendants() if other.kind == self.kind)
        for position in range(len(self.pieces or ())):
            yield dataclasses.replace(self, pieces=self.pieces[:position] + self.pieces[position + 1 :])
        for position, part in enumerate(self.parts):
            for other in part.smaller() if isinstance(part, Node) else ():
                yield dataclasses.replace(self, parts=(*self.parts[:position], other, *self.parts[position + 1 :]))


def node(kind, *parts):
    return Node(kind, parts)


def optional(*parts):
    return Node(OPTIONAL, parts)


def joined(items, separator=", "):
    return node(None, *[part for item in items for part in (separator, item)][1:])


def string(pieces, kind="text", cast=True):
    """Returns a constant with the concatenation of `pieces` as its text. Without `cast`, its type is unknown."""
    return Node(kind, (f"::{kind}",) if cast else (), tuple(pieces))


def call(kind, name, *arguments):
    return node(kind, name, "(", joined(arguments), ")")
