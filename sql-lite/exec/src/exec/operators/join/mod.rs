//! Joins. A [`Method`] finds the candidates for each outer row, and [`JoinOperator`] applies the condition and the kind
//! of the join to them.

mod hash;
mod lookup;
mod nested_loop;

use flotilla_sql_functions::context::Reservation;
use flotilla_sql_planner::plan::{Expr, Join, JoinKind, JoinMethod, Plan, Var};
use flotilla_sql_types::error::{Result, SqlError};

use self::hash::HashJoin;
use self::lookup::LookupJoin;
use self::nested_loop::NestedLoop;
use super::{BoxedOperator, Demand, Operator, Runtime};

/// Returns the operator for `plan`, which is `join`.
pub(super) fn build<'p>(plan: &'p Plan, join: &'p Join, runtime: &Runtime<'p>) -> Result<BoxedOperator<'p>> {
    match &join.method {
        JoinMethod::NestedLoop => JoinOperator::boxed(join, NestedLoop::new(join, runtime)?, runtime),
        JoinMethod::Hash { left_keys, right_keys, builds_left } => {
            let method = HashJoin::new(plan, join, left_keys, right_keys, *builds_left, runtime)?;
            JoinOperator::boxed(join, method, runtime)
        }
        JoinMethod::Lookup => {
            let leading = join.right.leading_scan().filter(|_| join.kind != JoinKind::Full);
            let leading = leading.ok_or_else(|| SqlError::internal("invalid lookup join"))?;
            JoinOperator::boxed(join, LookupJoin::new(join, leading, runtime)?, runtime)
        }
    }
}

/// A way to find the pairs of rows that may match. The outer side is the left one, unless a hash join builds on it.
trait Method<'p>: Send {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand);

    /// Writes the next outer row to the slots. It may skip rows without candidates, unless the join yields those.
    fn next_outer(&mut self, runtime: &mut Runtime<'p>) -> impl Future<Output = Result<bool>> + Send;

    /// Writes the next candidate for the current outer row to the slots. Returns its number among the inner rows, which
    /// only has a meaning in a full join, or if the sides are swapped.
    fn next_candidate(&mut self, runtime: &mut Runtime<'p>) -> impl Future<Output = Result<Option<usize>>> + Send;

    /// Returns the result of `next_outer` in `Some`, or `None` where that would have to wait.
    fn try_next_outer(&mut self, _: &mut Runtime<'p>) -> Result<Option<bool>> {
        Ok(None)
    }

    /// Returns the result of `next_candidate` in `Some`, or `None` where that would have to wait.
    fn try_next_candidate(&mut self, _: &mut Runtime<'p>) -> Result<Option<Option<usize>>> {
        Ok(None)
    }

    /// Removes the current candidate from those of all further outer rows, if possible. A semi or an anti join that
    /// builds on its left side needs only one match for each inner row.
    fn remove_matched(&mut self) {}

    /// Writes the first inner row whose number is at least `from` to the slots, and returns that number. A join that
    /// yields the inner rows without a match calls it for each row in turn, after the last outer row.
    fn load_inner(
        &mut self,
        from: usize,
        runtime: &mut Runtime<'p>,
    ) -> impl Future<Output = Result<Option<usize>>> + Send;
}

/// Returns the demand on the inner side for one outer row.
const fn inner_demand(kind: JoinKind, demand: Demand) -> Demand {
    match (kind, demand.rows()) {
        (JoinKind::Semi | JoinKind::Anti, _) => Demand::About(1),
        (_, Some(rows)) => Demand::About(rows),
        (_, None) => Demand::All,
    }
}

#[derive(Clone, Copy)]
enum Phase {
    NextOuter,
    Candidates {
        has_match: bool,
    },
    /// Yields the inner rows that had no match, starting at this number.
    Unmatched(usize),
}

struct JoinOperator<'p, M> {
    join: &'p Join,
    method: M,
    /// The variables of each side, if the kind of join may have to set them to NULL.
    left_vars: Vec<Var>,
    right_vars: Vec<Var>,
    /// The memory of those lists and of `matched`.
    memory: Reservation,
    phase: Phase,
    /// Whether the condition can be evaluated without waiting.
    is_immediate: bool,
    /// Whether the inner side is the left one.
    is_swapped: bool,
    /// For a full or a swapped join, a bit for each inner row, which is set if it has had a match.
    matched: Vec<u8>,
}

