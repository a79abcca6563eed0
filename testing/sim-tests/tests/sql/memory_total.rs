//! What still works while other work has used up the total of memory on every node.

use flotilla_types::budget::{Consumer, Reservation};

use super::harness::{SqlCluster, with_stack};

/// Lets each of `users` reserve all that it can on every node, in budgets that SQL does not use.
fn fill(sql: &SqlCluster, users: &[String]) -> Vec<Reservation> {
    let mut held = Vec::new();
    for node in 1..=3 {
        let router = sql.cluster.router(node).unwrap();
        for budget in ["first", "second"].map(|name| router.memory().child(name, usize::MAX)) {
            for user in users {
                let share = budget.share(&Consumer::user(user, false));
                held.push(share.try_reserve(share.available_within(usize::MAX)).unwrap());
            }
        }
    }
    held
}

#[test]
fn a_user_who_fills_other_budgets_fails_only_its_own_statements() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE USER ann; CREATE USER bob");
        let [ann, bob] = ["ann", "bob"].map(|user| sql.connect_as(1, user, "flotilla").unwrap());
        let (held, query) = (fill(&sql, &["ann".to_owned()]), "SELECT length(repeat('x', 100000))");
        assert_eq!(sql.error(&ann, query), "53200");
        assert_eq!(sql.run(&bob, query), ["100000"]);
        drop(held);
        assert_eq!(sql.run(&ann, query), ["100000"]);
    });
}

#[test]
fn transactions_end_and_administrators_work_without_free_memory() {
    with_stack(|| {
        let mut sql = SqlCluster::new(1);
        let root = sql.connect(1);
        sql.run(&root, "CREATE USER ann");
        sql.run(&root, "CREATE TABLE t (k int PRIMARY KEY, v text); GRANT ALL ON t TO ann");
        sql.run(&root, "ALTER TABLE t SPLIT AT VALUES (200)");
        let [committer, quitter, sleeper] = [(); 3].map(|()| sql.connect_as(1, "ann", "flotilla").unwrap());
        sql.run(&committer, "BEGIN; INSERT INTO t SELECT n, repeat('x', 100) FROM generate_series(1, 400) n; NOTIFY c");
        sql.run(&quitter, "BEGIN; INSERT INTO t VALUES (1000)");
        let process_id = sql.run(&sleeper, "SELECT pg_backend_pid()").remove(0);
        let sleep = sql.start_and_pause(&sleeper, "SELECT pg_sleep(3600)");

        // Each step may release memory, which the next one must not get.
        let users: Vec<_> = (0..30).map(|n| format!("user{n}")).collect();
        let mut held = fill(&sql, &users);
        let admin = sql.connect(1);
        assert_eq!(sql.run(&admin, &format!("SELECT pg_cancel_backend({process_id})::int")), ["1"]);
        assert_eq!(sql.wait(&sleep).unwrap_err().state.code(), "57014");
        for (session, end) in [(&committer, "COMMIT"), (&quitter, "ROLLBACK")] {
            held.extend(fill(&sql, &users));
            assert_eq!(sql.error(&sleeper, "SELECT length(repeat('x', 100000))"), "53200");
            sql.run(session, end);
        }
        held.extend(fill(&sql, &users));
        sql.run(&admin, "INSERT INTO t VALUES (1000)");
        assert_eq!(sql.run(&admin, "SELECT count(*) FROM t"), ["401"]);
    });
}
