//! Recoveries that lose writes, and the jobs that repair the data afterwards.

use std::collections::BTreeSet;

use flotilla_coordination::{Action, NewTask};
use flotilla_kv::{KeyWrite, TxnOptions};
use flotilla_sim::{Cluster, with_stack};
use flotilla_sql_lite::data_span;
use flotilla_system::jobs::{Control, NewJob};
use flotilla_system::nodes::Nodes;
use flotilla_system::repair::{Loss, REPAIR_SQL, Report};
use flotilla_system::{RangeIds, records};
use flotilla_types::{ConfTarget, KeySpan, RangeId, RestorePhase, RestoreState, StoreId, Wait, keys};

use super::harness::{BackupCluster, GATEWAY, OTHER_GATEWAY, SECOND, assert_contains, bytes, copy_to, key, name, span};

/// The store that is lost, and the one that keeps an outdated copy of its ranges.
const LOST: u64 = OTHER_GATEWAY;
const LAGGING: u64 = 3;

/// Recoveries.
impl BackupCluster {
    /// Makes each of `spans` a range whose writes from now on are lost in [`Self::lose_quorum`].
    pub(super) fn stop_replicating(&mut self, spans: &[KeySpan]) {
        let (router, ids) = (self.router(), RangeIds::default());
        for boundary in spans.iter().flat_map(|span| [&span.start, &span.end]) {
            let right = self.ok(ids.next(&router, self.deadline()));
            self.ok(router.split(boundary, right, self.deadline()));
        }
        for span in spans {
            self.move_range(&span.start, &[1, 2, LOST]);
            self.wait_until(|sim| sim.transfer(&span.start, LOST));
            let (voters, learners) = ([StoreId(LOST)].into_iter().collect(), [StoreId(LAGGING)].into_iter().collect());
            self.ok(router.change_replicas(&span.start, ConfTarget { voters, learners }, self.deadline()));
        }
        self.advance(3 * SECOND);
        self.cut(LOST, LAGGING);
    }

    /// Destroys the only voter of those ranges, and recovers them. Returns a function that records the recovery, waits
    /// for the repairs, and returns their report.
    pub(super) fn lose_quorum(&mut self) -> impl FnOnce(&mut Self) -> Report + use<> {
        let (_, record) = self.apply_plan();
        move |sim: &mut Self| {
            record(sim);
            sim.wait_for_repairs()
        }
    }

    /// Works like [`Self::lose_quorum`]. Returns the id of the plan, and a function that only records the recovery.
    fn apply_plan(&mut self) -> (String, impl FnOnce(&mut Self) + use<>) {
        // The intents of committed transactions are resolved first, so that the tests know which writes are lost.
        self.advance(3 * SECOND);
        let (plan, at) = self.recover(LOST);
        self.restart_services();
        (plan.id(), move |sim: &mut Self| {
            let spans: Vec<_> = plan.ranges.iter().map(|range| range.span.clone()).collect();
            let (nodes, loss) = (sim.node_service(), Loss::new(&spans, at));
            sim.ok(nodes.record_recovery(&plan.id(), &plan.removed, plan.next_range_id(), &loss, sim.deadline()));
        })
    }

    fn wait_for_repairs(&mut self) -> Report {
        let nodes = self.node_service();
        self.wait_until(|sim| sim.ok(nodes.repairs(sim.deadline())).obstacle.is_none());
        self.ok(nodes.repairs(self.deadline()))
    }

    fn node_service(&self) -> Nodes {
        let node = self.node(GATEWAY);
        Nodes::new(self.router(), node.jobs, node.events)
    }

    /// Returns the keys of an index of `table`, or of a sequence if both names are equal.
    fn storage(&mut self, table: &str, index: &str) -> KeySpan {
        let ids =
            self.sql(&format!("SELECT '{table}'::regclass::oid, relfilenode FROM pg_class WHERE relname = '{index}'"));
        data_span(&ids[0].split(' ').map(|id| id.parse().unwrap()).collect::<Vec<_>>())
    }
}

/// Returns the one message that contains `text`.
#[track_caller]
pub(super) fn find<'a>(messages: &'a [String], text: &str) -> &'a str {
    let found: Vec<_> = messages.iter().filter(|message| message.contains(text)).collect();
    assert_eq!(found.len(), 1, "{text:?} in {messages:#?}");
    found[0]
}

/// Returns the query at the end of a finding.
fn query(finding: &str) -> &str {
    &finding[finding.find("SELECT").unwrap()..]
}

