//! Restores of enums and domains.

use flotilla_backup::RestoreTarget;

use super::harness::{NO_NOTES, RestoreCluster, table};
use crate::sql::harness::with_stack;

const SCHEMA: &str = "
    CREATE SCHEMA app;
    CREATE TYPE app.mood AS ENUM ('sad', 'happy');
    CREATE DOMAIN cheerful AS app.mood DEFAULT 'happy' CHECK (VALUE <> 'sad');
    CREATE DOMAIN amount AS int CHECK (VALUE > 0);
    CREATE TABLE t (m app.mood PRIMARY KEY, c cheerful, a amount[], past app.mood[] DEFAULT '{sad}');
    CREATE INDEX ON t (coalesce(m, 'sad')) WHERE m > 'sad';
    CREATE VIEW v AS SELECT m, 1::amount FROM t WHERE m <> 'sad';
    INSERT INTO t (m, a) VALUES ('happy', '{1}'), ('sad', NULL)";

#[test]
fn a_new_cluster_gets_the_types_under_new_ids() {
    with_stack(|| {
        let mut source = RestoreCluster::new();
        source.run(SCHEMA);
        source
            .run("ALTER TYPE app.mood ADD VALUE 'ok' BEFORE 'happy'; ALTER TYPE app.mood RENAME VALUE 'sad' TO 'low'");
        source.full_backup();
        let mut target = source.another();
        target.run("CREATE TYPE unused AS ENUM ('a', 'b', 'c')");
        target.run("DROP TYPE unused");
        assert_eq!(target.restore(RestoreTarget::Cluster, None), NO_NOTES);
        let id = "SELECT 'app.mood'::regtype::oid";
        assert_ne!(target.run(id), source.run(id));
        for query in [
            "INSERT INTO t (m) VALUES ('ok') RETURNING *",
            "SELECT *, pg_typeof(c), pg_typeof(a), pg_typeof(past) FROM t ORDER BY m",
            "SELECT * FROM v ORDER BY m",
            "SELECT pg_get_indexdef(indexrelid) FROM pg_index ORDER BY 1",
            "SELECT contypid::regtype, pg_get_constraintdef(oid) FROM pg_constraint ORDER BY 2",
            "CHECK TABLE t",
        ] {
            assert_eq!(target.run(query), source.run(query), "{query}");
        }
        assert_eq!(target.error("UPDATE t SET a = '{0}'"), "23514");
        assert_eq!(target.error("DROP TYPE app.mood"), "2BP01");
    });
}

#[test]
fn a_table_uses_the_existing_types_unless_they_would_change_its_rows() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        sim.run(SCHEMA);
        sim.full_backup();
        sim.run("ALTER TYPE app.mood ADD VALUE 'ok' BEFORE 'happy'; ALTER TYPE app.mood RENAME VALUE 'sad' TO 'low'");
        let rows =
            |name: &str| format!("SELECT m, pg_typeof(m), pg_typeof(c), pg_typeof(a) FROM {name} ORDER BY m LIMIT 1");
        let type_notes = |notes: Vec<String>| notes.into_iter().filter(|note| note.starts_with("type ")).count();

        assert_eq!(type_notes(sim.restore(table("t", Some("same")), None)), 0);
        assert_eq!(sim.run(&rows("same")), ["low app.mood cheerful amount[]"]);
        assert_eq!(sim.run("SELECT count(*) FROM t JOIN same USING (m)"), ["2"]);

        sim.run("DROP TABLE t, same CASCADE; ALTER DOMAIN amount ADD CHECK (VALUE > 1); DROP SCHEMA app CASCADE");
        sim.run("CREATE TYPE mood AS ENUM ('happy', 'sad')");
        assert_eq!(type_notes(sim.restore(table("t", None), None)), 3);
        assert_eq!(sim.run(&rows("t")), ["sad mood_restored1 cheerful amount_restored1[]"]);
        assert_eq!(sim.error("UPDATE t SET c = 'sad'"), "23514");

        let mut other = sim.another();
        other.run("CREATE SCHEMA app; CREATE TYPE app.mood AS ENUM ('sad', 'happy')");
        assert_eq!(type_notes(other.restore(table("t", None), None)), 2);
        assert_eq!(other.run(&rows("t")), ["sad app.mood cheerful amount[]"]);
    });
}
