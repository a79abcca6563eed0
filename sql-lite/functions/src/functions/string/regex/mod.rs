//! Regular expressions with PostgreSQL's rules for matches and groups, and with bounded work.
//!
//! A match begins as early as possible. It is the longest one there, or the shortest if the first quantifier of the
//! pattern is not greedy. `dfa` finds it quickly for most patterns and texts, and `nfa` for all. `groups` then divides
//! it among the parts of the pattern (docs/design/adr/0094-regular-expressions.md).

mod dfa;
mod groups;
mod nfa;
mod set;
mod syntax;

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use flotilla_sql_types::error::Result;
use flotilla_sql_types::value::FormatContext;

use self::dfa::{Dfas, Failure};
use self::groups::Part;
use self::nfa::{Nfa, STATES_MAX, Simulation, Visits, estimate_states};
pub(super) use self::syntax::Flags;
use self::syntax::Preference;
use crate::context::Environment;
use crate::functions::limit::WorkLimit;

const CACHED_PATTERNS_MAX: usize = 8;
/// The memory for compiling a state of the NFA, or a byte of the pattern, in bytes.
const STATE_BYTES: usize = 192;
/// The steps that are counted for compiling one NFA state.
const COMPILE_STEPS: usize = 128;
/// The steps that are counted for reporting one match or group.
const MATCH_STEPS: usize = 16;

thread_local! {
    /// The compiled patterns with their sources, the most recently used first.
    static CACHE: RefCell<Vec<(String, Flags, Rc<Pattern>)>> = const { RefCell::new(Vec::new()) };
}

/// Frees the regular expressions that this thread has cached. They are not charged, and can take megabytes.
pub fn clear_pattern_cache() {
    CACHE.take();
}

/// A compiled regular expression.
struct Pattern {
    nfa: Nfa,
    whole: Part,
    group_count: usize,
    dfas: Option<RefCell<Dfas>>,
}

impl Pattern {
    fn build(source: &str, flags: Flags, env: &dyn FormatContext) -> Result<Self> {
        env.reserve_temporary(source.len().min(STATES_MAX) * STATE_BYTES)?;
        let (tree, group_count) = syntax::parse(source, flags)?;
        env.reserve_temporary((source.len() + estimate_states(&tree)) * STATE_BYTES)?;
        let mut nfa = Nfa::default();
        let whole = Part::build(&tree, nfa.add_state()?, &mut nfa)?;
        Ok(Self { nfa, whole, group_count, dfas: Dfas::build(&tree).map(RefCell::new) })
    }

    /// Compiles a pattern, or finds it among those that this thread has used recently.
    fn cached(source: &str, flags: Flags, env: &dyn FormatContext) -> Result<Rc<Self>> {
        let found = CACHE.with_borrow_mut(|cache| {
            let position = cache.iter().position(|entry| entry.0 == source && entry.1 == flags)?;
            cache[..=position].rotate_right(1);
            Some(Rc::clone(&cache[0].2))
        });
        if let Some(pattern) = found {
            return Ok(pattern);
        }
        // Compiling can release the thread, which clears the cache, so that must not be borrowed meanwhile.
        let pattern = Rc::new(Self::build(source, flags, env)?);
        CACHE.with_borrow_mut(|cache| {
            cache.insert(0, (source.to_owned(), flags, Rc::clone(&pattern)));
            cache.truncate(CACHED_PATTERNS_MAX);
            // No budget covers the cache, so all its patterns together have the size limit of one.
            while cache.iter().map(|entry| entry.2.nfa.state_count()).sum::<usize>() > STATES_MAX {
                cache.pop();
            }
        });
        Ok(pattern)
    }

    /// Returns the result of `search`, or `None` if there are no DFAs or they give up.
    fn try_dfas<T>(&self, search: impl FnOnce(&mut Dfas) -> Result<T, Failure>) -> Result<Option<T>> {
        match self.dfas.as_ref().map(|dfas| search(&mut dfas.borrow_mut())) {
            Some(Ok(result)) => Ok(Some(result)),
            Some(Err(Failure::Error(error))) => Err(error),
            Some(Err(Failure::GaveUp)) | None => Ok(None),
        }
    }
}

/// The searches of one function call. Together they fail with SQLSTATE 54000 if they could take too long. A search can
/// read far beyond the match that it finds, so finding all matches can take quadratic time.
pub(super) struct Search<'a> {
    pattern: Rc<Pattern>,
    text: &'a str,
    /// The offset at which the next match may begin, or `None` after the last one.
    next: Option<usize>,
    visits: Visits,
    limit: WorkLimit<'a>,
}