#[test]
fn indexes_and_sequences_are_repaired_and_violations_are_reported() {
    with_stack(|| {
        let sim = &mut BackupCluster::new(1);
        sim.sql(
            "CREATE TABLE parent (id serial PRIMARY KEY, name text UNIQUE);
             CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent);
             CREATE TABLE people (id int PRIMARY KEY, mail text UNIQUE, age int);
             CREATE INDEX by_age ON people ((age + 1)) WHERE age > 0;
             INSERT INTO parent (name) VALUES ('kept'); INSERT INTO child VALUES (1, 1);
             INSERT INTO people VALUES (0, 'old', 10)",
        );
        let lagging = [
            sim.storage("parent", "parent_pkey"),
            sim.storage("parent_id_seq", "parent_id_seq"),
            sim.storage("people", "people_mail_key"),
            sim.storage("people", "by_age"),
        ];
        sim.stop_replicating(&lagging);
        sim.sql("INSERT INTO parent (name) VALUES ('secret'); INSERT INTO child VALUES (2, 2), (3, 2), (4, NULL)");
        // This is more than one batch of the repair.
        sim.sql("INSERT INTO people SELECT n, 'secret' || n, n FROM generate_series(1, 520) n");
        sim.sql("UPDATE people SET age = 11 WHERE id = 0");
        let repair = sim.lose_quorum();
        sim.sql("INSERT INTO people VALUES (1000, 'secret7', 0)");
        assert_eq!(sim.sql("CHECK TABLE parent"), ["parent_pkey 1 0 0", "parent_name_key 2 0 1"]);
        assert_eq!(sim.sql("CHECK TABLE child"), ["child_pkey 4 0 0", "child_parent_fkey 4 1 0"]);

        let Report { made, needed, .. } = repair(sim);
        assert_contains(find(&made, "index parent_name_key"), "belonged to no row: 1");
        assert_contains(find(&made, "by_age of table flotilla.public.people: entries written"), ": 521");
        find(&made, "sequence flotilla.public.parent_id_seq was advanced");
        assert!(made.iter().chain(&needed).all(|message| !message.contains("secret")), "{made:?} {needed:?}");
        assert_eq!(sim.sql("CHECK TABLE parent"), ["parent_pkey 1 0 0", "parent_name_key 1 0 0"]);
        assert_eq!(sim.sql("CHECK TABLE people"), ["people_pkey 522 0 0", "by_age 521 0 0"]);
        assert_eq!(sim.sql("INSERT INTO parent (name) VALUES ('secret') RETURNING id"), ["3"]);

        assert_eq!(sim.sql(query(find(&needed, "2 rows without a parent"))), ["2 2", "3 2"]);
        assert_eq!(sim.sql("SELECT convalidated FROM pg_constraint WHERE contype = 'f'"), ["f"]);
        assert_eq!(sim.sql(query(find(&needed, "duplicate key in 1 row"))), ["secret7"]);
        assert_eq!(sim.sql("SELECT id FROM people WHERE mail = 'secret7' ORDER BY id"), ["7", "1000"]);
        sim.sql("DELETE FROM people WHERE id = 1000");
        sim.sql("ALTER TABLE people DROP CONSTRAINT people_mail_key, ADD UNIQUE (mail)");
        assert_eq!(sim.sql("SELECT id FROM people WHERE mail = 'secret7'"), ["7"]);
    });
}

#[test]
fn keys_that_two_regions_have_are_reported() {
    with_stack(|| {
        let sim = &mut BackupCluster::on(Cluster::over_regions(1, 6, SECOND / 5000, &[]), 1, Default::default());
        sim.sql("ALTER DATABASE flotilla WITH regions = 'us,eu,asia' survive = 'region'");
        sim.sql(
            "CREATE TABLE t (id int PRIMARY KEY, mail text UNIQUE, home text) WITH (region_column = 'home');
             CREATE TABLE child (id int REFERENCES t);
             INSERT INTO t VALUES (1, 'a', 'us'), (2, 'b', 'asia'); INSERT INTO child VALUES (1), (2)",
        );
        // The old region loses the deletion of a row that has moved.
        let (router, rows) = (sim.router(), sim.storage("t", "t_pkey"));
        let old = sim.scan(rows.start.clone()).rows.pop().unwrap();
        sim.sql("UPDATE t SET home = 'eu' WHERE id = 1");
        let mut txn = router.begin(TxnOptions::default()).unwrap();
        let write = KeyWrite { key: old.key, value: Some(old.value), must_be_absent: true };
        sim.ok(txn.write_many(vec![write], Wait::Block, sim.deadline()));
        let at = sim.ok(txn.commit(sim.deadline())).at;
        assert_eq!(sim.sql("CHECK TABLE t"), ["t_pkey 3 1 0", "t_mail_key 2 1 0"]);
        let (nodes, loss) = (sim.node_service(), Loss::new(&[rows], at));
        sim.ok(nodes.record_recovery("plan", &BTreeSet::new(), RangeId(10_000), &loss, sim.deadline()));

        let needed = sim.wait_for_repairs().needed;
        assert_eq!(sim.sql(query(find(&needed, "same primary key in several regions"))), ["1"]);
        assert_eq!(sim.sql(query(find(&needed, "duplicate key in"))), ["a"]);
        assert!(needed.iter().all(|finding| !finding.contains("without a parent")), "{needed:?}");
        assert_eq!(sim.sql("DELETE FROM child; DELETE FROM t WHERE id = 1 AND home = 'us' RETURNING mail"), ["a"]);
    });
}

