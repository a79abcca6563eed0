-- The SQL objects and rows of the fixtures. fixtures.py changes some of them afterwards.
CREATE SCHEMA shop;
CREATE TYPE shop.state AS ENUM ('new', 'paid');
CREATE DOMAIN shop.price AS numeric(10, 2) CHECK (VALUE >= 0);

CREATE TABLE shop.customers (
    id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    name text NOT NULL,
    obsolete text DEFAULT 'dropped later',
    email varchar(80)
);
CREATE UNIQUE INDEX customers_email ON shop.customers (lower(email));
INSERT INTO shop.customers (name, email) VALUES ('Ada', 'ada@example.com'), ('Björn', NULL), ('Cy', 'cy@example.com');

CREATE TABLE shop.orders (
    id bigserial PRIMARY KEY,
    customer int NOT NULL REFERENCES shop.customers ON DELETE CASCADE,
    amount shop.price NOT NULL,
    tax numeric GENERATED ALWAYS AS (amount * 0.2) STORED,
    state shop.state NOT NULL DEFAULT 'new'
);
CREATE INDEX orders_customer ON shop.orders (customer, amount DESC) INCLUDE (state);
CREATE INDEX orders_unpaid ON shop.orders (amount) WHERE state = 'new';
INSERT INTO shop.orders (customer, amount) SELECT 1 + n % 3, n * 1.25 FROM generate_series(1, 12) AS n;
CREATE VIEW shop.totals AS SELECT customer, sum(amount) FROM shop.orders GROUP BY customer;

-- Rows and keys have different encodings, so each type is also in an index.
CREATE TABLE shop.samples (
    id uuid PRIMARY KEY,
    flag boolean, small smallint, big bigint, single real, wide double precision, exact numeric,
    fixed char(4), words text, bytes bytea,
    day date, clock time, zoned timetz, moment timestamp, instant timestamptz, span interval,
    address inet, numbers int[], document jsonb
);
CREATE INDEX samples_numbers ON shop.samples (flag, small, big, single, wide, exact DESC);
CREATE INDEX samples_strings ON shop.samples (fixed, words DESC NULLS LAST, bytes, address);
CREATE INDEX samples_times ON shop.samples (day, clock, zoned, moment, instant, span);
CREATE INDEX samples_containers ON shop.samples (numbers, (document ->> 'a'));
INSERT INTO shop.samples VALUES (
    '00000000-0000-0000-0000-000000000001', true, -32768, 9223372036854775807, 1.5, -2.5e300, 12345678901234567890.125,
    'ab', 'Grüße, 世界', '\x00ff10',
    '2024-02-29', '23:59:59.999999', '12:00+05:30', '1969-07-20 20:17:40', '2038-01-19 03:14:08+00',
    '1 year 2 days 3 s', '2001:db8::/32', '{1,NULL,3}', '{"a": "x", "b": [1, 2.50, null, true]}'
), (
    'ffffffff-ffff-ffff-ffff-ffffffffffff', false, 0, -1, 'NaN', '-Infinity', 'NaN',
    '', '', '',
    '0044-03-15 BC', '00:00', '00:00-08', 'infinity', '-infinity', '-1 month',
    '192.0.2.1', '{}', '[]'
);
INSERT INTO shop.samples (id) VALUES ('80000000-0000-0000-0000-000000000000');

GRANT USAGE ON SCHEMA shop TO clerk;
GRANT SELECT ON shop.orders TO clerk;

CREATE USER follower REPLICATION;
CREATE PUBLICATION shop FOR TABLE shop.orders, shop.customers;
