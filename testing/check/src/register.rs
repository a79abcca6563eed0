//! Linearizability checker for one register: Wing and Gong's search with Lowe's memoization ("Testing for
//! linearizability", 2016).
//!
//! The search explores every order that real time allows. An operation may be linearized ("placed") next if it began
//! before all unplaced operations ended. Each pair of placed set and register value is visited only once. An operation
//! with an unknown outcome has no end time: it may be placed at any point after it began, or not at all.
//!
//! The problem is NP-complete, and many unknown outcomes on one key make the search slow. A search that exceeds its
//! state budget returns [`Verdict::Undecided`].

use std::collections::HashSet;
use std::fmt::{self, Debug};
use std::hash::Hash;

/// A register operation and its result, as observed by the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seen<V> {
    /// A read that returned this value. `None` means that the register was empty.
    Read(Option<V>),
    /// A write of this value. `None` is a delete.
    Wrote(Option<V>),
    /// A write of `new` on the condition that the register held `expected`.
    CompareAndSwap {
        /// The value required for the swap. `None` requires an empty register.
        expected: Option<V>,
        /// The value to write. `None` is a delete.
        new: Option<V>,
        /// Whether the swap happened, or `None` if the client received no response.
        swapped: Option<bool>,
    },
}

/// Whether and when an operation completed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The client received the response at this time.
    Completed(u64),
    /// The result is ambiguous: the operation may take effect at any time after it began, or never.
    Unknown,
}

/// One operation of a register history. Operations that certainly had no effect are omitted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation<V> {
    /// The client that ran the operation. Used only in reports.
    pub client: u64,
    /// The time at which the client sent the request, on the same clock as [`Outcome::Completed`].
    pub began: u64,
    /// The completion time, if the outcome is known.
    pub ended: Outcome,
    /// The operation and its result.
    pub seen: Seen<V>,
}

/// Evidence that a history is not linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation<V> {
    /// The longest valid linearization of a part of the history.
    pub explained: Vec<Operation<V>>,
    /// The operations that real time allows after `explained`. None of them extends it.
    pub stuck: Vec<Operation<V>>,
}

impl<V: Debug> fmt::Display for Violation<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const TAIL: usize = 12;
        let skipped = self.explained.len().saturating_sub(TAIL);
        writeln!(
            f,
            "not linearizable; the longest valid order has {} operations and ends with:",
            self.explained.len()
        )?;
        for operation in &self.explained[skipped..] {
            writeln!(f, "  {operation}")?;
        }
        writeln!(f, "none of these can come next:")?;
        self.stuck.iter().try_for_each(|operation| writeln!(f, "  {operation}"))
    }
}

impl<V: Debug> fmt::Display for Operation<V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ended {
            Outcome::Completed(at) => write!(f, "[{}, {at}] client {}: {:?}", self.began, self.client, self.seen),
            Outcome::Unknown => write!(f, "[{}, ?] client {}: {:?}", self.began, self.client, self.seen),
        }
    }
}

/// The result of [`linearizable`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict<V> {
    /// A valid linearization exists.
    Linearizable,
    /// No valid linearization exists.
    Violated(Violation<V>),
    /// The search exceeded its state budget.
    Undecided,
}

/// Checks whether the history of one initially empty register is linearizable, visiting at most `states_max` states.
///
/// # Panics
/// Panics if an operation ends before it begins.
pub fn linearizable<V: Clone + Eq + Hash + Debug>(history: &[Operation<V>], states_max: usize) -> Verdict<V> {
    // A read without a response has no effect and no result, so it constrains nothing.
    let unfinished_read = |op: &Operation<V>| op.ended == Outcome::Unknown && matches!(op.seen, Seen::Read(_));
    let mut operations: Vec<_> = history.iter().filter(|op| !unfinished_read(op)).collect();
    operations.sort_by_key(|op| op.began);
    for op in &operations {
        assert!(end(op) >= op.began, "an operation ends before it begins: {op}");
    }
    Search { operations, states_max, visited: HashSet::new(), longest: Vec::new() }.run()
}

fn end<V>(operation: &Operation<V>) -> u64 {
    match operation.ended {
        Outcome::Completed(at) => at,
        Outcome::Unknown => u64::MAX,
    }
}

/// Bit set of the operations that have been linearized.
type Placed = Vec<u64>;

fn is_placed(placed: &Placed, index: usize) -> bool {
    placed[index / 64] >> (index % 64) & 1 == 1
}

/// One frame of the depth-first search: the register's value, and the operations to try at this point.
struct Frame<V> {
    value: Option<V>,
    candidates: Vec<usize>,
    next: usize,
}

struct Search<'a, V> {
    operations: Vec<&'a Operation<V>>,
    states_max: usize,
    visited: HashSet<(Placed, Option<V>)>,
    /// The longest valid order found so far, kept for the violation report.
    longest: Vec<usize>,
}