#[test]
fn check_table_counts_the_rows_that_violate_each_constraint() {
    with_stack(|| {
        let sim = &mut BackupCluster::new(1);
        sim.sql(
            "CREATE DOMAIN small AS int; CREATE SEQUENCE s; CREATE DOMAIN counted AS int;
             CREATE TABLE t (k int PRIMARY KEY, v small, w counted, a int[], n text,
                 g int GENERATED ALWAYS AS (2 * k) STORED);
             INSERT INTO t VALUES (1, 100, 1, NULL, NULL), (2, 0, 1, '{-1}', 'x'), (3, 1, 1, '{1}', 'x')",
        );
        let (router, span) = (sim.router(), sim.storage("t", "t_pkey"));
        let mut rows = sim.scan(span.start.clone()).rows;
        rows.retain(|row| span.contains(&row.key));
        sim.sql(
            "DELETE FROM t; ALTER DOMAIN small ADD CHECK (VALUE < 10);
             ALTER DOMAIN counted ADD CHECK (nextval('s') < 0);
             ALTER TABLE t ALTER n SET NOT NULL, ALTER a SET NOT NULL, ADD CONSTRAINT divides CHECK (100 / v > 1),
                 ADD CONSTRAINT holds CHECK (k > 0), ADD CONSTRAINT unchecked CHECK (k < 0) NOT VALID,
                 ADD CONSTRAINT has_effect CHECK (nextval('s') < 0), ADD CONSTRAINT casts CHECK (k::counted < 0)",
        );
        // The rows return without any check, and the third gets the generated value of the second.
        rows[2].value = rows[1].value.clone();
        let writes =
            rows.into_iter().map(|row| KeyWrite { key: row.key, value: Some(row.value), must_be_absent: true });
        let mut txn = router.begin(TxnOptions::default()).unwrap();
        sim.ok(txn.write_many(writes.collect(), Wait::Block, sim.deadline()));
        sim.ok(txn.commit(sim.deadline()));
        let columns = ["a (not null) 3 1 0", "n (not null) 3 1 0", "v (domain) 3 1 0", "g (generated) 3 1 0"];
        assert_eq!(sim.sql("CHECK TABLE t"), [&["t_pkey 3 0 0"], &columns[..], &["divides 3 3 0"]].concat());
        assert_eq!(sim.sql("SELECT nextval('s')"), ["1"]);
    });
}

#[test]
fn no_query_write_or_backup_relies_on_an_index_before_its_repair() {
    with_stack(|| {
        let sim = &mut BackupCluster::new(1);
        sim.sql("CREATE TABLE t (k int PRIMARY KEY, v int UNIQUE)");
        let lagging = [sim.storage("t", "t_v_key")];
        sim.stop_replicating(&lagging);
        sim.sql("INSERT INTO t VALUES (1, 7)");
        let (plan, record) = sim.apply_plan();
        sim.node(GATEWAY).engine.set_applied_plan(plan);
        let check = |sim: &mut BackupCluster| {
            assert_eq!(sim.sql("SELECT k FROM t WHERE v = 7"), ["1"]);
            assert_contains(sim.try_sql("INSERT INTO t VALUES (2, 7)").unwrap_err(), "until they are repaired");
        };
        check(sim);
        let before = sim.sql("SELECT now()").remove(0);

        record(sim);
        let jobs = sim.request(async |node, deadline| node.jobs.unfinished(deadline).await).unwrap();
        let repair = jobs.iter().find(|job| job.kind == REPAIR_SQL).unwrap().id;
        sim.control(repair, Control::Pause).unwrap();
        check(sim);
        let backup = sim.start_backup(false).unwrap();
        sim.wait_until(|sim| sim.job(backup).progress.status.starts_with(&format!("waiting for job {repair},")));

        sim.control(repair, Control::Resume).unwrap();
        sim.wait_for_repairs();
        sim.succeed(backup);
        assert_contains(sim.try_sql("INSERT INTO t VALUES (2, 7)").unwrap_err(), "duplicate key");
        assert_contains(sim.sql("EXPLAIN SELECT k FROM t WHERE v = 7").concat(), "t_v_key");
        assert_eq!(sim.sql(&format!("SELECT k FROM t AS OF SYSTEM TIME '{before}' WHERE v = 7")), ["1"]);
    });
}

