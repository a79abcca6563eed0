//! Restores of all databases, of one, and of several tables.

use flotilla_backup::{RestoreTarget, TableName};

use super::harness::{NO_NOTES, RestoreCluster};
use crate::sql::harness::with_stack;

const SCHEMA: &str = "
    CREATE SCHEMA shop AUTHORIZATION ann;
    CREATE SEQUENCE shop.numbers START 100 INCREMENT 10;
    CREATE TABLE customers (id serial PRIMARY KEY, name text UNIQUE CHECK (name <> ''), unused int);
    CREATE TABLE shop.orders (
        id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
        number bigint DEFAULT nextval('shop.numbers'),
        customer int REFERENCES customers ON DELETE CASCADE,
        price numeric,
        doubled numeric GENERATED ALWAYS AS (price * 2) STORED);
    CREATE INDEX ON shop.orders (abs(price) DESC) INCLUDE (number) WHERE price > 1;
    CREATE VIEW totals AS SELECT name, sum(price) FROM customers c JOIN shop.orders ON customer = c.id GROUP BY name;
    CREATE VIEW schemas AS SELECT nspname FROM pg_namespace;
    CREATE VIEW named AS SELECT 'shop'::regnamespace, 'customers'::regtype, '{totals,customers_pkey}'::regclass[];
    CREATE TABLE naming (n text DEFAULT 'shop'::regnamespace, r text DEFAULT '{totals,NULL}'::regclass[]);
    INSERT INTO customers (name) VALUES ('a'), ('b');
    INSERT INTO shop.orders (customer, price) VALUES (1, 1), (2, 2.50);
    CREATE TABLE log AS SELECT generate_series(1, 3) AS line;
    ALTER TABLE log ALTER line TYPE text;
    ALTER TABLE customers DROP unused, ADD level int DEFAULT 7, ADD CHECK (id > 1) NOT VALID;
    ALTER TABLE log OWNER TO ann;
    GRANT SELECT ON totals TO ann;
    GRANT CREATE ON SCHEMA public TO ann;
    GRANT UPDATE (name) ON customers TO ann WITH GRANT OPTION;
    ALTER DEFAULT PRIVILEGES IN SCHEMA shop GRANT SELECT ON TABLES TO ann;
    ALTER ROLE ann SET work_mem = '1MB';
    ALTER DATABASE flotilla SET lock_timeout = '1h';
    COMMENT ON TABLE customers IS 'people';
    COMMENT ON COLUMN customers.name IS 'in full'";

/// Queries whose results contain no OIDs, and together describe the objects and rows of [`SCHEMA`].
const DESCRIPTION: [&str; 13] = [
    "SELECT datname, datacl FROM pg_database ORDER BY 1",
    "SELECT nspname, pg_get_userbyid(nspowner), nspacl FROM pg_namespace ORDER BY 1",
    "SELECT oid::regclass::text, pg_get_userbyid(relowner), relacl FROM pg_class WHERE oid >= 16384 ORDER BY 1",
    "SELECT attname, attacl FROM pg_attribute WHERE attacl IS NOT NULL",
    "SELECT defaclnamespace::regnamespace, defaclacl FROM pg_default_acl",
    "SELECT setrole::regrole, setconfig FROM pg_db_role_setting ORDER BY 2",
    "SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint ORDER BY 1",
    "SELECT pg_get_indexdef(indexrelid) FROM pg_index ORDER BY 1",
    "SELECT pg_get_expr(adbin, adrelid) FROM pg_attrdef ORDER BY 1",
    "SELECT obj_description('customers'::regclass, 'pg_class'), col_description('customers'::regclass, 2)",
    "SELECT * FROM customers; SELECT * FROM shop.orders; SELECT * FROM log; SELECT * FROM shop.numbers",
    "SELECT * FROM totals ORDER BY 1; SELECT * FROM schemas ORDER BY 1; TABLE named",
    "CHECK TABLE customers; CHECK TABLE shop.orders",
];

