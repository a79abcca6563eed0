//! A nondeterministic automaton over characters (Thompson's construction), and its simulation.
//!
//! Each subexpression is a [`Fragment`] of the one automaton, which can be run by itself and in both directions. That
//! is what finding the groups needs, and what the automata of `regex-automata` cannot do.

use std::ops::{ControlFlow, Range};
use std::rc::Rc;

use flotilla_sql_types::error::Result;
use smallvec::SmallVec;

use super::set::CharacterSet;
use super::syntax::{Anchor, Node, Quantifier, WordAnchor, too_complex};
use crate::functions::limit::WorkLimit;

pub(super) const STATES_MAX: usize = 48 << 10;

pub(super) type StateId = u32;

/// The states between which the automaton reads a subexpression. No transition of the subexpression leads to `start` or
/// leaves `end`, and no other transition leaves `start` or leads to `end`.
#[derive(Clone, Copy)]
pub(super) struct Fragment {
    pub(super) start: StateId,
    pub(super) end: StateId,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Forward,
    Backward,
}

/// The condition under which a transition is taken. Only `Character` reads text.
#[derive(Clone)]
enum Label {
    Empty,
    Character(Rc<CharacterSet>),
    Anchor(Anchor),
    Lookaround { body: Fragment, direction: Direction, is_negated: bool },
}

/// The transitions of one state. Each is the position of its label in [`Nfa::labels`], and the state at its other end.
type Transitions = SmallVec<(u32, StateId), 2>;

#[derive(Default)]
pub(super) struct Nfa {
    labels: Vec<Label>,
    /// The transitions of each state in each direction.
    states: Vec<[Transitions; 2]>,
}

/// Estimates the number of states for `node`, up to [`STATES_MAX`].
pub(super) fn estimate_states(node: &Node) -> usize {
    let inner = match node {
        Node::Character(_) | Node::Anchor(_) => 0,
        Node::Lookaround { body, .. } | Node::Group(_, body) => estimate_states(body),
        Node::Sequence(items) | Node::Choice(items) => items.iter().map(estimate_states).sum::<usize>(),
        Node::Repeat(body, Quantifier { min, max, .. }) => {
            estimate_states(body) * usize::from(max.unwrap_or(*min).max(1))
        }
    };
    STATES_MAX.min(1 + inner)
}

impl Nfa {
    pub(super) const fn state_count(&self) -> usize {
        self.states.len()
    }

    /// Adds a state without transitions. Fails with SQLSTATE 2201B if there are too many.
    pub(super) fn add_state(&mut self) -> Result<StateId> {
        if self.states.len() == STATES_MAX {
            return Err(too_complex());
        }
        self.states.push(Default::default());
        Ok(self.states.len() as StateId - 1)
    }

    fn add_transition(&mut self, from: StateId, label: Label, to: StateId) {
        let position = self.labels.len() as u32;
        self.labels.push(label);
        self.states[from as usize][Direction::Forward as usize].push((position, to));
        self.states[to as usize][Direction::Backward as usize].push((position, from));
    }

    /// Adds a transition that reads nothing.
    pub(super) fn connect(&mut self, from: StateId, to: StateId) {
        self.add_transition(from, Label::Empty, to);
    }

    fn step(&mut self, from: StateId, label: Label) -> Result<StateId> {
        let to = self.add_state()?;
        self.add_transition(from, label, to);
        Ok(to)
    }

    /// Adds a state that follows `from` without reading anything.
    pub(super) fn branch(&mut self, from: StateId) -> Result<StateId> {
        self.step(from, Label::Empty)
    }

