//! Latches: commands on overlapping keys go one after the other, from their evaluation until they are applied.
//!
//! The only room in which a request waits for another (docs/design/life-of-a-request.md, step 6). A command names the spans it
//! reads and writes; reads share, writes exclude. Whoever came first goes first: a later command also waits for an
//! earlier one that still waits itself, so that a stream of readers cannot starve a writer, and no cycle of waiting can
//! come about, since everybody waits only for earlier ones.
//!
//! Cost: who wants single keys finds those who have them by search, however many commands are open. A span of several keys is compared
//! with all, since few are open at a time. The queue is bounded by the caller.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_types::{Key, KeySpan};

use crate::util::lazy_box::ConstDefault;

/// Names one command that holds latches or waits for them. Ascends in the order of arrival.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LatchId(u64);

/// What a command does with a span. The later one is the stronger.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Access {
    /// Shares it with other reads.
    Read,
    /// Has it alone.
    Write,
}

#[derive(Debug)]
struct Command {
    spans: Vec<(KeySpan, Access)>,
    /// Earlier commands that it waits for; empty once it holds its latches.
    waits_for: BTreeSet<LatchId>,
    /// Later commands that wait for it.
    blocks: Vec<LatchId>,
}

/// The latches of one range.
#[derive(Debug)]
pub struct Latches {
    next: u64,
    commands: BTreeMap<LatchId, Command>,
    /// What open commands do with single keys.
    points: BTreeMap<(Key, LatchId), Access>,
    /// What they do with spans of several.
    wide: Vec<(LatchId, KeySpan, Access)>,
}

impl ConstDefault for Latches {
    const NEW: Self = Self { next: 0, commands: BTreeMap::new(), points: BTreeMap::new(), wide: Vec::new() };
    const NEW_REF: &'static Self = &Self::NEW;
}

impl Latches {
    /// Enters a command. The second part says whether it holds its latches at once; else a later `release` names it.
    pub fn acquire(&mut self, spans: Vec<(KeySpan, Access)>) -> (LatchId, bool) {
        let id = LatchId(self.next);
        self.next += 1;
        let mut waits_for = BTreeSet::new();
        spans.iter().for_each(|(span, access)| self.in_the_way(span, *access, &mut waits_for));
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

    /// Finds the open commands that somebody with this access to a span has to wait for.
    fn in_the_way(&self, span: &KeySpan, access: Access, found: &mut BTreeSet<LatchId>) {
        let clashes = |other: &Access| access.max(*other) == Access::Write;
        if span.is_point() {
            let same =
                self.points.range((span.start.clone(), LatchId(0))..).take_while(|((key, _), _)| *key == span.start);
            found.extend(same.filter(|(_, other)| clashes(other)).map(|((_, id), _)| *id));
            let wide = self.wide.iter().filter(|(_, other, access)| other.overlaps(span) && clashes(access));
            found.extend(wide.map(|(id, _, _)| *id));
        } else {
            let meets =
                |command: &Command| command.spans.iter().any(|(other, access)| other.overlaps(span) && clashes(access));
            found.extend(self.commands.iter().filter(|(_, command)| meets(command)).map(|(id, _)| *id));
        }
    }

    /// Ends a command, whether it held its latches or gave up waiting. Returns the commands that hold theirs now, in the
    /// order of their arrival. Ending it twice does nothing.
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

    /// Commands that hold latches or wait for them.
    #[must_use]
    pub fn len(&self) -> usize {
        self.commands.len()
    }

    /// Whether no command holds or waits.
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
        let mut latches = Latches::NEW;
        let (first, held) = latches.acquire(vec![(span(1, 5), Access::Read)]);
        assert!(held);
        assert!(latches.acquire(vec![(span(2, 3), Access::Read)]).1);
        let (writer, held) = latches.acquire(vec![(span(4, 6), Access::Write)]);
        assert!(!held);
        assert!(latches.acquire(vec![(span(6, 9), Access::Write)]).1, "a span that only touches is free");
        assert_eq!(latches.release(first), [writer]);
    }

    #[test]
    fn a_reader_does_not_overtake_a_writer_that_waits() {
        let mut latches = Latches::NEW;
        let (reader, _) = latches.acquire(vec![(span(1, 2), Access::Read)]);
        let (writer, _) = latches.acquire(vec![(span(1, 2), Access::Write)]);
        let (late, held) = latches.acquire(vec![(span(1, 2), Access::Read)]);
        assert!(!held);
        assert_eq!(latches.release(reader), [writer]);
        assert_eq!(latches.release(writer), [late]);
    }

    #[test]
    fn who_gives_up_waiting_blocks_nobody() {
        let mut latches = Latches::NEW;
        let (reader, _) = latches.acquire(vec![(span(1, 2), Access::Read)]);
        let (writer, _) = latches.acquire(vec![(span(1, 2), Access::Write)]);
        let (late, _) = latches.acquire(vec![(span(1, 2), Access::Read)]);
        assert_eq!(latches.release(writer), [late], "it conflicts with the writer only");
        assert_eq!(latches.release(reader), []);
        latches.release(late);
        assert!(latches.is_empty());
    }

    /// Open commands: what they want, and whether they hold it.
    type OpenCommands = BTreeMap<LatchId, (Vec<(KeySpan, Access)>, bool)>;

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
        /// Nobody holds a latch that conflicts with an earlier open command, everybody gets theirs in the end, and
        /// nobody waits who need not.
        #[test]
        fn holders_never_conflict_and_waiters_always_have_a_reason(
            commands in prop::collection::vec(
                (prop::collection::vec(some_span(), 1..4), any::<prop::sample::Index>()), 1..60),
        ) {
            let mut latches = Latches::NEW;
            let mut open = OpenCommands::new();
            let check = |open: &OpenCommands| {
                open.iter().all(|(id, (spans, held))| {
                    let free = open.range(..*id).all(|(_, (earlier, _))| !conflict(earlier, spans));
                    free == *held
                })
            };
            for (spans, which) in commands {
                let (id, held) = latches.acquire(spans.clone());
                open.insert(id, (spans, held));
                prop_assert!(check(&open));
                if which.index(3) > 0 {
                    let ids: Vec<_> = open.keys().copied().collect();
                    let ended = *which.get(&ids);
                    open.remove(&ended);
                    for woken in latches.release(ended) {
                        open.get_mut(&woken).unwrap().1 = true;
                    }
                    prop_assert!(check(&open));
                }
            }
            while let Some((id, _)) = open.pop_first() {
                for woken in latches.release(id) {
                    open.get_mut(&woken).unwrap().1 = true;
                }
                prop_assert!(check(&open));
            }
            prop_assert!(latches.is_empty() && latches.points.is_empty() && latches.wide.is_empty());
        }
    }
}
