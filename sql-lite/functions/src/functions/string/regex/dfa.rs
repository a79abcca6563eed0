//! Finds matches with the lazy DFAs of `regex-automata`, which take one table lookup for each byte.
//!
//! These DFAs cannot match lookaround, so a pattern with lookaround has none. They know word boundaries only for ASCII,
//! and a Unicode class such as `\w` would take hundreds of states. The DFAs of a pattern with either one therefore give
//! up at the first byte beyond ASCII. The caller then uses the NFA.
//!
//! The first use of a transition takes up to one step for each NFA state. The count must not depend on what the
//! thread has cached, so each byte of a short text is charged that much. For a long text, the DFAs start with empty
//! caches, and only the first use of each transition is charged that much. They give up if those charges are high,
//! because the NFA counts only the states that it visits.

use std::ops::Range;

use flotilla_sql_types::error::SqlError;
use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson::{self, NFA, WhichCaptures};
use regex_automata::{Anchored, Input, MatchKind};
use regex_syntax::hir::{Class, Hir, Look, Repetition};
use rustc_hash::FxHashSet;

use super::syntax::{Anchor, Node, WordAnchor};
use crate::functions::limit::WorkLimit;

/// Limits each NFA, and separately the states that each DFA caches.
const BYTES_MAX: usize = 512 << 10;
/// A text is long if one pass could take more steps than this. It also limits the steps that one DFA spends on the new
/// transitions for such a text.
const TRANSITION_STEPS_MAX: usize = 8 << 20;
/// The steps for a byte of a long text whose transition has been used before.
const KNOWN_TRANSITION_STEPS: usize = 2;

/// The reason why a search has no result.
pub(super) enum Failure {
    /// The DFAs cannot handle this text, so the NFA must repeat the search.
    GaveUp,
    Error(SqlError),
}

impl From<SqlError> for Failure {
    fn from(error: SqlError) -> Self {
        Self::Error(error)
    }
}

/// The DFAs of one pattern.
pub(super) struct Dfas {
    expression: Hir,
    is_ascii_only: bool,
    /// Finds an end of the leftmost match.
    search: Scanner,
    /// Find the start of that match, and then all its ends. The outer `None` means that no function has needed
    /// positions yet, and the inner one that these DFAs are too large.
    bounds: Option<Option<(Scanner, Scanner)>>,
}

impl Dfas {
    /// Returns `None` if the pattern has lookaround or is too large.
    pub(super) fn build(tree: &Node) -> Option<Self> {
        let mut is_ascii_only = false;
        let expression = translate(tree, &mut is_ascii_only)?;
        let search = Scanner::build(compile(&expression, false)?, MatchKind::LeftmostFirst, is_ascii_only)?;
        Some(Self { expression, is_ascii_only, search, bounds: None })
    }

    /// Forgets the charges for the previous text. Call this before the first search in each text.
    pub(super) fn start_text(&mut self) {
        let others = self.bounds.iter_mut().flatten().flat_map(|(backward, forward)| [backward, forward]);
        others.chain([&mut self.search]).for_each(|scanner| scanner.used = None);
    }

    pub(super) fn has_match(&mut self, text: &str, limit: &mut WorkLimit<'_>) -> Result<bool, Failure> {
        Ok(self.search.scan(&Input::new(text).earliest(true), limit)?.is_some())
    }

    /// Returns the longest or the shortest of the leftmost matches from the offset `from` on.
    pub(super) fn find(
        &mut self,
        text: &str,
        from: usize,
        is_longest: bool,
        limit: &mut WorkLimit<'_>,
    ) -> Result<Option<Range<usize>>, Failure> {
        let Some(some_end) = self.search.scan(&Input::new(text).range(from..), limit)? else { return Ok(None) };
        let bounds = self.bounds.get_or_insert_with(|| {
            let build = |nfa| Scanner::build(nfa, MatchKind::All, self.is_ascii_only);
            build(compile(&self.expression, true)?).zip(build(self.search.dfa.get_nfa().clone()))
        });
        let (backward, forward) = bounds.as_mut().ok_or(Failure::GaveUp)?;
        let anchored = Input::new(text).anchored(Anchored::Yes);
        let start = backward.scan(&anchored.clone().range(from..some_end), limit)?.ok_or(Failure::GaveUp)?;
        let end = forward.scan(&anchored.range(start..).earliest(!is_longest), limit)?.ok_or(Failure::GaveUp)?;
        Ok(Some(start..end))
    }
}

