//! What a stream sends.

use flotilla_pgoutput::Message;
use flotilla_sim::with_stack;
use flotilla_types::SafetyRule;

use super::consumer::Consumer;
use super::subscriber;
use crate::backup::continuous::check_with_and_without;
use crate::backup::continuous::harness::primary;
use crate::backup::harness::BackupCluster;
use crate::coordination::harness::{GATEWAY, SECOND};

/// Returns a cluster that publishes the table `t` of three rows, and a consumer that streams it from store 1.
pub(super) fn publishing(rule: Option<SafetyRule>) -> (BackupCluster, Consumer) {
    let mut sim = primary(rule);
    sim.sql("CREATE TABLE t (id int PRIMARY KEY, u int UNIQUE, v int); CREATE PUBLICATION p FOR TABLE t");
    sim.sql("INSERT INTO t SELECT n, n, 0 FROM generate_series(1, 3) n");
    let mut consumer = Consumer::new(&mut sim, "s", "root");
    consumer.connect(&mut sim, 1);
    (sim, consumer)
}

/// Returns one letter for each change, and a space between two transactions.
fn kinds(consumer: &Consumer) -> String {
    let letter = |message: &Message| format!("{message:?}").remove(0);
    let transactions = &consumer.received.lock().transactions;
    Vec::from_iter(transactions.values().map(|changes| String::from_iter(changes.iter().map(|it| letter(&it.1)))))
        .join(" ")
}

/// Runs each of `transactions`, checks C5, and returns the [`kinds`].
fn publish(rule: Option<SafetyRule>, transactions: &[&str]) -> String {
    let (mut sim, mut consumer) = publishing(rule);
    for sql in transactions {
        sim.sql(sql);
        sim.advance(SECOND / 100);
    }
    consumer.catch_up(&mut sim);
    subscriber::check(&mut sim, &consumer);
    kinds(&consumer)
}

#[test]
fn updates_that_exchange_unique_values_become_deletions_and_insertions() {
    check_with_and_without(SafetyRule::PublishSwaps, "C5", |rule| {
        let shift = "UPDATE t SET u = 4 WHERE id = 3; UPDATE t SET u = 3 WHERE id = 2";
        let transactions =
            [shift, "UPDATE t SET u = 9 WHERE id = 1", "UPDATE t SET v = 1", "UPDATE t SET id = 7 WHERE id = 1"];
        assert_eq!(publish(rule, &transactions), "DDII U UUU DI");
    });
}

#[test]
fn messages_do_not_depend_on_when_they_are_read() {
    check_with_and_without(SafetyRule::PublishSchemaOfChange, "C4", |rule| {
        let (mut sim, mut live) = publishing(rule);
        let mut late = Consumer::new(&mut sim, "late", "root");
        for sql in ["ALTER TABLE t RENAME v TO w", "UPDATE t SET w = 1"] {
            sim.sql(sql);
            live.catch_up(&mut sim);
        }
        live.disconnect();
        sim.advance(3 * SECOND);
        live.connect(&mut sim, 2);
        sim.sql("UPDATE t SET w = 2");
        late.connect(&mut sim, GATEWAY);
        [&mut live, &mut late].into_iter().for_each(|consumer| consumer.catch_up(&mut sim));
        subscriber::check_same([&live, &late]);
    });
}

#[test]
fn schema_changes_send_only_what_they_change() {
    with_stack(|| {
        for (sql, expected) in [
            ("ALTER TABLE t ADD w int; CREATE INDEX ON t (v)", ""),
            ("ALTER TABLE t ALTER v TYPE text", ""),
            ("ALTER TABLE t ALTER v TYPE numeric; DELETE FROM t WHERE id = 1", "D"),
            ("ALTER TABLE t ADD w int DEFAULT 5", "UUU"),
            ("ALTER TABLE t REPLICA IDENTITY FULL, ADD w int DEFAULT 5", "UUU"),
            ("ALTER TABLE t ADD w int DEFAULT 5; UPDATE t SET v = 1 WHERE id = 1; DELETE FROM t WHERE id = 2", "DUU"),
            ("ALTER TABLE t ADD w int DEFAULT 5; UPDATE t SET u = 4 - u; INSERT INTO t VALUES (4, 4)", "DDUIII"),
            ("ALTER TABLE t ADD w serial UNIQUE", "DDDIII"),
            ("ALTER TABLE t DROP CONSTRAINT t_pkey, ADD w serial PRIMARY KEY", "TIII"),
            ("UPDATE t SET u = 4 - u; ALTER TABLE t DROP CONSTRAINT t_u_key", "DDUII"),
            ("TRUNCATE t; SET flotilla.bulk_batch_rows = 2; INSERT INTO t SELECT generate_series(1, 5)", "TIIIII"),
            ("CREATE TABLE other AS SELECT 1 AS id; ALTER PUBLICATION p ADD TABLE other", "I"),
        ] {
            assert_eq!(publish(None, &[sql]), expected, "{sql}");
        }
    });
}