#[test]
fn repair_does_not_advance_a_sequence_for_a_user_who_may_not_call_it() {
    with_stack(|| {
        let sim = &mut BackupCluster::new(1);
        sim.sql("CREATE USER mallory");
        sim.sql(
            "CREATE TABLE parent (id serial PRIMARY KEY);
             CREATE TABLE foreign_default (id int DEFAULT nextval('parent_id_seq'));
             CREATE TABLE unchecked (id int);
             INSERT INTO foreign_default VALUES (1000); INSERT INTO unchecked VALUES (2000)",
        );
        sim.sql("ALTER TABLE foreign_default OWNER TO mallory");
        sim.sql("ALTER TABLE unchecked ADD FOREIGN KEY (id) REFERENCES parent NOT VALID");
        let lagging = [sim.storage("parent", "parent_pkey")];
        sim.stop_replicating(&lagging);
        sim.lose_quorum()(sim);
        assert_eq!(sim.sql("INSERT INTO parent DEFAULT VALUES RETURNING id"), ["1"]);
    });
}

#[test]
fn ids_of_a_rolled_back_catalog_are_not_used_again() {
    with_stack(|| {
        let sim = &mut BackupCluster::new(1);
        sim.sql("CREATE TABLE log (line text CONSTRAINT short CHECK (length(line) < 4), level int NOT NULL)");
        sim.stop_replicating(&[data_span(&[0])]);
        // The gateway takes a new block of ids.
        sim.kill(GATEWAY, SECOND);
        sim.advance(10 * SECOND);
        sim.sql("CREATE TABLE lost (id int PRIMARY KEY); INSERT INTO lost VALUES (1)");
        sim.sql("ALTER TABLE log DROP CONSTRAINT short, ALTER level DROP NOT NULL, ADD extra text");
        sim.sql("INSERT INTO log VALUES ('first', NULL, 'x')");
        let repair = sim.lose_quorum();
        assert_eq!(sim.sql("CREATE TABLE fresh (id int PRIMARY KEY); SELECT count(*) FROM fresh"), ["0"]);
        assert_eq!(sim.sql("INSERT INTO log VALUES ('new', 1); SELECT line FROM log"), ["first", "new"]);

        let needed = repair(sim).needed;
        find(&needed, "to which no table or index refers");
        find(&needed, "has lost a column");
        assert_eq!(sim.sql(query(find(&needed, "check constraint short"))), ["first NULL"]);
        assert_eq!(sim.sql(query(find(&needed, "contains NULL"))), ["first NULL"]);
        assert_eq!(sim.sql("ALTER TABLE log ADD other int; SELECT count(other) FROM log"), ["0"]);
    });
}

#[test]
fn rolled_back_job_does_not_delete_rows_that_are_in_use() {
    with_stack(|| {
        let sim = &mut BackupCluster::new(1);
        // Two entries need a load, and each old index is small enough to be deleted without being discarded.
        sim.sql("CREATE TABLE t (k int PRIMARY KEY, v int UNIQUE); INSERT INTO t VALUES (1, 1)");
        sim.sql("SET flotilla.bulk_batch_rows = 1; ALTER TABLE t ALTER v TYPE text");
        let (jobs, router) = (sim.node(GATEWAY).jobs, sim.router());
        let load =
            sim.ok(jobs.list(10, sim.deadline())).into_iter().find(|job| job.kind == "sql_clean_up_load").unwrap();
        sim.succeed(load.id);
        // The record is back where it began, and the marker of the commit is gone.
        let (jobs, again) = (&jobs, &NewJob::new(&load.kind, "rolled back", &load.payload).unwrap());
        let create = |txn| async move { jobs.create_in(&txn, again.clone()).await };
        let job = sim.ok(records::transact(&router, sim.deadline(), create));
        sim.succeed(job.id);
        assert!(sim.ok(jobs.list(10, sim.deadline())).iter().all(|job| job.kind != "sql_clear_storage"));
        assert_eq!(sim.sql("SELECT * FROM t"), ["1 1"]);
    });
}

