//! Writes of one key share rounds of consensus, and cost the same however many came before them
//! (docs/design/life-of-a-request.md, "Writes of one key").

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use flotilla_range::event::CallerId;
use flotilla_types::{
    Admin, BatchOp, Command, Compare, ConditionalOp, ConditionalTxn, Generation, Increment, Origin, Outcome,
    RangeError, RangeId, RangeReply, RangeRequest, Reply, RequestId, SplitExpiry, StoreId, TxnMeta, Write, WriteResult,
};

use crate::world::txns::{self, exec, meta, new_request_id, now, resolve, txn};
use crate::world::{USER, World, get, put, text, user};

const CLIENTS: usize = 64;
/// A round of consensus takes two ticks of the test cluster.
const ROUND: Duration = Duration::from_millis(10);

fn number(n: i64) -> Bytes {
    Bytes::copy_from_slice(&n.to_be_bytes())
}

fn increment(by: i64) -> Write {
    Write::Increment(Increment { key: user("k"), by })
}

fn swap(expected: i64, new: i64) -> Write {
    Write::CompareAndSwap { key: user("k"), expected: Some(number(expected)), new: Some(number(new)) }
}

/// A cluster in which the key `k` holds the number 0.
struct HotKey {
    world: World,
    leader: StoreId,
    writes: u32,
}

impl HotKey {
    fn new() -> Self {
        let mut world = World::new();
        world.write(0, increment(0)).unwrap();
        let leader = world.leader(USER).unwrap();
        Self { world, leader, writes: 0 }
    }

    fn command(&mut self, write: Write) -> Command {
        self.writes += 1;
        Command::Write { id: new_request_id(&self.world, self.writes), write }
    }

    fn submit(&mut self, write: Write) -> CallerId {
        let command = self.command(write);
        self.world.submit(self.leader, command)
    }

    fn response(&mut self, caller: CallerId) -> Result<RangeReply, RangeError> {
        self.world.run_until("a response", |world| world.responses.contains_key(&caller));
        self.world.responses[&caller].clone()
    }

    fn result(&mut self, caller: CallerId) -> WriteResult {
        match self.response(caller) {
            Ok(RangeReply { reply: Reply::Write(result), .. }) => result,
            other => panic!("a write returned {other:?}"),
        }
    }

    fn count(&self, name: &str) -> u64 {
        self.world.counts.get(name).copied().unwrap_or_default()
    }

    fn entries(&self) -> u64 {
        self.count("flotilla_proposals_total")
    }

    /// Runs `operations` operations from clients that each wait for their response. `next` builds the nth one.
    /// Returns the replies, in order of submission, and the highest latency.
    fn run_clients(
        &mut self,
        operations: usize,
        mut next: impl FnMut(&mut Self, usize) -> Command,
    ) -> (Vec<Reply>, Duration) {
        let (mut callers, mut open, mut slowest) = (Vec::new(), BTreeMap::new(), Duration::ZERO);
        while callers.len() < operations || !open.is_empty() {
            while callers.len() < operations && open.len() < CLIENTS {
                let command = next(self, callers.len());
                let caller = self.world.submit(self.leader, command);
                callers.push(caller);
                open.insert(caller, self.world.time);
            }
            self.world.tick();
            slowest = open.values().map(|began| self.world.time - *began).fold(slowest, Duration::max);
            open.retain(|caller, _| !self.world.responses.contains_key(caller));
        }
        (callers.into_iter().map(|caller| self.response(caller).unwrap().reply).collect(), slowest)
    }
}

#[test]
fn concurrent_writes_of_every_kind_share_one_entry() {
    let mut hot = HotKey::new();
    let (entries, mut callers) = (hot.entries(), Vec::new());
    for n in 0..10 {
        let conditional = ConditionalTxn {
            compares: vec![Compare { key: user("k"), expected: Some(number(n + 2)) }],
            success: vec![ConditionalOp::Write(user("k"), None)],
            failure: Vec::new(),
        };
        let succeeded = WriteResult::ConditionalTxn { succeeded: Some(true), rows: Some(vec![None]) };
        let steps = [
            (Write::Put { key: user("k"), value: number(n) }, WriteResult::Done),
            (increment(1), WriteResult::Number(n + 1)),
            (swap(n, -1), WriteResult::ConditionFailed { actual: Some(number(n + 1)) }),
            (swap(n + 1, n + 2), WriteResult::Done),
            (Write::ConditionalTxn(Box::new(conditional)), succeeded),
            (increment(7), WriteResult::Number(7)),
            (Write::Delete { key: user("k") }, WriteResult::Done),
            (increment(3), WriteResult::Number(3)),
        ];
        callers.extend(steps.map(|(write, expected)| (hot.submit(write), expected)));
    }
    for (caller, expected) in &callers {
        assert_eq!(hot.result(*caller), *expected);
    }
    let timestamps: Vec<_> = callers.iter().map(|(caller, _)| hot.response(*caller).unwrap().timestamp).collect();
    assert!(timestamps.is_sorted_by(|earlier, later| earlier < later), "{timestamps:?}");
    assert_eq!((hot.entries() - entries, hot.count("flotilla_grouped_writes_total")), (1, 79));
    assert_eq!(hot.world.get("k"), Some(number(3)));
}