/// Converts the tree to that of `regex-syntax`, or returns `None` if it has lookaround. Sets `is_ascii_only` if the
/// result is correct only for ASCII text.
fn translate(node: &Node, is_ascii_only: &mut bool) -> Option<Hir> {
    let mut all = |nodes: &[Node]| nodes.iter().map(|node| translate(node, is_ascii_only)).collect::<Option<_>>();
    Some(match node {
        Node::Sequence(items) => Hir::concat(all(items)?),
        Node::Choice(branches) => Hir::alternation(all(branches)?),
        Node::Group(_, body) => translate(body, is_ascii_only)?,
        Node::Repeat(body, quantifier) => Hir::repetition(Repetition {
            min: quantifier.min.into(),
            max: quantifier.max.map(u32::from),
            // The search needs only some end of the match, and so stops at a near one.
            greedy: false,
            sub: Box::new(translate(body, is_ascii_only)?),
        }),
        Node::Character(set) => {
            *is_ascii_only |= !set.has_exact_ranges();
            Hir::class(Class::Unicode(set.to_ranges()))
        }
        Node::Anchor(anchor) => {
            *is_ascii_only |= matches!(anchor, Anchor::Word(..));
            Hir::look(match anchor {
                Anchor::Start => Look::Start,
                Anchor::End => Look::End,
                Anchor::LineStart => Look::StartLF,
                Anchor::LineEnd => Look::EndLF,
                Anchor::Word(WordAnchor::Start, _) => Look::WordStartAscii,
                Anchor::Word(WordAnchor::End, _) => Look::WordEndAscii,
                Anchor::Word(WordAnchor::Boundary, _) => Look::WordAscii,
                Anchor::Word(WordAnchor::NoBoundary, _) => Look::WordAsciiNegate,
            })
        }
        Node::Lookaround { .. } => return None,
    })
}

fn compile(expression: &Hir, is_reverse: bool) -> Option<NFA> {
    let config = thompson::Config::new().which_captures(WhichCaptures::None).nfa_size_limit(Some(BYTES_MAX));
    thompson::Compiler::new().configure(config.reverse(is_reverse)).build_from_hir(expression).ok()
}

/// A lazy DFA with the states that it has computed.
struct Scanner {
    dfa: DFA,
    cache: Cache,
    /// Present if the current text is long.
    used: Option<UsedTransitions>,
}

/// The transitions that a DFA has computed for the current text.
#[derive(Default)]
struct UsedTransitions {
    /// The state and the class of the byte, for those that are still cached.
    cached: FxHashSet<(LazyStateID, u8)>,
    /// The number of times that the cache had been cleared when `cached` was last valid.
    clear_count: usize,
    /// The steps that have been charged for computing them.
    steps: usize,
}

impl UsedTransitions {
    /// Returns the steps for reading `byte` in `state`, or `None` if new transitions have cost too much.
    fn charge(&mut self, dfa: &DFA, cache: &Cache, state: LazyStateID, byte: u8) -> Option<usize> {
        if self.clear_count != cache.clear_count() {
            self.clear_count = cache.clear_count();
            self.cached.clear();
        }
        let is_new = self.cached.insert((state, dfa.byte_classes().get(byte)));
        let steps = if is_new { dfa.get_nfa().states().len() } else { 0 };
        self.steps += steps;
        (self.steps <= TRANSITION_STEPS_MAX).then_some(steps + KNOWN_TRANSITION_STEPS)
    }
}

impl Scanner {
    fn build(nfa: NFA, kind: MatchKind, is_ascii_only: bool) -> Option<Self> {
        let config = DFA::config().match_kind(kind).cache_capacity(BYTES_MAX).skip_cache_capacity_check(true);
        let config = (0x80..=0xff).filter(|_| is_ascii_only).fold(config, |config, byte| config.quit(byte, true));
        let dfa = DFA::builder().configure(config).build_from_nfa(nfa).ok()?;
        Some(Self { cache: dfa.create_cache(), dfa, used: None })
    }

    /// Reads the span of `input` in the direction of the automaton. Returns the last offset at which it has matched, or
    /// the first if `input` asks for the earliest. This replaces the searches of `regex-automata`, which can be neither
    /// counted nor interrupted.
    fn scan(&mut self, input: &Input<'_>, limit: &mut WorkLimit<'_>) -> Result<Option<usize>, Failure> {
        let (Self { dfa, cache, used }, text) = (self, input.haystack());
        let (is_reverse, byte_steps) = (dfa.get_nfa().is_reverse(), dfa.get_nfa().states().len());
        if used.is_none() && text.len().saturating_mul(byte_steps) > TRANSITION_STEPS_MAX {
            (*cache, *used) = (dfa.create_cache(), Some(UsedTransitions::default()));
        }
        let (state, mut position, last) = if is_reverse {
            (dfa.start_state_reverse(cache, input), input.end(), input.start())
        } else {
            (dfa.start_state_forward(cache, input), input.start(), input.end())
        };
        let (mut state, mut found) = (state.map_err(|_| Failure::GaveUp)?, None);
        loop {
            // A match shows only after the next byte, on which an anchor can depend.
            let byte = text.get(position.wrapping_sub(usize::from(is_reverse)));
            limit.add(match (used.as_mut(), byte) {
                (Some(used), Some(byte)) => used.charge(dfa, cache, state, *byte).ok_or(Failure::GaveUp)?,
                _ => byte_steps,
            })?;
            let next = match byte {
                Some(byte) => dfa.next_state(cache, state, *byte),
                None => dfa.next_eoi_state(cache, state),
            };
            state = next.map_err(|_| Failure::GaveUp)?;
            if state.is_quit() {
                return Err(Failure::GaveUp);
            }
            if state.is_match() {
                found = Some(position);
            }
            if position == last || state.is_dead() || (state.is_match() && input.get_earliest()) {
                return Ok(found);
            }
            position = if is_reverse { position - 1 } else { position + 1 };
        }
    }
}
