-- One object of each kind, for the restore of a database in standby.py.
CREATE EXTENSION "uuid-ossp";
CREATE SCHEMA sales;
CREATE TYPE sales.state AS ENUM ('open', 'paid');
CREATE DOMAIN price AS numeric CHECK (VALUE >= 0);
CREATE SEQUENCE sales.numbers START 100 INCREMENT 10;
CREATE TABLE customers (id serial PRIMARY KEY, token uuid DEFAULT uuid_generate_v4(), name text UNIQUE);
CREATE TABLE sales.orders (
    id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    number bigint DEFAULT nextval('sales.numbers'),
    customer int REFERENCES customers ON DELETE CASCADE,
    state sales.state DEFAULT 'open',
    total price,
    doubled numeric GENERATED ALWAYS AS (total * 2) STORED
);
CREATE INDEX ON sales.orders (lower(number::text)) WHERE state = 'open';
CREATE TABLE notes (line text);
CREATE VIEW totals AS SELECT name, sum(total) FROM customers c JOIN sales.orders ON customer = c.id GROUP BY name;
CREATE VIEW sales.best AS SELECT * FROM shop.public.totals ORDER BY sum DESC LIMIT 3;
INSERT INTO customers (name) SELECT 'customer ' || n FROM generate_series(1, 50) n;
INSERT INTO sales.orders (customer, total) SELECT n % 50 + 1, n FROM generate_series(1, 500) n;
INSERT INTO notes VALUES ('b'), ('a');
COMMENT ON TABLE customers IS 'people';
GRANT SELECT ON totals TO PUBLIC;
ALTER DEFAULT PRIVILEGES IN SCHEMA sales GRANT SELECT ON TABLES TO PUBLIC;