impl<'a> Search<'a> {
    /// Fails with SQLSTATE 2201B if the pattern is invalid or too complex.
    pub(super) fn new(text: &'a str, source: &str, flags: Flags, env: &'a Environment) -> Result<Self> {
        let pattern = Pattern::cached(source, flags, env)?;
        // A cached pattern counts as compiled again, because the count must not depend on what the thread ran before.
        env.add_work(pattern.nfa.state_count() * COMPILE_STEPS)?;
        if let Some(dfas) = &pattern.dfas {
            dfas.borrow_mut().start_text();
        }
        let limit = WorkLimit::new("the regular expression search", env);
        Ok(Self { pattern, text, next: Some(0), visits: Visits::default(), limit })
    }

    /// Leaves out the matches that begin within the first `count` characters.
    pub(super) fn skip_characters(&mut self, count: usize) {
        self.next = self.text.char_indices().map(|(offset, _)| offset).chain([self.text.len()]).nth(count);
    }

    pub(super) fn has_match(mut self) -> Result<bool> {
        if let Some(has_match) = self.pattern.try_dfas(|dfas| dfas.has_match(self.text, &mut self.limit))? {
            return Ok(has_match);
        }
        let mut simulation = Simulation::new(&self.pattern.nfa, self.text, &mut self.visits, &mut self.limit);
        Ok(simulation.find_start(self.pattern.whole.fragment, 0, false)?.is_some())
    }

    /// Returns the span of the next match, in bytes. An empty match may directly follow another match.
    pub(super) fn next_match(&mut self) -> Result<Option<Range<usize>>> {
        let Some(from) = self.next.take() else { return Ok(None) };
        let Some(found) = self.find(from)? else { return Ok(None) };
        let following = self.text[found.end..].chars().next().map(char::len_utf8);
        self.next = if found.is_empty() { following.map(|length| found.end + length) } else { Some(found.end) };
        Ok(Some(found))
    }

    fn find(&mut self, from: usize) -> Result<Option<Range<usize>>> {
        self.limit.add(MATCH_STEPS)?;
        let Pattern { nfa, whole, .. } = &*self.pattern;
        let is_longest = whole.preference != Some(Preference::Shortest);
        if let Some(found) = self.pattern.try_dfas(|dfas| dfas.find(self.text, from, is_longest, &mut self.limit))? {
            return Ok(found);
        }
        let mut simulation = Simulation::new(nfa, self.text, &mut self.visits, &mut self.limit);
        let Some(start) = simulation.find_start(whole.fragment, from, true)? else { return Ok(None) };
        Ok(whole.choose_end(start..self.text.len(), &mut simulation, |_| true)?.map(|end| start..end))
    }

    pub(super) fn group_count(&self) -> usize {
        self.pattern.group_count
    }

    /// Returns the span of a match, followed by those of its groups. A group that takes no part in it has `None`.
    pub(super) fn groups(&mut self, found: Range<usize>) -> Result<Vec<Option<Range<usize>>>> {
        self.limit.add(self.pattern.group_count * MATCH_STEPS)?;
        let mut groups = vec![None; self.pattern.group_count + 1];
        groups[0] = Some(found.clone());
        if self.pattern.group_count > 0 {
            let mut simulation = Simulation::new(&self.pattern.nfa, self.text, &mut self.visits, &mut self.limit);
            self.pattern.whole.divide(found, &mut simulation, &mut groups)?;
        }
        Ok(groups)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns all matches with their groups.
    fn matches(pattern: Pattern, text: &str, env: &Environment) -> Vec<Vec<Option<Range<usize>>>> {
        let mut search = Search::new(text, "", Flags::default(), env).unwrap();
        search.pattern = Rc::new(pattern);
        let mut all = Vec::new();
        while let Some(found) = search.next_match().unwrap() {
            all.push(search.groups(found).unwrap());
        }
        assert_eq!(search.has_match(), Ok(!all.is_empty()));
        all
    }

    proptest! {
        #[test]
        fn the_dfas_agree_with_the_nfa(
            source in r"(([abé.]|\\w|\\W|\((a|b\*|é\?|)(\|ab|\|\\y)?\))(\*|\+\?|\?|\{1,2\}|)|\^|\$|\\[ymM]|\|){0,5}",
            text in "[abé \n]{0,8}",
            flags in "n?",
        ) {
            let (env, flags) = (Environment::for_test(), Flags::default().with(&flags).unwrap());
            let build = || Pattern::build(&source, flags, &flotilla_sql_types::value::DefaultFormat).unwrap();
            prop_assert!(build().dfas.is_some());
            prop_assert_eq!(matches(build(), &text, &env), matches(Pattern { dfas: None, ..build() }, &text, &env));
        }
    }
}
