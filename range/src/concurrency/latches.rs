//! Latches serialise commands on overlapping keys, from evaluation until application (docs/design/life-of-a-request.md,
//! step 6).
//!
//! A command declares the spans that it reads and writes. Reads share a latch and writes are exclusive. Latches are
//! granted in arrival order: a command also waits for conflicting earlier commands that are themselves still waiting. A
//! stream of readers therefore cannot starve a writer. Deadlock is impossible, because a command waits only for earlier
//! ones.
//!
//! A point latch finds its conflicts with an index lookup, however many commands are in flight. A multi-key span is
//! compared with all commands, because few such spans are in flight at a time. The caller bounds the number of
//! commands.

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

#[derive(Debug)]
struct Command {
    spans: Vec<(KeySpan, Access)>,
    /// Earlier commands that this one waits for. Empty once it holds its latches.
    waits_for: BTreeSet<LatchId>,
    /// Later commands that wait for this one.
    blocks: Vec<LatchId>,
}

/// The latches of one range.
#[derive(Debug, Default)]
pub struct Latches {
    /// The id of the next command.
    next: u64,
    commands: BTreeMap<LatchId, Command>,
    /// Latches on single keys, held or requested.
    points: BTreeMap<(Key, LatchId), Access>,
    /// Latches on multi-key spans, held or requested.
    wide: Vec<(LatchId, KeySpan, Access)>,
}

impl Latches {
    /// Requests latches for a command. Returns its id and whether the latches were granted immediately. If not, a later
    /// call to `release` returns the id once they are granted.
    pub fn acquire(&mut self, spans: Vec<(KeySpan, Access)>) -> (LatchId, bool) {
        let id = LatchId(self.next);
        self.next += 1;
        let mut waits_for = BTreeSet::new();
        spans.iter().for_each(|(span, access)| self.find_conflicts(span, *access, &mut waits_for));
        for earlier in &waits_for {
            if let Some(earlier) = self.commands.get_mut(earlier) {
                earlier.blocks.push(id);
            }
        }
        for (span, access) in &spans {
            if span.is_point() {
                let known = self.points.entry((span.start.clone(), id)).or_insert(*access);
                *known = (*known).max(*access);
            } else {
                self.wide.push((id, span.clone(), *access));
            }
        }
        let held = waits_for.is_empty();
        self.commands.insert(id, Command { spans, waits_for, blocks: Vec::new() });
        (id, held)
    }

    /// Adds to `found` the commands that conflict with `access` to `span`.
    fn find_conflicts(&self, span: &KeySpan, access: Access, found: &mut BTreeSet<LatchId>) {
        let conflicts = |other: &Access| access.max(*other) == Access::Write;
        if span.is_point() {
            let same =
                self.points.range((span.start.clone(), LatchId(0))..).take_while(|((key, _), _)| *key == span.start);
            found.extend(same.filter(|(_, other)| conflicts(other)).map(|((_, id), _)| *id));
            let wide = self.wide.iter().filter(|(_, other, access)| other.overlaps(span) && conflicts(access));
            found.extend(wide.map(|(id, _, _)| *id));
        } else {
            let overlaps = |command: &Command| {
                command.spans.iter().any(|(other, access)| other.overlaps(span) && conflicts(access))
            };
            found.extend(self.commands.iter().filter(|(_, command)| overlaps(command)).map(|(id, _)| *id));
        }
    }

    /// Removes a command, whether it holds its latches or is still waiting. Returns the commands that are granted their
    /// latches as a result, in arrival order. Releasing an id twice has no effect.
    pub fn release(&mut self, id: LatchId) -> Vec<LatchId> {
        let Some(command) = self.commands.remove(&id) else { return Vec::new() };
        for (span, _) in command.spans {
            if span.is_point() {
                self.points.remove(&(span.start, id));
            } else {
                self.wide.retain(|(other, _, _)| *other != id);
            }
        }
        let mut woken = Vec::new();
        for blocked in command.blocks {
            if let Some(later) = self.commands.get_mut(&blocked)
                && later.waits_for.remove(&id)
                && later.waits_for.is_empty()
            {
                woken.push(blocked);
            }
        }
        woken.sort_unstable();
        woken
    }

    /// Returns the number of commands that hold latches or wait for them.
    #[must_use]
    pub fn len(&self) -> usize {
        self.commands.len()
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
            prop_assert!(latches.is_empty() && latches.points.is_empty() && latches.wide.is_empty());
        }
    }
}
