//! Latches serialise commands on overlapping keys, from evaluation until application (docs/design/life-of-a-request.md,
//! step 6).
//!
//! A command declares the spans that it reads and writes. Reads share a latch and writes are exclusive. Latches are
//! granted in arrival order: a command also waits for conflicting earlier commands that are themselves still waiting. A
//! stream of readers therefore cannot starve a writer. Deadlock is impossible, because a command waits only for earlier
//! ones.
//!
//! A waiting command watches only the last earlier command that it conflicts with, and continues its search from there
//! when that one is released. A point latch finds that command with an index lookup, so its cost does not depend on the
//! number of waiters. A multi-key span is compared with each earlier command once, because few such spans are in flight
//! at a time. The caller bounds the number of commands.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{Key, KeySpan};

/// Identifies a command that holds latches or waits for them. Ids increase in arrival order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LatchId(u64);

/// The kind of access to a span, ordered from weaker to stronger.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Shared with other reads.
    Read,
    /// Exclusive.
    Write,
}

/// A waiting command, and the position of the span on which it waits. Its spans before that one have no conflicts.
type Waiter = (LatchId, usize);

#[derive(Debug)]
struct Command {
    spans: Vec<(KeySpan, Access)>,
    /// The later commands that watch this one.
    waiters: Vec<Waiter>,
    is_granted: bool,
}

/// The latches of one range.
#[derive(Debug, Default)]
pub struct Latches {
    /// The id of the next command.
    next: u64,
    commands: BTreeMap<LatchId, Command>,
    /// Read latches on single keys, held or requested.
    point_reads: BTreeSet<(Key, LatchId)>,
    /// Write latches on single keys, held or requested.
    point_writes: BTreeSet<(Key, LatchId)>,
    /// Latches on multi-key spans, held or requested, in arrival order.
    wide: Vec<(LatchId, KeySpan, Access)>,
}

/// Returns the last command before `before` that has a latch on `key` in `points`.
fn last_on_key(points: &BTreeSet<(Key, LatchId)>, key: &Key, before: LatchId) -> Option<LatchId> {
    points.range(..(key.clone(), before)).next_back().filter(|(other, _)| other == key).map(|(_, id)| *id)
}

impl Latches {
    /// Requests latches for a command. Returns its id and whether the latches were granted immediately. If not, a later
    /// call to `release` returns the id once they are granted.
    pub fn acquire(&mut self, spans: Vec<(KeySpan, Access)>) -> (LatchId, bool) {
        let id = LatchId(self.next);
        self.next += 1;
        let conflict = self.next_conflict(&spans, (id, 0), id);
        for (span, access) in &spans {
            if span.is_point() {
                self.points(*access).insert((span.start.clone(), id));
            } else {
                self.wide.push((id, span.clone(), *access));
            }
        }
        self.commands.insert(id, Command { spans, waiters: Vec::new(), is_granted: conflict.is_none() });
        (id, !self.watch(conflict))
    }

    /// Returns the last command to write the first key that `spans` write, provided that it has exactly these spans.
    #[must_use]
    pub fn last_writer_with(&self, spans: &[(KeySpan, Access)]) -> Option<LatchId> {
        let (written, _) = spans.iter().find(|(_, access)| *access == Access::Write)?;
        let id = last_on_key(&self.point_writes, &written.start, LatchId(self.next))?;
        (self.commands.get(&id)?.spans == spans).then_some(id)
    }

    const fn points(&mut self, access: Access) -> &mut BTreeSet<(Key, LatchId)> {
        match access {
            Access::Read => &mut self.point_reads,
            Access::Write => &mut self.point_writes,
        }
    }

    /// Returns the next command that a waiter with these `spans` must wait for, and the waiter's new position. On its
    /// current span, it has no conflicts from `before` on.
    fn next_conflict(
        &self,
        spans: &[(KeySpan, Access)],
        (id, current): Waiter,
        before: LatchId,
    ) -> Option<(LatchId, Waiter)> {
        spans.iter().enumerate().skip(current).find_map(|(position, (span, access))| {
            let earlier = self.last_conflict(span, *access, if position == current { before } else { id })?;
            Some((earlier, (id, position)))
        })
    }