#[test]
fn a_new_cluster_gets_every_kind_of_object() {
    with_stack(|| {
        let mut source = RestoreCluster::new();
        for statement in ["CREATE ROLE ann", SCHEMA, "CREATE DATABASE other"] {
            source.run(statement);
        }
        source.full_backup();
        let mut target = source.another();
        // This also makes the restored ids differ from the old ones, and the node cache the row ids that `log` has.
        target.run("CREATE TABLE t (v int); INSERT INTO t VALUES (1)");
        target.assert_rejects(RestoreTarget::Cluster, "already has SQL objects, such as table flotilla.public.t;");
        target.run("DROP TABLE t");
        assert_eq!(target.restore(RestoreTarget::Cluster, None), NO_NOTES);
        // A simulated node does not poll the roles. It reads them after one of its own statements has changed them.
        target.run("CREATE ROLE bob");
        for query in DESCRIPTION {
            assert_eq!(target.run(query), source.run(query), "{query}");
        }

        assert_eq!(target.run("INSERT INTO customers (name) VALUES ('c') RETURNING *"), ["3 c 7"]);
        assert_eq!(target.run("INSERT INTO shop.orders (customer, price) VALUES (3, 4) RETURNING *"), ["3 120 3 4 8"]);
        assert_eq!(target.run("INSERT INTO log VALUES ('4'); SELECT * FROM log"), ["1", "2", "3", "4"]);
        assert_eq!(target.error("INSERT INTO customers (name) VALUES ('a')"), "23505");
        assert_eq!(target.error("INSERT INTO shop.orders (customer) VALUES (9)"), "23503");
        assert_eq!(target.error("DROP SEQUENCE shop.numbers"), "2BP01");
        assert_eq!(
            target.run("CREATE TABLE shop.new (); SELECT has_table_privilege('ann', 'shop.new', 'SELECT')"),
            ["t"]
        );
        assert_eq!(target.run("DELETE FROM customers WHERE id < 3; SELECT id FROM shop.orders"), ["3"]);
        target.run("TRUNCATE customers RESTART IDENTITY CASCADE");
        assert_eq!(target.run("INSERT INTO shop.orders DEFAULT VALUES; SELECT id FROM shop.orders"), ["1"]);
    });
}

#[test]
fn the_initial_database_and_schema_become_those_of_the_backup() {
    const NAMES: &str = "SELECT datname FROM pg_database ORDER BY 1; SELECT nspname FROM pg_namespace WHERE oid = 2200";
    with_stack(|| {
        let mut source = RestoreCluster::new();
        source.full_backup();
        let mut target = source.another();
        target.run("DROP SCHEMA public");
        target.restore(RestoreTarget::Cluster, None);
        assert_eq!(target.run(NAMES), ["flotilla", "postgres", "template1", "public"]);

        source.run("ALTER SCHEMA public RENAME TO renamed");
        source.run("CREATE DATABASE other");
        source.connect("other");
        source.run("ALTER DATABASE flotilla RENAME TO old");
        source.run("CREATE DATABASE flotilla");
        source.full_backup();
        target.restore(RestoreTarget::Cluster, None);
        target.connect("old");
        assert_eq!(target.run(NAMES), ["flotilla", "old", "other", "postgres", "template1", "renamed"]);

        source.run("DROP DATABASE old");
        source.full_backup();
        let mut target = source.another();
        target.restore(RestoreTarget::Cluster, None);
        target.connect("flotilla");
        assert_eq!(target.run(NAMES), ["flotilla", "other", "postgres", "template1", "public"]);
    });
}

fn database(name: &str, new_name: Option<&str>) -> RestoreTarget {
    RestoreTarget::Database { name: name.to_owned(), new_name: new_name.map(str::to_owned) }
}

