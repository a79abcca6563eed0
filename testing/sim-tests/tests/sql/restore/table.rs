//! Restores of one table.

use std::time::Duration;

use flotilla_backup::RestoreTarget;
use flotilla_kv::{KvError, WatchCursor};
use flotilla_placement::{Member, Membership, Policy};
use flotilla_sql_lite::{TableWatchError, TableWatchRequest, data_span};
use flotilla_system::events::EventLog;
use flotilla_system::policies;
use flotilla_types::{KeySpan, Locality, StoreId};

use super::harness::{NO_NOTES, RestoreCluster, table};
use crate::sql::harness::{Recorder, with_stack};

fn span_of(sim: &mut RestoreCluster, table: &str) -> KeySpan {
    data_span(&[sim.run(&format!("SELECT '{table}'::regclass::oid"))[0].parse().unwrap()])
}

/// Gives a table a policy of one replica. SQL cannot do that here, because the simulated engine knows no stores.
fn set_policy(sim: &mut RestoreCluster, table: &str) -> Policy {
    let (span, router, deadline) = (span_of(sim, table), sim.router(), sim.deadline());
    let member = |id| Member { store: StoreId(id), locality: Locality::default(), membership: Membership::Active };
    let (members, (events, _)) = ([1, 2, 3].map(member), EventLog::new(router.clone(), StoreId(1).into()));
    let change = |policy: &mut Policy| policy.replicas = 1;
    let set = async move { policies::set(&router, &events, &members, Some(&span), change, deadline).await };
    sim.sql.call(1, set).unwrap().0
}

#[test]
fn a_transaction_that_is_older_than_a_restore_finds_the_table_without_its_rows() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        sim.run("CREATE TABLE t AS SELECT 1 AS k; CREATE TEMP TABLE temporary AS SELECT 2 AS k");
        sim.full_backup();
        let old = sim.sql.connect(2);
        sim.sql.run(&old, "BEGIN; TABLE t");
        assert_eq!(sim.restore(table("t", Some("copy")), None), NO_NOTES);
        assert_eq!(sim.sql.run(&old, "SELECT count(*) FROM copy"), ["0"]);
        sim.assert_rejects(table("temporary", None), "(it has flotilla.public.t)");
    });
}

#[test]
fn a_dropped_table_returns_as_it_was_just_before_the_drop() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        sim.run("CREATE TABLE t (k serial PRIMARY KEY, v text UNIQUE); CREATE TABLE other ()");
        sim.run("INSERT INTO t (v) VALUES ('a'), ('b')");
        let policy = set_policy(&mut sim, "t");
        sim.full_backup();
        sim.run("INSERT INTO t (v) VALUES ('c'); DELETE FROM t WHERE k = 1");
        sim.run("BEGIN; ALTER TABLE t ALTER v TYPE text USING upper(v)");
        let during_rewrite = sim.now();
        sim.run("COMMIT");
        let before_drop = sim.now();
        sim.run("DROP TABLE t");
        sim.incremental_backup();

        let advice = "(it has flotilla.public.other); if the table was dropped or renamed, use --as-of";
        sim.assert_rejects(table("t", None), advice);
        assert_eq!(sim.restore(table("t", None), Some(before_drop)), NO_NOTES);
        assert_eq!(sim.run("INSERT INTO t (v) VALUES ('D'); SELECT * FROM t ORDER BY k"), ["2 B", "3 C", "4 D"]);
        assert_eq!(sim.run("CHECK TABLE t"), ["t_pkey 3 0 0", "t_v_key 3 0 0"]);
        let (span, router, deadline) = (span_of(&mut sim, "t"), sim.router(), sim.deadline());
        let stored = sim.sql.call(1, async move { policies::read(&router, deadline).await }).unwrap();
        assert!(stored.spans().iter().any(|entry| entry.span == span && entry.policy == policy), "{stored:?}");

        sim.restore(table("t", Some("earlier")), Some(during_rewrite));
        assert_eq!(sim.run("SELECT * FROM earlier ORDER BY k"), ["2 b", "3 c"]);
    });
}

#[test]
fn a_restored_table_is_analyzed_automatically() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        sim.run("CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1), (2), (3)");
        sim.full_backup();
        for node in [1, 2, 3] {
            let task = sim.sql.engine(node).analyze_automatically(Box::new(|| true));
            sim.sql.spawn(node, task);
        }
        sim.restore(table("t", Some("u")), None);
        sim.sql.cluster.run_for(Duration::from_secs(10));
        assert_eq!(sim.run("SELECT histogram_bounds FROM pg_stats WHERE tablename = 'u'"), ["{1,2,3}"]);
    });
}

