-- The sample database of `flotilla demo --regions`. docs/guides/multi-region-tutorial.md gives each table a locality.

CREATE TABLE products (
    id int PRIMARY KEY,
    name text NOT NULL,
    price_cents int NOT NULL
);

CREATE TABLE invoices (
    id serial PRIMARY KEY,
    product int NOT NULL REFERENCES products,
    quantity int NOT NULL
);

CREATE TABLE orders (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(),
    region text NOT NULL DEFAULT gateway_region(),
    customer text NOT NULL,
    product int NOT NULL REFERENCES products
);
CREATE INDEX orders_by_customer ON orders (customer);

INSERT INTO products VALUES (1, 'anchor', 8900), (2, 'compass', 2450), (3, 'lantern', 1800);
INSERT INTO invoices (product, quantity) VALUES (1, 10), (3, 25);
INSERT INTO orders (region, customer, product) VALUES ('us', 'maya', 1), ('eu', 'anna', 2), ('asia', 'kenji', 3);
