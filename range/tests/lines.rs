//! Who wants to lock a key stands in line for it.

use flotilla_range::event::CallerId;
use flotilla_types::{
    Command, EndKind, Isolation, KeySpan, Outcome, RangeError, Reply, Row, Strength, TxnHeader, TxnMeta, TxnOp,
    TxnOpResult, TxnRejection, Wait,
};

use crate::world::txns::{born, end, header, meta, now, resolve, told, txn, write};
use crate::world::{USER, World, get, put, user};

/// A step that locks the key.
fn lock(world: &World, txn: &TxnMeta, strength: Strength) -> Command {
    let op = TxnOp::Get { key: user("k"), lock: Some(strength) };
    Command::Txn { header: Box::new(header_of(world, txn)), op }
}

struct Line {
    world: World,
    /// Who asked, in this order.
    asked: Vec<(TxnMeta, CallerId)>,
}

impl Line {
    /// The first transaction has the key locked.
    fn new() -> Self {
        let mut world = World::new();
        world.write(1, put("k", "v")).unwrap();
        let mut line = Self { world, asked: Vec::new() };
        line.asks(Strength::Exclusive);
        line.served(&[0]);
        line
    }

    fn asks(&mut self, strength: Strength) {
        let meta = meta(&self.world, 10 + self.asked.len() as u32, "k");
        let (leader, command) = (self.world.leader(USER).unwrap(), lock(&self.world, &meta, strength));
        let token = self.world.ask(leader, command);
        self.asked.push((meta, token));
    }

    /// These have their locks after a while, and nobody else has.
    fn served(&mut self, expected: &[usize]) {
        (0..50).for_each(|_| self.world.tick());
        let is_served = |(_, token): &(TxnMeta, CallerId)| matches!(self.world.answers.get(token), Some(Ok(_)));
        let served: Vec<usize> = (0..self.asked.len()).filter(|n| is_served(&self.asked[*n])).collect();
        assert_eq!(served, expected);
    }

    fn ends(&mut self, n: usize) {
        let meta = self.asked[n].0.clone();
        told(&mut self.world, resolve(&meta, Outcome::Aborted, "k", &[]));
    }

    fn waits(&self) -> u64 {
        self.world.counts.get("flotilla_txn_lock_waits_total").copied().unwrap_or_default()
    }
}

#[test]
fn first_come_is_first_served_and_each_turn_costs_the_others_nothing() {
    let mut line = Line::new();
    (0..8).for_each(|_| line.asks(Strength::Exclusive));
    line.served(&[0]);
    let waits = line.waits();
    for n in 0..8 {
        line.ends(n);
        // Whoever comes now joins the end.
        line.asks(Strength::Exclusive);
        line.served(&(0..=n + 1).collect::<Vec<_>>());
    }
    let more = line.waits() - waits;
    assert!(more <= 3 * 8, "{more} waits for 8 turns: all try whenever one may");
}

#[test]
fn whose_attempt_is_over_and_who_asks_again_keeps_his_place() {
    let mut line = Line::new();
    (0..2).for_each(|_| line.asks(Strength::Exclusive));
    let (first, second) = (line.asked[1].1, line.asked[2].1);
    line.world.run_until("both attempts are over", |world| {
        [first, second].iter().all(|token| matches!(world.answers.get(token), Some(Err(_))))
    });
    // The second asks again before the first.
    for n in [2, 1] {
        let (leader, command) =
            (line.world.leader(USER).unwrap(), lock(&line.world, &line.asked[n].0, Strength::Exclusive));
        line.asked[n].1 = line.world.ask(leader, command);
        line.world.tick();
    }
    line.ends(0);
    line.served(&[0, 1]);
}