#[test]
fn table_without_a_key_is_sent_again_with_those_that_refer_to_it() {
    const SCHEMA: &str = "CREATE TABLE bag (code int NOT NULL UNIQUE); ALTER TABLE bag REPLICA IDENTITY FULL;
        CREATE TABLE child (id int PRIMARY KEY, code int REFERENCES bag (code));
        INSERT INTO bag VALUES (1), (2); INSERT INTO child VALUES (1, 1); ALTER PUBLICATION p ADD TABLE bag, child";
    with_stack(|| {
        for (sql, expected) in [
            ("ALTER TABLE bag ADD id serial PRIMARY KEY", "III TIII"),
            ("ALTER TABLE bag ADD at text DEFAULT current_user", "III TIII"),
            ("ALTER TABLE bag ADD d7 int DEFAULT 7", "III"),
        ] {
            assert_eq!(publish(None, &[SCHEMA, sql]), expected, "{sql}");
        }
    });
}

#[test]
fn rewrite_sends_its_deletions_under_the_new_names() {
    with_stack(|| {
        let (mut sim, mut consumer) = publishing(None);
        sim.sql("ALTER TABLE t RENAME v TO x; ALTER TABLE t ALTER x TYPE text; DELETE FROM t WHERE id = 1");
        consumer.catch_up(&mut sim);
        let (_, _, relation) = consumer.received.lock().transactions.pop_first().unwrap().1.remove(0);
        assert_eq!(relation.unwrap().columns[2].name, "x");
    });
}

#[test]
fn conversion_of_a_generated_column_does_not_end_the_stream() {
    with_stack(|| {
        let add = "ALTER TABLE t ADD computed numeric GENERATED ALWAYS AS (v + 1) STORED";
        assert_eq!(publish(None, &[add, "ALTER TABLE t ALTER computed TYPE numeric(9, 2)", "DELETE FROM t"]), "DDD");
    });
}

#[test]
fn dropped_publication_ends_the_stream_after_all_earlier_changes() {
    for is_connected in [true, false] {
        with_stack(move || {
            let (mut sim, mut consumer) = publishing(None);
            if !is_connected {
                consumer.disconnect();
            }
            sim.sql("DELETE FROM t");
            sim.advance(SECOND / 100);
            sim.sql("DROP PUBLICATION p");
            if !is_connected {
                sim.advance(5 * SECOND);
                consumer.connect(&mut sim, 2);
            }
            assert_eq!(consumer.await_error(&mut sim).state.code(), "55000");
            assert_eq!(kinds(&consumer), "DDD");
        });
    }
}

#[test]
fn conversion_that_alters_values_ends_the_stream_after_all_earlier_changes() {
    with_stack(|| {
        let (mut sim, mut consumer) = publishing(None);
        sim.sql("UPDATE t SET v = 1 WHERE id = 1");
        sim.advance(SECOND / 100);
        sim.sql("ALTER TABLE t ALTER v TYPE bigint USING v * 2");
        for _ in 0..2 {
            let error = consumer.await_error(&mut sim);
            assert!(error.message.contains("has altered the values of the published table"), "{error}");
            assert_eq!(kinds(&consumer), "U");
            consumer.connect(&mut sim, 2);
        }
    });
}

#[test]
fn stream_does_not_pass_a_change_that_it_cannot_describe() {
    for (statements, message) in [
        (["DROP PUBLICATION p", "DELETE FROM t", "CREATE PUBLICATION p FOR TABLE t"], "was dropped or renamed"),
        (["ALTER TABLE t ADD f real", "UPDATE t SET f = 0.1", "ALTER TABLE t ALTER f TYPE float8"], "has altered"),
    ] {
        with_stack(move || {
            let (mut sim, mut consumer) = publishing(None);
            consumer.disconnect();
            statements.into_iter().for_each(|sql| drop(sim.sql(sql)));
            sim.advance(5 * SECOND);
            consumer.connect(&mut sim, 2);
            let error = consumer.await_error(&mut sim);
            assert!(error.message.contains(message), "{error}");
        });
    }
}

#[test]
fn versions_of_the_catalog_share_their_descriptors() {
    with_stack(|| {
        let (mut sim, mut consumer) = publishing(None);
        consumer.disconnect();
        let columns = Vec::from_iter((0..100).map(|number| format!("c{number} int"))).join(", ");
        sim.sql(&format!(
            "CREATE SCHEMA s; {}",
            String::from_iter((0..200).map(|n| format!("CREATE TABLE s.t{n} ({columns});")))
        ));
        (0..100).for_each(|number| drop(sim.sql(&format!("COMMENT ON TABLE s.t0 IS '{number}'"))));
        sim.sql("DROP SCHEMA s CASCADE; DELETE FROM t");
        consumer.connect(&mut sim, GATEWAY);
        consumer.catch_up(&mut sim);
        assert_eq!(kinds(&consumer), "DDD");
    });
}

#[test]
fn publication_selects_the_kinds_of_change_as_of_each_change() {
    with_stack(|| {
        let (mut sim, mut consumer) = publishing(None);
        for publish in ["insert", "update, truncate"] {
            sim.sql(&format!("ALTER PUBLICATION p SET (publish = '{publish}')"));
            for sql in ["UPDATE t SET v = v + 1 WHERE id = 1", "TRUNCATE t", "INSERT INTO t VALUES (1, 1, 1)"] {
                sim.sql(sql);
                sim.advance(SECOND / 100);
            }
        }
        // Rows are not sent again unless their deletions are published too.
        sim.sql("ALTER PUBLICATION p SET (publish = 'insert'); ALTER TABLE t ADD w serial UNIQUE");
        consumer.catch_up(&mut sim);
        assert_eq!(kinds(&consumer), "I U T");
    });
}
