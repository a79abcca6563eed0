-- Tables beside those of pgbench, with every type that a column can have in Flotilla.

CREATE SCHEMA "Odd Schema";
CREATE TYPE mood AS ENUM ('sad', 'it''s fine');
CREATE DOMAIN email AS varchar(50) CHECK (VALUE LIKE '%@%');

CREATE TABLE samples (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    b boolean, i2 smallint, i4 integer, i8 bigint, f4 real, f8 double precision, n numeric, n2 numeric(9, 3),
    t text, v varchar(9), c char(4), nm name, ch "char", by bytea,
    d date, tm time, tmz timetz, ts timestamp(3), tz timestamptz, iv interval, u uuid, ip inet, net cidr,
    j json, jb jsonb, o oid, ty regtype, x xid8, ti tid, l pg_lsn, m mood, e email,
    numbers integer[], texts text[], moods mood[], times timestamptz[],
    doubled bigint GENERATED ALWAYS AS (i4 * 2::bigint) STORED
);
INSERT INTO samples VALUES (
    DEFAULT, true, -32768, 2147483647, -9223372036854775808, 1.1754944e-38, 1.0 / 3, 1e-30, 1.5,
    E'a\tb\nc\\.''Ö', 'x ', 'ab', 'name', 'q', '\x00ff5c',
    '0044-03-15 BC', '24:00', '01:02:03.456+05:30', '2024-02-29 01:02:03.456', '2024-01-01 12:00+03',
    '-1 year 2 mons -3 days 04:05:06.789', '00000000-0000-0000-0000-000000000001', '::1/64', '10.0.0.0/8',
    '{ "a" : 1,"a":2 }', '{"b": [1.50, null, "ä"]}', 4294967295, 'integer', '77', '(1,2)', '16/B374D848',
    'it''s fine', 'a@b',
    '{1,NULL}', '{"","NULL","a,b"}', '{sad}', '{infinity}'
);
INSERT INTO samples (f4, f8, n, d, ts, t, by, numbers)
    VALUES ('NaN', '-0', 'NaN', 'infinity', '-infinity', '', '', '{}');
INSERT INTO samples DEFAULT VALUES;

-- PostgreSQL stores `body` apart from the row, and leaves it out of an update that keeps it.
CREATE TABLE "Odd Schema"."Documents" (id integer PRIMARY KEY, rank integer NOT NULL UNIQUE, body text);
INSERT INTO "Odd Schema"."Documents"
    SELECT n, n, (SELECT string_agg(md5((n * k)::text), '') FROM generate_series(1, 300) k)
    FROM generate_series(1, 6) n;

CREATE TABLE tags (name text, weight integer);
ALTER TABLE tags REPLICA IDENTITY FULL;
INSERT INTO tags SELECT 'copy', 0 FROM generate_series(1, 3);

CREATE TABLE receipts (id serial PRIMARY KEY);
CREATE TABLE notes (receipt integer PRIMARY KEY REFERENCES receipts ON DELETE CASCADE, note text);
CREATE INDEX ON notes (lower(note));
CREATE VIEW heavy_tags AS SELECT name FROM tags WHERE weight > 1;