#[test]
fn a_write_outside_transactions_keeps_its_place_as_they_do() {
    let mut line = Line::new();
    let leader = line.world.leader(USER).unwrap();
    let write = Command::Write { id: born(&line.world, 500), write: put("k", "w") };
    let first = line.world.ask(leader, write.clone());
    line.asks(Strength::Exclusive);
    let second = line.asked[1].1;
    line.world.run_until("both attempts are over", |world| {
        [first, second].iter().all(|token| matches!(world.answers.get(token), Some(Err(_))))
    });
    let command = lock(&line.world, &line.asked[1].0, Strength::Exclusive);
    line.asked[1].1 = line.world.ask(leader, command);
    line.world.tick();
    let again = line.world.ask(leader, write);
    line.world.tick();
    line.ends(0);
    // It is done before the key is locked again.
    line.served(&[0, 1]);
    assert!(matches!(line.world.answers.get(&again), Some(Ok(_))), "{:?}", line.world.answers.get(&again));
}

#[test]
fn all_who_share_go_together_up_to_the_first_who_does_not() {
    let mut line = Line::new();
    for strength in [Strength::Shared, Strength::Shared, Strength::Exclusive, Strength::Shared] {
        line.asks(strength);
    }
    line.ends(0);
    line.served(&[0, 1, 2]);
    line.ends(1);
    line.served(&[0, 1, 2]);
    line.ends(2);
    line.served(&[0, 1, 2, 3]);
    line.ends(3);
    line.served(&[0, 1, 2, 3, 4]);
}

#[test]
fn who_has_the_key_locked_does_not_stand_behind_those_who_wait_for_him() {
    let mut line = Line::new();
    line.asks(Strength::Exclusive);
    line.served(&[0]);
    let (holder, at) = (line.asked[0].0.clone(), now(&line.world));
    told(&mut line.world, txn(&holder, at, 2, write("k", "w")));
    line.served(&[0]);
}

#[test]
fn the_first_in_line_who_is_refused_lets_the_next_one_go() {
    let mut line = Line::new();
    // It has read below, and must not lock what was written since.
    let stale = meta(&line.world, 500, "k");
    let old = txn(&stale, line.asked[0].0.min_ts, 1, TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) });
    let leader = line.world.leader(USER).unwrap();
    let refused = line.world.ask(leader, old);
    line.asks(Strength::Exclusive);
    line.served(&[0]);
    let (holder, at) = (line.asked[0].0.clone(), now(&line.world));
    told(&mut line.world, txn(&holder, at, 2, write("k", "w")));
    let at = now(&line.world);
    told(&mut line.world, resolve(&holder, Outcome::Committed { at }, "k", &[]));
    line.served(&[0, 1]);
    let answer = &line.world.answers[&refused];
    assert!(matches!(answer, Err(RangeError::Txn(TxnRejection::WriteTooOld { .. }))), "{answer:?}");
}

#[test]
fn all_who_may_wait_for_a_key_keep_out_neither_its_holder_nor_who_wants_another_key() {
    let mut line = Line::new();
    // Not all in one turn: each would wait for the latches of all before it.
    for _ in 0..64 {
        (0..64).for_each(|_| line.asks(Strength::Exclusive));
        line.world.tick();
    }
    line.asks(Strength::Exclusive);
    line.world.tick();
    let last = line.world.answers.get(&line.asked[4097].1);
    assert!(matches!(last, Some(Err(RangeError::Overloaded { .. }))), "{last:?}");
    let other = Command::Write { id: born(&line.world, 5000), write: put("other", "v") };
    told(&mut line.world, other);
    let holder = line.asked[0].0.clone();
    told(&mut line.world, end(&holder, EndKind::Abort, &["k"]));
    line.ends(0);
    line.served(&[0, 1]);
}

#[test]
fn who_does_not_want_to_wait_does_not_stand_in_line() {
    let mut line = Line::new();
    line.asks(Strength::Exclusive);
    let meta = meta(&line.world, 500, "k");
    let mut hurried = header(&meta, now(&line.world), 1);
    hurried.wait = Wait::Error;
    let op = TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) };
    let leader = line.world.leader(USER).unwrap();
    line.world.ask(leader, Command::Txn { header: Box::new(hurried), op });
    line.ends(0);
    line.served(&[0, 1]);
}

