//! Finds the capturing groups by dividing a match among the parts of its pattern (PostgreSQL manual, section 9.7.3.5).
//!
//! Each part takes the longest or the shortest text that it prefers, from left to right, provided that the parts after
//! it can match the rest. Neighbouring items form one part if they have no groups and do not mix greedy and
//! non-greedy quantifiers.
//!
//! For example, `(a|ab)(c|bcd)(d*)` matches all of `abcd`. A backward run of the NFA finds that the last two parts can
//! begin at the offsets 1 and 2. The first part prefers the longest text, and so takes `ab`. The others get `c` and
//! `d`. Nothing backtracks.

use std::ops::{ControlFlow, Range};

use flotilla_sql_types::error::{Result, SqlError};

use super::nfa::{Direction, Fragment, Nfa, Simulation, StateId};
use super::syntax::{Node, Preference, Quantifier};

/// The properties of an expression that decide how it is divided.
#[derive(Clone, Copy, Default)]
struct Traits {
    /// The preference of the first quantifier or alternation. Without one, all matches have the same length.
    preference: Option<Preference>,
    /// Whether both preferences occur.
    is_mixed: bool,
    has_groups: bool,
}

impl Traits {
    fn of(node: &Node) -> Self {
        let preferring = |preference| Self { preference, ..Self::default() };
        match node {
            Node::Character(_) | Node::Anchor(_) | Node::Lookaround { .. } => Self::default(),
            Node::Repeat(_, Quantifier { max: Some(0), .. }) => Self::default(),
            Node::Repeat(body, quantifier) => preferring(quantifier.preference).then(Self::of(body)),
            Node::Group(_, body) => Self { has_groups: true, ..Self::of(body) },
            Node::Sequence(items) => {
                let Some((last, earlier)) = items.split_last() else { return Self::default() };
                let last = match last {
                    // PostgreSQL drops a final `{1,1}` after a group whose matches all have the same length.
                    Node::Repeat(body, Quantifier { min: 1, max: Some(1), preference }) => match Self::of(body) {
                        body if body.has_groups && body.preference.is_none() => body,
                        body => preferring(*preference).then(body),
                    },
                    _ => Self::of(last),
                };
                earlier.iter().map(Self::of).fold(Self::default(), Self::then).then(last)
            }
            Node::Choice(branches) => {
                branches.iter().map(Self::of).fold(preferring(Some(Preference::Longest)), Self::then)
            }
        }
    }

    /// Returns the traits of a concatenation.
    fn then(self, next: Self) -> Self {
        let is_opposite = self.preference.zip(next.preference).is_some_and(|(a, b)| a != b);
        Self {
            preference: self.preference.or(next.preference),
            is_mixed: self.is_mixed || next.is_mixed || is_opposite,
            has_groups: self.has_groups || next.has_groups,
        }
    }
}

/// A subexpression for which [`Part::divide`] determines the span of the text that it matches.
pub(super) struct Part {
    pub(super) fragment: Fragment,
    pub(super) preference: Option<Preference>,
    division: Division,
}

/// How the span of a part is divided among the parts within it.
enum Division {
    /// The part has no groups.
    None,
    Group(usize, Box<Part>),
    Sequence(Vec<Part>),
    /// The first branch that matches the whole span takes it.
    Choice(Vec<Part>),
    /// Zero or more repetitions, of which the last one sets the groups. If their number is limited, `optional` has the
    /// state before each.
    Repetition {
        body: Box<Part>,
        optional: Vec<StateId>,
    },
}

impl Part {
    /// Adds the fragment for `node` that begins at `start`.
    pub(super) fn build(node: &Node, start: StateId, nfa: &mut Nfa) -> Result<Self> {
        let Traits { preference, has_groups, .. } = Traits::of(node);
        let (end, division) = match node {
            Node::Group(number, body) => {
                let body = Self::build(body, start, nfa)?;
                (body.fragment.end, Division::Group(*number, Box::new(body)))
            }
            Node::Sequence(items) if has_groups => Self::build_sequence(items, start, nfa)?,
            Node::Choice(branches) if has_groups => {
                let (end, mut parts) = (nfa.add_state()?, Vec::new());
                for branch in branches {
                    let part = Self::build(branch, nfa.branch(start)?, nfa)?;
                    nfa.connect(part.fragment.end, end);
                    parts.push(part);
                }
                (end, Division::Choice(parts))
            }
            Node::Repeat(body, quantifier @ Quantifier { min: 0, .. }) if has_groups => {
                let (end, optional) = nfa.add_repetition(body, *quantifier, start)?;
                (end, Division::Repetition { body: Box::new(Self::build(body, nfa.add_state()?, nfa)?), optional })
            }
            // The last repetition sets the groups, so all earlier ones are one part.
            Node::Repeat(body, quantifier) if has_groups => {
                let (min, max) = (quantifier.min - 1, quantifier.max.map(|max| max - 1));
                let (end, _) = nfa.add_repetition(body, Quantifier { min, max, ..*quantifier }, start)?;
                let earlier = Self { fragment: Fragment { start, end }, preference, division: Division::None };
                let last = Self::build(body, end, nfa)?;
                (last.fragment.end, Division::Sequence(vec![earlier, last]))
            }
            _ => (nfa.add(node, start)?, Division::None),
        };
        Ok(Self { fragment: Fragment { start, end }, preference, division })
    }