impl<V: Clone + Eq + Hash + Debug> Search<'_, V> {
    fn run(mut self) -> Verdict<V> {
        let mut placed: Placed = vec![0; self.operations.len().div_ceil(64)];
        let mut order: Vec<usize> = Vec::new();
        let mut stack = vec![Frame { value: None, candidates: self.candidates(&placed), next: 0 }];
        while let Some(frame) = stack.last_mut() {
            if self.operations.iter().enumerate().all(|(i, op)| is_placed(&placed, i) || op.ended == Outcome::Unknown) {
                return Verdict::Linearizable;
            }
            let Some(&candidate) = frame.candidates.get(frame.next) else {
                stack.pop();
                if let Some(last) = order.pop() {
                    placed[last / 64] &= !(1 << (last % 64));
                }
                continue;
            };
            frame.next += 1;
            let Some(value) = place(&self.operations[candidate].seen, &frame.value) else { continue };
            placed[candidate / 64] |= 1 << (candidate % 64);
            if !self.visited.insert((placed.clone(), value.clone())) {
                placed[candidate / 64] &= !(1 << (candidate % 64));
                continue;
            }
            if self.visited.len() > self.states_max {
                return Verdict::Undecided;
            }
            order.push(candidate);
            if order.len() > self.longest.len() {
                self.longest.clone_from(&order);
            }
            stack.push(Frame { value, candidates: self.candidates(&placed), next: 0 });
        }
        Verdict::Violated(self.violation())
    }

    /// Returns the unplaced operations that may come next: those that began before any unplaced operation ended.
    fn candidates(&self, placed: &Placed) -> Vec<usize> {
        let open = || self.operations.iter().enumerate().filter(|(i, _)| !is_placed(placed, *i));
        let first_end = open().map(|(_, op)| end(op)).min().unwrap_or(u64::MAX);
        open().take_while(|(_, op)| op.began <= first_end).map(|(i, _)| i).collect()
    }

    fn violation(&self) -> Violation<V> {
        let mut placed: Placed = vec![0; self.operations.len().div_ceil(64)];
        self.longest.iter().for_each(|i| placed[i / 64] |= 1 << (i % 64));
        let of = |indexes: &[usize]| indexes.iter().map(|i| self.operations[*i].clone()).collect();
        Violation { explained: of(&self.longest), stuck: of(&self.candidates(&placed)) }
    }
}