#[test]
fn rolled_back_system_range_leaves_no_grants_offline_ranges_or_job_ids_behind() {
    with_stack(|| {
        let (sim, expected) = &mut BackupCluster::with_backup(10);
        sim.sql("CREATE TABLE t ()");
        ["new/", "new0"].into_iter().for_each(|at| sim.split_at(at).unwrap());
        sim.stop_replicating(&[KeySpan { start: keys::SYSTEM, end: keys::SQL }]);
        sim.sql("CREATE ROLE ann");
        sim.sql("GRANT SELECT ON t TO ann");
        let state = RestoreState::new(50, RestorePhase::Loading);
        sim.ok(sim.router().set_restore_state(&span("new/"), &key("new/"), state, sim.deadline()));

        let Report { made, needed, .. } = sim.lose_quorum()(sim);
        find(&made, "grants on table t to role ann");
        find(&needed, "restore job 50 was lost");
        find(&needed, "Repeat recent revocations");
        assert_eq!(sim.sql("SELECT relacl::text LIKE '%ann%' IS TRUE FROM pg_class WHERE relname = 't'"), ["f"]);
        sim.restore(copy_to("new/"), None);
        assert_eq!(sim.content("new/"), *expected);
    });
}

#[test]
fn queues_topics_and_locks_work_after_losing_some_of_their_rows() {
    let sim = &mut BackupCluster::new(1);
    let rows = |prefix: &str| KeySpan::prefix(keys::coordination(&[prefix.as_bytes()]));
    let (queue, topic, reader) = (name("q"), name("t"), name("reader"));
    let enqueue = |payload| {
        let task = NewTask { payload: bytes(payload), delay: Default::default(), attempts_max: 5 };
        Action::Enqueue(name("q"), vec![task])
    };
    let publish = |payload| Action::Publish(name("t"), vec![bytes(payload)]);
    sim.ok(sim.coordinator().subscribe(sim.id(), &topic, &reader, sim.deadline()));
    sim.execute(&[enqueue("done")]).unwrap();
    sim.stop_replicating(&[rows("queue/q\0due/"), rows("session/"), rows("topic/t\0tail")]);
    let done = sim.claim_task("q");
    sim.execute(&[Action::Complete(queue.clone(), vec![done.claim]), enqueue("unlisted"), publish("first")]).unwrap();
    let holder = sim.candidate();
    sim.hold("lock", holder);

    let made = sim.lose_quorum()(sim).made;
    find(&made, "corrected 4 rows");
    assert_eq!(sim.ok(sim.coordinator().queue_stats(&queue, sim.deadline())).ready, 1);
    assert_eq!(sim.claim_task("q").payload, "unlisted");
    sim.execute(&[publish("second")]).unwrap();
    assert_eq!(Vec::from_iter(sim.pull_messages("t").into_iter().map(|message| message.payload)), ["first", "second"]);
    let next = sim.candidate();
    sim.hold("lock", next);
}

#[test]
fn subscriber_continues_after_lost_messages() {
    let sim = &mut BackupCluster::new(1);
    let publish = |payload| [Action::Publish(name("t"), vec![bytes(payload)])];
    sim.ok(sim.coordinator().subscribe(sim.id(), &name("t"), &name("reader"), sim.deadline()));
    sim.stop_replicating(&[KeySpan::prefix(keys::coordination(&[b"topic/t\0message/"]))]);
    sim.execute(&publish("lost")).unwrap();
    sim.lose_quorum()(sim);
    assert_eq!(sim.pull_messages("t"), []);
    sim.execute(&publish("next")).unwrap();
    let offset = sim.pull_messages("t")[0].offset;
    sim.execute(&[Action::Acknowledge(name("t"), name("reader"), offset..offset + 1)]).unwrap();
}

#[test]
fn a_lost_part_of_meta2_is_rebuilt() {
    with_stack(|| {
        let sim = &mut BackupCluster::new(1);
        sim.write(&["d/a", "d/m", "d/x"], "value");
        ["d/f", "d/p"].into_iter().for_each(|at| sim.split_at(at).unwrap());
        let start = keys::meta_record(&keys::USER, &key("d/g")).unwrap();
        sim.stop_replicating(&[KeySpan { start, end: keys::SYSTEM }]);
        // The records of this split are lost.
        sim.split_at("d/t").unwrap();
        sim.lose_quorum()(sim);
        assert_eq!(Vec::from_iter(sim.content("d/").into_keys()), ["a", "m", "x"]);
        let listed = sim.ok(sim.router().ranges(&span("d/"), sim.deadline()));
        let starts = listed.into_iter().skip(1).map(|range| range.span.start);
        assert_eq!(Vec::from_iter(starts), ["d/f", "d/p", "d/t"].map(key));
    });
}