#[test]
fn a_database_is_restored_next_to_its_original_and_in_its_place() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        for statement in ["CREATE ROLE ann", SCHEMA, "CREATE DATABASE other"] {
            sim.run(statement);
        }
        let describe = |sim: &mut RestoreCluster| {
            let own = "SELECT datacl, setconfig FROM pg_database d JOIN pg_db_role_setting ON setdatabase = d.oid \
                       WHERE datname = current_database()";
            let queries = DESCRIPTION[1..].iter().filter(|query| !query.contains("pg_db_role_setting"));
            queries.chain([&own]).map(|query| sim.run(query)).collect::<Vec<_>>()
        };
        let original = describe(&mut sim);
        sim.full_backup();
        sim.assert_rejects(database("flotilla", None), "database flotilla already exists");
        sim.assert_rejects(database("missing", None), "(it has flotilla, other, postgres, template1)");
        sim.assert_rejects(database("flotilla", Some("a.b")), "invalid database name");
        assert_eq!(sim.restore(database("flotilla", Some("\"Copy\"")), None), NO_NOTES);
        sim.connect("Copy");
        assert_eq!(describe(&mut sim), original);
        assert_eq!(sim.run("DELETE FROM customers WHERE id = 2; SELECT id FROM shop.orders"), ["1"]);
        sim.connect("flotilla");
        assert_eq!(describe(&mut sim), original, "the copy shares nothing with the original");

        sim.connect("other");
        sim.run("DROP DATABASE flotilla");
        assert_eq!(sim.restore(database("flotilla", None), None), NO_NOTES);
        sim.connect("flotilla");
        assert_eq!(describe(&mut sim), original);
        assert_eq!(sim.run("INSERT INTO customers (name) VALUES ('c') RETURNING *"), ["3 c 7"]);
    });
}

#[test]
fn a_database_of_another_cluster_keeps_the_settings_of_roles_with_the_same_names() {
    with_stack(|| {
        let mut source = RestoreCluster::new();
        for statement in [
            "CREATE DATABASE shop",
            "CREATE ROLE app; CREATE ROLE replaced",
            "ALTER ROLE app IN DATABASE shop SET search_path = tenant",
            "ALTER ROLE replaced IN DATABASE shop SET search_path = old",
            "DROP ROLE replaced",
            "CREATE ROLE replaced",
        ] {
            source.run(statement);
        }
        source.full_backup();
        let mut target = source.another();
        target.run("CREATE ROLE app; CREATE ROLE replaced");
        assert_eq!(target.restore(database("shop", None), None), NO_NOTES);
        assert_eq!(target.run("SELECT setconfig FROM pg_db_role_setting"), ["{search_path=tenant}"]);
    });
}

#[test]
fn tables_that_are_restored_together_keep_the_foreign_keys_between_them() {
    let tables = |names: &[(&str, &str)]| {
        let table =
            |(name, new): &(&str, &str)| TableName { name: (*name).to_owned(), new_name: Some((*new).to_owned()) };
        RestoreTarget::Tables(names.iter().map(table).collect())
    };
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        sim.run("CREATE DATABASE other");
        sim.run(
            "CREATE TYPE size AS ENUM ('s', 'l'); CREATE TABLE outside (k int PRIMARY KEY);
             CREATE TABLE a (k size PRIMARY KEY, b int, o int REFERENCES outside);
             CREATE TABLE b (k serial PRIMARY KEY, a size REFERENCES a ON DELETE CASCADE);
             ALTER TABLE a ADD FOREIGN KEY (b) REFERENCES b;
             INSERT INTO a VALUES ('s'); INSERT INTO b (a) VALUES ('s')",
        );
        sim.full_backup();
        sim.assert_rejects(tables(&[("a", "x"), ("b", "x")]), "relation flotilla.public.x already exists");
        sim.assert_rejects(tables(&[("a", "x"), ("a", "y")]), "name each table once");
        sim.assert_rejects(tables(&[("a", "x"), ("b", "other.public.y")]), "into one database");
        let notes = sim.restore(tables(&[("b", "other.public.y"), ("a", "other.public.x")]), None);
        assert_eq!(notes.iter().filter(|note| note.contains("foreign key")).count(), 1, "{notes:?}");
        sim.connect("other");
        assert_eq!([sim.error("INSERT INTO y (a) VALUES ('l')"), sim.error("UPDATE x SET b = 9")], ["23503"; 2]);
        assert_eq!(sim.run("SELECT y.k FROM x JOIN y ON a = x.k; DELETE FROM x; SELECT count(*) FROM y"), ["1", "0"]);
    });
}