#[test]
fn reads_do_not_wait_until_all_locks_of_an_aborted_transaction_are_cleared() {
    let mut world = World::new();
    world.write(1, put("b", "old")).unwrap();
    let (dead, at) = (meta(&world, 10, "a"), now(&world));
    for (seq, key) in [(1, "a"), (2, "b"), (3, "c")] {
        told(&mut world, txn(&dead, at, seq, write(key, "never")));
    }
    let leader = world.leader(USER).unwrap();
    let reader = meta(&world, 11, "b");
    let span = KeySpan { start: user("a"), end: user("d") };
    let scan = TxnOp::Scan { span, reverse: false, rows_max: 10, bytes_max: 1 << 20 };
    let scan = world.ask(leader, txn(&reader, now(&world), 1, scan));
    let get = world.ask(leader, get("b"));
    let writer = world.ask(leader, Command::Write { id: born(&world, 12), write: put("b", "new") });
    (0..10).for_each(|_| world.tick());
    assert!([scan, get, writer].iter().all(|token| !world.answers.contains_key(token)), "nobody has passed yet");
    told(&mut world, resolve(&dead, Outcome::Aborted, "a", &[]));
    (0..10).for_each(|_| world.tick());
    let old = |row: &Row| row.value == "old";
    let seen = world.answers[&scan].clone().unwrap().reply;
    assert!(
        matches!(&seen, Reply::Txn { result: TxnOpResult::Rows(found), .. } if found.rows.iter().all(old)),
        "{seen:?}"
    );
    let seen = world.answers[&get].clone().unwrap().reply;
    assert!(matches!(&seen, Reply::Get(Some(row)) if old(row)), "{seen:?}");
    assert!(!world.answers.contains_key(&writer), "a key has one intent");
    told(&mut world, resolve(&dead, Outcome::Aborted, "b", &[]));
    world.run_until("the write", |world| matches!(world.answers.get(&writer), Some(Ok(_))));
}

/// Locks the key and says whether that went through the log, and whether the lock is there after the leader has died.
fn grants(isolation: Isolation, durable: bool) -> (bool, bool) {
    let mut world = World::new();
    world.write(1, put("k", "v")).unwrap();
    let meta = TxnMeta { isolation, ..meta(&world, 2, "k") };
    let Command::Txn { header, op } = lock(&world, &meta, Strength::Exclusive) else { unreachable!() };
    let before = world.counts["flotilla_proposals_total"];
    told(&mut world, Command::Txn { header: Box::new(TxnHeader { durable, ..*header }), op });
    let proposed = world.counts["flotilla_proposals_total"] > before;
    let leader = world.leader(USER).unwrap();
    world.kill(leader);
    world.run_until("another leader", |world| world.leader(USER).is_some_and(|other| other != leader));
    let other = self::meta(&world, 3, "k");
    let mut hurried = header_of(&world, &other);
    hurried.wait = Wait::Error;
    let op = TxnOp::Get { key: user("k"), lock: Some(Strength::Exclusive) };
    let leader = world.leader(USER).unwrap();
    let token = world.ask(leader, Command::Txn { header: Box::new(hurried), op });
    (0..50).for_each(|_| world.tick());
    // Nobody answers pushes here: who meets the lock waits for that answer.
    (proposed, !matches!(world.answers.get(&token), Some(Ok(_))))
}

fn header_of(world: &World, meta: &TxnMeta) -> TxnHeader {
    TxnHeader { can_forward: true, ..header(meta, now(world), 1) }
}

#[test]
fn a_lock_that_nobody_relies_on_costs_no_consensus_and_goes_with_its_leader() {
    assert_eq!(grants(Isolation::Serializable, false), (false, false));
    assert_eq!(grants(Isolation::Serializable, true), (true, true));
    assert_eq!(grants(Isolation::Snapshot, false), (true, true));
    assert_eq!(grants(Isolation::ReadCommitted, false), (true, true));
}