    /// Builds the parts of a concatenation, and returns its end state with them.
    fn build_sequence(items: &[Node], start: StateId, nfa: &mut Nfa) -> Result<(StateId, Division)> {
        let (mut parts, mut end) = (Vec::<Self>::new(), start);
        // The traits of the last part, if further items can join it.
        let mut open: Option<Traits> = None;
        for item in items {
            let joined = open.unwrap_or_default().then(Traits::of(item));
            let part = Self::build(item, end, nfa)?;
            end = part.fragment.end;
            let is_plain = !(joined.is_mixed || joined.has_groups);
            match parts.last_mut() {
                Some(last) if is_plain && open.is_some() => {
                    (last.fragment.end, last.preference) = (end, joined.preference);
                }
                _ => parts.push(part),
            }
            open = is_plain.then_some(joined);
        }
        Ok((end, Division::Sequence(parts)))
    }

    /// Sets the groups within this part, which matches `span`.
    pub(super) fn divide(
        &self,
        span: Range<usize>,
        simulation: &mut Simulation<'_, '_>,
        groups: &mut [Option<Range<usize>>],
    ) -> Result<()> {
        match &self.division {
            Division::None => {}
            Division::Group(number, body) => {
                groups[*number] = Some(span.clone());
                body.divide(span, simulation, groups)?;
            }
            Division::Sequence(parts) => {
                // The parts after the last one that has groups need no span.
                let needed = parts.iter().rposition(|part| !matches!(part.division, Division::None));
                let mut start = span.start;
                for part in &parts[..needed.map_or(0, |last| last + 1)] {
                    let end = if part.fragment.end == self.fragment.end {
                        span.end
                    } else if part.preference.is_none() {
                        part.choose_end(start..span.end, simulation, |_| true)?.ok_or_else(indivisible)?
                    } else {
                        let rest = self.rest_from(part.fragment.end, start..span.end, simulation)?;
                        part.choose_end(start..span.end, simulation, |end| rest.begins_at(end))?
                            .ok_or_else(indivisible)?
                    };
                    part.divide(start..end, simulation, groups)?;
                    start = end;
                }
            }
            Division::Choice(branches) => {
                for branch in branches {
                    if branch.matches(span.clone(), simulation)? {
                        return branch.divide(span, simulation, groups);
                    }
                }
                return Err(indivisible());
            }
            // A body that prefers long matches is repeated once on an empty text, if it can be.
            Division::Repetition { body, .. } if span.is_empty() => {
                if body.preference != Some(Preference::Shortest) && body.matches(span.clone(), simulation)? {
                    body.divide(span, simulation, groups)?;
                }
            }
            Division::Repetition { body, optional } => {
                let start = self.last_repetition(body, optional, span.clone(), simulation)?;
                body.divide(start..span.end, simulation, groups)?;
            }
        }
        Ok(())
    }

    /// Returns where the last repetition of `body` begins. Each one reads at least one character.
    fn last_repetition(
        &self,
        body: &Self,
        optional: &[StateId],
        span: Range<usize>,
        simulation: &mut Simulation<'_, '_>,
    ) -> Result<usize> {
        let (mut start, mut count, mut rest) = (span.start, 1, None);
        // Without a limit, `optional` is empty, and the loop ends only at the end of the span.
        while count != optional.len() {
            // Without a limit, the remaining repetitions match what the whole part does, so one backward run suffices.
            let rest = match (&mut rest, optional.get(count)) {
                (Some(rest), None) => rest,
                (rest, state) => {
                    rest.insert(self.rest_from(*state.unwrap_or(&self.fragment.start), start..span.end, simulation)?)
                }
            };
            match body.choose_end(start..span.end, simulation, |end| end > start && rest.begins_at(end))? {
                Some(end) if end == span.end => break,
                Some(end) => (start, count) = (end, count + 1),
                None => return Err(indivisible()),
            }
        }
        Ok(start)
    }

    /// Returns the end that the part prefers among its `acceptable` matches that begin at the start of `span`.
    pub(super) fn choose_end(
        &self,
        span: Range<usize>,
        simulation: &mut Simulation<'_, '_>,
        acceptable: impl Fn(usize) -> bool,
    ) -> Result<Option<usize>> {
        let mut chosen = None;
        simulation.each_match(self.fragment, span, Direction::Forward, |end| {
            if !acceptable(end) {
                return ControlFlow::Continue(());
            }
            chosen = Some(end);
            if self.preference == Some(Preference::Longest) {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        Ok(chosen)
    }

    /// Returns whether the part matches exactly `span`.
    fn matches(&self, span: Range<usize>, simulation: &mut Simulation<'_, '_>) -> Result<bool> {
        Ok(self.choose_end(span.clone(), simulation, |end| end == span.end)?.is_some())
    }

    /// Finds the offsets in `span` from which the part, continued at `state`, can match up to the end of `span`.
    fn rest_from(&self, state: StateId, span: Range<usize>, simulation: &mut Simulation<'_, '_>) -> Result<Suffixes> {
        let mut rest = Suffixes { end: span.end, by_length: Vec::new() };
        simulation.each_match(Fragment { start: state, ..self.fragment }, span, Direction::Backward, |start| {
            rest.by_length.resize(rest.end - start, false);
            rest.by_length.push(true);
            ControlFlow::Continue(())
        })?;
        Ok(rest)
    }
}

/// A set of spans that have the same end.
struct Suffixes {
    end: usize,
    /// Whether the set has the span of each length, in bytes.
    by_length: Vec<bool>,
}

impl Suffixes {
    fn begins_at(&self, start: usize) -> bool {
        self.by_length.get(self.end - start) == Some(&true)
    }
}

fn indivisible() -> SqlError {
    SqlError::internal("a match of a regular expression cannot be divided among its parts")
}