#[test]
fn batches_of_the_same_keys_share_one_entry() {
    let mut hot = HotKey::new();
    let entries = hot.entries();
    hot.run_clients(CLIENTS, |hot, n| {
        let ops = ["a", "k"].map(|key| BatchOp::Put { key: user(key), value: Bytes::from(n.to_string()) });
        hot.command(Write::Batch { ops: ops.into() })
    });
    assert_eq!(hot.entries() - entries, 1);
    assert_eq!(["a", "k"].map(|key| text(hot.world.get(key)).unwrap()), ["63", "63"]);
}

#[test]
fn interleaved_reads_neither_divide_groups_nor_starve() {
    let mut hot = HotKey::new();
    let entries = hot.entries();
    let (replies, slowest) =
        hot.run_clients(2000, |hot, n| if n % 2 == 0 { hot.command(increment(1)) } else { get("k") });
    let entries = hot.entries() - entries;
    assert!(entries <= 1000 / 16, "{entries} entries for 1,000 writes");
    assert!(slowest <= ROUND * 3, "an operation took {slowest:?}");
    let results = (1..=1000).map(|n| Reply::Write(WriteResult::Number(n)));
    assert!(replies.into_iter().step_by(2).eq(results));
}

#[test]
fn duplicate_in_a_group_takes_effect_once() {
    let mut hot = HotKey::new();
    let (first, duplicated) = (hot.submit(increment(1)), hot.command(increment(10)));
    let attempts = [(); 3].map(|()| hot.world.submit(hot.leader, duplicated.clone()));
    let last = hot.submit(increment(100));
    let results = [first, attempts[0], attempts[1], attempts[2], last].map(|caller| hot.result(caller));
    assert_eq!(results, [1, 11, 11, 11, 111].map(WriteResult::Number));
    assert_eq!(hot.world.get("k"), Some(number(111)));
}

#[test]
fn error_waits_for_the_write_that_caused_it() {
    let mut hot = HotKey::new();
    let [full, overflow] = [increment(i64::MAX), increment(1)].map(|write| hot.submit(write));
    assert!(matches!(hot.response(overflow), Err(RangeError::Invalid { .. })));
    assert!(hot.world.responded_in[&full] < hot.world.responded_in[&overflow]);
}

#[test]
fn lost_entry_reveals_nothing_about_its_writes() {
    let mut hot = HotKey::new();
    World::isolate(&[1, 2, 3], hot.leader, &mut hot.world.cut);
    let lost = hot.command(increment(i64::MAX));
    let attempts = [(); 2].map(|()| hot.world.submit(hot.leader, lost.clone()));
    let others = [swap(0, 5), increment(1)].map(|write| hot.submit(write));
    let read = hot.world.submit(hot.leader, get("k"));
    for caller in attempts.into_iter().chain(others).chain([read]) {
        let response = hot.response(caller);
        let has_no_result = matches!(
            response,
            Err(RangeError::Ambiguous { .. } | RangeError::DeadlineExceeded { .. } | RangeError::NotLeaseholder { .. })
        );
        assert!(has_no_result, "{response:?}");
    }
    hot.world.kill(hot.leader);
    assert_eq!(hot.world.get("k"), Some(number(0)));
}

#[test]
fn expired_requests_leave_the_latch_to_the_rest_of_their_group() {
    let mut hot = HotKey::new();
    for store in (1..=3).map(StoreId) {
        hot.world.latency.insert((hot.leader, store), ROUND * 10);
    }
    let briefly = |hot: &mut HotKey, command| {
        hot.world.submit_from(
            hot.leader,
            hot.leader,
            RangeRequest { range: USER, timeout: ROUND, origin: Origin::default(), command },
        )
    };
    // The duplicate is deferred, and expires while the first attempt is in flight.
    let command = hot.command(increment(1));
    let first = hot.world.submit(hot.leader, command.clone());
    let duplicate = briefly(&mut hot, command);
    hot.world.tick();
    // The first request of the next group expires before the second.
    let command = hot.command(increment(10));
    let expires = briefly(&mut hot, command);
    let last = hot.submit(increment(100));
    for caller in [duplicate, expires] {
        assert_eq!(hot.response(caller), Err(RangeError::DeadlineExceeded { range: USER }));
    }
    assert_eq!([first, last].map(|caller| hot.result(caller)), [1, 101].map(WriteResult::Number));
}