    /// Returns the last command before `before` that conflicts with `access` to `span`.
    fn last_conflict(&self, span: &KeySpan, access: Access, before: LatchId) -> Option<LatchId> {
        let conflicts = |other: &KeySpan, theirs: Access| access.max(theirs) == Access::Write && other.overlaps(span);
        if !span.is_point() {
            let overlaps = |command: &Command| command.spans.iter().any(|(other, theirs)| conflicts(other, *theirs));
            return self.commands.range(..before).rev().find(|(_, command)| overlaps(command)).map(|(id, _)| *id);
        }
        let write = last_on_key(&self.point_writes, &span.start, before);
        let read = if access == Access::Write { last_on_key(&self.point_reads, &span.start, before) } else { None };
        let wide = self.wide.iter().rev().find(|(id, other, theirs)| *id < before && conflicts(other, *theirs));
        write.max(read).max(wide.map(|(id, ..)| *id))
    }

    /// Registers a waiter with the command that `next_conflict` returned. Returns whether there is one.
    fn watch(&mut self, conflict: Option<(LatchId, Waiter)>) -> bool {
        let Some((earlier, waiter)) = conflict else { return false };
        assert!(earlier < waiter.0, "{:?} waits for the later {earlier:?}, which could deadlock", waiter.0);
        let Some(earlier) = self.commands.get_mut(&earlier) else { unreachable!("{earlier:?} was released") };
        earlier.waiters.push(waiter);
        true
    }

    /// Removes a command, whether it holds its latches or is still waiting. Returns the commands that are granted their
    /// latches as a result, in arrival order. Releasing an id twice has no effect.
    pub fn release(&mut self, id: LatchId) -> Vec<LatchId> {
        let Some(command) = self.commands.remove(&id) else { return Vec::new() };
        for (span, access) in command.spans {
            if span.is_point() {
                self.points(access).remove(&(span.start, id));
            } else {
                self.wide.retain(|(other, _, _)| *other != id);
            }
        }
        let mut granted = Vec::new();
        for waiter in command.waiters {
            let Some(later) = self.commands.get(&waiter.0) else { continue };
            assert!(!later.is_granted, "{:?} was granted while it waited for {id:?}", waiter.0);
            if !self.watch(self.next_conflict(&later.spans, waiter, id))
                && let Some(later) = self.commands.get_mut(&waiter.0)
            {
                later.is_granted = true;
                granted.push(waiter.0);
            }
        }
        let latches = self.point_reads.len() + self.point_writes.len() + self.wide.len();
        assert!(latches == 0 || !self.is_empty(), "{latches} latches remain after the last command, {id:?}");
        granted.sort_unstable();
        granted
    }

    /// Returns whether any command holds a write latch on `key`, or waits for one.
    pub(crate) fn has_writer(&self, key: &Key) -> bool {
        !self.is_empty() && self.last_conflict(&KeySpan::point(key.clone()), Access::Read, LatchId(self.next)).is_some()
    }

    /// Returns whether the command holds its latches, as opposed to waiting for them or having released them.
    pub(crate) fn is_granted(&self, id: LatchId) -> bool {
        self.commands.get(&id).is_some_and(|command| command.is_granted)
    }

    /// Returns whether the command holds a write latch on `key`.
    pub(crate) fn may_write(&self, id: LatchId, key: &Key) -> bool {
        let Some(Command { spans, is_granted: true, .. }) = self.commands.get(&id) else { return false };
        // The index keeps the check of all keys of a batch from taking quadratic time.
        (spans.len() > 1 && self.point_writes.contains(&(key.clone(), id)))
            || spans.iter().any(|(span, access)| *access == Access::Write && span.contains(key))
    }

    /// Returns whether no command holds a latch or waits for one.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_types::keys;
    use proptest::prelude::*;

    use super::*;

    fn span(start: u8, end: u8) -> KeySpan {
        KeySpan::new(keys::user(&[start]), keys::user(&[end])).unwrap()
    }

    #[test]
    fn reads_share_and_writes_exclude() {
        let mut latches = Latches::default();
        let (first, held) = latches.acquire(vec![(span(1, 5), Access::Read)]);
        assert!(held);
        assert!(latches.acquire(vec![(span(2, 3), Access::Read)]).1);
        let (writer, held) = latches.acquire(vec![(span(4, 6), Access::Write)]);
        assert!(!held);
        assert!(latches.acquire(vec![(span(6, 9), Access::Write)]).1, "adjacent spans do not conflict");
        assert_eq!(latches.release(first), [writer]);
    }

