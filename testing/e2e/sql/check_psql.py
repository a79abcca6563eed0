"""Checks psql's descriptions of a schema, and its copy command."""

import sys

from psycopg.conninfo import conninfo_to_dict

from steps import expect, output_of, run_steps

SCHEMA = """
CREATE TABLE authors (id serial PRIMARY KEY, name varchar(40) NOT NULL UNIQUE, born date);
CREATE TABLE books (
    id bigint PRIMARY KEY,
    author integer NOT NULL REFERENCES authors ON DELETE CASCADE,
    price numeric(8, 2) DEFAULT 0 CHECK (id > 0),
    tags text[]
);
CREATE INDEX books_by_author ON books (author, price DESC);
CREATE VIEW names AS SELECT name FROM authors;
"""

BOOKS = """\
Table "public.books"
Column | Type | Collation | Nullable | Default
id | bigint | | not null |
author | integer | | not null |
price | numeric(8,2) | | | 0
tags | text[] | | |
Indexes:
"books_pkey" PRIMARY KEY, btree (id)
"books_by_author" btree (author, price DESC)
Check constraints:
"books_id_check" CHECK (id > 0)
Foreign-key constraints:
"books_author_fkey" FOREIGN KEY (author) REFERENCES authors(id) ON DELETE CASCADE
"""


def psql(dsn, script, *options):
    return output_of("psql", "--no-psqlrc", "--quiet", "--set=ON_ERROR_STOP=1", *options, dsn, stdin=script)


def rows(dsn, command):
    return [line.split("|") for line in psql(dsn, command, "--no-align", "--tuples-only").splitlines()]


def description(dsn, relation):
    """Returns the lines that describe a relation, without padding and rules."""
    return [" ".join(line.split()) for line in psql(dsn, rf"\d {relation}").splitlines() if line.strip("-+ ")]


def create_schema(dsn):
    psql(dsn, SCHEMA)


def list_relations(dsn):
    expected = [["authors", "table"], ["authors_id_seq", "sequence"], ["books", "table"], ["names", "view"]]
    expect([row[1:3] for row in rows(dsn, r"\d")], expected)


def list_tables(dsn):
    expect([row[:3] for row in rows(dsn, r"\dt")], [["public", "authors", "table"], ["public", "books", "table"]])


def list_indexes(dsn):
    expected = {"authors_name_key": "authors", "authors_pkey": "authors"}
    expected |= {"books_by_author": "books", "books_pkey": "books"}
    expect({row[1]: row[4] for row in rows(dsn, r"\di")}, expected)


def list_databases(dsn):
    name = conninfo_to_dict(dsn)["dbname"]
    expect([row[2] for row in rows(dsn, r"\l") if row[0] == name], ["UTF8"])


def describe_table(dsn):
    expect(description(dsn, "books"), BOOKS.splitlines())


def describe_referenced_table(dsn):
    lines = description(dsn, "authors")
    expect(lines[2], "id | integer | | not null | nextval('authors_id_seq'::regclass)")
    expect(lines[-3:-1], ['"authors_name_key" UNIQUE CONSTRAINT, btree (name)', "Referenced by:"])


def copy_csv(dsn):
    data = 'name,born\n"Doe, ""J""",1970-01-02\n"two\nlines",\nÅsa,2000-02-29\n'
    output_of("psql", "--no-psqlrc", "-c", r"\copy authors (name, born) from pstdin csv header", dsn, stdin=data)
    expect(psql(dsn, r"\copy (SELECT name, born FROM authors ORDER BY id) to stdout csv header"), data)


def copy_text(dsn):
    data = "".join(f'{number}\t1\t{number}.50\t{{a,"b\\tc"}}\n' for number in range(1, 2000)) + "2000\t1\t\\N\t\\N\n"
    output_of("psql", "--no-psqlrc", "-c", r"\copy books from pstdin", dsn, stdin=data)
    copied = psql(dsn, r"\copy books to stdout").splitlines()
    expect(len(copied), 2000)
    for actual, expected in zip(sorted(copied), sorted(data.splitlines())):
        expect(actual, expected)


if __name__ == "__main__":
    run_steps(
        sys.argv[1],
        create_schema,
        list_relations,
        list_tables,
        list_indexes,
        list_databases,
        describe_table,
        describe_referenced_table,
        copy_csv,
        copy_text,
    )
