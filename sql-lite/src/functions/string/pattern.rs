//! Compiled regular expressions, and searches whose work is bounded.
//!
//! The `regex` crate cannot interrupt a search. Its worst case is the number of NFA states times the bytes that it
//! reads, so that product is charged before it runs.

use std::cell::RefCell;
use std::rc::Rc;

use regex::{Captures, Regex, RegexBuilder};
use regex_automata::Input;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::nfa::thompson;

use super::regex_syntax::{Flags, too_complex, translate};
use crate::context::Environment;
use crate::error::{Result, SqlError};
use crate::functions::limit::WorkLimit;

/// Limits the compiled program, and separately the states that a search caches.
const COMPILED_BYTES_MAX: usize = 1 << 20;
/// Maximum product of states and capturing groups. A search keeps the positions of all groups for each state.
const POSITIONS_MAX: usize = 1 << 18;
const CACHED_PATTERNS_MAX: usize = 8;
/// The work of compiling one state, and that of reporting one match.
const COMPILE_STEPS: usize = 128;
const MATCH_STEPS: usize = 16;

thread_local! {
    /// The compiled patterns with their sources, the most recently used first.
    static CACHE: RefCell<Vec<(String, Flags, Rc<Pattern>)>> = const { RefCell::new(Vec::new()) };
}

/// Frees the regular expressions that this thread has cached. They are not charged, and can take tens of megabytes.
pub fn clear_pattern_cache() {
    CACHE.take();
}

struct Pattern {
    regex: Regex,
    /// The same pattern as a lazy DFA, which shows how far a search reads.
    dfa: DFA,
    dfa_cache: RefCell<Cache>,
    /// The most work that one byte of input can cause.
    byte_steps: usize,
}

impl Pattern {
    fn build(source: &str, flags: Flags) -> Result<Self> {
        let syntax = translate(source, flags)?;
        let mut builder = RegexBuilder::new(&syntax);
        let regex = builder.size_limit(COMPILED_BYTES_MAX).dfa_size_limit(COMPILED_BYTES_MAX).build();
        let regex = regex.map_err(|_| too_complex())?;
        let dfa = DFA::builder()
            .thompson(thompson::Config::new().which_captures(thompson::WhichCaptures::None))
            .configure(DFA::config().cache_capacity(COMPILED_BYTES_MAX).skip_cache_capacity_check(true))
            .build(&syntax)
            .map_err(|_| too_complex())?;
        let groups = regex.captures_len();
        let states = dfa.get_nfa().states().len() + 2 * (groups - 1);
        if states * groups > POSITIONS_MAX {
            return Err(too_complex());
        }
        Ok(Self { regex, dfa_cache: RefCell::new(dfa.create_cache()), dfa, byte_steps: states * (1 + groups / 8) })
    }

    /// Compiles a pattern, or finds it among those that this thread has used recently.
    fn cached(source: &str, flags: Flags) -> Result<Rc<Self>> {
        CACHE.with_borrow_mut(|cache| {
            if let Some(position) = cache.iter().position(|entry| entry.0 == source && entry.1 == flags) {
                cache[..=position].rotate_right(1);
            } else {
                cache.insert(0, (source.to_owned(), flags, Rc::new(Self::build(source, flags)?)));
                cache.truncate(CACHED_PATTERNS_MAX);
            }
            Ok(cache[0].2.clone())
        })
    }
}

/// The searches of one function call. Together they fail with SQLSTATE 54000 if they could take too long.
pub(super) struct Search<'a> {
    pattern: Rc<Pattern>,
    text: &'a str,
    limit: WorkLimit<'a>,
}

impl<'a> Search<'a> {
    pub(super) fn new(text: &'a str, source: &str, flags: Flags, env: &'a Environment) -> Result<Self> {
        let pattern = Pattern::cached(source, flags)?;
        // The cache is ignored, because the count must not depend on what the thread has run before.
        env.add_work(pattern.dfa.get_nfa().states().len() * COMPILE_STEPS)?;
        Ok(Self { pattern, text, limit: WorkLimit::new("the regular expression search", env) })
    }

    pub(super) fn has_match(mut self) -> Result<bool> {
        self.add_work(0)?;
        Ok(self.pattern.regex.is_match(self.text))
    }

    /// Returns the successive matches from the offset `start` on. Unlike in `Regex::captures_iter`, an empty match may
    /// directly follow another match.
    pub(super) fn matches(mut self, start: usize) -> impl Iterator<Item = Result<Captures<'a>>> {
        let mut next = Some(start);
        std::iter::from_fn(move || {
            let start = next.take()?;
            if let Err(error) = self.add_work(start) {
                return Some(Err(error));
            }
            let captures = self.pattern.regex.captures_at(self.text, start)?;
            let found = captures.get_match();
            let following = self.text[found.end()..].chars().next().map(char::len_utf8);
            next = if found.is_empty() { following.map(|length| found.end() + length) } else { Some(found.end()) };
            Some(Ok(captures))
        })
    }

    /// Accounts for the bytes that a search from `start` reads. That can be far beyond the match that it finds, so
    /// finding all matches can take quadratic time.
    fn add_work(&mut self, start: usize) -> Result<()> {
        let Pattern { dfa, dfa_cache, byte_steps, .. } = &*self.pattern;
        let cache = &mut *dfa_cache.borrow_mut();
        self.limit.add(MATCH_STEPS + byte_steps)?;
        // The DFA is configured never to give up.
        let input = Input::new(self.text).range(start..);
        let mut state = dfa.start_state_forward(cache, &input).map_err(SqlError::internal)?;
        for byte in self.text[start..].bytes() {
            if state.is_dead() {
                break;
            }
            self.limit.add(*byte_steps)?;
            state = dfa.next_state(cache, state, byte).map_err(SqlError::internal)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// The translator reports syntax errors itself, so the crate may reject a pattern only for its size.
        #[test]
        fn a_translated_pattern_is_valid(pattern in r"[-\[\](){}^$.*+?|\\:,&~aé02dWmYx#]{0,7}", ignores_case: bool) {
            let flags = Flags::default().with(if ignores_case { "i" } else { "" }).unwrap();
            prop_assert_ne!(Pattern::build(&pattern, flags).err(), Some(too_complex()));
        }
    }
}