#[test]
fn a_copy_next_to_the_original_shares_nothing_with_it() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        sim.run(
            "CREATE TABLE parent (k int PRIMARY KEY); CREATE SEQUENCE shared; CREATE SEQUENCE u_pkey;
             CREATE TABLE t (k serial PRIMARY KEY, up int REFERENCES t, p int REFERENCES parent ON DELETE CASCADE,
                             n int DEFAULT nextval('shared'));
             CREATE TABLE child (k int REFERENCES t); CREATE VIEW v AS SELECT k FROM t;
             INSERT INTO parent VALUES (1); INSERT INTO t (p) VALUES (1)",
        );
        sim.full_backup();
        sim.assert_rejects(table("t", None), "relation flotilla.public.t already exists");
        sim.assert_rejects(table("t", Some("s.t")), "schema s does not exist");
        sim.assert_rejects(table("t", Some("d.public.t")), "database d does not exist");
        sim.assert_rejects(table("t", Some("\"\"")), "invalid table name");
        sim.assert_rejects(table("v", Some("u")), "flotilla.public.v is not a table");
        sim.assert_rejects(table("w", None), "the backup has no table flotilla.public.w");

        let clause = "ADD FOREIGN KEY (p) REFERENCES flotilla.public.parent(k) ON DELETE CASCADE";
        let notes = [
            "foreign key child_k_fkey of table flotilla.public.child referred to the table, and was not restored",
            "view flotilla.public.v referred to the table, and was not restored",
            "column n of table flotilla.public.t has no default because it used a relation that was not restored: \
             DEFAULT nextval('flotilla.public.shared'::regclass)",
            &format!("foreign key t_p_fkey of table flotilla.public.t was left out: use ALTER TABLE with {clause}"),
            "index t_pkey was restored as u_pkey1 because its name is in use",
            "sequence t_k_seq was restored as u_k_seq because its name is in use",
        ];
        assert_eq!(sim.restore(table("public.T", Some("u")), None), notes);
        sim.run(&format!("ALTER TABLE u {clause}"));
        assert_eq!(sim.run("INSERT INTO t (up) VALUES (1), (1) RETURNING k"), ["2", "3"]);
        assert_eq!(sim.run("INSERT INTO u (up) VALUES (1); SELECT * FROM u"), ["1 NULL 1 1", "2 1 NULL NULL"]);
        assert_eq!(sim.error("INSERT INTO u (k, up) VALUES (9, 3)"), "23503");
        assert_eq!(sim.run("TRUNCATE u; SELECT count(*) FROM u; SELECT count(*) FROM v"), ["0", "3"]);
        assert_eq!(sim.run("DROP TABLE u; SELECT to_regclass('u_k_seq'), nextval('t_k_seq')"), ["NULL 4"]);
    });
}

#[test]
fn another_cluster_gets_no_reference_to_a_missing_role_or_an_old_oid() {
    with_stack(|| {
        let mut source = RestoreCluster::new();
        source.run("CREATE ROLE ann");
        source.run("CREATE ROLE bob");
        source.run(
            "CREATE TABLE other (); CREATE TABLE t (r regclass);
             ALTER TABLE t ADD CONSTRAINT own CHECK (r = 't'::regclass), ADD CHECK (r <> 'other'::regclass);
             ALTER TABLE t ADD g bool GENERATED ALWAYS AS (r = 't'::regclass) STORED;
             CREATE INDEX ON t (g) WHERE r = 't'::regclass;
             INSERT INTO t VALUES ('t'); GRANT SELECT ON t TO bob, PUBLIC; ALTER TABLE t OWNER TO ann",
        );
        source.full_backup();
        let mut target = source.another();
        let notes = target.restore(table("t", None), None);
        let expected = [
            "index t_g_idx of table flotilla.public.t was left out",
            "column r of table flotilla.public.t still holds the OIDs",
            "column g of table flotilla.public.t is no longer generated",
            "constraint t_r_check of table flotilla.public.t was left out",
            "constraint own of table flotilla.public.t is NOT VALID",
            "table t is owned by admin because role ann does not exist",
            "the grants on table t to role bob were left out",
        ];
        assert_eq!(notes.len(), expected.len(), "{notes:?}");
        assert!(notes.iter().zip(expected).all(|(note, start)| note.starts_with(start)), "{notes:?}");
        assert_eq!(target.error("ALTER TABLE t VALIDATE CONSTRAINT own"), "23514");
        target.run("UPDATE t SET r = 't', g = true; ALTER TABLE t VALIDATE CONSTRAINT own");
        let acl = target.run("SELECT pg_get_userbyid(relowner), relacl FROM pg_class WHERE relname = 't'").remove(0);
        assert!(acl.starts_with("admin ") && acl.contains("=r/admin") && !acl.contains("bob"), "{acl}");
    });
}