#[test]
fn group_that_exceeds_an_entry_continues_in_the_next() {
    let mut hot = HotKey::new();
    // In the first seconds of a lease, searches for earlier attempts would use up the iteration's budget.
    hot.world.run_busy_for(Duration::from_secs(4));
    let (entries, padding) = (hot.entries(), "x".repeat(300 << 10));
    hot.run_clients(12, |hot, n| hot.command(put("k", &format!("{n} {padding}"))));
    assert_eq!(hot.entries() - entries, 4, "three of these values fit into an entry");
    assert!(hot.world.get("k").unwrap().starts_with(b"11 "));
}

#[test]
fn writes_do_not_starve_a_split() {
    let mut hot = HotKey::new();
    hot.submit(increment(1));
    hot.world.tick();
    hot.submit(increment(1));
    let split =
        Admin::Split { generation: Generation(1), key: user("c"), right: RangeId(77), expiry: SplitExpiry::NONE };
    let (split, began) = (hot.world.submit(hot.leader, Command::Admin(split)), hot.world.time);
    let mut callers = Vec::new();
    while !hot.world.responses.contains_key(&split) {
        assert!(hot.world.time - began <= ROUND * 4, "the split is starved");
        callers.extend([(); 4].map(|()| hot.submit(increment(1))));
        hot.world.tick();
    }
    let applied = callers.into_iter().filter(|caller| hot.response(*caller).is_ok()).count() as i64;
    let Ok(Reply::Get(Some(row))) = hot.world.call_of(RangeId(77), &get("k")) else { panic!("the key is missing") };
    assert_eq!(row.value, number(2 + applied));
}

#[test]
fn writes_leave_a_lock_wait_queue_together_and_do_not_queue_again() {
    let mut hot = HotKey::new();
    let (holder, at) = (meta(&hot.world, 1 << 20, "k"), now(&hot.world));
    exec(&mut hot.world, txn(&holder, at, 1, txns::write("k", "never")));
    let entries = hot.entries();
    let run = |hot: &mut HotKey, rounds: u32| {
        for _ in 0..rounds * 2 {
            for _ in 0..8 {
                hot.submit(increment(1));
            }
            hot.world.tick();
        }
    };
    run(&mut hot, 5);
    hot.world.submit(hot.leader, resolve(&holder, Outcome::Aborted, "k", &[]));
    run(&mut hot, 10);
    let waits = hot.world.lock_waits;
    run(&mut hot, 10);
    assert!(waits >= 80 && hot.world.lock_waits == waits, "{waits} waits, then {}", hot.world.lock_waits);
    assert_eq!(hot.world.get("k"), Some(number(400)));
    let entries = hot.entries() - entries;
    assert!(entries <= 25, "{entries} entries for 400 writes");
}

/// None of these requests is known to be a first attempt, so each searches the key's versions for an earlier one.
#[test]
fn search_for_earlier_attempts_reads_each_version_once() {
    const WRITES: usize = 1000;
    let mut hot = HotKey::new();
    let first = hot.command(increment(1));
    assert_eq!(hot.world.call(&first), Ok(Reply::Write(WriteResult::Number(1))));
    hot.run_clients(WRITES, |hot, _| hot.command(increment(1)));
    let to = hot.world.follower();
    hot.world.submit(hot.leader, Command::Admin(Admin::TransferLeader { to }));
    hot.world.run_until("the transfer", |world| world.leader(USER) == Some(to));
    hot.leader = to;

    for behind_ms in [0, 30_000] {
        let reads = hot.world.engine_reads.get();
        hot.run_clients(WRITES, |hot, n| {
            let id = RequestId::new(hot.world.time.as_millis() as u64 - behind_ms, 7, n as u32);
            Command::Write { id, write: increment(1) }
        });
        let per_write = (hot.world.engine_reads.get() - reads) / WRITES as u64;
        assert!(per_write <= 8, "{per_write} entries read per write of a client that is {behind_ms} ms behind");
    }

    let reads = hot.world.engine_reads.get();
    assert_eq!(hot.world.call(&first), Ok(Reply::Write(WriteResult::Number(1))));
    let one_shot = TxnMeta { commit_id: new_request_id(&hot.world, 1 << 21), ..meta(&hot.world, 1 << 20, "k") };
    let at = now(&hot.world);
    exec(&mut hot.world, txn(&one_shot, at, 1, txns::write("k", "v")));
    let reads = hot.world.engine_reads.get() - reads;
    assert!(reads <= 2 * CLIENTS as u64, "{reads} entries read for a retry and a one-shot");
}