impl<'p, M: Method<'p> + 'p> JoinOperator<'p, M> {
    fn boxed(join: &'p Join, method: M, runtime: &Runtime<'p>) -> Result<BoxedOperator<'p>> {
        let (left_vars, right_vars) = match join.kind {
            JoinKind::Full => (join.left.output_vars(), join.right.output_vars()),
            JoinKind::Left => (Vec::new(), join.right.output_vars()),
            JoinKind::Inner | JoinKind::Semi | JoinKind::Anti => Default::default(),
        };
        let (phase, memory) = (Phase::NextOuter, runtime.reserve_vars(left_vars.len() + right_vars.len())?);
        let (is_immediate, matched) = (join.condition.as_ref().is_none_or(Expr::is_immediate), Vec::new());
        let is_swapped = matches!(join.method, JoinMethod::Hash { builds_left: true, .. });
        Ok(Box::new(Self { join, method, left_vars, right_vars, memory, phase, is_immediate, is_swapped, matched }))
    }

    /// Continues after a request for an outer row. Returns false at the end of the join.
    fn on_outer(&mut self, has_row: bool) -> bool {
        self.phase = if has_row { Phase::Candidates { has_match: false } } else { Phase::Unmatched(0) };
        has_row || self.join.kind == JoinKind::Full || (self.is_swapped && self.join.kind != JoinKind::Semi)
    }

    fn has_matched(&self, number: usize) -> bool {
        self.matched.get(number / 8).is_some_and(|bits| bits & (1 << (number % 8)) != 0)
    }

    /// Continues after the candidate `number` has satisfied the condition. Returns whether the join yields a row.
    fn on_match(&mut self, number: usize) -> Result<bool> {
        let is_first_match = !self.has_matched(number);
        if self.join.kind == JoinKind::Full || self.is_swapped {
            let missing = (number / 8 + 1).saturating_sub(self.matched.len());
            self.memory.grow(missing)?;
            self.matched.resize(self.matched.len() + missing, 0);
            self.matched[number / 8] |= 1 << (number % 8);
        }
        if self.is_swapped && matches!(self.join.kind, JoinKind::Semi | JoinKind::Anti) {
            self.method.remove_matched();
            return Ok(is_first_match && self.join.kind == JoinKind::Semi);
        }
        self.phase = match self.join.kind {
            JoinKind::Semi | JoinKind::Anti => Phase::NextOuter,
            JoinKind::Inner | JoinKind::Left | JoinKind::Full => Phase::Candidates { has_match: true },
        };
        Ok(self.join.kind != JoinKind::Anti)
    }

    /// Continues after the last candidate of an outer row. Returns whether the join yields a row.
    fn on_last_candidate(&mut self, has_match: bool, runtime: &mut Runtime<'p>) -> bool {
        self.phase = Phase::NextOuter;
        if self.is_swapped {
            return false;
        }
        let is_padded = matches!(self.join.kind, JoinKind::Left | JoinKind::Full) && !has_match;
        if is_padded {
            runtime.set_null(&self.right_vars);
        }
        is_padded || self.join.kind == JoinKind::Anti
    }
}

impl<'p, M: Method<'p> + 'p> Operator<'p> for JoinOperator<'p, M> {
    fn open(&mut self, runtime: &mut Runtime<'p>, demand: Demand) {
        self.phase = Phase::NextOuter;
        self.memory.shrink(self.matched.len());
        self.matched.clear();
        self.method.open(runtime, demand.loosened());
    }

    async fn next(&mut self, runtime: &mut Runtime<'p>) -> Result<bool> {
        loop {
            runtime.tick().await;
            match self.phase {
                Phase::NextOuter => {
                    let has_row = self.method.next_outer(runtime).await?;
                    if !self.on_outer(has_row) {
                        return Ok(false);
                    }
                }
                Phase::Candidates { has_match } => {
                    let has_row = match self.method.next_candidate(runtime).await? {
                        Some(number) => runtime.holds(self.join.condition.as_ref()).await? && self.on_match(number)?,
                        None => self.on_last_candidate(has_match, runtime),
                    };
                    if has_row {
                        return Ok(true);
                    }
                }
                Phase::Unmatched(number) => {
                    let Some(number) = self.method.load_inner(number, runtime).await? else { return Ok(false) };
                    self.phase = Phase::Unmatched(number + 1);
                    if !self.has_matched(number) {
                        runtime.set_null(if self.is_swapped { &self.right_vars } else { &self.left_vars });
                        return Ok(true);
                    }
                }
            }
            if let Some(has_row) = self.try_next(runtime)? {
                return Ok(has_row);
            }
        }
    }

    fn try_next(&mut self, runtime: &mut Runtime<'p>) -> Result<Option<bool>> {
        while self.is_immediate && runtime.try_tick() {
            match self.phase {
                Phase::NextOuter => {
                    let Some(has_row) = self.method.try_next_outer(runtime)? else { break };
                    if !self.on_outer(has_row) {
                        return Ok(Some(false));
                    }
                }
                Phase::Candidates { has_match } => {
                    let has_row = match self.method.try_next_candidate(runtime)? {
                        Some(Some(number)) => {
                            runtime.holds_now(self.join.condition.as_ref())? && self.on_match(number)?
                        }
                        Some(None) => self.on_last_candidate(has_match, runtime),
                        None => break,
                    };
                    if has_row {
                        return Ok(Some(true));
                    }
                }
                Phase::Unmatched(_) => break,
            }
        }
        Ok(None)
    }
}