#[test]
fn new_rows_avoid_the_values_that_a_transaction_took_from_another_session() {
    with_stack(|| {
        let mut source = RestoreCluster::new();
        source.full_backup();
        source.run(
            "CREATE TABLE t (up serial UNIQUE, down int GENERATED BY DEFAULT AS IDENTITY (INCREMENT -5));
             CREATE UNIQUE INDEX ON t (down DESC)",
        );
        // The node reserves its row ids now, which would otherwise raise the commit timestamp.
        source.run("BEGIN; INSERT INTO t VALUES (0, 0); ROLLBACK");
        source.run("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT * FROM t; SELECT pg_sleep(0.3)");
        let before_increments = source.now();
        let other = source.sql.connect(3);
        source.sql.run(&other, "SELECT nextval('t_up_seq'), nextval('t_down_seq') FROM generate_series(1, 4)");
        source.run("INSERT INTO t VALUES (1, -1), (2, -6), (3, -11), (2147483647, -16); COMMIT");
        source.incremental_backup();

        let mut target = source.another();
        let notes = [
            "sequence t_up_seq was advanced past 3 because a restored row has that value",
            "sequence t_down_seq was advanced past -16 because a restored row has that value",
        ];
        assert_eq!(target.restore(table("t", None), Some(before_increments)), notes);
        target.run("INSERT INTO t DEFAULT VALUES");
        assert_eq!(target.run("SELECT * FROM t"), ["1 -1", "2 -6", "3 -11", "2147483647 -16", "4 -21"]);
    });
}

#[test]
fn a_sequence_is_advanced_past_a_column_without_an_index() {
    with_stack(|| {
        let mut source = RestoreCluster::new();
        source.run("CREATE TABLE t (n serial); INSERT INTO t VALUES (DEFAULT), (5), (2147483647)");
        source.full_backup();
        let notes = ["sequence flotilla.public.u_n_seq was advanced past the values in table flotilla.public.u"];
        assert_eq!(source.restore(table("t", Some("u")), None)[1..], notes);
        assert_eq!(source.run("SELECT nextval('t_n_seq'), nextval('u_n_seq')"), ["2 6"]);
    });
}

#[test]
fn a_restored_table_rejects_a_watch_cursor_from_before() {
    with_stack(|| {
        let mut source = RestoreCluster::new();
        source.run("CREATE TABLE t (k int PRIMARY KEY); INSERT INTO t VALUES (1)");
        let after = Some(WatchCursor::after(source.now()));
        source.full_backup();
        let mut target = source.another();
        target.restore(RestoreTarget::Cluster, None);
        let request = TableWatchRequest { user: "root".into(), table: "t".into(), after, ..Default::default() };
        let open = target.sql.engine(1).watch_table(request, target.deadline());
        let opened = target.sql.call(1, async move { open.await.map(drop) });
        assert!(matches!(opened, Err(TableWatchError::Kv(KvError::HistoryReset { .. }))), "{opened:?}");
    });
}

#[test]
fn an_unfinished_index_is_left_out() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        sim.run("CREATE TABLE t (k int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2)");
        let (holder, builder) = (sim.sql.connect(1), sim.sql.connect(3));
        sim.sql.run(&holder, "BEGIN; UPDATE t SET v = 0 WHERE k = 2");
        let build = sim.sql.start(&builder, "CREATE INDEX ON t (v)", Recorder::default());
        assert!((0..100).any(|_| sim.run("SELECT to_regclass('t_v_idx') IS NULL, pg_sleep(0.1)") == ["f "]));
        sim.full_backup();
        sim.sql.run(&holder, "ROLLBACK");
        sim.sql.wait(&build).unwrap();
        let notes = sim.restore(table("t", Some("u")), None);
        assert!(notes[0].contains("was left out because it was still being built"), "{notes:?}");
        assert_eq!(sim.run("CHECK TABLE u"), ["u_pkey 2 0 0"]);
    });
}

#[test]
fn a_restored_table_gives_nothing_to_a_later_role_of_the_same_name() {
    with_stack(|| {
        let mut sim = RestoreCluster::new();
        for statement in ["CREATE ROLE ann", "CREATE ROLE bob", "CREATE TABLE t (); GRANT SELECT ON t TO ann, bob"] {
            sim.run(statement);
        }
        sim.full_backup();
        for statement in ["DROP TABLE t", "DROP ROLE ann", "CREATE ROLE ann"] {
            sim.run(statement);
        }
        let notes = sim.restore(table("t", None), None);
        assert!(matches!(&notes[..], [note] if note.contains("dropped and created again")), "{notes:?}");
        let privileges = "SELECT has_table_privilege('ann', 't', 'select'), has_table_privilege('bob', 't', 'select')";
        assert_eq!(sim.run(privileges), ["f t"]);
    });
}
