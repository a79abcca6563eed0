//! Who may use a slot, and what a slot may cost the cluster.

use flotilla_kv::TxnConfig;
use flotilla_sim::with_stack;
use flotilla_sql_lite::data_span;
use flotilla_types::{ConfTarget, StoreId};

use super::consumer::Consumer;
use super::streams::publishing;
use crate::backup::continuous::harness::cluster;
use crate::backup::harness::{BackupCluster, SHORT_GC_TTL};
use crate::coordination::harness::{GATEWAY, HOUR, SECOND};

fn error_as(sim: &mut BackupCluster, user: &str, sql: &str) -> &'static str {
    sim.try_sql(&format!("SET SESSION AUTHORIZATION {user}; {sql}")).expect_err(sql).state.code()
}

fn create(slot: &str) -> String {
    format!("SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')")
}

#[test]
fn slots_need_a_privilege_belong_to_their_owner_and_are_limited() {
    with_stack(|| {
        let (mut sim, mut consumer) = publishing(None);
        sim.sql("CREATE USER ann REPLICATION; CREATE USER bob");
        assert_eq!(error_as(&mut sim, "bob", &create("b")), "42501");
        for sql in
            ["SELECT pg_drop_replication_slot('s')", "SELECT pg_replication_slot_advance('s', pg_current_wal_lsn())"]
        {
            assert_eq!(error_as(&mut sim, "ann", sql), "42501");
        }
        consumer.user = "ann";
        consumer.connect(&mut sim, 2);
        assert!(consumer.await_error(&mut sim).message.contains("must be owner"));

        Consumer::new(&mut sim, "a", "ann");
        sim.set("slots.max_count", "2");
        assert_eq!(error_as(&mut sim, "root", &create("third")), "53400");
        sim.sql("DROP USER ann");
        sim.sql("CREATE USER ann REPLICATION");
        assert_eq!(error_as(&mut sim, "ann", "SELECT pg_drop_replication_slot('a')"), "42501");

        sim.start_log();
        assert_eq!(sim.sql("SELECT slot_name FROM pg_replication_slots ORDER BY 1"), ["a", "s"]);
        let all = sim.ok(flotilla_system::slots::list(&sim.router(), sim.deadline()));
        let name = &all.iter().find(|slot| slot.client.is_none()).unwrap().name;
        for call in [format!("drop_replication_slot('{name}')"), format!("replication_slot_advance('{name}', '1/1')")] {
            assert!(["42704", "42602"].contains(&error_as(&mut sim, "root", &format!("SELECT pg_{call}"))), "{call}");
        }
    });
}

#[test]
fn stream_ends_when_a_privilege_is_revoked() {
    for revoke in
        ["REVOKE SELECT ON t FROM ann", "ALTER ROLE ann NOREPLICATION", "ALTER PUBLICATION p ADD TABLE secret"]
    {
        with_stack(move || {
            let (mut sim, _) = publishing(None);
            sim.sql("CREATE USER ann REPLICATION");
            sim.sql("CREATE TABLE secret (id int PRIMARY KEY); GRANT SELECT ON t TO ann");
            let mut consumer = Consumer::new(&mut sim, "a", "ann");
            consumer.connect(&mut sim, GATEWAY);
            consumer.catch_up(&mut sim);
            sim.sql(revoke);
            sim.sql("INSERT INTO secret VALUES (1); DELETE FROM t");
            assert_eq!(consumer.await_error(&mut sim).state.code(), "42501", "{revoke}");
            assert!(consumer.received.lock().transactions.is_empty(), "{revoke}");
        });
    }
}

#[test]
fn changes_of_a_dropped_table_need_its_last_privileges() {
    for is_revoked in [false, true] {
        with_stack(move || {
            let (mut sim, _) = publishing(None);
            sim.sql("CREATE USER ann REPLICATION");
            sim.sql("GRANT SELECT ON t TO ann");
            let mut consumer = Consumer::new(&mut sim, "a", "ann");
            sim.sql("DELETE FROM t");
            sim.advance(10 * SECOND);
            sim.sql(if is_revoked { "REVOKE SELECT ON t FROM ann" } else { "COMMENT ON TABLE t IS ''" });
            sim.sql("DROP TABLE t");
            consumer.connect(&mut sim, GATEWAY);
            if is_revoked {
                assert_eq!(consumer.await_error(&mut sim).state.code(), "42501");
            } else {
                consumer.catch_up(&mut sim);
            }
            assert_eq!(consumer.received.lock().transactions.is_empty(), is_revoked);
        });
    }
}