/// Applies an operation to `value` and returns the new value, or `None` if its observed result contradicts `value`.
fn place<V: Clone + Eq>(seen: &Seen<V>, value: &Option<V>) -> Option<Option<V>> {
    match seen {
        Seen::Read(read) => (read == value).then(|| value.clone()),
        Seen::Wrote(new) => Some(new.clone()),
        Seen::CompareAndSwap { expected, new, swapped } => {
            let matches = expected == value;
            if swapped.is_some_and(|swapped| swapped != matches) {
                return None;
            }
            Some(if matches { new.clone() } else { value.clone() })
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn op(began: u64, ended: u64, seen: Seen<u8>) -> Operation<u8> {
        Operation { client: began, began, ended: Outcome::Completed(ended), seen }
    }

    fn unknown(began: u64, seen: Seen<u8>) -> Operation<u8> {
        Operation { client: began, began, ended: Outcome::Unknown, seen }
    }

    fn accepts(history: &[Operation<u8>]) -> bool {
        match linearizable(history, 1 << 20) {
            Verdict::Linearizable => true,
            Verdict::Violated(_) => false,
            Verdict::Undecided => panic!("a small history exceeded the state budget"),
        }
    }

    #[test]
    fn stale_read_is_rejected_and_reported() {
        let history = [op(0, 1, Seen::Wrote(Some(1))), op(2, 3, Seen::Wrote(Some(2))), op(4, 5, Seen::Read(Some(1)))];
        let Verdict::Violated(violation) = linearizable(&history, 1000) else { panic!("accepted") };
        assert_eq!(violation.explained.len(), 2);
        assert_eq!(violation.stuck, [history[2].clone()]);
        assert!(violation.to_string().contains("[4, 5] client 4: Read(Some(1))"));
    }

    #[test]
    fn lost_write_is_rejected() {
        assert!(!accepts(&[op(0, 1, Seen::Wrote(Some(1))), op(2, 3, Seen::Read(None))]));
    }

    #[test]
    fn phantom_value_is_rejected() {
        assert!(!accepts(&[op(0, 1, Seen::Wrote(Some(1))), op(0, 3, Seen::Read(Some(9)))]));
    }

    #[test]
    fn duplicate_swap_is_rejected() {
        let swap = |began, ended| {
            op(began, ended, Seen::CompareAndSwap { expected: Some(1), new: Some(2), swapped: Some(true) })
        };
        assert!(accepts(&[op(0, 1, Seen::Wrote(Some(1))), swap(2, 3)]));
        assert!(!accepts(&[op(0, 1, Seen::Wrote(Some(1))), swap(2, 3), swap(4, 5)]));
    }

    #[test]
    fn readers_must_agree_on_order_of_concurrent_writes() {
        let writes = [op(0, 10, Seen::Wrote(Some(1))), op(0, 10, Seen::Wrote(Some(2)))];
        let then = |reads: &[(u64, u8)]| {
            let reads = reads.iter().map(|(at, value)| op(*at, *at + 1, Seen::Read(Some(*value))));
            accepts(&writes.iter().cloned().chain(reads).collect::<Vec<_>>())
        };
        assert!(then(&[(11, 1), (13, 1)]) && then(&[(11, 2), (13, 2)]));
        assert!(!then(&[(11, 1), (13, 2)]), "both writes completed before the first read");
    }

    #[test]
    fn ambiguous_write_applies_at_most_once() {
        let history = |reads: &[Option<u8>]| {
            let mut history = vec![unknown(0, Seen::Wrote(Some(1)))];
            history.extend((0..).zip(reads).map(|(n, value)| op(10 * n + 5, 10 * n + 6, Seen::Read(*value))));
            accepts(&history)
        };
        assert!(history(&[None, None]) && history(&[None, Some(1)]) && history(&[Some(1), Some(1)]));
        assert!(!history(&[Some(1), None]), "an observed write cannot be undone");
    }

    #[test]
    fn exceeded_budget_is_undecided() {
        let history: Vec<_> =
            (0..20).map(|n| op(0, 100, Seen::Wrote(Some(n)))).chain([op(200, 201, Seen::Read(Some(99)))]).collect();
        assert_eq!(linearizable(&history, 100), Verdict::Undecided);
    }

    /// Generates linearizable histories: each operation takes effect at one instant between its start and its end.
    fn real_history() -> impl Strategy<Value = Vec<Operation<u8>>> {
        let shape = (0u64..60, 1u64..12, 0u8..4, 0u8..3, 0u8..3, any::<u8>());
        prop::collection::vec(shape, 1..40).prop_map(|shapes| {
            let mut points: Vec<_> = shapes
                .into_iter()
                .map(|(began, length, kind, a, b, random)| {
                    (began + u64::from(random) % length, began, began + length, kind, a, b, random)
                })
                .collect();
            points.sort();
            let mut value = None;
            let mut history = Vec::new();
            for (_, began, ended, kind, a, b, random) in points {
                let (a, b) = (Some(a).filter(|a| *a > 0), Some(b).filter(|b| *b > 0));
                let lost = random < 20;
                let seen = match kind {
                    0 => Seen::Read(value),
                    1 => Seen::CompareAndSwap { expected: a, new: b, swapped: (!lost).then_some(a == value) },
                    _ => Seen::Wrote(a),
                };
                // Half of the operations with an unknown outcome take effect.
                if !lost || random % 2 == 0 {
                    match &seen {
                        Seen::Read(_) => {}
                        Seen::Wrote(new) => value = *new,
                        Seen::CompareAndSwap { expected, new, .. } if *expected == value => value = *new,
                        Seen::CompareAndSwap { .. } => {}
                    }
                }
                let ended = if lost { Outcome::Unknown } else { Outcome::Completed(ended) };
                history.push(Operation { client: began, began, ended, seen });
            }
            history
        })
    }

    /// Reference implementation: tries every order, with every subset of the operations whose outcome is unknown.
    fn explained(history: &[Operation<u8>], placed: u32, value: Option<u8>) -> bool {
        let open = || (0..history.len()).filter(|i| placed >> i & 1 == 0);
        if open().all(|i| history[i].ended == Outcome::Unknown) {
            return true;
        }
        open().any(|i| {
            let in_time = open().all(|other| history[i].began <= end(&history[other]));
            in_time && place(&history[i].seen, &value).is_some_and(|value| explained(history, placed | 1 << i, value))
        })
    }

    fn any_small_history() -> impl Strategy<Value = Vec<Operation<u8>>> {
        let seen = (0u8..3, prop::option::of(0u8..2), prop::option::of(0u8..2), prop::option::of(any::<bool>()));
        let one = (0u64..12, 0u64..6, seen, 0u8..6).prop_map(|(began, length, (kind, a, b, reported), fate)| {
            let unknown = fate == 0;
            let seen = match kind {
                0 => Seen::Read(a),
                1 => Seen::Wrote(a),
                _ => Seen::CompareAndSwap { expected: a, new: b, swapped: reported.filter(|_| !unknown) },
            };
            let ended = if unknown { Outcome::Unknown } else { Outcome::Completed(began + length) };
            Operation { client: began, began, ended, seen }
        });
        prop::collection::vec(one, 0..7)
    }

    proptest! {
        #[test]
        fn linearizable_histories_are_accepted(history in real_history()) {
            prop_assert_eq!(linearizable(&history, 1 << 20), Verdict::Linearizable);
        }

        #[test]
        fn checker_agrees_with_brute_force(history in any_small_history()) {
            let counts = |op: &&Operation<u8>| op.ended != Outcome::Unknown || !matches!(op.seen, Seen::Read(_));
            let relevant: Vec<_> = history.iter().filter(counts).cloned().collect();
            prop_assert_eq!(accepts(&history), explained(&relevant, 0, None));
        }
    }
}