    #[test]
    fn only_a_granted_write_latch_permits_a_write() {
        let (mut latches, key) = (Latches::default(), |n| keys::user(&[n]));
        let point = |n, access| (KeySpan::point(key(n)), access);
        let (first, _) = latches.acquire(vec![point(1, Access::Write), point(2, Access::Read)]);
        let (second, _) = latches.acquire(vec![(span(1, 3), Access::Write)]);
        let writable = |latches: &Latches| [first, second].map(|id| [1, 2, 3].map(|n| latches.may_write(id, &key(n))));
        assert_eq!(writable(&latches), [[true, false, false], [false; 3]]);
        latches.release(first);
        assert_eq!(writable(&latches), [[false; 3], [true, true, false]]);
    }

    #[test]
    fn reader_does_not_overtake_waiting_writer() {
        let mut latches = Latches::default();
        let (reader, _) = latches.acquire(vec![(span(1, 2), Access::Read)]);
        let (writer, _) = latches.acquire(vec![(span(1, 2), Access::Write)]);
        let (late, held) = latches.acquire(vec![(span(1, 2), Access::Read)]);
        assert!(!held);
        assert_eq!(latches.release(reader), [writer]);
        assert_eq!(latches.release(writer), [late]);
    }

    #[test]
    fn cancelled_waiter_unblocks_later_commands() {
        let mut latches = Latches::default();
        let (reader, _) = latches.acquire(vec![(span(1, 2), Access::Read)]);
        let (writer, _) = latches.acquire(vec![(span(1, 2), Access::Write)]);
        let (late, _) = latches.acquire(vec![(span(1, 2), Access::Read)]);
        assert_eq!(latches.release(writer), [late], "the late reader conflicts only with the writer");
        assert_eq!(latches.release(reader), []);
        latches.release(late);
        assert!(latches.is_empty());
    }

    #[test]
    fn work_grows_linearly_with_the_waiters_for_a_key() {
        const COMMANDS: usize = 3000;
        let mut latches = Latches::default();
        for n in 0..COMMANDS {
            let access = if n % 5 < 2 { Access::Write } else { Access::Read };
            latches.acquire(vec![(KeySpan::point(keys::user(b"k")), access)]);
        }
        let mut examined = 0;
        while let Some((&id, command)) = latches.commands.first_key_value() {
            examined += command.waiters.len();
            latches.release(id);
        }
        assert!(examined <= 2 * COMMANDS, "{examined} times");
    }

    /// The reference model: each command's spans, and whether it holds its latches.
    type Model = BTreeMap<LatchId, (Vec<(KeySpan, Access)>, bool)>;

    fn conflict(earlier: &[(KeySpan, Access)], later: &[(KeySpan, Access)]) -> bool {
        let clash = |one: &(KeySpan, Access), other: &(KeySpan, Access)| {
            one.0.overlaps(&other.0) && (one.1 == Access::Write || other.1 == Access::Write)
        };
        earlier.iter().any(|one| later.iter().any(|other| clash(one, other)))
    }

    fn some_span() -> impl Strategy<Value = (KeySpan, Access)> {
        (0u8..6, 0u8..4, any::<bool>()).prop_map(|(start, length, write)| {
            let span = if length == 0 { KeySpan::point(keys::user(&[start])) } else { span(start, start + length) };
            (span, if write { Access::Write } else { Access::Read })
        })
    }

    proptest! {
        /// A command holds its latches exactly if it conflicts with no earlier command, and every command is granted
        /// eventually.
        #[test]
        fn commands_wait_exactly_when_they_conflict(
            commands in prop::collection::vec(
                (prop::collection::vec(some_span(), 1..4), any::<prop::sample::Index>()), 1..60),
        ) {
            let mut latches = Latches::default();
            let mut model = Model::new();
            let check = |model: &Model| {
                model.iter().all(|(id, (spans, held))| {
                    let free = model.range(..*id).all(|(_, (earlier, _))| !conflict(earlier, spans));
                    free == *held
                })
            };
            for (spans, which) in commands {
                let (id, held) = latches.acquire(spans.clone());
                model.insert(id, (spans, held));
                prop_assert!(check(&model));
                if which.index(3) > 0 {
                    let ids: Vec<_> = model.keys().copied().collect();
                    let ended = *which.get(&ids);
                    model.remove(&ended);
                    for woken in latches.release(ended) {
                        model.get_mut(&woken).unwrap().1 = true;
                    }
                    prop_assert!(check(&model));
                }
            }
            while let Some((id, _)) = model.pop_first() {
                for woken in latches.release(id) {
                    model.get_mut(&woken).unwrap().1 = true;
                }
                prop_assert!(check(&model));
            }
            prop_assert!(latches.is_empty() && latches.wide.is_empty());
            prop_assert!(latches.point_reads.is_empty() && latches.point_writes.is_empty());
        }
    }
}