#[test]
fn slot_keeps_its_changes_until_it_lags_too_far() {
    with_stack(|| {
        let mut sim = cluster(None, SHORT_GC_TTL, TxnConfig::default(), Default::default());
        sim.sql(
            "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 0); CREATE PUBLICATION p FOR TABLE t",
        );
        let mut consumer = Consumer::new(&mut sim, "s", "root");
        consumer.received.lock().is_stalled = true;
        consumer.connect(&mut sim, 1);
        for _ in 0..40 {
            let began = sim.now();
            sim.sql("UPDATE t SET v = v + 1");
            assert!(sim.now() - began < SECOND, "a stalled consumer has delayed a writer");
            sim.advance(2 * SECOND);
        }
        assert_eq!(consumer.await_error(&mut sim).state.code(), "08006");
        consumer.received.lock().is_stalled = false;
        consumer.connect(&mut sim, 2);
        consumer.catch_up(&mut sim);
        assert_eq!(consumer.received.lock().transactions.len(), 40, "C3");

        consumer.disconnect();
        sim.set("slots.max_lag", "30s");
        sim.wait_until(|sim| sim.sql("SELECT wal_status FROM pg_replication_slots") == ["lost"]);
        sim.wait_until(|sim| sim.protections().is_empty());
        consumer.connect(&mut sim, 3);
        assert!(consumer.await_error(&mut sim).message.contains("can no longer get changes"));
    });
}

#[test]
fn unavailable_range_keeps_no_protection_from_moving() {
    with_stack(|| {
        let (mut sim, mut consumer) = publishing(None);
        sim.sql("CREATE TABLE other (id int PRIMARY KEY); ALTER TABLE other SPLIT AT VALUES (5)");
        let id = sim.sql("SELECT 'other'::regclass::oid")[0].parse::<u32>().unwrap();
        let (router, key) = (sim.router(), data_span(&[id + 100]).start);
        sim.wait_until(|sim| sim.transfer(&key, 3));
        let target = ConfTarget { voters: [StoreId(3)].into_iter().collect(), learners: Default::default() };
        sim.ok(router.change_replicas(&key, target, sim.deadline()));
        sim.kill(3, HOUR);
        Consumer::new(&mut sim, "z", "root");
        sim.advance(300 * SECOND);
        consumer.catch_up(&mut sim);
        let mut owners = sim.protections();
        owners.sort();
        // A protection that is being moved exists twice.
        assert!(owners.len() <= 3 && owners.last().unwrap() == "slot sql/z", "{owners:?}");
    });
}

#[test]
fn leader_that_is_out_of_service_and_has_no_successor_serves_stored_changes() {
    with_stack(|| {
        let (mut sim, mut consumer) = publishing(None);
        consumer.disconnect();
        sim.sql("ALTER TABLE t SPLIT AT VALUES (2)");
        let id = sim.sql("SELECT 't'::regclass::oid")[0].parse::<u32>().unwrap();
        let (router, key) = (sim.router(), data_span(&[id + 100]).start);
        sim.wait_until(|sim| sim.transfer(&key, 3));
        let target = ConfTarget { voters: [StoreId(3)].into_iter().collect(), learners: Default::default() };
        sim.ok(router.change_replicas(&key, target, sim.deadline()));
        sim.starve(3, SECOND / 50, 3 * SECOND / 10);
        sim.wait_until(|sim| {
            sim.sql("UPDATE t SET v = v + 1 WHERE id = 3");
            sim.health(3).is_out_of_service
        });
        consumer.connect(&mut sim, 1);
        consumer.catch_up(&mut sim);
        assert!(sim.health(3).is_out_of_service);
    });
}

#[test]
fn slot_can_be_dropped_after_its_stream_and_then_protects_nothing() {
    with_stack(|| {
        let (mut sim, mut consumer) = publishing(None);
        consumer.catch_up(&mut sim);
        consumer.disconnect();
        sim.advance(3 * SECOND);
        consumer.connect(&mut sim, GATEWAY);
        consumer.catch_up(&mut sim);
        assert_eq!(error_as(&mut sim, "root", "SELECT pg_drop_replication_slot('s')"), "55006");
        consumer.disconnect();
        sim.wait_until(|sim| sim.try_sql("SELECT pg_drop_replication_slot('s')").is_ok());
        sim.wait_until(|sim| sim.protections().is_empty());
    });
}
