//! What a range has promised to its clients still holds after it is merged into its left neighbour. `commit_faults`,
//! `coordination::watches` and `backup::distribution` cover commits, watches and backups across merges.

use flotilla_kv::{KvError, ScanRequest, TxnOptions};
use flotilla_types::{ConditionalOp, ConditionalTxn, KeySpan, Strength, Wait};

use crate::coordination::harness::{HOUR, OTHER_GATEWAY, SECOND, Scenario, bytes, key, puts};

/// Returns a cluster whose two ranges, which meet at `m`, have different leaders.
fn two_ranges() -> Scenario {
    let mut sim = Scenario::new();
    assert!(sim.transfer(&key("a"), 1) && sim.transfer(&key("x"), 2));
    sim
}

#[track_caller]
fn merge(sim: &mut Scenario) {
    assert!(sim.merge(&key("m")));
    sim.eventually(|sim| sim.replicas(&key("x")).iter().all(|replica| replica.descriptor.span.contains(&key("a"))));
    // A merge ends the lease, and this waits for the next one.
    sim.read("a");
}

#[test]
fn a_request_of_the_right_range_is_not_applied_again() {
    for names in [&["x"][..], &["x", "b"]] {
        let sim = &mut two_ranges();
        let success = names.iter().map(|name| ConditionalOp::Increment(key(name), 1)).collect();
        let (id, increments) = (sim.id(), ConditionalTxn { success, ..ConditionalTxn::default() });
        let first = sim.ok(sim.router().transact(id, &increments, sim.deadline())).at;
        let counter = sim.read("x");
        merge(sim);
        sim.crash_leader(&key("x"), HOUR);
        sim.lose_gateway();
        assert_eq!(sim.ok(sim.router().transact(id, &increments, sim.deadline())).at, first, "{names:?}");
        assert_eq!(sim.read("x"), counter, "{names:?}");
    }
}

#[test]
fn an_older_transaction_cannot_write_below_a_read_that_the_right_range_has_served() {
    let sim = &mut two_ranges();
    let mut older = sim.intent("b", "older");
    sim.run_for(SECOND / 10);
    let read_at = sim.scan(key("x")).timestamp;
    merge(sim);
    sim.write_in(&mut older, "x", "older");
    assert!(sim.ok(older.commit(sim.deadline())).at > read_at);
    let span = KeySpan::prefix(key("x"));
    let again = ScanRequest { span, reverse: false, rows_max: 0, bytes_max: 1 << 20, at: Some(read_at) };
    assert_eq!(sim.ok(sim.router().scan(again, sim.deadline())).rows, []);
}

#[test]
fn an_intent_of_the_right_range_keeps_blocking_its_waiter() {
    let sim = &mut two_ranges();
    let holder = sim.intent("x", "first");
    sim.gateway = OTHER_GATEWAY;
    let mut waiter = sim.router().begin(TxnOptions { unbuffered: true, ..TxnOptions::default() }).unwrap();
    let mut write = sim.waiting(waiter.write(key("x"), Some(bytes("second")), Wait::Block, sim.deadline()));
    merge(sim);
    assert!(sim.within(SECOND, &mut write).is_none(), "the merged range has ignored the intent");
    sim.ok(holder.commit(sim.deadline()));
    sim.ok(write);
    sim.ok(waiter.commit(sim.deadline()));
    assert_eq!(sim.read("x"), Some(bytes("second")));
}

/// A locking read may take a lock that only the leaseholder knows, and that ends with its lease.
#[test]
fn a_locked_read_of_the_right_range_is_not_overwritten_unnoticed() {
    let sim = &mut two_ranges();
    sim.write(&["x"], "read");
    let mut reader = sim.router().begin(TxnOptions::default()).unwrap();
    sim.ok(reader.get_and_lock(key("x"), Strength::Exclusive, Wait::Block, sim.deadline()));
    merge(sim);
    let (router, overwrite) = (sim.router(), puts(&["x"], "other"));
    let was_overwritten = sim.within(SECOND, router.transact(sim.id(), &overwrite, sim.deadline())).is_some();
    let committed = sim.run(async {
        let deadline = router.clock().mono() + 30 * SECOND;
        reader.write(key("x"), Some(bytes("derived")), Wait::Block, deadline).await?;
        reader.commit(deadline).await
    });
    assert_eq!(matches!(committed, Err(KvError::RetryTxn { .. })), was_overwritten, "{committed:?}");
}