    /// Adds the fragment for `node` that begins at `start`, and returns its end.
    pub(super) fn add(&mut self, node: &Node, start: StateId) -> Result<StateId> {
        match node {
            Node::Character(set) => self.step(start, Label::Character(Rc::clone(set))),
            Node::Anchor(anchor) => self.step(start, Label::Anchor(*anchor)),
            Node::Lookaround { body, is_behind, is_negated } => {
                let body_start = self.add_state()?;
                let body = Fragment { start: body_start, end: self.add(body, body_start)? };
                let direction = if *is_behind { Direction::Backward } else { Direction::Forward };
                self.step(start, Label::Lookaround { body, direction, is_negated: *is_negated })
            }
            Node::Group(_, body) => self.add(body, start),
            // Every node adds a state, so that the limit on states also bounds the time for nested repetitions.
            Node::Sequence(items) if items.is_empty() => self.branch(start),
            Node::Sequence(items) => items.iter().try_fold(start, |start, item| self.add(item, start)),
            Node::Choice(branches) => {
                let end = self.add_state()?;
                for branch in branches {
                    let first = self.branch(start)?;
                    let last = self.add(branch, first)?;
                    self.connect(last, end);
                }
                Ok(end)
            }
            Node::Repeat(body, quantifier) => Ok(self.add_repetition(body, *quantifier, start)?.0),
        }
    }

    /// Like [`Self::add`]. If the number of repetitions is limited, also returns the state before each optional one.
    pub(super) fn add_repetition(
        &mut self,
        body: &Node,
        Quantifier { min, max, .. }: Quantifier,
        start: StateId,
    ) -> Result<(StateId, Vec<StateId>)> {
        let end = self.add_state()?;
        let copies = if max.is_some() { min } else { min.saturating_sub(1) };
        let mut state = (0..copies).try_fold(start, |state, _| self.add(body, state))?;
        let mut optional = Vec::new();
        if let Some(max) = max {
            for _ in min..max {
                optional.push(state);
                self.connect(state, end);
                state = self.add(body, state)?;
            }
        } else {
            if min == 0 {
                self.connect(state, end);
            }
            let first = self.branch(state)?;
            state = self.add(body, first)?;
            self.connect(state, first);
        }
        self.connect(state, end);
        Ok((end, optional))
    }
}

/// A path through the automaton: its current state, and the offset in the text at which it began.
type Thread = (StateId, usize);

/// Runs fragments on one text. A run takes at most one step for each state and character, apart from lookarounds.
pub(super) struct Simulation<'a, 'e> {
    nfa: &'a Nfa,
    text: &'a str,
    visits: &'a mut Visits,
    limit: &'a mut WorkLimit<'e>,
}

/// Records which states have been visited at the current position. It is reused, so that nothing has to be cleared.
#[derive(Default)]
pub(super) struct Visits {
    /// For each state, the last round in which it was visited.
    last_round: Vec<u32>,
    rounds: u32,
}

impl<'a, 'e> Simulation<'a, 'e> {
    pub(super) fn new(nfa: &'a Nfa, text: &'a str, visits: &'a mut Visits, limit: &'a mut WorkLimit<'e>) -> Self {
        visits.last_round.resize(nfa.states.len(), 0);
        Self { nfa, text, visits, limit }
    }

    /// Calls `found` with the other end of each match of `fragment` that lies within `span`, and begins at its start,
    /// or at its end if the direction is backward. Shorter matches come first.
    pub(super) fn each_match(
        &mut self,
        fragment: Fragment,
        span: Range<usize>,
        direction: Direction,
        mut found: impl FnMut(usize) -> ControlFlow<()>,
    ) -> Result<()> {
        self.run(fragment, span, direction, false, &mut |_, position| found(position))
    }

