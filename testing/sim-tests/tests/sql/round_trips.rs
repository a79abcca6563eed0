//! Counts the round trips and the waits for consensus of TPC-B and of TPC-C's New-Order.
//!
//! Every message takes the same time, and each table has its own range with a remote leader. A request to such a range
//! takes one round trip, and one more if it waits for consensus.

use std::sync::Arc;
use std::time::Duration;

use flotilla_sql_lite::data_span;

use super::harness::{Connection, Recorder, SqlCluster, with_stack};

const ONE_WAY: Duration = Duration::from_millis(10);
/// Allowance for local work, in round trips.
const LOCAL_WORK: f64 = 0.2;

/// The names, columns and rows of the tables. The rows are the rest of a `SELECT`.
const TABLES: [(&str, &str, &str); 11] = [
    ("accounts", "aid int PRIMARY KEY, abalance int", "1, 0"),
    ("tellers", "tid int PRIMARY KEY, tbalance int", "1, 0"),
    ("branches", "bid int PRIMARY KEY, bbalance int", "1, 0"),
    ("history", "tid int, bid int, aid int, delta int", "1, 1, 1, 0"),
    ("warehouse", "w int PRIMARY KEY, tax int", "1, 0"),
    ("district", "w int, d int, next_order int, PRIMARY KEY (w, d)", "1, 1, 0"),
    ("item", "i int PRIMARY KEY, price int", "g, 0 FROM generate_series(1, 15) g"),
    ("stock", "w int, i int, quantity int, PRIMARY KEY (w, i)", "1, g, 0 FROM generate_series(1, 15) g"),
    ("orders", "w int, d int, o int, customer int, PRIMARY KEY (w, d, o)", "0, 0, 0, 0"),
    ("new_order", "w int, d int, o int, PRIMARY KEY (w, d, o)", "0, 0, 0"),
    ("order_line", "w int, d int, o int, line int, PRIMARY KEY (w, d, o, line)", "0, 0, 0, 0"),
];

/// The statements with their round trips. `$` is a new number in each transaction. Only `COMMIT` waits for consensus.
const TPC_B: &[(&str, u32)] = &[
    ("UPDATE accounts SET abalance = abalance + 5 WHERE aid = 1", 1),
    ("SELECT abalance FROM accounts WHERE aid = 1", 0),
    ("UPDATE tellers SET tbalance = tbalance + 5 WHERE tid = 1", 1),
    ("UPDATE branches SET bbalance = bbalance + 5 WHERE bid = 1", 1),
    ("INSERT INTO history VALUES (1, 1, 1, 5)", 0),
];
const NEW_ORDER: &[(&str, u32)] = &[
    ("SELECT tax FROM warehouse WHERE w = 1", 1),
    ("UPDATE district SET next_order = next_order + 1 WHERE w = 1 AND d = 1 RETURNING next_order", 1),
    ("INSERT INTO orders VALUES (1, 1, $, 1)", 1),
    ("INSERT INTO new_order VALUES (1, 1, $)", 1),
];
/// The statements that New-Order runs for each of its 5 to 15 order lines. `#` is the number of the line.
const ORDER_LINE: &[(&str, u32)] = &[
    ("SELECT price FROM item WHERE i = #", 1),
    ("SELECT quantity FROM stock WHERE w = 1 AND i = # FOR UPDATE", 1),
    ("UPDATE stock SET quantity = quantity - 1 WHERE w = 1 AND i = #", 1),
    ("INSERT INTO order_line VALUES (1, 1, $, #)", 1),
];
const COMMIT: &[(&str, u32)] = &[("COMMIT", 2)];

/// Returns the time that a statement takes. The task measures it, because it starts only at the simulator's next event.
pub(super) fn measure(sql: &mut SqlCluster, connection: &Connection, statement: String) -> Duration {
    let (session, router) = (Arc::clone(&connection.session), sql.cluster.router(connection.node).unwrap());
    sql.call(connection.node, async move {
        let (started, mut client) = (router.clock().mono(), Recorder::default());
        session.lock().await.simple_query(&statement, &mut client).await.expect(&statement);
        router.clock().mono().saturating_sub(started)
    })
}

#[test]
fn select_reads_the_catalog_once_while_the_schema_change_window_is_open() {
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, ONE_WAY);
        let session = sql.connect(1);
        sql.run(&session, "CREATE TABLE t (k int PRIMARY KEY)");
        let catalog = data_span(&[0]);
        for key in [catalog.start, catalog.end] {
            assert!(sql.cluster.leader(&key) == Some(2) || sql.cluster.transfer(&key, 2));
        }
        // This keeps the window open, and makes the node find the new leader.
        sql.run(&session, "COMMENT ON TABLE t IS 'changed'");
        let times = (0..3).map(|_| measure(&mut sql, &session, "SELECT k FROM t WHERE k = 1".to_owned()));
        let taken = times.min().unwrap().div_duration_f64(2 * ONE_WAY);
        assert!(taken > 1.0 + LOCAL_WORK && taken <= 2.0 + LOCAL_WORK, "{taken:.2} round trips");
    });
}

#[test]
fn tpc_b_and_new_order_wait_for_consensus_once_at_each_level() {
    with_stack(|| {
        let mut sql = SqlCluster::with_delay(1, ONE_WAY);
        let session = sql.connect(1);
        let tables = TABLES.map(|(name, columns, _)| format!("CREATE TABLE {name} ({columns})"));
        let indexes = "CREATE INDEX ON orders (customer); CREATE INDEX ON stock (quantity)";
        sql.run(&session, &format!("{}; {indexes}", tables.join("; ")));
        let mut leaders = vec![(data_span(&[0]).start, 1)];
        for (name, _, row) in TABLES {
            let oid = sql.run(&session, &format!("INSERT INTO {name} SELECT {row}; SELECT '{name}'::regclass::oid"));
            let start = data_span(&[oid[0].parse().unwrap()]).start;
            assert!(sql.cluster.split(&start));
            leaders.push((start, 2));
        }
        for (key, node) in leaders {
            assert!(sql.cluster.leader(&key) == Some(node) || sql.cluster.transfer(&key, node));
        }
        // The schema change window closes.
        sql.cluster.run_for(Duration::from_secs(8));

        // The first round fills the node's caches of ranges and row ids.
        for (round, level) in ["SERIALIZABLE", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"].iter().enumerate() {
            for (head, lines) in [(TPC_B, 0), (NEW_ORDER, 5), (NEW_ORDER, 15)] {
                sql.run(&session, &format!("BEGIN ISOLATION LEVEL {level}"));
                let parts = [vec![head], vec![ORDER_LINE; lines], vec![COMMIT]].concat();
                for (line, statements) in parts.into_iter().enumerate() {
                    for (statement, round_trips) in statements {
                        let order = 100 * round + lines;
                        let statement = statement.replace('$', &order.to_string()).replace('#', &line.to_string());
                        let taken = measure(&mut sql, &session, statement.clone()).div_duration_f64(2 * ONE_WAY);
                        let is_within = taken <= f64::from(*round_trips) + LOCAL_WORK;
                        assert!(round == 0 || is_within, "{statement} at {level} took {taken:.2} round trips");
                    }
                }
                sql.cluster.run_for(Duration::from_millis(400));
            }
        }
    });
}