    /// Returns the offset of the first match from `from` on, or that of any match unless `is_leftmost` is set.
    pub(super) fn find_start(&mut self, fragment: Fragment, from: usize, is_leftmost: bool) -> Result<Option<usize>> {
        let mut start = None;
        self.run(fragment, from..self.text.len(), Direction::Forward, true, &mut |origin, _| {
            start = Some(origin);
            if is_leftmost { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(start)
    }

    /// Calls `found` with both ends of matches. If `is_search` is set, a thread begins at each position until there is
    /// a match, and only the threads that began before a match continue after it.
    fn run(
        &mut self,
        fragment: Fragment,
        span: Range<usize>,
        direction: Direction,
        is_search: bool,
        found: &mut dyn FnMut(usize, usize) -> ControlFlow<()>,
    ) -> Result<()> {
        let is_forward = direction == Direction::Forward;
        let (first, goal) = if is_forward { (fragment.start, fragment.end) } else { (fragment.end, fragment.start) };
        let mut position = if is_forward { span.start } else { span.end };
        let mut characters = self.text[span].chars();
        // The threads are ordered by their origins, so that the earliest one takes a state that several reach.
        let (mut threads, mut next) = (SmallVec::<Thread, 8>::new(), SmallVec::new());
        threads.push((first, position));
        let mut adds_threads = is_search;
        while !threads.is_empty() {
            let c = if is_forward { characters.next() } else { characters.next_back() };
            if let Some(origin) = self.advance(&threads, goal, direction, (position, c), &mut next)? {
                if found(origin, position).is_break() {
                    break;
                }
                adds_threads = false;
                next.retain(|thread| !is_search || thread.1 < origin);
            }
            let Some(c) = c else { break };
            position = if is_forward { position + c.len_utf8() } else { position - c.len_utf8() };
            next.extend(adds_threads.then_some((first, position)));
            std::mem::swap(&mut threads, &mut next);
            next.clear();
        }
        Ok(())
    }

    /// Adds to `next` the threads that continue after the character `c`. Returns the origin of the thread that reaches
    /// `goal` at `position`, if there is one.
    fn advance(
        &mut self,
        threads: &[Thread],
        goal: StateId,
        direction: Direction,
        (position, c): (usize, Option<char>),
        next: &mut SmallVec<Thread, 8>,
    ) -> Result<Option<usize>> {
        // Each round takes a step, so the limit on steps keeps the counter from overflowing.
        self.visits.rounds += 1;
        let (nfa, round) = (self.nfa, self.visits.rounds);
        let (mut pending, mut reached) = (SmallVec::<StateId, 16>::new(), None);
        for &(state, origin) in threads {
            pending.push(state);
            while let Some(state) = pending.pop() {
                if std::mem::replace(&mut self.visits.last_round[state as usize], round) == round {
                    continue;
                }
                self.limit.add(1)?;
                if state == goal {
                    reached = Some(origin);
                    continue;
                }
                for &(label, to) in &nfa.states[state as usize][direction as usize] {
                    match &nfa.labels[label as usize] {
                        Label::Character(set) if c.is_some_and(|c| set.contains(c)) => next.push((to, origin)),
                        label if self.passes_without_reading(label, position)? => pending.push(to),
                        _ => {}
                    }
                }
            }
        }
        Ok(reached)
    }

    fn passes_without_reading(&mut self, label: &Label, position: usize) -> Result<bool> {
        match *label {
            Label::Empty => Ok(true),
            Label::Character(_) => Ok(false),
            Label::Anchor(anchor) => Ok(holds(anchor, self.text.split_at(position))),
            Label::Lookaround { body, direction, is_negated } => {
                let span = if direction == Direction::Forward { position..self.text.len() } else { 0..position };
                let mut matches = false;
                // The body has its own states, so this leaves the visits of the current round as they are.
                self.run(body, span, direction, false, &mut |_, _| {
                    matches = true;
                    ControlFlow::Break(())
                })?;
                Ok(matches != is_negated)
            }
        }
    }
}

/// Returns whether `anchor` is satisfied at the position between two parts of the text.
fn holds(anchor: Anchor, (before, after): (&str, &str)) -> bool {
    match anchor {
        Anchor::Start => before.is_empty(),
        Anchor::End => after.is_empty(),
        Anchor::LineStart => before.is_empty() || before.ends_with('\n'),
        Anchor::LineEnd => after.is_empty() || after.starts_with('\n'),
        Anchor::Word(anchor, word) => {
            let sides = (before.ends_with(|c| word.contains(c)), after.starts_with(|c| word.contains(c)));
            match anchor {
                WordAnchor::Start => sides == (false, true),
                WordAnchor::End => sides == (true, false),
                WordAnchor::Boundary => sides.0 != sides.1,
                WordAnchor::NoBoundary => sides.0 == sides.1,
            }
        }
    }
}
